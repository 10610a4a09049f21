//! The scheduling loop (kube-scheduler). It takes pods from the [`SchedulingQueue`], selects a node
//! for each from the snapshot, and binds them in the background.
//!
//! - `writes`: bindings, preemptions and the writes to claims.
//! - `reporter`: writes the status and events of unschedulable pods in the background.

mod reporter;
mod writes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::invariant::Invariant;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid, check, limits, mutant};
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::plan::{EventType, Plan, Regarding};
use kontiki_control::scheduler::queue::{FLUSH_INTERVAL, SchedulingQueue};
use kontiki_control::scheduler::{
    self, ClusterEvent, Decision, NamespaceLabels, PrebindError, SCHEDULER_NAME, Snapshot,
    Unschedulable, preempt,
};
use kontiki_control::{Kind, meta};
use kontiki_proto::supervisor::restart_on_panic;
use kontiki_proto::trace::names;
use reporter::Reporter;
use writes::{AssumedPod, BindingOutcome, Finished, Purpose, Write, Writer};

use crate::containment::Work;
use crate::controller::executor::StopReason;
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;

/// How long a pod waits after a conflict on one of its claims, so that the informers can deliver
/// the other write.
const CLAIM_CONFLICT_DELAY: Duration = Duration::from_millis(100);

/// How long the loop waits for a pod's plan before it continues with the next pod.
const SLOW_PLAN: Duration = Duration::from_millis(50);
/// How often a pod whose plan is still being executed checks whether it can be attempted.
const SLOW_PLAN_RECHECK_INTERVAL: Duration = Duration::from_millis(500);

struct Scheduler<'a> {
    caches: Arc<Caches>,
    writer: &'a Arc<Writer>,
    reporter: &'a Reporter,
    queue: SchedulingQueue,
    /// Built when a batch needs it, and dropped when the labels of a namespace may have changed.
    namespaces: Option<Arc<NamespaceLabels>>,
    /// At most one binding or plan for each pod.
    writes: FuturesUnordered<Write>,
    /// The pods that have a plan in `writes`. They are not attempted until it has finished.
    pods_with_plans: BTreeSet<ObjectKey>,
}

impl Drop for Scheduler<'_> {
    /// Only the leader has pending pods, so that their sum over all servers is right.
    fn drop(&mut self) {
        self.caches
            .metrics
            .scheduler
            .set_pending_pods(SchedulingQueue::default().lengths());
    }
}

/// Schedules pods, with writes fenced by `term`, until the future is dropped.
pub(crate) async fn run(
    caches: Arc<Caches>,
    term: Term,
    recorder: Recorder,
    _term_guard: TermGuard,
) {
    let client = caches
        .client
        .fenced_by(term)
        .with_metrics(caches.metrics.scheduler.requests.clone())
        .with_field_manager(SCHEDULER_NAME);
    let writer = Writer::new(caches.clone(), client, recorder);
    let mut has_started = false;
    let start = || {
        let is_restart = std::mem::replace(&mut has_started, true);
        schedule_pods(&caches, &writer, is_restart)
    };
    restart_on_panic(caches.env.clone(), "scheduler", start).await;
}

async fn schedule_pods(caches: &Arc<Caches>, writer: &Arc<Writer>, is_restart: bool) {
    // The bindings that were sent before a panic must be observed before they are forgotten.
    while is_restart && let Err(error) = caches.wait_until_current(&[Kind::Pod]).await {
        tracing::warn!(%error, "restarted scheduler cannot catch up with the store; retrying");
        caches.env.sleep(Duration::from_millis(200)).await;
    }
    forget_assumed(caches);
    let reporter = Reporter::new(caches.clone());
    let scheduler = Scheduler {
        caches: caches.clone(),
        writer,
        reporter: &reporter,
        queue: SchedulingQueue::default(),
        namespaces: None,
        writes: FuturesUnordered::new(),
        pods_with_plans: BTreeSet::new(),
    };
    futures::future::join(scheduler.run(), reporter.run(&writer.executor())).await;
}

