//! The scheduling loop (kube-scheduler). It takes pods from the [`SchedulingQueue`], selects a node
//! for each from the snapshot, and binds them in concurrent batches.
//!
//! A pod whose binding response was lost stays assumed until the API server confirms the outcome.
//!
//! - `reporter`: writes the status and events of unschedulable pods in the background.

mod reporter;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid, limits, mutant};
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::plan::{EventType, Plan, Regarding};
use kontiki_control::scheduler::filter::Filter;
use kontiki_control::scheduler::queue::{FLUSH_INTERVAL, SchedulingQueue};
use kontiki_control::scheduler::{self, ClusterEvent, Decision, NamespaceLabels, preempt};
use kontiki_control::{Kind, meta};
use kontiki_proto::trace::names;
use reporter::Reporter;
use tracing::Instrument as _;

use crate::controller::executor::{PlanExecutor, StopReason};
use crate::controller::term_guard::TermGuard;
use crate::informer::Caches;

/// How long a pod waits after a conflict on one of its claims, so that the informers can deliver
/// the other write.
const CLAIM_CONFLICT_DELAY: Duration = Duration::from_millis(100);

/// Maximum number of binding requests in flight.
const MAX_CONCURRENT_BINDINGS: usize = 128;

struct Scheduler<'a> {
    caches: Arc<Caches>,
    client: Client,
    executor: &'a PlanExecutor<'a>,
    reporter: &'a Reporter,
    queue: SchedulingQueue,
    /// Built when a batch needs it, and dropped when the labels of a namespace may have changed.
    namespaces: Option<Arc<NamespaceLabels>>,
}

