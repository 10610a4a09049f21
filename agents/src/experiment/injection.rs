//! One injection of a fault: chooses its pods, renews its leases, and ends them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_client::Client;
use kontiki_client::api::DeleteOptions;
use kontiki_control::{Kind, meta};
use kontiki_experiment::fault::{Effect, Fault};
use kontiki_experiment::lease::{ClientLease, LeaseTerm, PodLease};
use kontiki_experiment::rng::PlanRng;
use kontiki_experiment::spec::{Entry, Injection};
use kontiki_experiment::status::{InjectionState, InjectionStatus, PodRef, millis};
use kontiki_experiment::target::{ClientTarget, Count, PodTarget, Target};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use super::context::RunContext;
use super::leases::{self, InjectError, MAX_LATENESS, Result};
use super::{access, drain, targets};

/// A fault ends this long after its last renewal, even if its time is not over. Nobody checks the
/// probes then.
const LEASE_TTL: Duration = Duration::from_secs(10);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The interval after a failed renewal, and for noticing that a client must be killed.
const FAST_INTERVAL: Duration = Duration::from_millis(250);

struct Injector<'a> {
    ctx: &'a RunContext,
    /// Acts as the server: for leases, and for clean-up.
    client: &'a Client,
    /// Acts as the author.
    api: &'a Client,
    entry: &'a Entry,
    entry_index: usize,
    index: usize,
    end: Duration,
}

/// What an injection has achieved on one target.
#[derive(Default)]
struct Progress {
    hits: u64,
    /// The latest error, or a refusal.
    error: Option<InjectError>,
}

impl Progress {
    /// Takes the highest count, because a restarted agent or server counts from zero again.
    fn add(&mut self, result: Result<u64>) {
        match result {
            Ok(hits) => self.hits = self.hits.max(hits),
            Err(_) if self.is_refused() => {}
            Err(error) => self.error = Some(error),
        }
    }

    fn is_refused(&self) -> bool {
        matches!(
            self.error,
            Some(InjectError::Refused(_) | InjectError::Denied(_))
        )
    }
}

impl From<Result<u64>> for Progress {
    fn from(result: Result<u64>) -> Self {
        let mut progress = Self::default();
        progress.add(result);
        progress
    }
}

/// Runs the injection with this index at its time, or continues it if an earlier leader began it.
pub(super) async fn run(ctx: &RunContext, index: usize, planned: Injection) {
    let injector = Injector {
        ctx,
        client: &ctx.config.client,
        api: ctx.config.api(),
        entry: &ctx.config.spec.schedule[planned.entry],
        entry_index: planned.entry,
        index,
        end: planned.end,
    };
    let begun = ctx
        .state()
        .injections
        .iter()
        .find(|status| status.index == index)
        .cloned();
    let outcome = match begun {
        Some(status) if status.state != InjectionState::Active => return,
        // The request names the pod's UID or the lease's ID, so repeating it does nothing twice.
        Some(status) => injector.inject(&status.pods).await,
        None if !ctx.sleep_until(planned.start).await => return,
        None => match injector.begin(planned).await {
            Ok(pods) => injector.inject(&pods).await,
            Err(error) => vec![Err(error).into()],
        },
    };
    injector.finish(outcome).await;
}

