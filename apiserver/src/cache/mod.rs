//! The watch cache: one stream from the store feeds the caches of all kinds, so that all of them stand at the same revision.
//!
//! The stream covers the whole keyspace. That makes freshness a question of one number: a cache is as new as the last revision
//! that came through, whichever key it was about, and an idle kind needs no word from the store to know that it missed nothing.
//! (kube-apiserver watches per kind and has to ask etcd for progress; here the store is in the same process.)
//!
//! | file | what it holds |
//! |---|---|
//! | `change.rs`, `facets.rs` | one object, one change |
//! | `row.rs` | the objects of a kind, and a window of its changes |
//! | `ledger.rs` | what all windows hold together, and what of it goes |
//! | `quorum.rs` | whether the store has been without a leader for too long |

pub(crate) mod change;
mod facets;
mod ledger;
pub(crate) mod quorum;
pub(crate) mod row;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::kv::{Event, KeyValue, Kv, KvError, RangeReq, WatchMsg, WatchReq};
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_registry::row::Row;
use tokio::sync::watch;

use change::EventType;
use ledger::Ledger;
use row::{Loaded, Phase, RowCache, Taken};

/// Objects per read when many are read from the store, and what a read should not exceed by much.
pub(crate) const PAGE_OBJECTS: usize = 1_000;
const PAGE_BYTES: usize = 8 << 20;
/// Wait before the store is asked again.
const RETRY: Duration = Duration::from_millis(100);

/// All caches, and the task that feeds them.
pub(crate) struct Hub {
    kv: Arc<dyn Kv>,
    env: Arc<dyn Env>,
    /// By storage prefix with its final slash.
    rows: RwLock<BTreeMap<Bytes, Arc<RowCache>>>,
    ledger: Mutex<Ledger>,
    /// Everything up to here has been applied to every cache; zero while there is no stream.
    applied: watch::Sender<Revision>,
    /// Whether the store has been without a leader for too long to keep watches open.
    quorum_lost: watch::Sender<bool>,
}

impl std::fmt::Debug for Hub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Hub").field("applied", &*self.applied.borrow()).finish_non_exhaustive()
    }
}

impl Hub {
    /// Without caches; [`Hub::run`] has to be spawned.
    pub(crate) fn new(kv: Arc<dyn Kv>, env: Arc<dyn Env>) -> Arc<Self> {
        Arc::new(Self {
            kv,
            env,
            rows: RwLock::default(),
            ledger: Mutex::default(),
            applied: watch::Sender::new(Revision::ZERO),
            quorum_lost: watch::Sender::new(false),
        })
    }

    /// Everything up to here has been applied.
    pub(crate) fn applied(&self) -> Revision {
        *self.applied.borrow()
    }

    /// Feeds the caches until the store shuts down.
    pub(crate) async fn run(self: Arc<Self>) {
        tokio::select! {
            biased;
            () = self.feed() => {}
            () = quorum::monitor(&*self.kv, &*self.env, |lost| self.set_quorum_lost(lost)) => {}
        }
    }

    /// Whether watches must be closed and refused, because this server sees no changes.
    pub(crate) fn is_quorum_lost(&self) -> bool {
        *self.quorum_lost.borrow()
    }

    /// Completes when [`Hub::is_quorum_lost`] is true.
    pub(crate) async fn wait_for_quorum_loss(&self) {
        // The sender lives as long as `self`, so the wait cannot fail.
        let _ = self.quorum_lost.subscribe().wait_for(|lost| *lost).await;
    }

    fn set_quorum_lost(&self, lost: bool) {
        self.quorum_lost.send_replace(lost);
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        rows.values().for_each(|cache| cache.wake_watchers());
    }

    async fn feed(&self) {
        loop {
            match self.follow().await {
                Ok(()) => tracing::info!("the store ended the watch stream"),
                Err(KvError::Stopped) => return,
                Err(error @ KvError::Compacted { .. }) => {
                    tracing::warn!(%error, "history broke off; caches are loaded again");
                    self.reset();
                }
                Err(error) => tracing::warn!(%error, "watch stream broke; resuming"),
            }
            self.env.sleep(RETRY).await;
        }
    }

