//! The state that the informers maintain: the [`ClusterState`], the scheduler's snapshot, and the
//! revision up to which each kind is synced.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Uid};
use kontiki_client::ApiConfig;
use kontiki_client::api::Client;
use kontiki_client::error::{ApiError, ConfigError};
use kontiki_control::Kind;
use kontiki_control::cluster_state::{ClusterState, Delta, ObjectId, Settings};
use kontiki_control::controllers::{self, Controller, ReconcileRequest};
use kontiki_control::kind::CachePolicy;
use kontiki_control::scheduler::Snapshot;
use parking_lot::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::{Notify, watch};

use super::feed_source::FeedSource;
use super::handlers;
use super::scheduler_inbox::Inbox;
use super::subscription::PodSubscriptions;
use super::unreadable::UnreadableObjects;
use crate::containment::{Containment, Work};
use crate::metrics::Metrics;
use crate::workqueue::WorkQueue;

/// How long a new leader waits for an informer's progress before it relists the kind.
const STALL_TIMEOUT: Duration = Duration::from_millis(200);

/// Two ticks whose wall-clock times differ by more than this have a clock jump between them.
pub(super) const CLOCK_JUMP_MS: u64 = 60_000;

/// The size of an object's entry in the owner graph, from a heap profile.
const INDEX_BYTES_PER_OBJECT: usize = 400;
/// The same for a pod's entries in the cluster state, the scheduler's snapshot and the node feed.
const INDEX_BYTES_PER_POD: usize = 1_400;

/// Looks up the JSON of an object in another component of this process, so that both can share one
/// buffer.
pub type JsonLookup =
    Box<dyn Fn(Kind, &ObjectKey) -> Option<kontiki_control::SharedJson> + Send + Sync>;

/// Some informers have not completed their initial list.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not listed yet: {}", unlisted.join(", "))]
pub struct NotSynced {
    unlisted: Vec<String>,
}

/// The sync state of one kind's informer.
#[derive(Default)]
pub(super) struct InformerProgress {
    pub(super) revision: AtomicI64,
    /// The revision of the last change that the metadata informer has seen for this kind.
    pub(super) last_change: AtomicI64,
    pub(super) synced: AtomicBool,
    pub(super) relist: Notify,
}

/// The informer caches of this process.
pub struct Caches {
    /// The client that the informers use.
    pub client: Client,
    /// This server's credentials, which it also uses to connect to node agents.
    pub(crate) api: ApiConfig,
    pub env: Arc<dyn Env>,
    pub metrics: Arc<Metrics>,
    /// Keys to reconcile. Informers add to it only while [`Caches::set_enqueueing`] is on.
    pub queue: WorkQueue<ReconcileRequest>,
    pub containment: Arc<Containment>,
    state: RwLock<ClusterState>,
    snapshot: Mutex<Snapshot>,
    pub(super) json_lookup: OnceLock<JsonLookup>,
    pub(super) progress: Vec<InformerProgress>,
    /// Notified whenever an informer makes progress.
    pub(super) progressed: Notify,
    pub(super) enqueueing: AtomicBool,
    /// Pending pods, and cluster events that may make a pending pod schedulable.
    pub(crate) scheduler_inbox: Inbox,
    pub(crate) subscriptions: PodSubscriptions,
    pub(crate) feed: FeedSource,
    pub(super) stopped: watch::Sender<bool>,
    /// Whether the metadata informer has completed its initial list.
    pub(super) metadata_synced: AtomicBool,
    /// The revision of the metadata informer's most recent listing.
    pub(super) metadata_listed_at: AtomicI64,
    /// Why the API server cannot read the stored objects for the metadata informer.
    pub(super) metadata_error: watch::Sender<Option<String>>,
    pub(super) api_services_changed: Notify,
    /// The resources that are built in or have a CRD, as `PLURAL.GROUP`. Kinds are registered under
    /// this lock, so that an aggregated kind never replaces one of these.
    pub(super) stored_resources: Mutex<BTreeSet<String>>,
    pub(crate) unreadable: UnreadableObjects,
    /// Every heartbeat looks its node up here, which is cheaper than locking the state.
    unready_nodes: Mutex<BTreeMap<String, String>>,
    /// Tells the informers to open their watches again, at the client's current server.
    pub(super) reconnect: Notify,
    memory_bytes: AtomicUsize,
    is_paused: AtomicBool,
}

impl std::fmt::Debug for Caches {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Caches")
            .field("synced", &self.has_synced())
            .finish_non_exhaustive()
    }
}