/// Drops the assumptions of an earlier term. Each of those bindings has either been observed or has
/// failed, because the caches have caught up and that term is fenced.
fn forget_assumed(caches: &Caches) {
    let mut snapshot = caches.snapshot();
    let assumed: Vec<_> = snapshot
        .assumed()
        .map(|placed| (placed.key(), meta::uid(&placed.pod.metadata)))
        .collect();
    assumed
        .iter()
        .for_each(|(key, uid)| snapshot.forget(key, uid));
    snapshot.devices.forget_all();
}

impl Scheduler<'_> {
    async fn run(mut self) {
        let pending: Vec<ObjectKey> = self
            .caches
            .state()
            .pods
            .matching(|pod| pod.pending)
            .map(|pod| meta::key(&pod.metadata))
            .collect();
        pending.iter().for_each(|key| self.refresh_pod(key));
        loop {
            while let Some(Some(finished)) = self.writes.next().now_or_never() {
                self.finish_background_write(finished);
            }
            // Changes are handled only between batches, when no attempt is running. An event that
            // arrives during an attempt therefore still reaches the pod that the attempt rejected.
            let changes = self.caches.scheduler_inbox.take();
            changes.pods.iter().for_each(|key| self.refresh_pod(key));
            for event in &changes.events {
                if matches!(
                    event,
                    ClusterEvent::NamespaceLabels | ClusterEvent::Overflow
                ) {
                    self.namespaces = None;
                }
                self.queue.handle(event, &self.caches.snapshot());
            }
            self.caches
                .metrics
                .scheduler
                .set_pending_pods(self.queue.lengths());
            match self.queue.pop(self.caches.env.now_mono()) {
                Some(first) => self.schedule_batch(first).await,
                None => self.wait_for_work().await,
            }
        }
    }

    /// Brings a pod's entry in the queue up to date with the cache.
    fn refresh_pod(&mut self, key: &ObjectKey) {
        let pod = self
            .caches
            .state()
            .pods
            .packed(key)
            .filter(|pod| pod.summary.pending)
            .cloned();
        match pod.filter(|_| !self.caches.snapshot().is_binding(key)) {
            Some(pod) => self.queue.upsert(pod, self.caches.env.now_mono()),
            None => {
                self.queue.remove(key);
                self.reporter.withdraw(key);
                self.unreserve(key);
            }
        }
    }

    /// Offers the node and the devices that are held for a pod to other pods.
    fn unreserve(&self, key: &ObjectKey) {
        if let Some(node) = self.caches.snapshot().unreserve(key) {
            self.caches
                .scheduler_inbox
                .push_event(ClusterEvent::Node(node));
        }
        if self.caches.snapshot().devices.release_held(key) {
            self.caches
                .scheduler_inbox
                .push_event(ClusterEvent::Devices);
        }
    }

    /// Waits for a change, a finished write, or the queue's next deadline.
    async fn wait_for_work(&mut self) {
        let timeout = self
            .queue
            .next_deadline()
            .map_or(FLUSH_INTERVAL, |deadline| {
                deadline.since(self.caches.env.now_mono())
            });
        tokio::select! {
            () = self.caches.scheduler_inbox.arrived.notified() => {}
            Some(finished) = self.writes.next() => self.finish_background_write(finished),
            () = self.caches.env.sleep(timeout.max(Duration::from_millis(1))) => {}
        }
    }

    /// Attempts `first` and the active pods behind it, up to one batch, and binds those that fit.
    async fn schedule_batch(&mut self, first: (ObjectKey, Uid)) {
        let namespaces = self.namespace_labels();
        let started = self.caches.env.now_mono();
        let mut assumed_pods = Vec::from_iter(self.schedule_one(first, &namespaces).await);
        for _ in 1..limits::MAX_BIND_BATCH {
            let Some(pod) = self.queue.pop(started) else {
                break;
            };
            assumed_pods.extend(self.schedule_one(pod, &namespaces).await);
        }
        if !assumed_pods.is_empty() {
            let span = tracing::debug_span!(parent: None, names::BIND, pods = assumed_pods.len());
            for assumed in assumed_pods {
                self.writes
                    .push(self.writer.start_binding(assumed, span.clone()));
            }
        }
        // A batch of pods that fit awaits nothing.
        tokio::task::yield_now().await;
    }

    /// Runs one scheduling cycle. Returns the pod to bind, if it fits and its claims are ready.
    async fn schedule_one(
        &mut self,
        (key, uid): (ObjectKey, Uid),
        namespaces: &NamespaceLabels,
    ) -> Option<AssumedPod> {
        let pod = self.caches.state().pods.get(&key).cloned();
        let Some(pod) =
            pod.filter(|pod| meta::uid(&pod.metadata) == uid && scheduler::is_pending(pod))
        else {
            self.queue.remove(&key);
            return None;
        };
        let caches = self.caches.clone();
        let retry_after = if self.pods_with_plans.contains(&key) {
            SLOW_PLAN_RECHECK_INTERVAL
        } else {
            let work = Arc::new(Work::on_object(SCHEDULER_NAME, Kind::Pod, &pod.metadata));
            match caches
                .containment
                .run(&work, self.attempt(pod, &work, namespaces))
                .await
            {
                Ok(assumed) => return assumed,
                Err(quarantined) => quarantined.retry_after,
            }
        };
        self.queue
            .retry_at(&key, caches.env.now_mono().plus(retry_after));
        None
    }

    /// Chooses a node, and assumes the pod there. Returns the decision, and the writes that must
    /// precede the binding.
    fn select_node(
        &self,
        pod: &Arc<Pod>,
        snapshot: &mut Snapshot,
        namespaces: &NamespaceLabels,
    ) -> (Decision, Option<Plan>) {
        let key = meta::key(&pod.metadata);
        let mut vacated_node = snapshot.reserved_node(&key).map(str::to_owned);
        snapshot.devices.now = self.caches.env.now_wall();
        let had_devices = snapshot.devices.release_held(&key);
        let decision = scheduler::schedule(pod, snapshot, namespaces);
        let mut claims = None;
        if let Decision::Bind { node, .. } = &decision {
            vacated_node = vacated_node.filter(|reserved| reserved != node);
            claims = scheduler::plan_prebind(pod, node, snapshot);
            if claims.is_none() {
                // Mutant M38: the pod is not assumed, so its resources look free until the binding
                // is observed.
                mutant!("M38", snapshot.assume(pod.clone(), node), ());
            }
            let assumed = snapshot.assigned_pod(&key).filter(|pod| pod.assumed);
            check!(
                Invariant::AssumedPods,
                assumed.is_some_and(|pod| snapshot.node_of(pod) == node),
                "pod {key} is not assumed on its chosen node {node}"
            );
        }
        let inbox = &self.caches.scheduler_inbox;
        if let Some(node) = vacated_node {
            inbox.push_event(ClusterEvent::Node(node));
        }
        if had_devices && claims.is_none() {
            inbox.push_event(ClusterEvent::Devices);
        }
        (decision, claims)
    }

    /// Makes a pod that has a reserved node wait for a change of its claims.
    fn wait_for_claims(&mut self, pod: &Arc<Pod>) {
        let key = meta::key(&pod.metadata);
        let now = self.caches.env.now_mono();
        match scheduler::wait_for_claims(pod, &mut self.caches.snapshot(), now) {
            Some(filters) => self.queue.wait_for_event(&key, filters, now),
            None => self.queue.retry_with_backoff(&key, now),
        }
    }

    fn fail_prebind(&mut self, pod: Arc<Pod>, error: &PrebindError, attempt_started: MonoTime) {
        let key = meta::key(&pod.metadata);
        self.unreserve(&key);
        self.queue.retry_with_backoff(&key, attempt_started);
        self.record_attempt("error", attempt_started);
        let message = format!("running PreBind plugin \"VolumeBinding\": binding volumes: {error}");
        self.report_error(pod, message);
    }

    async fn attempt(
        &mut self,
        pod: Arc<Pod>,
        work: &Arc<Work>,
        namespaces: &NamespaceLabels,
    ) -> Option<AssumedPod> {
        let key = meta::key(&pod.metadata);
        let attempt_started = self.caches.env.now_mono();
        let selection = {
            let mut snapshot = self.caches.snapshot();
            // Checked under the snapshot's lock: capacity that is reserved for a pod that is
            // already gone would never be released.
            let is_pending = self.caches.state().pods.get(&key).is_some_and(|cached| {
                cached.metadata.uid == pod.metadata.uid && scheduler::is_pending(cached)
            });
            if !is_pending {
                self.queue.remove(&key);
                return None;
            }
            self.caches.containment.track(work, || {
                scheduler::is_binding_volumes(&pod, &snapshot, attempt_started).map(|waits| {
                    (!waits).then(|| self.select_node(&pod, &mut snapshot, namespaces))
                })
            })
        };
        let (decision, claims) = match selection {
            Ok(Some(selected)) => selected,
            Ok(None) => {
                self.wait_for_claims(&pod);
                return None;
            }
            Err(error) => {
                self.fail_prebind(pod, &error, attempt_started);
                return None;
            }
        };
        let algorithm_time = self.caches.env.now_mono().since(attempt_started);
        self.caches
            .metrics
            .scheduler
            .algorithm_duration
            .observe(algorithm_time.as_secs_f64());
        match decision {
            Decision::Bind { node, .. } => {
                self.reporter.withdraw(&key);
                if let Some(plan) = claims {
                    self.execute(pod, Purpose::ReserveClaims, plan).await;
                    return None;
                }
                Some(AssumedPod {
                    attempt: self.queue.attempt(&key),
                    first_seen: self.queue.first_seen(&key)?,
                    key,
                    uid: meta::uid(&pod.metadata),
                    node,
                    attempt_started,
                })
            }
            Decision::Unschedulable(diagnosis) => {
                self.handle_unschedulable(pod, diagnosis, work, namespaces)
                    .await;
                self.record_attempt("unschedulable", attempt_started);
                // A failed attempt examines every node and usually awaits nothing. Let the reporter
                // and other tasks run.
                tokio::task::yield_now().await;
                None
            }
        }
    }

    /// Frees the devices of a pod that does not fit, preempts other pods for it, and reports why.
    async fn handle_unschedulable(
        &mut self,
        pod: Arc<Pod>,
        diagnosis: Unschedulable,
        work: &Arc<Work>,
        namespaces: &NamespaceLabels,
    ) {
        let key = meta::key(&pod.metadata);
        let now = self.caches.env.now_mono();
        self.queue
            .unschedulable(&key, diagnosis.filters.clone(), now);
        let deallocation =
            scheduler::devices::release_claims(&pod, &self.caches.snapshot().devices);
        self.execute(pod.clone(), Purpose::ReleaseClaims, deallocation)
            .await;
        if self.pods_with_plans.contains(&key) {
            self.queue.retry_with_backoff(&key, now);
            return self.reporter.report(pod, diagnosis);
        }
        // Mutant M95: the loop waits for the status write of each unschedulable pod.
        mutant!("M95", {
            let actions = Vec::from_iter(scheduler::unscheduled_condition(
                &pod,
                &diagnosis,
                self.caches.env.now_wall(),
            ));
            self.writer
                .executor()
                .execute(&Plan {
                    actions,
                    ..Plan::default()
                })
                .await
        });
        let preemption = self
            .plan_preemption(&pod, &diagnosis, work, namespaces)
            .await;
        self.execute(pod, Purpose::Preempt(diagnosis), preemption)
            .await;
    }

    fn record_attempt(&self, result: &'static str, started: MonoTime) {
        let duration = self.caches.env.now_mono().since(started);
        self.caches
            .metrics
            .scheduler
            .record_attempt(result, duration);
    }

    fn namespace_labels(&mut self) -> Arc<NamespaceLabels> {
        let labels = |ns: &Arc<k8s_openapi::api::core::v1::Namespace>| {
            (
                meta::name(&ns.metadata).to_owned(),
                ns.metadata.labels.clone().unwrap_or_default(),
            )
        };
        let build = || Arc::new(self.caches.state().namespaces.all().map(labels).collect());
        self.namespaces.get_or_insert_with(build).clone()
    }

    /// Executes a plan for a pod. After [`SLOW_PLAN`], it continues in the background.
    async fn execute(&mut self, pod: Arc<Pod>, purpose: Purpose, plan: Plan) {
        if plan.actions.is_empty() {
            return self.finish_write(Finished::Plan(pod, purpose, None));
        }
        let key = meta::key(&pod.metadata);
        let mut write = self.writer.start_plan(pod, purpose, plan);
        tokio::select! {
            biased;
            finished = &mut write => self.finish_write(finished),
            () = self.caches.env.sleep(SLOW_PLAN) => {
                self.pods_with_plans.insert(key);
                self.writes.push(write);
            }
        }
    }

    fn finish_background_write(&mut self, finished: Finished) {
        let Finished::Plan(pod, purpose, stopped) = &finished else {
            return self.finish_write(finished);
        };
        let key = meta::key(&pod.metadata);
        self.pods_with_plans.remove(&key);
        if matches!((purpose, stopped), (Purpose::ReserveClaims, None)) {
            // The event for which the pod would wait may have been handled already.
            let retry_at = self.caches.env.now_mono().plus(CLAIM_CONFLICT_DELAY);
            self.queue.retry_at(&key, retry_at);
        } else {
            self.finish_write(finished);
        }
    }

    fn finish_write(&mut self, finished: Finished) {
        let (pod, purpose, stopped) = match finished {
            Finished::Binding(assumed, outcome) => return self.finish_binding(&assumed, outcome),
            Finished::Plan(pod, purpose, stopped) => (pod, purpose, stopped),
        };
        let key = meta::key(&pod.metadata);
        match purpose {
            Purpose::ReserveClaims => return self.finish_claims(pod, stopped),
            // If this write has failed, the next attempt repeats it.
            Purpose::ReportError => return,
            // Report after the nomination. If the status were written first, its watch event would
            // erase the nomination from the snapshot.
            Purpose::Preempt(diagnosis) => self.reporter.report(pod, diagnosis),
            Purpose::ReleaseClaims => {}
        }
        if stopped.is_some() {
            // The write that would have caused a cluster event has failed, so no event will requeue
            // the pod.
            self.queue
                .retry_with_backoff(&key, self.caches.env.now_mono());
        }
    }

    /// Acts on the writes of the selected node to the pod's PVCs and ResourceClaims. The pod is
    /// retried when they have their volumes and devices.
    fn finish_claims(&mut self, pod: Arc<Pod>, stopped: Option<StopReason>) {
        let key = &meta::key(&pod.metadata);
        let now = self.caches.env.now_mono();
        match stopped {
            None => self.wait_for_claims(&pod),
            Some(StopReason::Failed { error, object, .. }) if is_refusal(&error) => {
                tracing::warn!(pod = %key, %error, "cannot reserve a claim for the pod; retrying");
                let message = format!("cannot reserve claim {}: {}", object.name, error.message);
                self.report_error(pod, message);
                self.caches.snapshot().devices.forget(&object);
                self.unreserve(key);
                self.caches
                    .scheduler_inbox
                    .push_event(ClusterEvent::Devices);
                self.queue.retry_with_backoff(key, now);
            }
            // The conflict may be with an earlier attempt of this same write, so the devices stay
            // assumed.
            Some(_) => self.queue.retry_at(key, now.plus(CLAIM_CONFLICT_DELAY)),
        }
    }

    /// Reports a failed attempt in an event and in the pod's `PodScheduled` condition.
    fn report_error(&mut self, pod: Arc<Pod>, message: String) {
        let condition = scheduler::error_condition(&pod, &message, self.caches.env.now_wall());
        let key = meta::key(&pod.metadata);
        let regarding = Regarding {
            kind: Kind::Pod,
            key: key.clone(),
            uid: meta::uid(&pod.metadata),
        };
        self.writer.recorder.record(
            SCHEDULER_NAME,
            regarding,
            EventType::Warning,
            "FailedScheduling",
            message,
        );
        let plan = Plan {
            actions: Vec::from_iter(condition),
            ..Plan::default()
        };
        self.pods_with_plans.insert(key);
        self.writes
            .push(self.writer.start_plan(pod, Purpose::ReportError, plan));
    }

    /// Plans the deletion of pods of lower priority, if that lets the pod fit.
    async fn plan_preemption(
        &mut self,
        pod: &Arc<Pod>,
        diagnosis: &Unschedulable,
        work: &Arc<Work>,
        namespaces: &NamespaceLabels,
    ) -> Plan {
        let Some(mut search) =
            preempt::CandidateSearch::new(pod, diagnosis, &self.caches.snapshot())
        else {
            return Plan::empty();
        };
        let containment = &self.caches.containment;
        let pdbs = self.caches.state().pdbs.clone();
        let mut step = || {
            let mut snapshot = self.caches.snapshot();
            containment.track(work, || search.step(pod, &mut snapshot, namespaces, &pdbs))
        };
        // The search is slow in a large cluster, so release the snapshot and yield between steps.
        while step() {
            tokio::task::yield_now().await;
        }
        let mut snapshot = self.caches.snapshot();
        // Checked under the snapshot's lock: capacity that is nominated for a deleted pod would
        // never be released.
        let cached = self
            .caches
            .state()
            .pods
            .get(&meta::key(&pod.metadata))
            .cloned();
        let pending = cached.filter(|cached| {
            cached.metadata.uid == pod.metadata.uid && scheduler::is_pending(cached)
        });
        let Some(pod) = pending else {
            return Plan::empty();
        };
        let now = self.caches.env.now_wall();
        containment.track(work, || {
            let best = search.best_candidate(&pod, &mut snapshot, namespaces, &pdbs);
            // No deletion follows for a victim that only has a reservation, and so no pod event.
            for victim in best.iter().flat_map(|best| &best.victims) {
                let key = meta::key(&victim.metadata);
                if let Some(node) = snapshot.reserved_node(&key) {
                    let event = ClusterEvent::Node(node.to_owned());
                    self.caches.scheduler_inbox.push_event(event);
                    self.queue
                        .retry_with_backoff(&key, self.caches.env.now_mono());
                }
            }
            preempt::preempt(&pod, best.as_ref(), &mut snapshot, now)
        })
    }

    fn finish_binding(&mut self, assumed: &AssumedPod, outcome: BindingOutcome) {
        let AssumedPod { key, node, .. } = assumed;
        match outcome {
            BindingOutcome::Bound => self.record_bound(assumed),
            _ => self.unassume(assumed),
        }
        // The pod may have changed or been replaced while it was being bound.
        self.refresh_pod(key);
        let BindingOutcome::Rejected(error) = outcome else {
            return;
        };
        tracing::warn!(pod = %key, node, %error, "binding failed");
        self.record_attempt("error", assumed.attempt_started);
        self.queue
            .retry_with_backoff(key, self.caches.env.now_mono());
        let pod = self.caches.state().pods.get(key).cloned();
        // `Internal` means that an admission webhook cannot be reached.
        if (is_refusal(&error) || error.code == Code::Internal)
            && let Some(pod) = pod.filter(|pod| meta::uid(&pod.metadata) == assumed.uid)
        {
            let message = format!("running Bind plugin \"DefaultBinder\": {}", error.message);
            self.report_error(pod, message);
        }
    }

    /// Releases the capacity that was reserved for a binding that has failed.
    fn unassume(&self, assumed: &AssumedPod) {
        self.caches.snapshot().forget(&assumed.key, &assumed.uid);
        self.caches
            .scheduler_inbox
            .push_event(ClusterEvent::Node(assumed.node.clone()));
    }

    /// Updates the metrics and records the `Scheduled` event.
    fn record_bound(&self, assumed: &AssumedPod) {
        self.record_attempt("scheduled", assumed.attempt_started);
        let metrics = &self.caches.metrics;
        let waited = self.caches.env.now_mono().since(assumed.first_seen);
        metrics.binds.inc();
        metrics.bind_seconds.observe(waited.as_secs_f64());
        metrics.scheduler.record_bound_pod(assumed.attempt, waited);
        let regarding = Regarding {
            kind: Kind::Pod,
            key: assumed.key.clone(),
            uid: assumed.uid.clone(),
        };
        let message = format!("Successfully assigned {} to {}", assumed.key, assumed.node);
        self.writer.recorder.record(
            SCHEDULER_NAME,
            regarding,
            EventType::Normal,
            "Scheduled",
            message,
        );
    }
}

/// Returns whether the API server has refused a write, and would refuse it again.
fn is_refusal(error: &ApiError) -> bool {
    matches!(
        error.code,
        Code::Forbidden | Code::Invalid | Code::BadRequest
    )
}