    async fn follow(&self) -> Result<(), KvError> {
        let seen = self.applied();
        let from = if seen == Revision::ZERO { seen } else { seen.next() };
        let mut stream = self.kv.watch(WatchReq { range: KeyRange::prefix(Bytes::new()), from, prev_kv: false }).await?;
        while let Some(message) = stream.next().await {
            match message? {
                WatchMsg::Created { revision } if from == Revision::ZERO => self.advance(revision),
                WatchMsg::Created { .. } => {}
                WatchMsg::Progress { revision } => self.advance(revision),
                WatchMsg::Events { revision, events } => {
                    self.dispatch(&events);
                    self.advance(revision);
                }
            }
        }
        Ok(())
    }

    fn advance(&self, revision: Revision) {
        self.applied.send_if_modified(|now| {
            let later = revision > *now;
            *now = revision.max(*now);
            later
        });
    }

    fn dispatch(&self, events: &[Event]) {
        let mut batches: Vec<(Arc<RowCache>, Vec<Event>)> = Vec::new();
        for event in events {
            let Some(cache) = self.owner(&event.kv.key) else { continue };
            match batches.iter_mut().find(|(c, _)| Arc::ptr_eq(c, &cache)) {
                Some((_, batch)) => batch.push(event.clone()),
                None => batches.push((cache, vec![event.clone()])),
            }
        }
        for (cache, batch) in batches {
            self.note(&cache, cache.apply(&batch));
        }
    }

    /// Books what a window has taken in, and makes room for it.
    fn note(&self, cache: &Arc<RowCache>, taken: Taken) {
        let now = self.env.now_mono();
        let mut ledger = self.ledger();
        ledger.add(cache, taken, now);
        ledger.trim(now);
    }

    /// The windows hold so many bytes at most from now on.
    pub(crate) fn allow(&self, bytes: usize) {
        let mut ledger = self.ledger();
        ledger.most = bytes.min(limits::CACHE_EVENT_BYTES);
        ledger.trim(self.env.now_mono());
    }

    fn ledger(&self) -> std::sync::MutexGuard<'_, Ledger> {
        self.ledger.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Lets go what nobody will ask for any more: changes that are old, and the caches of kinds that are not served. `serves`: whether
    /// there is a kind whose objects lie under this prefix.
    pub(crate) fn tidy(&self, serves: impl Fn(&[u8]) -> bool) {
        self.ledger().trim(self.env.now_mono());
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        rows.retain(|prefix, cache| {
            let stays = serves(prefix);
            if !stays {
                tracing::debug!(prefix = %String::from_utf8_lossy(prefix), "a kind is gone, and its cache with it");
                cache.kill();
            }
            stays
        });
    }

    /// The cache that a key belongs to: that of the longest known prefix which ends at a slash.
    fn owner(&self, key: &[u8]) -> Option<Arc<RowCache>> {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        let cuts = (0..key.len()).rev().filter(|i| key[*i] == b'/');
        cuts.map(|i| &key[..=i]).find_map(|prefix| rows.get(prefix).cloned())
    }

    /// Ends every cache and every watch: their clients list again.
    fn reset(&self) {
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        for cache in rows.values() {
            cache.kill();
        }
        rows.clear();
        self.applied.send_replace(Revision::ZERO);
    }

    /// The cache of a kind if it is ready.
    pub(crate) fn ready(&self, row: &Row) -> Option<Arc<RowCache>> {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        rows.get(row.storage_prefix(None).as_bytes()).filter(|c| c.phase() == Phase::Ready).cloned()
    }

    /// The cache of a kind, loaded if need be; `None` if it is not ready within `patience`.
    pub(crate) async fn ensure(self: &Arc<Self>, row: &Arc<Row>, patience: Duration) -> Option<Arc<RowCache>> {
        if let Some(cache) = self.ready(row) {
            return Some(cache);
        }
        let cache = self.register(row);
        let mut ticks = cache.subscribe();
        let ready = ticks.wait_for(|(_, phase)| *phase != Phase::Loading);
        let phase = tokio::select! {
            phase = ready => phase.ok()?.1,
            () = self.env.sleep(patience) => return None,
        };
        (phase == Phase::Ready).then_some(cache)
    }

    fn register(self: &Arc<Self>, row: &Arc<Row>) -> Arc<RowCache> {
        let prefix = Bytes::from(row.storage_prefix(None));
        let mut rows = self.rows.write().unwrap_or_else(PoisonError::into_inner);
        if let Some(cache) = rows.get(&prefix).filter(|c| c.phase() != Phase::Dead) {
            return cache.clone();
        }
        let cache = Arc::new(RowCache::new(row.clone()));
        rows.insert(prefix.clone(), cache.clone());
        drop(rows);
        let (hub, loading) = (self.clone(), cache.clone());
        self.env.spawn("cache-load", Box::pin(async move { hub.load(&prefix, &loading).await }));
        cache
    }