impl Caches {
    /// Creates empty caches. [`Caches::run`] fills them.
    pub fn new(
        api: &ApiConfig,
        env: Arc<dyn Env>,
        metrics: Arc<Metrics>,
        settings: Settings,
    ) -> Result<Arc<Self>, ConfigError> {
        let client = Client::new(api, env.clone())?;
        let state = ClusterState::new(settings);
        Ok(Arc::new(Self {
            client,
            api: api.clone(),
            queue: WorkQueue::new(env.clone())
                .grouped_by(|key: &ReconcileRequest| key.controller.name)
                .with_metrics(metrics.queues.clone()),
            containment: Arc::new(Containment::new(env.clone(), metrics.clone())),
            env,
            metrics,
            state: RwLock::new(state),
            snapshot: Mutex::new(Snapshot::new()),
            json_lookup: OnceLock::new(),
            progress: Kind::ALL
                .iter()
                .map(|_| InformerProgress::default())
                .collect(),
            progressed: Notify::new(),
            enqueueing: AtomicBool::new(false),
            scheduler_inbox: Inbox::default(),
            subscriptions: PodSubscriptions::default(),
            feed: FeedSource::default(),
            stopped: watch::Sender::new(false),
            metadata_synced: AtomicBool::new(false),
            metadata_listed_at: AtomicI64::new(0),
            metadata_error: watch::Sender::new(None),
            api_services_changed: Notify::new(),
            stored_resources: Mutex::default(),
            unreadable: UnreadableObjects::default(),
            unready_nodes: Mutex::default(),
            reconnect: Notify::new(),
            memory_bytes: AtomicUsize::new(0),
            is_paused: AtomicBool::new(false),
        }))
    }

    /// Completes when [`Caches::run`] has returned. The caches no longer change after that.
    pub async fn wait_stopped(&self) {
        // The sender lives as long as `self`, so the wait cannot fail.
        let _ = self.stopped.subscribe().wait_for(|stopped| *stopped).await;
    }