impl Injector<'_> {
    fn update(&self, change: impl FnOnce(&mut InjectionStatus)) {
        let mut run = self.ctx.state();
        run.injections
            .iter_mut()
            .find(|status| status.index == self.index)
            .map(change);
    }

    /// Returns the hits that have been noted so far, possibly by an earlier leader.
    fn saved_hits(&self) -> u64 {
        let mut hits = 0;
        self.update(|status| hits = status.hits);
        hits
    }

    /// Chooses the pods, and saves them.
    async fn begin(&self, planned: Injection) -> Result<Vec<PodRef>> {
        let status = InjectionStatus {
            index: self.index,
            entry: planned.entry,
            fault: self.entry.fault.name().to_owned(),
            start_ms: millis(self.ctx.now()),
            end_ms: millis(planned.end),
            ..InjectionStatus::default()
        };
        let pods = match &self.entry.target {
            Target::Pods(target) => self.choose_pods(target).await,
            Target::Client(_) => Ok(Vec::new()),
        };
        let pods = {
            let mut run = self.ctx.state();
            let pods = pods.and_then(|pods| self.check_limit(&run.injections, pods));
            run.injections.push(InjectionStatus {
                pods: pods.clone().unwrap_or_default(),
                ..status
            });
            pods?
        };
        self.ctx.save().await;
        Ok(pods)
    }

    async fn choose_pods(&self, target: &PodTarget) -> Result<Vec<PodRef>> {
        let namespace = self.ctx.config.scope.resolve(target.namespace.as_deref());
        let pods = targets::select_pods(self.api, namespace, &target.selector).await?;
        let is_running =
            |pod: &&Pod| meta::phase(pod) == "Running" && !meta::is_deleting(&pod.metadata);
        let running: Vec<PodRef> = pods
            .iter()
            .filter(is_running)
            .map(targets::pod_ref)
            .collect();
        if running.is_empty() {
            let reason = format!(
                "no running pod in {namespace} matches {:?}",
                target.selector
            );
            return Err(InjectError::NoTarget(reason));
        }
        let count = match target.count {
            Count::All => running.len(),
            Count::Exactly(count) => count.into(),
        };
        let mut rng = PlanRng::new(self.ctx.state().seed, &format!("pods/{}", self.index));
        let chosen = rng.choose(&running, count);
        if self.entry.fault == (Fault::NodeDrain {}) {
            let evicted = drain::pods_to_evict(self.api, &chosen).await?;
            if evicted.is_empty() {
                let reason = "no pod on the node can be evicted; a drain spares the pods of \
                              DaemonSets and those without a controller";
                return Err(InjectError::NoTarget(reason.into()));
            }
            return Ok(evicted);
        }
        Ok(chosen)
    }

    fn check_limit(&self, others: &[InjectionStatus], pods: Vec<PodRef>) -> Result<Vec<PodRef>> {
        let active = others
            .iter()
            .filter(|other| other.state == InjectionState::Active);
        let all = active.flat_map(|other| &other.pods).chain(&pods);
        let count = all.map(|pod| &pod.uid).collect::<BTreeSet<_>>().len();
        let limit = self.ctx.config.max_pods;
        if count > limit {
            return Err(InjectError::Refused(format!(
                "{count} pods would be hit at once, but the servers' \
                 --max-experiment-pods is {limit}"
            )));
        }
        Ok(pods)
    }

    async fn inject(&self, pods: &[PodRef]) -> Vec<Progress> {
        if *self.ctx.is_stopped.borrow() && self.entry.fault.has(Effect::Instant) {
            return Vec::new();
        }
        let grace = if self.entry.fault.has(Effect::Instant) {
            MAX_LATENESS
        } else {
            Duration::ZERO
        };
        if self.ctx.now() >= self.end + grace {
            let reason = "its time passed without a hit, because the API was down or slow";
            let missed = Err(InjectError::Unavailable(reason.into())).into();
            return Vec::from_iter((self.saved_hits() == 0).then_some(missed));
        }
        match (&self.entry.target, &self.entry.fault) {
            (Target::Client(target), _) => vec![self.hit_client(target).await],
            (_, Fault::NodeDrain {}) => self.drain(pods).await,
            (Target::Pods(target), _) => {
                join_all(pods.iter().map(|pod| self.hit_pod(target, pod))).await
            }
        }
    }

    /// Returns whether all other injections of this entry have ended without a hit.
    fn is_last_attempt(&self) -> bool {
        let run = self.ctx.state();
        let planned = self.ctx.config.spec.injections(run.seed);
        let has_missed = |index: usize| {
            run.injections.iter().any(|other| {
                other.index == index && other.state != InjectionState::Active && other.hits == 0
            })
        };
        planned
            .iter()
            .enumerate()
            .filter(|(index, other)| *index != self.index && other.entry == self.entry_index)
            .all(|(index, _)| has_missed(index))
    }

    async fn finish(&self, outcome: Vec<Progress>) {
        let saved = self.saved_hits();
        let hits = saved.max(outcome.iter().map(|progress| progress.hits).sum());
        let refused = outcome.iter().find(|progress| progress.is_refused());
        let idle = outcome
            .iter()
            .find(|progress| progress.hits == 0 && progress.error.is_some());
        let error = refused
            .or(idle)
            .and_then(|progress| progress.error.as_ref());
        if let Some(InjectError::Denied(reason)) = error {
            self.ctx
                .denial
                .get_or_init(|| format!("a fault was refused: {reason}"));
            self.ctx.is_stopped.send_replace(true);
        }
        // One failed attempt does not invalidate a run: another fault may have taken the node down.
        let has_failed = hits == 0 && matches!(error, Some(InjectError::Unavailable(_)));
        let state = if refused.is_some() || (has_failed && self.is_last_attempt()) {
            InjectionState::Refused
        } else {
            InjectionState::Ended
        };
        let effect = format!("{}: {hits}", self.entry.fault.info().hits);
        let now = millis(self.ctx.now());
        self.update(|status| {
            status.hits = hits;
            status.end_ms = if self.entry.fault.has(Effect::Instant) {
                status.start_ms
            } else {
                status.end_ms.min(now)
            };
            status.state = state;
            status.message = match error {
                Some(error) if refused.is_some() || hits == 0 => error.to_string(),
                Some(error) => format!("{effect}; one target was missed: {error}"),
                None => effect,
            };
        });
        self.ctx.save().await;
    }

    fn lease_id(&self, target: &str) -> String {
        let start = self.ctx.state().start_epoch_ms;
        format!("{}-{start}-{}-{target}", self.ctx.config.id, self.index)
    }

    fn term(&self) -> LeaseTerm {
        let ttl = self.end.saturating_sub(self.ctx.now()).min(LEASE_TTL);
        LeaseTerm::new(ttl, self.ctx.config.env.now_wall().0)
    }

    /// Calls `renew` at this interval, until the fault's time is over or the run is stopped. A
    /// refusal stops the run.
    async fn keep_renewing<F: Future<Output = Result<u64>>>(
        &self,
        interval: Duration,
        renew: impl Fn() -> F,
    ) -> Progress {
        let mut progress = Progress::default();
        let mut next = Duration::ZERO;
        while self.ctx.sleep_until(next).await && self.ctx.now() < self.end {
            let result = renew().await;
            next = self.end.min(
                self.ctx.now()
                    + if result.is_ok() {
                        interval
                    } else {
                        FAST_INTERVAL
                    },
            );
            if result.is_ok() && !progress.is_refused() {
                progress.error = None;
            }
            progress.add(result);
            let is_first_hit = progress.hits > 0 && self.saved_hits() == 0;
            self.update(|status| status.hits = status.hits.max(progress.hits));
            if is_first_hit {
                // The next leader could not learn of it from an agent that has restarted.
                self.ctx.save().await;
            }
            if progress.is_refused() {
                self.ctx.is_stopped.send_replace(true);
            } else if progress.hits > 0 && self.entry.fault == (Fault::ClientKill {}) {
                break;
            }
        }
        progress
    }

    async fn hit_pod(&self, target: &PodTarget, pod: &PodRef) -> Progress {
        let id = self.lease_id(&pod.uid);
        match self.entry.fault {
            Fault::PodDelete { now } => return self.delete_pod(pod, now).await.into(),
            Fault::ContainerKill {} => {
                let container = target.container.clone();
                return self.kill_containers(&id, pod, container).await.into();
            }
            _ => {}
        }
        let admitted = OnceCell::new();
        let renew = || async {
            admitted.get_or_try_init(|| self.admit(pod)).await?;
            self.renew_on_node(&id, target, pod).await
        };
        let mut progress = self.keep_renewing(RENEWAL_INTERVAL, renew).await;
        let ended = leases::update_on_node(self.client, &pod.node, &id, None).await;
        progress.add(ended.map(|status| status.hits));
        progress
    }

    async fn admit(&self, pod: &PodRef) -> Result<()> {
        if let Some(author) = &self.ctx.config.author {
            access::admit_fault(author, pod).await?;
        }
        Ok(())
    }

    async fn kill_containers(
        &self,
        id: &str,
        pod: &PodRef,
        container: Option<String>,
    ) -> Result<u64> {
        self.admit(pod).await?;
        leases::kill_containers(self.client, id, pod, container).await
    }

    async fn renew_on_node(&self, id: &str, target: &PodTarget, pod: &PodRef) -> Result<u64> {
        let scope = &self.ctx.config.scope;
        let mut peer_ips = Vec::new();
        if let Some(peer) = self.entry.fault.traffic().and_then(|traffic| traffic.peer) {
            let namespace = scope.resolve(peer.namespace.as_deref().or(Some(&pod.namespace)));
            peer_ips = targets::peer_ips(self.api, namespace, peer).await?;
        }
        let lease = PodLease {
            namespace: pod.namespace.clone(),
            pod_uid: pod.uid.clone(),
            container: target.container.clone(),
            fault: self.entry.fault.clone(),
            peer_ips,
            is_confined: scope.is_confined(),
            term: self.term(),
        };
        Ok(
            leases::update_on_node(self.client, &pod.node, id, Some(&lease))
                .await?
                .hits,
        )
    }

    async fn delete_pod(&self, pod: &PodRef, now: bool) -> Result<u64> {
        // With no grace period, a StatefulSet would start the pod again while it may still run.
        let options = DeleteOptions {
            uid: Some(Uid(pod.uid.clone())),
            grace_period_seconds: now.then_some(1),
            ..DeleteOptions::default()
        };
        let key = ObjectKey::new(pod.namespace.as_str(), pod.name.as_str());
        self.api.delete(Kind::Pod, &key, &options).await?;
        Ok(1)
    }

    async fn hit_client(&self, target: &ClientTarget) -> Progress {
        let id = self.lease_id("client");
        let is_kill = self.entry.fault == Fault::ClientKill {};
        let interval = if is_kill {
            FAST_INTERVAL
        } else {
            RENEWAL_INTERVAL
        };
        let mut progress = self
            .keep_renewing(interval, || self.renew_on_servers(&id, target))
            .await;
        let ended = leases::update_on_servers(self.client, &id, None).await;
        progress.add(ended.map(|status| if is_kill { 0 } else { status.hits }));
        progress
    }

    async fn renew_on_servers(&self, id: &str, target: &ClientTarget) -> Result<u64> {
        let namespace = self.ctx.config.scope.resolve(target.namespace.as_deref());
        let lease = ClientLease {
            user: target.user_name(namespace),
            fault: Some(self.entry.fault.clone()),
            revision: None,
            verbs: target.verbs.clone(),
            resources: target.resources.clone(),
            skip: target.skip,
            times: target.times,
            term: self.term(),
        };
        let status = leases::update_on_servers(self.client, id, Some(&lease)).await?;
        if self.entry.fault != (Fault::ClientKill {}) || status.hits == 0 {
            return Ok(status.hits);
        }
        let name = status.pod.ok_or_else(|| {
            InjectError::Refused("the client's token is not bound to a pod".into())
        })?;
        let pod = self
            .api
            .get(Kind::Pod, &ObjectKey::new(namespace, name))
            .await?
            .parse()?;
        let pod = targets::pod_ref(&pod);
        self.kill_containers(id, &pod, None).await?;
        self.update(|status| status.pods = vec![pod]);
        Ok(1)
    }

    async fn drain(&self, pods: &[PodRef]) -> Vec<Progress> {
        let blocked = Mutex::new(None);
        let mut progress = self
            .keep_renewing(RENEWAL_INTERVAL, || self.renew_drain(pods, &blocked))
            .await;
        for node in drain::nodes_of(pods) {
            // If this fails, the cordon expires.
            progress.add(
                drain::set_cordon(self.client, node, None)
                    .await
                    .map(|()| 0)
                    .map_err(Into::into),
            );
        }
        let blocked = blocked.into_inner();
        let blocked = blocked.map(|reason| Err(InjectError::NoTarget(reason)).into());
        blocked.into_iter().chain([progress]).collect()
    }

    /// Extends the cordons and evicts the pods. Notes in `blocked` why a pod is still there.
    async fn renew_drain(&self, pods: &[PodRef], blocked: &Mutex<Option<String>>) -> Result<u64> {
        let ttl_ms = i64::try_from(self.term().ttl.0.as_millis()).unwrap_or(0);
        let until = WallMs(self.ctx.config.env.now_wall().0 + ttl_ms);
        for node in drain::nodes_of(pods) {
            drain::set_cordon(self.api, node, Some(until)).await?;
        }
        let mut evicted = 0;
        let mut reason = None;
        for pod in pods {
            match drain::evict(self.api, pod).await {
                Ok(()) => evicted += 1,
                Err(error) => reason = Some(error.to_string()),
            }
        }
        *blocked.lock() = reason;
        Ok(evicted)
    }
}