    /// Lists a kind at one revision that is not before any change that the stream delivered before the cache was registered.
    async fn load(&self, prefix: &Bytes, cache: &Arc<RowCache>) {
        let mut applied = self.applied.subscribe();
        if applied.wait_for(|r| *r > Revision::ZERO).await.is_err() {
            return;
        }
        while cache.phase() == Phase::Loading {
            match self.list(prefix).await {
                Ok(loaded) => {
                    let prefix = String::from_utf8_lossy(prefix);
                    tracing::debug!(%prefix, objects = loaded.objects.len(), revision = %loaded.revision, "cache loaded");
                    return self.note(cache, cache.fill(loaded));
                }
                Err(error) => {
                    tracing::warn!(prefix = %String::from_utf8_lossy(prefix), %error, "cannot load a cache yet");
                    self.env.sleep(RETRY).await;
                }
            }
        }
    }

    async fn list(&self, prefix: &Bytes) -> Result<Loaded, KvError> {
        let mut request = RangeReq { limit: FIRST_PAGE, ..RangeReq::new(KeyRange::prefix(prefix.clone())) };
        let mut objects = Vec::new();
        let mut written_last = 0;
        let mut created_earlier = 0;
        loop {
            let page = self.kv.range(request.clone()).await?;
            if request.at == Revision::ZERO {
                request.at = page.revision;
            }
            request.limit = next_page(&page.kvs);
            written_last += page.kvs.iter().filter(|kv| kv.mod_revision == request.at).count();
            created_earlier += page.kvs.iter().filter(|kv| kv.create_revision < request.at).count();
            objects.extend(page.kvs.iter().filter_map(|kv| row::parse(kv, EventType::Added)));
            match page.kvs.last() {
                Some(last) if page.more => request.range.start = after(&last.key),
                _ => break,
            }
        }
        let deleted_last = self.count_before(prefix, request.at).await?.map(|before| before.saturating_sub(created_earlier));
        let shared = deleted_last.is_none_or(|deleted| written_last + deleted > 1);
        Ok(Loaded { revision: request.at, objects, shared })
    }

    /// How many keys had the prefix just before `revision`; `None` if that state has been compacted.
    async fn count_before(&self, prefix: &Bytes, revision: Revision) -> Result<Option<usize>, KvError> {
        let at = Revision::new(revision.get() - 1);
        if at <= Revision::ZERO {
            return Ok(Some(0));
        }
        let range = KeyRange::prefix(prefix.clone());
        match self.kv.range(RangeReq { at, count_only: true, ..RangeReq::new(range) }).await {
            Ok(answer) => Ok(usize::try_from(answer.count).ok()),
            Err(KvError::Compacted { .. }) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Waits until the caches are at least at `revision`.
    pub(crate) async fn reach(&self, revision: Revision, patience: Duration) -> bool {
        let mut applied = self.applied.subscribe();
        tokio::select! {
            reached = applied.wait_for(|r| *r >= revision) => reached.is_ok(),
            () = self.env.sleep(patience) => false,
        }
    }

    /// Every cache with its number of objects, for metrics.
    pub(crate) fn sizes(&self) -> Vec<(String, usize)> {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        rows.values().map(|c| (c.row.group_resource(), c.size().0)).collect()
    }

    /// Bytes in memory, about: of all objects, and of recent changes.
    pub(crate) fn weights(&self) -> (usize, usize) {
        let rows = self.rows.read().unwrap_or_else(PoisonError::into_inner);
        (rows.values().map(|c| c.size().1).sum(), self.ledger().held())
    }
}

/// Objects of the first read, when nothing is known of their size.
pub(crate) const FIRST_PAGE: usize = 100;

/// How many objects to read after these, so that a read of large ones does not fill the memory.
pub(crate) fn next_page(seen: &[KeyValue]) -> usize {
    let bytes: usize = seen.iter().map(|kv| kv.key.len() + kv.value.len()).sum();
    (PAGE_BYTES / (bytes / seen.len().max(1)).max(1)).clamp(1, PAGE_OBJECTS)
}

/// The first key after `key`.
pub(crate) fn after(key: &[u8]) -> Bytes {
    let mut next = key.to_vec();
    next.push(0);
    next.into()
}

#[cfg(test)]
mod tests;
