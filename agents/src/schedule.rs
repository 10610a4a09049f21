//! The scheduling loop. It takes pods from the [`SchedulingQueue`], decides on each against the snapshot, and binds them in concurrent batches.
//! A binding whose response was lost stays assumed until the API says what became of it.

mod inbox;
mod reporter;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Term, Uid, limits, mutant};
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_client::events::Recorder;
use kontiki_control::plan::{EventType, Plan, Regarding};
use kontiki_control::schedule::filter::Filter;
use kontiki_control::schedule::queue::{FLUSH_INTERVAL, SchedulingQueue};
use kontiki_control::schedule::{self, ClusterEvent, Decision, NamespaceLabels, preempt};
use kontiki_control::{Kind, meta};
use kontiki_proto::trace::names;
use tracing::Instrument as _;

pub use inbox::Inbox;
use reporter::Reporter;

use crate::act::{Hands, Stopped};
use crate::informer::Caches;
use crate::leader::Alive;

/// How long a pod waits after a conflict on one of its claims, so that the informers can deliver the other write.
const CLAIM_CONFLICT_PAUSE: Duration = Duration::from_millis(100);

/// How many bindings are sent concurrently.
const BINDINGS_IN_FLIGHT: usize = 128;

struct Scheduler<'a> {
    caches: Arc<Caches>,
    client: Client,
    hands: &'a Hands<'a>,
    reporter: &'a Reporter,
    queue: SchedulingQueue,
}

/// A pod that has been given a node.
struct Bound {
    key: ObjectKey,
    uid: Uid,
    node: String,
    seen: Mono,
}

/// Schedules under `term` until dropped.
pub(crate) async fn run(caches: Arc<Caches>, term: Term, recorder: Recorder, _alive: Alive) {
    let client = caches.client.under(term).as_manager(schedule::SCHEDULER);
    forget_assumed(&caches);
    let hands = Hands { client: client.clone(), recorder: &recorder, source: schedule::SCHEDULER, metrics: &caches.metrics };
    let reporter = Reporter::new(caches.clone());
    let scheduler = Scheduler { caches: caches.clone(), client, hands: &hands, reporter: &reporter, queue: SchedulingQueue::default() };
    futures::future::join(scheduler.run(), reporter.run(&hands)).await;
}

/// What an earlier reign assumed has been seen by now, or has failed: the caches are caught up, and nothing more can be written
/// under its term.
fn forget_assumed(caches: &Caches) {
    let mut snapshot = caches.snapshot();
    let assumed: Vec<_> = snapshot.assumed().map(|(key, placed)| (key.clone(), meta::uid(&placed.pod.metadata))).collect();
    assumed.iter().for_each(|(key, uid)| snapshot.forget(key, uid));
    snapshot.devices.forget_all();
}