/// A pod that has been assigned a node in the snapshot, but is not bound yet.
struct AssumedPod {
    key: ObjectKey,
    uid: Uid,
    node: String,
    first_seen: MonoTime,
    attempt_started: MonoTime,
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
        .with_field_manager(scheduler::SCHEDULER_NAME);
    forget_assumed(&caches);
    let executor = PlanExecutor {
        client: client.clone(),
        recorder: &recorder,
        source: scheduler::SCHEDULER_NAME,
        metrics: &caches.metrics,
    };
    let reporter = Reporter::new(caches.clone());
    let scheduler = Scheduler {
        caches: caches.clone(),
        client,
        executor: &executor,
        reporter: &reporter,
        queue: SchedulingQueue::default(),
        namespaces: None,
    };
    futures::future::join(scheduler.run(), reporter.run(&executor)).await;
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
            // Changes are handled only between batches, when no pod is in flight. An event that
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
        match pod.filter(|_| !self.caches.snapshot().is_assumed(key)) {
            Some(pod) => self.queue.upsert(pod, self.caches.env.now_mono()),
            None => {
                self.queue.remove(key);
                self.reporter.withdraw(key);
                self.release_held_devices(key);
            }
        }
    }

    /// Offers the devices that are held for a pod's extended resources to other pods.
    fn release_held_devices(&self, key: &ObjectKey) {
        if self.caches.snapshot().devices.release_held(key) {
            self.caches
                .scheduler_inbox
                .push_event(ClusterEvent::Devices);
        }
    }

    /// Waits for a change, or for the queue's next deadline.
    async fn wait_for_work(&self) {
        let timeout = self
            .queue
            .next_deadline()
            .map_or(FLUSH_INTERVAL, |deadline| {
                deadline.since(self.caches.env.now_mono())
            });
        tokio::select! {
            () = self.caches.scheduler_inbox.arrived.notified() => {}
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
        self.bind(assumed_pods).await;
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
        let attempt_started = self.caches.env.now_mono();
        let (decision, claims) = {
            let mut snapshot = self.caches.snapshot();
            let had_devices = snapshot.devices.release_held(&key);
            let decision = scheduler::schedule(&pod, &mut snapshot, namespaces);
            // Checked under the snapshot's lock: capacity that is reserved for a pod that is
            // already gone would never be released.
            let exists = self
                .caches
                .state()
                .pods
                .get(&key)
                .is_some_and(|cached| cached.metadata.uid == pod.metadata.uid);
            let claims = match &decision {
                Decision::Bind { node, .. } if exists => {
                    scheduler::plan_prebind(&pod, node, &mut snapshot)
                }
                _ => None,
            };
            if had_devices && claims.is_none() {
                self.caches
                    .scheduler_inbox
                    .push_event(ClusterEvent::Devices);
            }
            if !exists {
                self.queue.remove(&key);
                return None;
            }
            if let (Decision::Bind { node, .. }, None) = (&decision, &claims) {
                // Mutant M38: the pod is not assumed, so its resources look free until the binding
                // is observed.
                mutant!("M38", snapshot.assume(pod.clone(), node), ());
            }
            (decision, claims)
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
                    self.wait_for_claims(&pod, &plan).await;
                    return None;
                }
                let first_seen = self.queue.first_seen(&key)?;
                Some(AssumedPod {
                    key,
                    uid,
                    node,
                    first_seen,
                    attempt_started,
                })
            }
            Decision::Unschedulable(diagnosis) => {
                self.queue.unschedulable(
                    &key,
                    diagnosis.filters.clone(),
                    self.caches.env.now_mono(),
                );
                let deallocation =
                    scheduler::devices::release_claims(&pod, &self.caches.snapshot().devices);
                let deallocated = self.executor.execute(&deallocation).await.stopped.is_none();
                let preempted = self.preempt(&pod, namespaces).await;
                self.record_attempt("unschedulable", attempt_started);
                // Mutant M95: the loop waits for the status write of each unschedulable pod.
                mutant!("M95", {
                    let actions = Vec::from_iter(scheduler::unscheduled_condition(
                        &pod,
                        &diagnosis,
                        self.caches.env.now_wall(),
                    ));
                    self.executor
                        .execute(&Plan {
                            actions,
                            ..Plan::default()
                        })
                        .await
                });
                // Report after the nomination. If the status were written first, its watch event
                // would erase the nomination from the snapshot.
                self.reporter.report(pod, diagnosis);
                if !(deallocated && preempted) {
                    // The write that would have caused a cluster event has failed, so no event will
                    // requeue the pod.
                    self.queue
                        .retry_with_backoff(&key, self.caches.env.now_mono());
                }
                // A failed attempt examines every node and usually awaits nothing. Let the reporter
                // and other tasks run.
                tokio::task::yield_now().await;
                None
            }
        }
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

    /// Writes the selected node to the pod's PVCs and ResourceClaims. The pod is retried when they
    /// have their volumes and devices.
    async fn wait_for_claims(&mut self, pod: &Pod, plan: &Plan) {
        let key = &meta::key(&pod.metadata);
        let stopped = self.executor.execute(plan).await.stopped;
        let now = self.caches.env.now_mono();
        match stopped {
            None => self
                .queue
                .wait_for_event(key, [Filter::Volumes, Filter::Devices].into(), now),
            Some(StopReason::Failed { error, object })
                if matches!(
                    error.code,
                    Code::Forbidden | Code::Invalid | Code::BadRequest
                ) =>
            {
                tracing::warn!(pod = %key, %error, "cannot reserve a claim for the pod; retrying");
                let message = format!("cannot reserve claim {}: {}", object.name, error.message);
                self.report_error(pod, message).await;
                self.caches.snapshot().devices.forget(&object);
                self.release_held_devices(key);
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

    /// Reports a failed attempt in an event and in the pod's `PodScheduled` condition. If that
    /// write fails, the next attempt repeats it.
    async fn report_error(&self, pod: &Pod, message: String) {
        let condition = scheduler::error_condition(pod, &message, self.caches.env.now_wall());
        let regarding = Regarding {
            kind: Kind::Pod,
            key: meta::key(&pod.metadata),
            uid: meta::uid(&pod.metadata),
        };
        self.executor.recorder.record(
            scheduler::SCHEDULER_NAME,
            regarding,
            EventType::Warning,
            "FailedScheduling",
            message,
        );
        let plan = Plan {
            actions: Vec::from_iter(condition),
            ..Plan::default()
        };
        self.executor.execute(&plan).await;
    }

    /// Deletes pods of lower priority if that lets the pod fit. Returns false if a write failed.
    async fn preempt(&self, pod: &Arc<Pod>, namespaces: &NamespaceLabels) -> bool {
        let Some(mut search) = preempt::CandidateSearch::new(pod, &self.caches.snapshot()) else {
            return true;
        };
        let pdbs = self.caches.state().pdbs.clone();
        // The search is slow in a large cluster, so release the snapshot and yield between steps.
        while search.step(pod, &mut self.caches.snapshot(), namespaces, &pdbs) {
            tokio::task::yield_now().await;
        }
        let plan = {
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
            let Some(pod) = pending else { return true };
            let best = search.best_candidate(&pod, &mut snapshot, namespaces, &pdbs);
            preempt::preempt(
                &pod,
                best.as_ref(),
                &mut snapshot,
                self.caches.env.now_wall(),
            )
        };
        self.executor.execute(&plan).await.stopped.is_none()
    }

    /// Binds pods concurrently. Each binding has a revision of its own, so that a watch can resume
    /// after any of them; the store puts concurrent writes into one Raft entry.
    async fn bind(&mut self, assumed_pods: Vec<AssumedPod>) {
        if assumed_pods.is_empty() {
            return;
        }
        let span = tracing::debug_span!(parent: None, names::BIND, pods = assumed_pods.len());
        let mut results = Vec::with_capacity(assumed_pods.len());
        for batch in assumed_pods.chunks(MAX_CONCURRENT_BINDINGS) {
            results.extend(
                join_all(batch.iter().map(|assumed| self.send_binding(assumed)))
                    .instrument(span.clone())
                    .await,
            );
        }
        drop(span);
        for (assumed, result) in assumed_pods.into_iter().zip(results) {
            self.finish_binding(assumed, result).await;
        }
    }

    async fn send_binding(&self, assumed: &AssumedPod) -> Result<(), ApiError> {
        self.client
            .transact(vec![self.client.bind_write(
                &assumed.key,
                &assumed.uid,
                &assumed.node,
            )])
            .await
            .map(drop)
    }

    /// Acts on the result of a binding, and repeats the binding while its outcome is unknown.
    async fn finish_binding(&mut self, assumed: AssumedPod, mut result: Result<(), ApiError>) {
        loop {
            let Err(error) = result else {
                return self.record_bound(&assumed);
            };
            match self.binding_state(&assumed).await {
                Ok(BindingState::Bound) => return self.record_bound(&assumed),
                Ok(BindingState::Obsolete) => {
                    self.queue.remove(&assumed.key);
                    return self.unassume(&assumed);
                }
                Ok(BindingState::Pending) if error.is_ambiguous() => {}
                Ok(BindingState::Pending) => {
                    tracing::warn!(
                        pod = %assumed.key,
                        node = assumed.node,
                        %error,
                        "binding failed"
                    );
                    self.record_attempt("error", assumed.attempt_started);
                    self.unassume(&assumed);
                    self.queue
                        .retry_with_backoff(&assumed.key, self.caches.env.now_mono());
                    return;
                }
                Err(lookup_error) => {
                    tracing::warn!(
                        pod = %assumed.key,
                        error = %lookup_error,
                        "cannot determine whether the binding succeeded; retrying"
                    )
                }
            }
            self.caches.env.sleep(Duration::from_millis(200)).await;
            result = self.send_binding(&assumed).await;
        }
    }

    /// Releases the capacity that was reserved for a binding that has failed.
    fn unassume(&self, assumed: &AssumedPod) {
        self.caches.snapshot().forget(&assumed.key, &assumed.uid);
        self.caches
            .scheduler_inbox
            .push_event(ClusterEvent::Node(assumed.node.clone()));
    }

    /// Reads the pod from the API server to determine the outcome of its binding.
    async fn binding_state(&self, assumed: &AssumedPod) -> Result<BindingState, ApiError> {
        let pod: Pod = match self.client.get(Kind::Pod, &assumed.key).await {
            Ok(object) => object.parse()?,
            Err(error) if error.code == Code::NotFound => return Ok(BindingState::Obsolete),
            Err(error) => return Err(error),
        };
        let node = meta::node_name(&pod);
        Ok(
            if meta::uid(&pod.metadata) != assumed.uid
                || meta::is_deleting(&pod.metadata) && node.is_empty()
            {
                BindingState::Obsolete
            } else if node == assumed.node {
                BindingState::Bound
            } else if node.is_empty() {
                BindingState::Pending
            } else {
                BindingState::Obsolete
            },
        )
    }

    /// Dequeues a bound pod, updates the metrics and records the `Scheduled` event.
    fn record_bound(&mut self, assumed: &AssumedPod) {
        let attempt = self.queue.attempt(&assumed.key);
        self.queue.remove(&assumed.key);
        self.record_attempt("scheduled", assumed.attempt_started);
        let metrics = &self.caches.metrics;
        let waited = self.caches.env.now_mono().since(assumed.first_seen);
        metrics.binds.inc();
        metrics.bind_seconds.observe(waited.as_secs_f64());
        metrics.scheduler.record_bound_pod(attempt, waited);
        let regarding = Regarding {
            kind: Kind::Pod,
            key: assumed.key.clone(),
            uid: assumed.uid.clone(),
        };
        let message = format!("Successfully assigned {} to {}", assumed.key, assumed.node);
        self.executor.recorder.record(
            scheduler::SCHEDULER_NAME,
            regarding,
            EventType::Normal,
            "Scheduled",
            message,
        );
    }
}

/// The outcome of a binding, according to the API server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum BindingState {
    /// The pod is bound to the selected node.
    Bound,
    /// The pod is still unbound.
    Pending,
    /// The pod is deleted, terminating, or bound to another node.
    Obsolete,
}
