//! The watch cache: one watch stream from the store feeds the caches of all resource types, so that
//! all of them are at the same revision.
//!
//! The stream covers the whole keyspace, so freshness is a single number: every cache is as fresh
//! as the last revision received, whichever key that revision changed. The cache of an idle
//! resource type needs no progress notification to know that it missed nothing. (kube-apiserver
//! watches each resource separately and has to request progress from etcd; here the store is in the
//! same process.)
//!
//! - `change`, `selectable`: a cached object, and a change to one.
//! - `encodings`: an object's protobuf and masked forms, and the memory for them.
//! - `outline`: parses only the fields of an object that the cache needs.
//! - `replicas`: compresses pods with another pod of their workload.
//! - `resource`: the objects of one resource type, and a window of its recent changes.
//! - `index`: finds objects by node, cluster IP or node port.
//! - `retention`: the size and age limits that all windows share.
//! - `census`, `capacity`, `object_limits`: the size of all objects, which of them fit, and how that
//!   is enforced.
//! - `quorum`: detects that the store has been without a leader for too long.

pub(crate) mod capacity;
mod census;
pub(crate) mod change;
pub(crate) mod encodings;
pub(crate) mod index;
mod object_limits;
mod outline;
pub(crate) mod quorum;
mod replicas;
pub(crate) mod resource;
mod retention;
mod selectable;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use capacity::Capacity;
use encodings::EncodingBudget;
use kontiki_base::env::Env;
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::{Event, KeyValue, Kv, KvError, RangeReq, WatchMsg, WatchReq};
use kontiki_base::{KeyRange, Revision, check, limits};
use kontiki_registry::resource_type::ResourceType;
use parking_lot::{Mutex, RwLock};
use resource::{AppliedBatch, InitialList, Phase, ResourceCache};
use retention::Retention;
use tokio::sync::watch;

/// Maximum number of objects per page of a large read from the store. Pages are also sized to stay
/// close to [`TARGET_PAGE_BYTES`].
pub(crate) const MAX_PAGE_OBJECTS: usize = 1_000;
pub(crate) const TARGET_PAGE_BYTES: usize = 8 << 20;
/// Delay before a failed watch or list of the store is retried.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The caches of all resource types, and the task that feeds them.
pub(crate) struct WatchCache {
    kv: Arc<dyn Kv>,
    env: Arc<dyn Env>,
    /// Keyed by storage prefix, including the trailing slash.
    caches: RwLock<BTreeMap<Bytes, Arc<ResourceCache>>>,
    retention: Mutex<Retention>,
    /// Locked before `caches`.
    capacity: Mutex<Capacity>,
    /// Whether any cache has been without its objects.
    has_had_oversized: AtomicBool,
    pub(crate) encoding_budget: Arc<EncodingBudget>,
    /// All changes up to this revision have been applied to every cache. Zero until the watch
    /// stream has started.
    applied_revision: watch::Sender<Revision>,
    /// Whether the store has been without a leader for too long to keep watches open.
    quorum_lost: watch::Sender<bool>,
    /// Whether it has been without a leader for so long that clients should try another server.
    should_fail_over: watch::Sender<bool>,
}

impl std::fmt::Debug for WatchCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchCache")
            .field("applied", &*self.applied_revision.borrow())
            .finish_non_exhaustive()
    }
}

impl WatchCache {
    /// Creates an empty watch cache. The caller must spawn [`WatchCache::run`].
    pub(crate) fn new(kv: Arc<dyn Kv>, env: Arc<dyn Env>) -> Arc<Self> {
        Arc::new(Self {
            kv,
            env,
            caches: RwLock::default(),
            retention: Mutex::default(),
            capacity: Mutex::default(),
            has_had_oversized: AtomicBool::new(false),
            encoding_budget: Arc::default(),
            applied_revision: watch::Sender::new(Revision::ZERO),
            quorum_lost: watch::Sender::new(false),
            should_fail_over: watch::Sender::new(false),
        })
    }

    /// Returns the revision up to which all changes have been applied.
    pub(crate) fn applied_revision(&self) -> Revision {
        *self.applied_revision.borrow()
    }