    /// Locks the cluster state for reading.
    pub fn state(&self) -> RwLockReadGuard<'_, ClusterState> {
        self.state.read()
    }

    pub(super) fn state_mut(&self) -> RwLockWriteGuard<'_, ClusterState> {
        self.state.write()
    }

    /// Locks the scheduler's snapshot.
    pub fn snapshot(&self) -> parking_lot::MutexGuard<'_, Snapshot> {
        self.snapshot.lock()
    }

    /// Registers another component of this process that caches objects, so that their JSON is held in
    /// memory only once. Only the first call has an effect.
    pub fn share_json(&self, lookup: JsonLookup) {
        self.json_lookup.get_or_init(|| lookup);
    }

    /// Sets the root CA bundle that is published to pods.
    pub fn set_root_ca(&self, pem: String) {
        let dirty = controllers::set_root_ca(&mut self.state_mut(), pem);
        self.enqueue_all(dirty);
    }

    /// Sets the cluster's network settings. Call this before the controllers start.
    pub fn set_network(&self, network: kontiki_control::cluster_network::ClusterNetwork) {
        self.state_mut().settings.network = network;
    }

    /// Packs the objects that have not been accessed since the last call.
    pub fn pack_idle(&self) {
        self.state_mut().pack_idle();
        self.snapshot().pack_idle_pods();
    }

    /// Returns the approximate memory use of the caches, without the JSON that they share with the
    /// API server. It can be several seconds old.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes.load(Ordering::Relaxed)
    }

    /// Stops or resumes the informers. A server pauses them while it has no memory for objects that
    /// larger servers keep accepting.
    pub fn set_paused(&self, is_paused: bool) {
        if self.is_paused.swap(is_paused, Ordering::AcqRel) != is_paused {
            self.progressed.notify_waiters();
        }
    }

    /// Fails while the informers are paused, so that they close their streams and try again later.
    pub(super) fn ensure_not_paused(&self) -> Result<(), ApiError> {
        if self.is_paused.load(Ordering::Acquire) {
            let message = "the objects do not fit into this server's memory";
            return Err(ApiError::new("cache", Code::NoSpace, message));
        }
        Ok(())
    }

    /// See [`ClusterState::oversized_namespaces`]. Returns `None` instead of waiting for the lock,
    /// which a reconcile that hangs would block forever.
    pub fn oversized_namespaces(&self, limit: usize) -> Option<Vec<String>> {
        Some(self.state.try_read()?.oversized_namespaces(limit))
    }

    /// Updates [`Self::memory_bytes`]. Visits every object.
    pub(super) fn measure_memory(&self) {
        let state = self.state();
        let bytes = state.unpacked_bytes()
            + state.graph.all().count() * INDEX_BYTES_PER_OBJECT
            + state.count(Kind::Pod) * INDEX_BYTES_PER_POD;
        self.memory_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the status of the `Ready` condition of each node that is not ready. The status is
    /// empty if the node lacks the condition.
    pub(crate) fn unready_nodes(&self) -> parking_lot::MutexGuard<'_, BTreeMap<String, String>> {
        self.unready_nodes.lock()
    }

    /// Packs idle objects ahead of time if many were unpacked recently.
    pub(crate) fn pack_where_needed(&self) {
        let is_needed = self.state().needs_packing();
        if is_needed {
            self.state_mut().pack_where_needed();
        }
    }

    /// Stores the ages of node heartbeats in the cluster state, and returns the keys to reconcile.
    pub fn update_liveness(
        &self,
        liveness: BTreeMap<String, kontiki_control::cluster_state::NodeLiveness>,
    ) -> Vec<ReconcileRequest> {
        let now = self.env.now_wall();
        let mut state = self.state_mut();
        let has_clock_jumped = now.0.abs_diff(state.last_tick.0) > CLOCK_JUMP_MS;
        let tick = state.tick(now, liveness);
        let dirty = handlers::requests_for_tick(&self.containment, &state, tick);
        drop(state);
        // Keys wait on the monotonic clock, for times that were computed from the wall clock.
        if has_clock_jumped && self.enqueueing.load(Ordering::Acquire) {
            self.resync();
        }
        dirty
    }

    /// Queues every key of every controller, and returns how many there are.
    pub(crate) fn resync(&self) -> usize {
        let keys = handlers::all_requests(&self.state());
        let count = keys.len();
        keys.into_iter().for_each(|key| self.queue.add_resync(key));
        count
    }

    /// Enqueues every key of one controller, after a change that its event handlers cannot see.
    pub(super) fn resync_controller(&self, controller: &Controller) {
        if self.enqueueing.load(Ordering::Acquire) {
            let keys = handlers::requests_of(controller, &self.state());
            keys.into_iter().for_each(|key| self.queue.add_resync(key));
        }
    }

    /// Ends the quarantine of the objects that have changed or been deleted.
    pub(super) fn prune_quarantine(&self) {
        self.containment.prune(|id, revision| {
            let graph = &self.state().graph;
            self.metadata_synced.load(Ordering::Acquire)
                && graph.revision() >= revision
                && graph.get(id).is_none_or(|entry| entry.revision > revision)
        });
    }

    /// Returns the revision up to which all changes of a kind have been applied.
    pub fn synced_revision(&self, kind: Kind) -> Revision {
        Revision::new(self.progress[kind.index()].revision.load(Ordering::Acquire))
    }

    /// Returns whether every kind has completed its initial list, and the informers are not paused.
    pub fn has_synced(&self) -> bool {
        self.metadata_synced.load(Ordering::Acquire)
            && !self.is_paused.load(Ordering::Acquire)
            && self.unlisted_kinds().is_empty()
    }

    /// Returns why the stored objects cannot be read, for example for lack of an encryption key.
    pub fn metadata_error(&self) -> Option<String> {
        self.metadata_error.borrow().clone()
    }

    /// Returns whether a kind has completed its initial list.
    pub fn has_listed(&self, kind: Kind) -> bool {
        self.progress[kind.index()].synced.load(Ordering::Acquire)
    }

    /// Returns the kinds that have not completed their initial list. Controllers wait for them.
    pub fn unlisted_kinds(&self) -> Vec<Kind> {
        Kind::watched()
            .filter(|kind| !self.has_listed(*kind))
            .collect()
    }

    /// The informers' part of the server's readiness check.
    ///
    /// # Errors
    /// Names the kinds that the controllers are still waiting for.
    pub fn check_ready(&self) -> Result<(), NotSynced> {
        let mut unlisted: Vec<String> = self
            .unlisted_kinds()
            .iter()
            .map(ToString::to_string)
            .collect();
        if !self.metadata_synced.load(Ordering::Acquire) {
            unlisted.push("the metadata of all kinds".into());
        }
        if self.is_paused.load(Ordering::Acquire) {
            unlisted.push("the objects that do not fit into this server's memory".into());
        }
        if unlisted.is_empty() {
            Ok(())
        } else {
            Err(NotSynced { unlisted })
        }
    }

    /// Sets whether changes are passed to the work queue and the scheduler's inbox. Turning this
    /// off empties both.
    pub fn set_enqueueing(&self, enabled: bool) {
        self.enqueueing.store(enabled, Ordering::Release);
        self.scheduler_inbox.set_open(enabled);
        if !enabled {
            self.queue.reset();
        }
    }

    /// Completes when `condition` is true. It is evaluated whenever an informer makes progress.
    pub async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        loop {
            let progressed = self.progressed.notified();
            tokio::pin!(progressed);
            // Register before evaluating the condition, so that no notification is missed in
            // between.
            progressed.as_mut().enable();
            if condition(self) {
                return;
            }
            progressed.await;
        }
    }

    /// Waits until the owner graph and `kinds` have every change up to the store's current revision,
    /// and returns it. A kind that is behind and makes no progress is relisted.
    pub async fn catch_up(&self, kinds: &[Kind]) -> Result<Revision, ApiError> {
        let target = self.client.current_revision(Kind::Namespace).await?;
        // Until then, a kind that has not changed looks like one that has stalled.
        self.wait_until(|caches| caches.state().graph.revision() >= target)
            .await;
        let has_caught_up = |caches: &Self| kinds.iter().all(|k| caches.is_current(*k, target));
        let mut candidates = kinds.to_vec();
        loop {
            let progress = |kind: &Kind| (*kind, self.synced_revision(*kind));
            let before: Vec<_> = candidates.iter().map(progress).collect();
            tokio::select! {
                () = self.wait_until(has_caught_up) => return Ok(target),
                () = self.env.sleep(STALL_TIMEOUT) => {}
            }
            for (kind, revision) in before {
                if self.synced_revision(kind) == revision && !self.is_current(kind, target) {
                    self.progress[kind.index()].relist.notify_one();
                    candidates.retain(|other| *other != kind);
                }
            }
        }
    }

    /// Returns whether a kind is known to have every change up to `target`, which the owner graph
    /// must have reached.
    ///
    /// The watch of a kind that does not change reports its progress only once a minute. The
    /// metadata informer then proves that there was no change, which saves a list of all pods.
    pub(super) fn is_current(&self, kind: Kind, target: Revision) -> bool {
        let synced = self.synced_revision(kind);
        let last_change = &self.progress[kind.index()].last_change;
        // A listing does not show deletions, so the proof starts at its revision.
        let is_unchanged = || {
            kind != Kind::Event
                && self.has_listed(kind)
                && synced.get() >= last_change.load(Ordering::Acquire)
                && synced.get() >= self.metadata_listed_at.load(Ordering::Acquire)
        };
        synced >= target || is_unchanged()
    }

    /// Waits until `kinds` contain every change that was committed before the call. Unlike
    /// [`Self::catch_up`], this never relists: the metadata informer tells which changes to expect.
    /// While that informer is failing, it waits only for the changes that are known.
    pub(crate) async fn wait_until_current(&self, kinds: &[Kind]) -> Result<(), ApiError> {
        let target = self.client.current_revision(Kind::Namespace).await?;
        self.wait_until(|caches| {
            caches.state().graph.revision() >= target || caches.metadata_error.borrow().is_some()
        })
        .await;
        for kind in kinds.iter().copied() {
            let last_change = self.progress[kind.index()]
                .last_change
                .load(Ordering::Acquire);
            self.wait_until(|caches| {
                caches.has_listed(kind) && caches.synced_revision(kind).get() >= last_change
            })
            .await;
        }
        Ok(())
    }

    /// Returns the `resourceVersion` of an object of any kind, unless it does not exist or the
    /// metadata informer is failing.
    pub(crate) fn version(&self, kind: Kind, key: &ObjectKey) -> Option<Revision> {
        if self.metadata_error.borrow().is_some() {
            return None;
        }
        let key = key.clone();
        Some(self.state().graph.get(&ObjectId { kind, key })?.revision)
    }

    /// Adds keys to the work queue, if enqueueing is on.
    pub(super) fn enqueue_all(&self, dirty: Vec<ReconcileRequest>) {
        if self.enqueueing.load(Ordering::Acquire) {
            dirty.into_iter().for_each(|d| self.queue.add(d));
        }
    }

    /// Returns whether both the kind's informer and the metadata informer have observed a write.
    pub fn has_observed(&self, written: &ExpectedWrite) -> bool {
        match written {
            ExpectedWrite::Upsert(kind, revision) => {
                (kind.cache_policy() != CachePolicy::Full
                    || self.synced_revision(*kind) >= *revision)
                    && self.state().graph.revision() >= *revision
            }
            ExpectedWrite::Deletion(id, uid) => !self.state().contains_object(id, uid),
        }
    }

    /// Returns the reconciles that the changes of an object trigger.
    ///
    /// Only the leader calls the handlers, so that a bug in one cannot hang all servers at once. The
    /// caller's lock on `state` orders this check before or after a new leader's resync.
    pub(super) fn requests_for_object(
        &self,
        state: &ClusterState,
        deltas: &[Delta],
        describe: impl FnOnce() -> Work,
    ) -> Vec<ReconcileRequest> {
        if deltas.is_empty() || !self.enqueueing.load(Ordering::Acquire) {
            return Vec::new();
        }
        handlers::requests_for(&self.containment, describe(), state, deltas)
    }
}

/// A write of a plan that the informers must observe before the same key is reconciled again.
/// Serves the purpose of upstream's `ControllerExpectations`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ExpectedWrite {
    /// An object of this kind was written at this revision.
    Upsert(Kind, Revision),
    /// The object with this UID was deleted.
    Deletion(ObjectId, Uid),
}