impl Scheduler<'_> {
    async fn run(mut self) {
        let pending: Vec<ObjectKey> = self.caches.world().pods.such(|pod| pod.pending).map(|pod| meta::key(&pod.metadata)).collect();
        pending.iter().for_each(|key| self.refresh(key));
        loop {
            // Only between batches, when no pod is in flight: an event during an attempt then reaches the pod that it rejected.
            let changes = self.caches.scheduling.take();
            changes.pods.iter().for_each(|key| self.refresh(key));
            for event in &changes.events {
                self.queue.handle(event, &self.caches.snapshot());
            }
            match self.queue.pop(self.caches.env.now_mono()) {
                Some(first) => self.schedule_batch(first).await,
                None => self.wait().await,
            }
        }
    }

    /// Brings a pod's entry in the queue up to date with the cache.
    fn refresh(&mut self, key: &ObjectKey) {
        let pod = self.caches.world().pods.packed(key).filter(|pod| pod.brief.pending).map(|pod| pod.unpack().clone());
        match pod.filter(|_| !self.caches.snapshot().is_assumed(key)) {
            Some(pod) => self.queue.upsert(pod, self.caches.env.now_mono()),
            None => {
                self.queue.remove(key);
                self.reporter.withdraw(key);
            }
        }
    }

    /// Waits for a change, or for the queue's next deadline.
    async fn wait(&self) {
        let timeout = self.queue.next_deadline().map_or(FLUSH_INTERVAL, |deadline| deadline.since(self.caches.env.now_mono()));
        tokio::select! {
            () = self.caches.scheduling.arrived.notified() => {}
            () = self.caches.env.sleep(timeout.max(Duration::from_millis(1))) => {}
        }
    }

    /// Attempts `first` and the active pods behind it, up to one batch, and binds those that fit.
    async fn schedule_batch(&mut self, first: Arc<Pod>) {
        let namespaces = self.namespaces();
        let started = self.caches.env.now_mono();
        let mut bound = Vec::from_iter(self.attempt(&first, &namespaces).await);
        for _ in 1..limits::BIND_BATCH {
            let Some(pod) = self.queue.pop(started) else { break };
            bound.extend(self.attempt(&pod, &namespaces).await);
        }
        self.bind(bound).await;
    }

    /// One scheduling attempt. Returns the binding to make, if the pod fits and its claims are ready.
    async fn attempt(&mut self, queued: &Pod, namespaces: &NamespaceLabels) -> Option<Bound> {
        let key = meta::key(&queued.metadata);
        let pod = self.caches.world().pods.get(&key).cloned();
        let Some(pod) = pod.filter(|pod| pod.metadata.uid == queued.metadata.uid && schedule::is_pending(pod)) else {
            self.queue.remove(&key);
            return None;
        };
        let (decision, claims) = {
            let mut snapshot = self.caches.snapshot();
            let decision = schedule::schedule(&pod, &mut snapshot, namespaces);
            // Checked under the snapshot's lock: capacity that is reserved for a pod that is already gone would never be released.
            let exists = self.caches.world().pods.get(&key).is_some_and(|cached| cached.metadata.uid == pod.metadata.uid);
            if !exists {
                self.queue.remove(&key);
                return None;
            }
            let claims = if let Decision::Bind { node, .. } = &decision { schedule::settle(&pod, node, &mut snapshot) } else { None };
            if let (Decision::Bind { node, .. }, None) = (&decision, &claims) {
                mutant!("M38", snapshot.assume(pod.clone(), node), ());
            }
            (decision, claims)
        };
        match decision {
            Decision::Bind { node, .. } => {
                self.reporter.withdraw(&key);
                if let Some(plan) = claims {
                    self.wait_for_claims(&key, &plan).await;
                    return None;
                }
                let seen = self.queue.first_seen(&key)?;
                Some(Bound { key, uid: meta::uid(&pod.metadata), node, seen })
            }
            Decision::Unschedulable(why) => {
                self.queue.unschedulable(&key, why.filters.clone(), self.caches.env.now_mono());
                let devices = schedule::devices::give_back(&pod, &self.caches.snapshot().devices);
                let deallocated = self.hands.carry_out(&devices).await.stopped.is_none();
                let preempted = self.preempt(&pod, namespaces).await;
                mutant!("M95", {
                    let actions = Vec::from_iter(schedule::unscheduled_condition(&pod, &why, self.caches.env.now_wall()));
                    self.hands.carry_out(&Plan { actions, ..Plan::default() }).await
                });
                // After the nomination: the informer's echo of an earlier status write would erase it from the snapshot.
                self.reporter.report(pod, why);
                if !(deallocated && preempted) {
                    // The write that would have caused an event has failed.
                    self.queue.retry_with_backoff(&key, self.caches.env.now_mono());
                }
                // A failed attempt examines every node and usually awaits nothing. Let the reporter and other tasks run.
                tokio::task::yield_now().await;
                None
            }
        }
    }

    fn namespaces(&self) -> NamespaceLabels {
        let world = self.caches.world();
        let labels = |ns: &Arc<k8s_openapi::api::core::v1::Namespace>| {
            (meta::name(&ns.metadata).to_owned(), ns.metadata.labels.clone().unwrap_or_default())
        };
        world.namespaces.all().map(labels).collect()
    }

    /// Tells the pod's claims about the chosen node. The pod is attempted again when they have their volumes and devices.
    async fn wait_for_claims(&mut self, key: &ObjectKey, plan: &Plan) {
        let stopped = self.hands.carry_out(plan).await.stopped;
        let now = self.caches.env.now_mono();
        match stopped {
            None => self.queue.wait_for_event(key, [Filter::Volumes, Filter::Devices].into(), now),
            Some(Stopped::Failed { error, object }) if matches!(error.code, Code::Forbidden | Code::Invalid | Code::BadRequest) => {
                tracing::warn!(pod = %key, %error, "cannot reserve a claim for the pod; retrying");
                self.caches.snapshot().devices.forget(&object);
                self.caches.scheduling.event(ClusterEvent::Devices);
                self.queue.retry_with_backoff(key, now);
            }
            // A conflict may be with an earlier attempt of this very write, so the devices stay assumed.
            Some(_) => self.queue.retry_at(key, now.plus(CLAIM_CONFLICT_PAUSE)),
        }
    }

    /// Deletes pods of lower priority if that lets the pod fit. Returns false if a write failed.
    async fn preempt(&self, pod: &Arc<Pod>, namespaces: &NamespaceLabels) -> bool {
        let Some(mut search) = preempt::Search::of(pod, &self.caches.snapshot()) else { return true };
        let budgets = self.caches.world().budgets.clone();
        // In a large cluster it takes a while, and others need the snapshot, and this thread.
        while search.step(pod, &mut self.caches.snapshot(), namespaces, &budgets) {
            tokio::task::yield_now().await;
        }
        let plan = {
            let mut snapshot = self.caches.snapshot();
            // Looked up while nobody can change the snapshot: what is promised to a pod that has gone would never be free again.
            let cached = self.caches.world().pods.get(&meta::key(&pod.metadata)).cloned();
            let pending = cached.filter(|cached| cached.metadata.uid == pod.metadata.uid && schedule::is_pending(cached));
            let Some(pod) = pending else { return true };
            let best = search.best(&pod, &mut snapshot, namespaces, &budgets);
            preempt::preempt(&pod, best.as_ref(), &mut snapshot, self.caches.env.now_wall())
        };
        self.hands.carry_out(&plan).await.stopped.is_none()
    }

    /// Binds pods concurrently. Each binding has a revision of its own, so that a watch can resume after any of them; the store puts concurrent
    /// writes into one Raft entry.
    async fn bind(&mut self, bound: Vec<Bound>) {
        if bound.is_empty() {
            return;
        }
        let span = tracing::debug_span!(parent: None, names::BIND, pods = bound.len());
        let mut results = Vec::with_capacity(bound.len());
        for batch in bound.chunks(BINDINGS_IN_FLIGHT) {
            results.extend(join_all(batch.iter().map(|b| self.send_binding(b))).instrument(span.clone()).await);
        }
        drop(span);
        for (b, result) in bound.into_iter().zip(results) {
            self.finish_binding(b, result).await;
        }
    }

    async fn send_binding(&self, b: &Bound) -> Result<(), ApiError> {
        self.client.transact(vec![self.client.bind_write(&b.key, &b.uid, &b.node)]).await.map(drop)
    }

    /// Acts on the result of a binding, and repeats the binding while its outcome is unknown.
    async fn finish_binding(&mut self, b: Bound, mut result: Result<(), ApiError>) {
        loop {
            let Err(error) = result else { return self.tell(&b) };
            match self.fate(&b).await {
                Ok(Fate::Bound) => return self.tell(&b),
                Ok(Fate::Elsewhere) => {
                    self.queue.remove(&b.key);
                    return self.unassume(&b);
                }
                Ok(Fate::Pending) if error.is_ambiguous() => {}
                Ok(Fate::Pending) => {
                    tracing::warn!(pod = %b.key, node = b.node, %error, "binding failed");
                    self.unassume(&b);
                    self.queue.retry_with_backoff(&b.key, self.caches.env.now_mono());
                    return;
                }
                Err(unknown) => tracing::warn!(pod = %b.key, error = %unknown, "fate of a binding is unknown"),
            }
            self.caches.env.sleep(Duration::from_millis(200)).await;
            result = self.send_binding(&b).await;
        }
    }

    /// Releases the capacity that was reserved for a binding that has failed.
    fn unassume(&self, b: &Bound) {
        self.caches.snapshot().forget(&b.key, &b.uid);
        self.caches.scheduling.event(ClusterEvent::Node(b.node.clone()));
    }

    /// What has become of a binding, from the API itself.
    async fn fate(&self, b: &Bound) -> Result<Fate, ApiError> {
        let pod: Pod = match self.client.get(Kind::Pod, &b.key).await {
            Ok(object) => object.parse()?,
            Err(error) if error.code == Code::NotFound => return Ok(Fate::Elsewhere),
            Err(error) => return Err(error),
        };
        let node = meta::node_of(&pod);
        Ok(if meta::uid(&pod.metadata) != b.uid || meta::deleting(&pod.metadata) && node.is_empty() {
            Fate::Elsewhere
        } else if node == b.node {
            Fate::Bound
        } else if node.is_empty() {
            Fate::Pending
        } else {
            Fate::Elsewhere
        })
    }

    fn tell(&mut self, b: &Bound) {
        self.queue.remove(&b.key);
        let metrics = &self.caches.metrics;
        metrics.binds.inc();
        metrics.bind_seconds.observe(self.caches.env.now_mono().since(b.seen).as_secs_f64());
        let regarding = Regarding { kind: Kind::Pod, key: b.key.clone(), uid: b.uid.clone() };
        let message = format!("Successfully assigned {} to {}", b.key, b.node);
        self.hands.recorder.record(schedule::SCHEDULER, regarding, EventType::Normal, "Scheduled", message);
    }
}

/// What has become of a binding.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    /// It is there.
    Bound,
    /// It is not there.
    Pending,
    /// The pod is gone, going, or on another node.
    Elsewhere,
}