    /// Feeds the caches until the store shuts down.
    pub(crate) async fn run(self: Arc<Self>) {
        let set_lost = |lost| self.set_quorum_lost(lost);
        let set_fail_over = |lost| _ = self.should_fail_over.send_replace(lost);
        tokio::select! {
            biased;
            () = self.watch_with_retry() => {}
            () = quorum::monitor(&*self.kv, &*self.env, quorum::NO_LEADER_TIMEOUT, set_lost) => {}
            () = quorum::monitor(&*self.kv, &*self.env, quorum::FAILOVER_TIMEOUT, set_fail_over) => {}
        }
    }

    /// Returns a receiver of whether clients that can fail over should do so. That becomes true
    /// much earlier than [`WatchCache::is_quorum_lost`].
    pub(crate) fn should_fail_over(&self) -> watch::Receiver<bool> {
        self.should_fail_over.subscribe()
    }

    /// Returns whether watches must be closed and rejected, because this server receives no
    /// changes.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        *self.quorum_lost.borrow()
    }

    /// Completes when [`WatchCache::is_quorum_lost`] is true.
    pub(crate) async fn wait_for_quorum_loss(&self) {
        // The sender lives as long as `self`, so the wait cannot fail.
        let _ = self.quorum_lost.subscribe().wait_for(|lost| *lost).await;
    }

    fn set_quorum_lost(&self, lost: bool) {
        if lost {
            tracing::warn!(
                timeout = ?quorum::NO_LEADER_TIMEOUT,
                "the store has no leader; closing all watches"
            );
        }
        self.quorum_lost.send_replace(lost);
        let caches = self.caches.read();
        caches.values().for_each(|cache| cache.wake_watchers());
    }

    async fn watch_with_retry(&self) {
        loop {
            match self.watch_store().await {
                Ok(()) => tracing::info!("the store ended the watch stream"),
                Err(KvError::Stopped) => return,
                Err(error @ KvError::Compacted { .. }) => {
                    tracing::warn!(
                        %error,
                        "the watch cache's revision was compacted; reloading all caches"
                    );
                    self.reset();
                }
                Err(error) => {
                    tracing::warn!(%error, "the watch stream from the store failed; resuming")
                }
            }
            self.env.sleep(RETRY_DELAY).await;
        }
    }

    async fn watch_store(&self) -> Result<(), KvError> {
        let last_applied = self.applied_revision();
        let from = if last_applied == Revision::ZERO {
            last_applied
        } else {
            last_applied.next()
        };
        let mut stream = self
            .kv
            .watch(WatchReq {
                range: KeyRange::prefix(Bytes::new()),
                from,
                prev_kv: false,
            })
            .await?;
        while let Some(message) = stream.next().await {
            match message? {
                WatchMsg::Created { revision } if from == Revision::ZERO => self.advance(revision),
                WatchMsg::Created { .. } => {}
                WatchMsg::Progress { revision } => self.advance(revision),
                WatchMsg::Events { revision, events } => {
                    self.dispatch(&self.with_previous_states(events).await);
                    self.advance(revision);
                }
            }
        }
        Ok(())
    }

    fn advance(&self, revision: Revision) {
        self.applied_revision.send_if_modified(|current| {
            let is_newer = revision > *current;
            *current = revision.max(*current);
            is_newer
        });
    }

    fn dispatch(&self, events: &[Event]) {
        let applied = self.applied_revision();
        let first = events.first().map(|event| event.kv.mod_revision);
        check!(
            Invariant::CacheForward,
            first.is_none_or(|first| first > applied),
            "the store sent {first:?} after the caches had served revision {applied}"
        );
        let mut batches: Vec<(Arc<ResourceCache>, Vec<Event>)> = Vec::new();
        for event in events {
            let Some(cache) = self.cache_for_key(&event.kv.key) else {
                continue;
            };
            match batches.iter_mut().find(|(c, _)| Arc::ptr_eq(c, &cache)) {
                Some((_, batch)) => batch.push(event.clone()),
                None => batches.push((cache, vec![event.clone()])),
            }
        }
        for (cache, batch) in batches {
            self.record_batch(&cache, cache.apply(&batch));
        }
    }

    /// Accounts for a batch that was appended to a window, and evicts old changes to stay within
    /// the limits.
    fn record_batch(&self, cache: &Arc<ResourceCache>, batch: AppliedBatch) {
        let now = self.env.now_mono();
        let mut retention = self.lock_retention();
        retention.add(cache, batch, now);
        retention.trim(now);
    }

    /// Sets the size limit that all windows share, in bytes.
    pub(crate) fn set_event_limit(&self, bytes: usize) {
        let mut retention = self.lock_retention();
        retention.max_bytes = bytes.min(limits::MAX_CACHE_EVENT_BYTES);
        retention.trim(self.env.now_mono());
    }

    /// Sets the size limit for the encodings of all objects, and frees them if it has been reached.
    pub(crate) fn set_encoding_limit(&self, bytes: usize) {
        if self.encoding_budget.set_limit(bytes) {
            let caches = Vec::from_iter(self.caches.read().values().cloned());
            caches.iter().for_each(|cache| cache.clear_encodings());
        }
    }

    fn lock_retention(&self) -> parking_lot::MutexGuard<'_, Retention> {
        self.retention.lock()
    }

    /// Evicts expired changes, and drops the caches of resource types that are no longer served.
    /// `is_served` returns whether a storage prefix belongs to a served type.
    pub(crate) fn prune(&self, is_served: impl Fn(&[u8]) -> bool) {
        self.lock_retention().trim(self.env.now_mono());
        let mut caches = self.caches.write();
        caches.retain(|prefix, cache| {
            let keep = is_served(prefix);
            if !keep {
                tracing::debug!(
                    prefix = %String::from_utf8_lossy(prefix),
                    "dropping the cache of a resource type that is no longer served"
                );
                cache.terminate();
            }
            keep
        });
    }

    /// Returns the cache that a key belongs to: the one with the longest matching prefix that ends
    /// at a slash.
    fn cache_for_key(&self, key: &[u8]) -> Option<Arc<ResourceCache>> {
        let caches = self.caches.read();
        let slashes = (0..key.len()).rev().filter(|i| key[*i] == b'/');
        slashes
            .map(|i| &key[..=i])
            .find_map(|prefix| caches.get(prefix).cloned())
    }

    /// Terminates every cache and every watch, which makes their clients relist.
    fn reset(&self) {
        let mut caches = self.caches.write();
        for cache in caches.values() {
            cache.terminate();
        }
        caches.clear();
        self.applied_revision.send_replace(Revision::ZERO);
    }

    /// Returns the cache of a resource type if it is ready.
    pub(crate) fn get_ready(&self, resource_type: &ResourceType) -> Option<Arc<ResourceCache>> {
        let caches = self.caches.read();
        caches
            .get(resource_type.storage_prefix(None).as_bytes())
            .filter(|c| c.phase() == Phase::Ready)
            .cloned()
    }

    /// Like [`Self::get_ready`], but also returns a cache that has only the recent changes.
    pub(crate) fn get_changes(&self, resource_type: &ResourceType) -> Option<Arc<ResourceCache>> {
        let caches = self.caches.read();
        caches
            .get(resource_type.storage_prefix(None).as_bytes())
            .filter(|c| matches!(c.phase(), Phase::Ready | Phase::ChangesOnly))
            .cloned()
    }

    /// Returns whether the cache of a resource type is ready, or the server can do without it.
    pub(crate) fn is_synced(&self, resource_type: &ResourceType) -> bool {
        self.get_changes(resource_type).is_some_and(|cache| {
            cache.holds_objects || capacity::is_optional(&resource_type.storage_prefix(None))
        })
    }

    /// Like [`Self::get_or_load`], but also returns a cache that has only the recent changes.
    pub(crate) async fn get_or_load_changes(
        self: &Arc<Self>,
        resource_type: &Arc<ResourceType>,
        timeout: Duration,
    ) -> Option<Arc<ResourceCache>> {
        let mut cache = self.register(resource_type);
        let mut phase = self.wait_for_phase(&cache, timeout).await;
        if phase == Phase::Terminated && self.is_oversized(resource_type) {
            cache = self.register(resource_type);
            phase = self.wait_for_phase(&cache, timeout).await;
        }
        matches!(phase, Phase::Ready | Phase::ChangesOnly).then_some(cache)
    }

    /// Returns the cache of a resource type, and loads it if necessary. `None` if it is not ready
    /// within `timeout`, or if the objects do not fit.
    pub(crate) async fn get_or_load(
        self: &Arc<Self>,
        resource_type: &Arc<ResourceType>,
        timeout: Duration,
    ) -> Option<Arc<ResourceCache>> {
        let cache = self.register(resource_type);
        (self.wait_for_phase(&cache, timeout).await == Phase::Ready).then_some(cache)
    }

    /// Like [`Self::get_or_load`], but gives up only if the load makes no progress for `timeout`.
    pub(crate) async fn wait_until_loaded(
        self: &Arc<Self>,
        resource_type: &Arc<ResourceType>,
        timeout: Duration,
    ) -> Option<Arc<ResourceCache>> {
        let cache = self.register(resource_type);
        loop {
            let progress = cache.load_progress();
            match self.wait_for_phase(&cache, timeout).await {
                Phase::Ready => return Some(cache),
                Phase::Loading if cache.load_progress() > progress => {}
                Phase::Loading | Phase::ChangesOnly | Phase::Terminated => return None,
            }
        }
    }

    /// Returns the phase of a cache once it has finished loading, or after `timeout`.
    async fn wait_for_phase(&self, cache: &ResourceCache, timeout: Duration) -> Phase {
        if cache.phase() == Phase::Loading {
            let mut updates = cache.subscribe();
            tokio::select! {
                _ = updates.wait_for(|(_, phase)| *phase != Phase::Loading) => {}
                () = self.env.sleep(timeout) => {}
            }
        }
        cache.phase()
    }

    /// Returns the cache of a resource type, and starts to load it if there is none.
    fn register(self: &Arc<Self>, resource_type: &Arc<ResourceType>) -> Arc<ResourceCache> {
        if let Some(cache) = self.get_ready(resource_type) {
            return cache;
        }
        let prefix = Bytes::from(resource_type.storage_prefix(None));
        let is_oversized = self.is_oversized(resource_type);
        let mut caches = self.caches.write();
        if let Some(cache) = caches
            .get(&prefix)
            .filter(|c| c.phase() != Phase::Terminated)
        {
            return cache.clone();
        }
        let cache = Arc::new(if is_oversized {
            self.has_had_oversized.store(true, Ordering::Relaxed);
            ResourceCache::changes_only(resource_type.clone())
        } else {
            ResourceCache::new(resource_type.clone())
        });
        caches.insert(prefix.clone(), cache.clone());
        drop(caches);
        let watch_cache = self.clone();
        let loading = cache.clone();
        self.env.spawn(
            "cache-load",
            Box::pin(async move { watch_cache.load(&prefix, &loading).await }),
        );
        cache
    }

    /// Fills a cache with its initial list. The list's revision includes every change that the
    /// stream delivered before the cache was registered.
    async fn load(&self, prefix: &Bytes, cache: &Arc<ResourceCache>) {
        let mut applied = self.applied_revision.subscribe();
        if applied.wait_for(|r| *r > Revision::ZERO).await.is_err() {
            return;
        }
        let mut last_error = String::new();
        while cache.phase() == Phase::Loading {
            match self.list(prefix, cache).await {
                Ok(None) => return,
                Ok(Some(loaded)) => {
                    let prefix = String::from_utf8_lossy(prefix);
                    tracing::debug!(
                        %prefix,
                        objects = loaded.objects.len(),
                        revision = %loaded.revision,
                        "cache loaded"
                    );
                    return self.record_batch(cache, cache.fill(loaded));
                }
                Err(error) => {
                    // A missing encryption key fails every attempt in the same way.
                    if last_error != error.to_string() {
                        last_error = error.to_string();
                        tracing::warn!(
                            prefix = %String::from_utf8_lossy(prefix),
                            %error,
                            "cannot load the watch cache; retrying"
                        );
                    }
                    self.env.sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    /// Returns `None` if the cache is terminated meanwhile, as when its objects do not fit.
    async fn list(
        &self,
        prefix: &Bytes,
        cache: &ResourceCache,
    ) -> Result<Option<InitialList>, KvError> {
        if !cache.holds_objects {
            let request = RangeReq::new(KeyRange::single(prefix.clone()));
            return Ok(Some(InitialList {
                revision: self.kv.range(request).await?.revision,
                objects: Vec::new(),
                undecodable: BTreeSet::new(),
                is_shared: true,
            }));
        }
        let mut request = RangeReq {
            limit: FIRST_PAGE_OBJECTS,
            ..RangeReq::new(KeyRange::prefix(prefix.clone()))
        };
        let mut objects = Vec::new();
        let mut undecodable = BTreeSet::new();
        let mut written_at_revision = 0;
        let mut created_earlier = 0;
        let mut bytes = 0;
        loop {
            let page = self.kv.range_page(request.clone()).await?;
            if request.at == Revision::ZERO {
                request.at = page.revision;
            }
            request.limit = next_page_limit(&page.kvs);
            written_at_revision += page
                .kvs
                .iter()
                .filter(|kv| kv.mod_revision == request.at)
                .count();
            created_earlier += page
                .kvs
                .iter()
                .filter(|kv| kv.create_revision < request.at)
                .count();
            for kv in &page.kvs {
                match cache.decode(kv) {
                    Some(object) => {
                        bytes += object.memory_bytes();
                        objects.push(object);
                    }
                    None => undecodable.extend([Bytes::copy_from_slice(&kv.key)]),
                }
            }
            cache.record_load_progress(objects.len(), bytes);
            self.apply_limits();
            if cache.phase() == Phase::Terminated {
                return Ok(None);
            }
            match page.kvs.last() {
                Some(last) if page.more => request.range.start = key_after(&last.key),
                _ => break,
            }
        }
        let deleted_at_revision = self
            .count_keys_before(prefix, request.at)
            .await?
            .map(|before| before.saturating_sub(created_earlier));
        let is_shared = deleted_at_revision.is_none_or(|deleted| written_at_revision + deleted > 1);
        Ok(Some(InitialList {
            revision: request.at,
            objects,
            undecodable,
            is_shared,
        }))
    }

    /// Returns how many keys had the prefix just before `revision`; `None` if that state has been
    /// compacted.
    async fn count_keys_before(
        &self,
        prefix: &Bytes,
        revision: Revision,
    ) -> Result<Option<usize>, KvError> {
        let at = Revision::new(revision.get() - 1);
        if at <= Revision::ZERO {
            return Ok(Some(0));
        }
        let range = KeyRange::prefix(prefix.clone());
        match self
            .kv
            .range(RangeReq {
                at,
                count_only: true,
                ..RangeReq::new(range)
            })
            .await
        {
            Ok(response) => Ok(usize::try_from(response.count).ok()),
            Err(KvError::Compacted { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until the caches have reached `revision`. Returns false on timeout.
    pub(crate) async fn wait_for_revision(&self, revision: Revision, timeout: Duration) -> bool {
        let mut applied = self.applied_revision.subscribe();
        tokio::select! {
            reached = applied.wait_for(|r| *r >= revision) => reached.is_ok(),
            () = self.env.sleep(timeout) => false,
        }
    }

    /// Returns the number of cached objects per resource, for metrics.
    pub(crate) fn object_counts(&self) -> Vec<(String, usize)> {
        let caches = self.caches.read();
        caches
            .values()
            .filter(|c| c.holds_objects)
            .map(|c| (c.resource_type.group_resource(), c.count_and_bytes().0))
            .collect()
    }

    /// Returns the approximate memory use in bytes of all objects, and of all recent changes.
    pub(crate) fn memory_usage(&self) -> (usize, usize) {
        let caches = self.caches.read();
        let held = |cache: &Arc<ResourceCache>| match cache.phase() {
            Phase::Loading => cache.loaded_bytes(),
            _ => cache.memory_bytes(),
        };
        let object_bytes: usize = caches.values().map(held).sum();
        (
            object_bytes + self.encoding_budget.used_bytes(),
            self.lock_retention().used_bytes(),
        )
    }
}

/// Size of the first page, when the size of the objects is still unknown.
pub(crate) const FIRST_PAGE_OBJECTS: usize = 100;

/// Returns the limit for the next page, based on the average object size in `page`, so that a page
/// of large objects does not exhaust memory.
pub(crate) fn next_page_limit(page: &[KeyValue]) -> usize {
    let bytes: usize = page.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    (TARGET_PAGE_BYTES / (bytes / page.len().max(1)).max(1)).clamp(1, MAX_PAGE_OBJECTS)
}

/// Returns the smallest key that is greater than `key`.
pub(crate) fn key_after(key: &[u8]) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}
