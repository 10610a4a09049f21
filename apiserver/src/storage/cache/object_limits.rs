//! Keeps the [`WatchCache`] within its [`ObjectLimits`].

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::key::RangeEnd;
use kontiki_base::kv::{Consistency, Event, Kv, KvError, RangeReq, WatchMsg, WatchReq};
use kontiki_base::problem::Problem;
use kontiki_base::{KeyRange, Revision};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;

use super::capacity::{Held, ObjectLimits, Share};
use super::census::{Census, EVENTS_PREFIX};
use super::resource::Phase;
use super::{FIRST_PAGE_OBJECTS, WatchCache, key_after, next_page_limit};
use crate::storage::keys::REGISTRY_PREFIX;

/// The limits are applied again after this much has been written.
const REPLAN_BYTES: usize = 256 << 10;
const CENSUS_RETRY_DELAY: Duration = Duration::from_secs(1);

/// All caches wait while previous states are read. Beyond these limits for one batch of events, the
/// watchers of an oversized resource read the store's history instead.
const MAX_PREVIOUS_STATES: usize = 256;
const MAX_PREVIOUS_BYTES: usize = 8 << 20;
const PREVIOUS_STATES_TIMEOUT: Duration = Duration::from_millis(200);

impl WatchCache {
    pub(crate) fn set_object_limits(&self, limits: ObjectLimits) {
        self.capacity.lock().limits = Some(limits);
        self.apply_limits();
    }

    /// Fails if there is no memory for another object.
    pub(crate) fn check_write(
        &self,
        resource_type: &ResourceType,
        namespace: &str,
        share: Share,
    ) -> Result<(), Status> {
        let prefix = resource_type.storage_prefix(None);
        self.capacity.lock().check_write(&prefix, namespace, share)
    }

    /// Returns whether a resource is read from the store, because its objects do not fit.
    pub(crate) fn is_oversized(&self, resource_type: &ResourceType) -> bool {
        let prefix = resource_type.storage_prefix(None);
        self.capacity.lock().is_oversized(&prefix)
    }

    /// Returns the least memory that all objects of a resource need.
    pub(crate) fn needed_bytes(&self, resource_type: &ResourceType) -> usize {
        let prefix = resource_type.storage_prefix(None);
        self.capacity.lock().needed_bytes(&prefix)
    }

    /// Returns [`ObjectLimits::list_bytes`].
    pub(crate) fn max_list_bytes(&self) -> usize {
        let limits = self.capacity.lock().limits;
        limits.map_or(usize::MAX, |limits| limits.list_bytes)
    }

    /// Returns the memory that is reserved for caches that have not been loaded.
    pub(crate) fn unloaded_bytes(&self) -> usize {
        self.capacity.lock().unloaded_bytes
    }

    pub(crate) fn lacks_required_cache(&self) -> bool {
        self.capacity.lock().lacks_required_cache()
    }

    pub(crate) fn capacity_problem(&self) -> Option<Problem> {
        self.capacity.lock().problem()
    }

    /// Drops the caches that do not fit, and the stand-ins for those that fit again.
    pub(super) fn apply_limits(&self) {
        let mut capacity = self.capacity.lock();
        if capacity.limits.is_none() {
            return;
        }
        let caches = Vec::from_iter(self.caches.read().values().cloned());
        let held = caches.iter().filter(|cache| cache.holds_objects);
        let held = held.filter_map(|cache| {
            let held = match cache.phase() {
                Phase::Loading => Held::Loading(cache.loaded_bytes()),
                Phase::Ready => Held::Ready(cache.memory_bytes()),
                Phase::ChangesOnly | Phase::Terminated => return None,
            };
            Some((cache.resource_type.storage_prefix(None), held))
        });
        capacity.plan(held.collect(), self.env.now_mono());
        for cache in caches {
            let prefix = cache.resource_type.storage_prefix(None);
            // Whether Events fit again is only a guess, and not worth ending their watches.
            let is_kept = !cache.holds_objects && prefix == EVENTS_PREFIX && cache.has_watchers();
            if is_kept || cache.holds_objects != capacity.is_oversized(&prefix) {
                continue;
            }
            if cache.holds_objects {
                tracing::warn!(
                    resource = %cache.resource_type.group_resource(),
                    "the objects do not fit into the watch cache; reading them from the store"
                );
            }
            cache.terminate();
            let mut caches = self.caches.write();
            let current = caches.get(prefix.as_bytes());
            if current.is_some_and(|current| Arc::ptr_eq(current, &cache)) {
                caches.remove(prefix.as_bytes());
            }
        }
    }

    /// Keeps the census up to date. `kv` need not decrypt, because only sizes matter.
    pub(crate) async fn count_objects(&self, kv: &dyn Kv) {
        loop {
            match self.count_and_watch(kv).await {
                KvError::Stopped => return,
                error => tracing::warn!(%error, "cannot count the stored objects; starting again"),
            }
            self.env.sleep(CENSUS_RETRY_DELAY).await;
        }
    }

    async fn count_and_watch(&self, kv: &dyn Kv) -> KvError {
        let count = async {
            let (census, revision) = take_census(kv).await?;
            self.capacity.lock().census = Some(census);
            self.apply_limits();
            let request = WatchReq {
                range: KeyRange::prefix(REGISTRY_PREFIX),
                from: revision.next(),
                prev_kv: false,
            };
            let mut stream = kv.watch(request).await?;
            let mut written_bytes = 0;
            while let Some(message) = stream.next().await {
                let WatchMsg::Events { events, .. } = message? else {
                    continue;
                };
                if let Some(census) = &mut self.capacity.lock().census {
                    events.iter().for_each(|event| census.record(&event.kv));
                }
                written_bytes += events.iter().map(|e| e.kv.value.len()).sum::<usize>();
                if written_bytes >= REPLAN_BYTES {
                    written_bytes = 0;
                    self.apply_limits();
                }
            }
            Ok(())
        };
        count.await.err().unwrap_or(KvError::Stopped)
    }

    /// Adds the previous state to the events of oversized resources, whose caches do not have it.
    pub(super) async fn with_previous_states(&self, events: Arc<[Event]>) -> Arc<[Event]> {
        if !self.has_had_oversized.load(Ordering::Relaxed) {
            return events;
        }
        let mut events = events.to_vec();
        let lacks_previous = |event: &&mut Event| {
            let cache = self.cache_for_key(&event.kv.key);
            event.kv.create_revision != event.kv.mod_revision
                && cache.is_some_and(|cache| !cache.holds_objects)
        };
        let mut lacking = Vec::from_iter(events.iter_mut().filter(lacks_previous));
        lacking.truncate(MAX_PREVIOUS_STATES);
        let read = async {
            let mut bytes = 0;
            for event in lacking {
                let request = RangeReq {
                    at: Revision::new(event.kv.mod_revision.get() - 1),
                    consistency: Consistency::Serializable,
                    ..RangeReq::new(KeyRange::single(event.kv.key.clone()))
                };
                event.prev = self.kv.range(request).await?.kvs.pop();
                bytes += event.prev.as_ref().map_or(0, |prev| prev.value.len());
                if bytes > MAX_PREVIOUS_BYTES {
                    break;
                }
            }
            Ok(())
        };
        let outcome = tokio::select! {
            biased;
            outcome = read => outcome,
            () = self.env.sleep(PREVIOUS_STATES_TIMEOUT) => Err(KvError::Timeout),
        };
        if let Err(error) = outcome {
            tracing::debug!(%error, "cannot read a previous state; watchers will read the history");
        }
        events.into()
    }
}

/// Counts all objects at this member's current revision, and returns that too.
async fn take_census(kv: &dyn Kv) -> Result<(Census, Revision), KvError> {
    let all = KeyRange::prefix(REGISTRY_PREFIX);
    let before_events = KeyRange {
        end: RangeEnd::Before(EVENTS_PREFIX.into()),
        ..all.clone()
    };
    let after_events = KeyRange {
        // The digit follows the slash.
        start: "/registry/events0".into(),
        ..all
    };
    let mut census = Census::default();
    let mut at = Revision::ZERO;
    for range in [before_events, after_events] {
        let mut request = RangeReq {
            limit: FIRST_PAGE_OBJECTS,
            consistency: Consistency::Serializable,
            ..RangeReq::new(range)
        };
        loop {
            request.at = at;
            let page = kv.range_page(request.clone()).await?;
            if at == Revision::ZERO {
                at = page.revision;
            }
            page.kvs.iter().for_each(|kv| census.record(kv));
            request.limit = next_page_limit(&page.kvs);
            match page.kvs.last().filter(|_| page.more) {
                Some(last) => request.range.start = key_after(&last.key),
                None => break,
            }
            tokio::task::yield_now().await;
        }
    }
    Ok((census, at))
}
