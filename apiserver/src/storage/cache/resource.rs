//! The watch cache of one resource type: its objects, a window of recent changes, and cursors into
//! that window.
//!
//! A watcher has no queue of its own, only a cursor. A watcher that falls out of the window reads
//! from the store's history until it has caught up. Slow watchers therefore never delay the stream
//! from the store.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use kontiki_base::invariant::Invariant;
use kontiki_base::kv::{Event, EventKind, KeyValue, KvError};
use kontiki_base::{Revision, check, limits, mutant};
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};
use tokio::sync::watch;

use super::change::{CachedObject, Change, EventType};
use super::index::{Index, IndexValue};
use super::replicas::Replicas;
use crate::storage::undecodable::{MAX_REPORTED_KEYS, list_error};

/// The lifecycle phase of a [`ResourceCache`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The initial list is in progress.
    Loading,
    /// The cache holds every object.
    Ready,
    /// The objects do not fit, so the cache has only the window of recent changes.
    ChangesOnly,
    /// The cache no longer receives every change, for example after a compaction. The objects must
    /// be loaded into a new cache.
    Terminated,
}

/// A watch cannot start at the requested revision, because some later changes have been evicted
/// from the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooOld {
    /// All changes after this revision are still in the window.
    pub(crate) floor: Revision,
}

/// The last revision and the memory use of a batch of changes that was appended to a window.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AppliedBatch {
    pub(crate) last_revision: Revision,
    pub(crate) bytes: usize,
}

/// The objects whose keys start with `prefix` and that have the index value, if one is given.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Scope<'a> {
    pub(crate) prefix: &'a [u8],
    pub(crate) value: Option<IndexValue>,
}

impl<'a, P: AsRef<[u8]> + ?Sized> From<&'a P> for Scope<'a> {
    fn from(prefix: &'a P) -> Self {
        Self {
            prefix: prefix.as_ref(),
            value: None,
        }
    }
}

/// The list with which a cache is initialized.
#[derive(Debug)]
pub(crate) struct InitialList {
    pub(crate) revision: Revision,
    pub(crate) objects: Vec<CachedObject>,
    /// The keys whose values are not valid objects.
    pub(crate) undecodable: BTreeSet<Bytes>,
    /// Whether `revision` may have changed several objects of this resource.
    pub(crate) is_shared: bool,
}

/// Events that arrived while the initial list was in progress.
#[derive(Debug, Default)]
struct PendingEvents {
    events: Vec<Event>,
    bytes: usize,
}

impl PendingEvents {
    fn exceeds_limits(&self) -> bool {
        self.events.len() > limits::MAX_CACHE_LOAD_EVENTS
            || self.bytes > limits::MAX_CACHE_EVENT_BYTES
    }
}

/// The watch cache of one resource type.
#[derive(Debug)]
pub(crate) struct ResourceCache {
    pub(crate) resource_type: Arc<ResourceType>,
    /// If false, the cache enters [`Phase::ChangesOnly`] instead of [`Phase::Ready`].
    pub(crate) holds_objects: bool,
    state: RwLock<State>,
    /// Publishes the total number of changes so far, and the phase.
    notifier: watch::Sender<(u64, Phase)>,
    load_progress: AtomicUsize,
    loaded_bytes: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<Bytes, Arc<CachedObject>>,
    index: Index,
    /// The keys of the initial list whose values are not valid objects, until they are written.
    undecodable: BTreeSet<Bytes>,
    /// An undecodable value was written after the initial list. No event can describe that, so the
    /// cache stops applying events and is terminated.
    is_broken: bool,
    /// Sum of [`CachedObject::memory_bytes`] over all objects.
    object_bytes: usize,
    /// Sum of [`CachedObject::json_len`] over all objects.
    json_bytes: usize,
    /// Only the cache of pods has this.
    replicas: Option<Arc<Replicas>>,
    window: VecDeque<Arc<Change>>,
    /// Index of the first change in the window. The first change that the cache ever received has
    /// index 0.
    first_index: u64,
    /// Every change after this revision is in the window.
    floor: Revision,
    /// Whether the revision `floor` changed several objects.
    floor_is_shared: bool,
    /// The latest revision that changed several objects.
    last_shared: Revision,
    /// Revision of the last change, or of the initial list.
    last: Revision,
    /// Revision of the initial list, which includes every change up to that revision.
    list_revision: Revision,
    /// `None` once the initial list is complete.
    pending: Option<PendingEvents>,
}

impl ResourceCache {
    /// Creates an empty cache that waits for its initial list.
    pub(crate) fn new(resource_type: Arc<ResourceType>) -> Self {
        let is_pod = resource_type.group.is_empty() && resource_type.plural == "pods";
        let state = State {
            pending: Some(PendingEvents::default()),
            replicas: is_pod.then(Arc::default),
            ..State::default()
        };
        Self {
            resource_type,
            holds_objects: true,
            state: RwLock::new(state),
            notifier: watch::Sender::new((0, Phase::Loading)),
            load_progress: AtomicUsize::new(0),
            loaded_bytes: AtomicUsize::new(0),
        }
    }

    /// Creates a cache for a resource whose objects do not fit. Its initial list must be empty.
    pub(super) fn changes_only(resource_type: Arc<ResourceType>) -> Self {
        Self {
            holds_objects: false,
            ..Self::new(resource_type)
        }
    }

    fn apply_to(&self, state: &mut State, events: &[Event]) -> AppliedBatch {
        if self.holds_objects {
            state.apply(events)
        } else {
            state.append(events)
        }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read()
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write()
    }

    pub(crate) fn phase(&self) -> Phase {
        self.notifier.borrow().1
    }

    /// Returns a receiver that is notified of every change and every phase transition.
    pub(crate) fn subscribe(&self) -> watch::Receiver<(u64, Phase)> {
        self.notifier.subscribe()
    }

    pub(super) fn has_watchers(&self) -> bool {
        self.notifier.receiver_count() > 0
    }

    /// Returns the most objects that an attempt at the initial list has read. Attempts that keep
    /// failing at the same object make no progress.
    pub(super) fn load_progress(&self) -> usize {
        self.load_progress.load(Ordering::Relaxed)
    }

    pub(super) fn record_load_progress(&self, objects: usize, bytes: usize) {
        self.load_progress.fetch_max(objects, Ordering::Relaxed);
        self.loaded_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the memory use of the initial list so far, and of the events that wait for it.
    pub(super) fn loaded_bytes(&self) -> usize {
        let pending = self
            .read()
            .pending
            .as_ref()
            .map_or(0, |events| events.bytes);
        self.loaded_bytes.load(Ordering::Relaxed) + self.memory_bytes() + pending
    }

    /// Decodes an object of the initial list.
    pub(super) fn decode(&self, kv: &KeyValue) -> Option<CachedObject> {
        let replicas = self.read().replicas.clone();
        decode_and_share(kv, EventType::Added, replicas.as_deref())
    }

    /// Installs the initial list, and applies the events that arrived in the meantime.
    pub(crate) fn fill(
        &self,
        InitialList {
            revision,
            objects,
            undecodable,
            is_shared,
        }: InitialList,
    ) -> AppliedBatch {
        let mut state = self.write();
        self.loaded_bytes.store(0, Ordering::Relaxed);
        for object in objects {
            state.insert(Arc::new(object));
        }
        state.undecodable = undecodable;
        state.floor = revision;
        state.floor_is_shared = is_shared;
        state.last_shared = if is_shared { revision } else { Revision::ZERO };
        state.last = revision;
        state.list_revision = revision;
        let pending = state.pending.take().unwrap_or_default().events;
        // Mutant M70: changes that arrive while the cache is loading are lost.
        let batch = self.apply_to(&mut state, mutant!("M70", pending.as_slice(), &[]));
        if state.is_broken {
            self.terminate();
        }
        let count = state.next_index();
        drop(state);
        // A cache that was terminated in the meantime stays terminated, because it may have missed
        // events.
        self.notifier.send_if_modified(|tick| {
            let is_loading = tick.1 == Phase::Loading;
            if is_loading {
                let phase = if self.holds_objects {
                    Phase::Ready
                } else {
                    Phase::ChangesOnly
                };
                *tick = (count, phase);
            }
            is_loading
        });
        batch
    }

    /// Terminates the cache: its watches end, and readers stop using it.
    pub(crate) fn terminate(&self) {
        self.notifier.send_modify(|t| t.1 = Phase::Terminated);
    }

    /// Makes idle watchers check whether they should end.
    pub(crate) fn wake_watchers(&self) {
        self.notifier.send_modify(|_| {});
    }

    /// Applies events of this resource type. They must be in order and consist of whole revisions.
    pub(crate) fn apply(&self, events: &[Event]) -> AppliedBatch {
        let mut state = self.write();
        if let Some(pending) = &mut state.pending {
            pending.events.extend_from_slice(events);
            pending.bytes += events
                .iter()
                .map(|e| e.kv.key.len() + e.kv.value.len())
                .sum::<usize>();
            if pending.exceeds_limits() {
                *pending = PendingEvents::default();
                // Terminate under the lock, so that a list that completes now cannot make the cache
                // ready without the dropped events.
                self.terminate();
            }
            return AppliedBatch::default();
        }
        let batch = self.apply_to(&mut state, events);
        if state.is_broken {
            self.terminate();
        }
        let count = state.next_index();
        drop(state);
        self.notifier.send_modify(|t| t.0 = count);
        batch
    }

    /// Evicts the changes up to and including `revision` from the window.
    pub(crate) fn evict_through(&self, revision: Revision) {
        let mut state = self.write();
        while state
            .window
            .front()
            .is_some_and(|change| change.revision <= revision)
            && let Some(evicted) = state.window.pop_front()
        {
            state.first_index += 1;
            state.floor_is_shared = state.floor == evicted.revision;
            state.floor = evicted.revision;
        }
        if state.window.is_empty() {
            state.window.shrink_to(0);
        }
    }

    /// Frees the encodings of all objects and changes.
    pub(super) fn clear_encodings(&self) {
        let state = self.read();
        let old_states = state.window.iter().flat_map(|change| &change.old);
        for object in state.objects.values().chain(old_states) {
            object.encodings.clear();
        }
        for change in &state.window {
            change.encodings(EventType::Deleted).clear();
        }
    }

    pub(crate) fn get(&self, key: &[u8]) -> Option<Arc<CachedObject>> {
        self.read().objects.get(key).cloned()
    }

    /// Fails if a key that starts with `prefix` has a value that is not a valid object.
    pub(crate) fn check_decodable(&self, prefix: &[u8]) -> Result<(), Status> {
        let state = self.read();
        let matching = state
            .undecodable
            .iter()
            .filter(|key| key.starts_with(prefix));
        let keys: Vec<Bytes> = matching.take(MAX_REPORTED_KEYS).cloned().collect();
        if keys.is_empty() {
            Ok(())
        } else {
            Err(list_error(&self.resource_type, &keys))
        }
    }

    /// Returns whether the value of `key` is not a valid object.
    pub(crate) fn is_undecodable(&self, key: &[u8]) -> bool {
        self.read().undecodable.contains(key)
    }

    /// Returns the number of objects and the size of their JSON.
    pub(crate) fn count_and_bytes(&self) -> (usize, usize) {
        let state = self.read();
        (state.objects.len(), state.json_bytes)
    }

    /// Returns the approximate memory use of the objects.
    pub(super) fn memory_bytes(&self) -> usize {
        let state = self.read();
        state.object_bytes + state.replicas.as_deref().map_or(0, Replicas::memory_bytes)
    }

    /// Returns the objects in `scope`, in key order, as of the returned revision. `applied`
    /// is called under the lock, and must return a revision that has been applied to every cache.
    pub(crate) fn snapshot<'a>(
        &self,
        scope: impl Into<Scope<'a>>,
        applied: impl FnOnce() -> Revision,
    ) -> (Revision, Vec<Arc<CachedObject>>) {
        let state = self.read();
        (state.last.max(applied()), state.select(scope.into()))
    }

    /// Returns the objects that have an index value.
    pub(crate) fn find(&self, value: IndexValue) -> Vec<Arc<CachedObject>> {
        self.read().select(Scope {
            prefix: b"",
            value: Some(value),
        })
    }

    /// Returns the current revision, and a cursor that delivers all later changes.
    pub(crate) fn cursor_at_end(
        self: &Arc<Self>,
        applied: impl FnOnce() -> Revision,
    ) -> (Revision, Cursor) {
        let state = self.read();
        (
            state.last.max(applied()),
            Cursor {
                cache: self.clone(),
                next_index: state.next_index(),
            },
        )
    }

    /// Returns a snapshot, and a cursor that delivers all changes after it.
    pub(crate) fn snapshot_with_cursor<'a>(
        self: &Arc<Self>,
        scope: impl Into<Scope<'a>>,
        applied: impl FnOnce() -> Revision,
    ) -> (Revision, Vec<Arc<CachedObject>>, Cursor) {
        let state = self.read();
        let cursor = Cursor {
            cache: self.clone(),
            next_index: state.next_index(),
        };
        (
            state.last.max(applied()),
            state.select(scope.into()),
            cursor,
        )
    }

    /// Returns a cursor that delivers the changes after `revision`.
    pub(crate) fn cursor_after(self: &Arc<Self>, revision: Revision) -> Result<Cursor, TooOld> {
        let state = self.read();
        if revision < state.floor {
            return Err(TooOld { floor: state.floor });
        }
        let skip = state.window.partition_point(|c| c.revision <= revision);
        Ok(Cursor {
            cache: self.clone(),
            next_index: state.first_index + skip as u64,
        })
    }

    /// Returns the revision of the first change after `revision` of a key that starts with `prefix`.
    pub(crate) fn first_change_after(
        &self,
        revision: Revision,
        prefix: &[u8],
    ) -> Result<Option<Revision>, TooOld> {
        let state = self.read();
        if revision < state.floor {
            return Err(TooOld { floor: state.floor });
        }
        let skip = state.window.partition_point(|c| c.revision <= revision);
        let has_prefix = |object: &Arc<CachedObject>| object.key.starts_with(prefix);
        let mut later = state.window.range(skip..);
        let first = later.find(|change| change.new.iter().chain(&change.old).any(has_prefix));
        Ok(first.map(|change| change.revision))
    }

    /// Returns the latest revision that changed several objects; zero if there is none.
    pub(crate) fn last_shared(&self) -> Revision {
        self.read().last_shared
    }

    /// Returns whether `revision` is known to have changed at most one object. Returns false for
    /// revisions before the window or after the last change.
    pub(crate) fn is_unshared(&self, revision: Revision) -> bool {
        let state = self.read();
        if revision == state.floor {
            return !state.floor_is_shared;
        }
        let first = state
            .window
            .partition_point(|change| change.revision < revision);
        let has_second = state
            .window
            .get(first + 1)
            .is_some_and(|change| change.revision == revision);
        (state.floor..=state.last).contains(&revision) && !has_second
    }
}

impl State {
    fn next_index(&self) -> u64 {
        self.first_index + self.window.len() as u64
    }

    fn select(&self, Scope { prefix, value }: Scope<'_>) -> Vec<Arc<CachedObject>> {
        if let Some(value) = value {
            let keys = self.index.keys(value).filter(|key| key.starts_with(prefix));
            return keys
                .filter_map(|key| self.objects.get(key).cloned())
                .collect();
        }
        let from = (Bound::Included(prefix), Bound::Unbounded);
        self.objects
            .range::<[u8], _>(from)
            .take_while(|(key, _)| key.starts_with(prefix))
            .map(|(_, object)| object.clone())
            .collect()
    }

    fn insert(&mut self, object: Arc<CachedObject>) -> Option<Arc<CachedObject>> {
        self.object_bytes += object.memory_bytes();
        self.json_bytes += object.json_len();
        let old = self.objects.insert(object.key.clone(), object.clone());
        let old_values = old.as_ref().map_or(&[][..], |old| &old.index_values);
        self.index
            .update(&object.key, old_values, &object.index_values);
        self.object_bytes -= old.as_ref().map_or(0, |old| old.memory_bytes());
        self.json_bytes -= old.as_ref().map_or(0, |old| old.json_len());
        old
    }

    fn remove(&mut self, key: &Bytes) -> Option<Arc<CachedObject>> {
        let old = self.objects.remove(key)?;
        self.index.update(key, &old.index_values, &[]);
        self.object_bytes -= old.memory_bytes();
        self.json_bytes -= old.json_len();
        check!(
            Invariant::CacheIndexed,
            self.objects.is_empty() == (self.object_bytes == 0),
            "{} objects take {} bytes",
            self.objects.len(),
            self.object_bytes
        );
        Some(old)
    }

    /// Applies events to the objects and appends them to the window. The stream can lag behind the
    /// initial list, so events that the list already includes are skipped; they would revert
    /// objects to older states.
    fn apply(&mut self, events: &[Event]) -> AppliedBatch {
        let list_revision = self.list_revision;
        let mut batch = AppliedBatch::default();
        for event in events.iter().filter(|e| e.kv.mod_revision > list_revision) {
            check!(
                Invariant::CacheForward,
                event.kv.mod_revision >= self.last,
                "revision {} is applied after {}",
                event.kv.mod_revision,
                self.last
            );
            let event_type = if self.objects.contains_key(&event.kv.key) {
                EventType::Modified
            } else {
                EventType::Added
            };
            let new = match event.kind {
                EventKind::Put => {
                    decode_and_share(&event.kv, event_type, self.replicas.as_deref()).map(Arc::new)
                }
                EventKind::Delete => None,
            };
            self.is_broken |= event.kind == EventKind::Put && new.is_none();
            if self.is_broken {
                break;
            }
            self.undecodable.remove(&event.kv.key);
            let old = match &new {
                Some(new) => self.insert(new.clone()),
                None => self.remove(&event.kv.key),
            };
            self.last = self.last.max(event.kv.mod_revision);
            if old.is_none() && new.is_none() {
                continue;
            }
            let change = Change::new(event.kv.mod_revision, old, new);
            if batch.last_revision == change.revision {
                self.last_shared = change.revision;
            }
            batch = AppliedBatch {
                last_revision: change.revision,
                bytes: batch.bytes + change.memory_bytes(),
            };
            self.window.push_back(Arc::new(change));
        }
        batch
    }

    /// Like [`Self::apply`], for a cache without objects. If an event lacks its previous state, the
    /// window begins after it, so that watchers read it from the store's history.
    fn append(&mut self, events: &[Event]) -> AppliedBatch {
        let list_revision = self.list_revision;
        let mut batch = AppliedBatch::default();
        for event in events.iter().filter(|e| e.kv.mod_revision > list_revision) {
            let revision = event.kv.mod_revision;
            if std::mem::replace(&mut self.last, revision) == revision {
                self.last_shared = revision;
            }
            if revision > self.floor
                && let Ok(change) = event_to_change(event)
            {
                let new_bytes = change.new.as_ref().map_or(0, |new| new.memory_bytes());
                batch = AppliedBatch {
                    last_revision: revision,
                    bytes: batch.bytes + change.memory_bytes() + new_bytes,
                };
                self.window.push_back(change);
            } else {
                self.first_index = self.next_index() + 1;
                self.window.clear();
                self.floor = revision;
                self.floor_is_shared = true;
                batch = AppliedBatch::default();
            }
        }
        batch
    }
}

/// Converts a store event to a change. An object's previous state is compacted one revision before
/// the event itself. A deletion cannot be reported without that state, so the history then counts
/// as compacted. So does the write of an undecodable value, which only a list can report.
pub(crate) fn event_to_change(event: &Event) -> Result<Arc<Change>, KvError> {
    let is_create =
        event.kind == EventKind::Put && event.kv.create_revision == event.kv.mod_revision;
    let must_relist = || KvError::Compacted {
        compact: event.kv.mod_revision,
    };
    if event.prev.is_none() && !is_create {
        return Err(must_relist());
    }
    let decode = |kv: &KeyValue| decode_kv(kv, EventType::Added).map(Arc::new);
    let new = if event.kind == EventKind::Put {
        Some(decode(&event.kv).ok_or_else(must_relist)?)
    } else {
        None
    };
    Ok(Arc::new(Change::new(
        event.kv.mod_revision,
        event.prev.as_ref().and_then(decode),
        new,
    )))
}

/// Decodes a stored object, and logs an error if that fails. `event_type` is the event type that
/// most watchers will receive for it.
pub(crate) fn decode_kv(kv: &KeyValue, event_type: EventType) -> Option<CachedObject> {
    let object = CachedObject::with_event_type(&kv.key, &kv.value, kv.mod_revision, event_type);
    if object.is_none() {
        tracing::error!(
            key = %String::from_utf8_lossy(&kv.key),
            revision = %kv.mod_revision,
            "cannot decode a stored object; lists that contain it fail"
        );
    }
    object
}

fn decode_and_share(
    kv: &KeyValue,
    event_type: EventType,
    replicas: Option<&Replicas>,
) -> Option<CachedObject> {
    let object = decode_kv(kv, event_type)?;
    Some(match replicas {
        Some(replicas) => object.shared_with(replicas),
        None => object,
    })
}

/// Returns how many of these objects to send to a watcher in one batch. Batches are limited because
/// every watcher copies its batch.
pub(crate) fn watch_batch_len<'a>(objects: impl Iterator<Item = &'a Arc<CachedObject>>) -> usize {
    let bytes_before = objects.scan(0, |sum, object| {
        Some(std::mem::replace(sum, *sum + object.json_len()))
    });
    bytes_before
        .take(limits::MAX_WATCHER_BATCH)
        .take_while(|bytes| *bytes < limits::MAX_WATCHER_BATCH_BYTES)
        .count()
}

/// A position in the window of a [`ResourceCache`].
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    cache: Arc<ResourceCache>,
    next_index: u64,
}

/// The result of [`Cursor::advance`].
#[derive(Debug)]
pub(crate) enum Step {
    /// The next changes, oldest first. More may follow.
    Changes(Vec<Arc<Change>>),
    /// There are no new changes: everything up to this revision has been delivered.
    Idle(Revision),
    /// Changes that the cursor has not delivered were evicted from the window.
    Expired,
    /// The cache was terminated.
    Terminated,
}

impl Cursor {
    /// Returns the next batch of changes, limited by [`watch_batch_len`]. The changes of one
    /// revision are never split.
    pub(crate) fn advance(&mut self, applied: impl FnOnce() -> Revision) -> Step {
        // Lock first, so that no bookmark can pass the event that terminates the cache.
        let state = self.cache.read();
        if self.cache.phase() == Phase::Terminated {
            return Step::Terminated;
        }
        let Some(skip) = self
            .next_index
            .checked_sub(state.first_index)
            .and_then(|n| usize::try_from(n).ok())
        else {
            return Step::Expired;
        };
        check!(
            Invariant::WatchInOrder,
            skip <= state.window.len(),
            "a cursor is at change {skip} of {}",
            state.window.len()
        );
        let unseen = state.window.range(skip.min(state.window.len())..);
        let count = watch_batch_len(
            unseen
                .clone()
                .filter_map(|change| change.new.as_ref().or(change.old.as_ref())),
        );
        let mut changes: Vec<_> = unseen.take(count).cloned().collect();
        while let (Some(last), Some(following)) =
            (changes.last(), state.window.get(skip + changes.len()))
        {
            if last.revision != following.revision {
                break;
            }
            changes.push(following.clone());
        }
        self.next_index += changes.len() as u64;
        if changes.is_empty() {
            Step::Idle(state.last.max(applied()))
        } else {
            Step::Changes(changes)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(name: &str, revision: i64) -> Event {
        let value = format!("{{\"kind\":\"ConfigMap\",\"metadata\":{{\"name\":\"{name}\"}}}}");
        let kv = KeyValue {
            key: format!("/registry/configmaps/default/{name}").into(),
            value: value.into(),
            mod_revision: Revision::new(revision),
            ..KeyValue::default()
        };
        Event {
            kind: EventKind::Put,
            kv,
            prev: None,
        }
    }

    fn delete(name: &str, revision: i64) -> Event {
        let mut event = put(name, revision);
        event.kind = EventKind::Delete;
        event.kv.value = Bytes::new();
        event
    }

    fn cache() -> Arc<ResourceCache> {
        let resource_type = kontiki_registry::resource_table::Registry::builtin()
            .resource("", "v1", "configmaps")
            .unwrap();
        Arc::new(ResourceCache::new(resource_type))
    }

    fn fill(cache: &ResourceCache, revision: i64, existing: &[Event]) -> AppliedBatch {
        let objects = existing
            .iter()
            .filter_map(|e| decode_kv(&e.kv, EventType::Added))
            .collect();
        cache.fill(InitialList {
            revision: Revision::new(revision),
            objects,
            undecodable: BTreeSet::new(),
            is_shared: false,
        })
    }

    fn names(cache: &ResourceCache) -> Vec<String> {
        let (_, objects) = cache.snapshot(b"/registry/configmaps/", || Revision::ZERO);
        objects
            .iter()
            .map(|o| o.name_and_parent().0.to_owned())
            .collect()
    }

    fn next_revisions(cursor: &mut Cursor) -> Vec<i64> {
        match cursor.advance(|| Revision::ZERO) {
            Step::Changes(changes) => changes.iter().map(|c| c.revision.get()).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn changes_during_initial_list_are_applied_once() {
        let cache = cache();
        cache.apply(&[put("a", 4), put("b", 5)]);
        cache.apply(&[delete("b", 7), put("c", 8)]);
        assert_eq!(cache.phase(), Phase::Loading);
        // The list was read at revision 5, so it already contains a and b.
        fill(&cache, 5, &[put("a", 4), put("b", 5)]);
        assert_eq!(
            (cache.phase(), names(&cache)),
            (Phase::Ready, vec!["a".to_owned(), "c".into()])
        );
        let mut cursor = cache.cursor_after(Revision::new(5)).unwrap();
        assert_eq!(next_revisions(&mut cursor), [7, 8]);
        assert_eq!(
            cache.cursor_after(Revision::new(4)).unwrap_err(),
            TooOld {
                floor: Revision::new(5)
            }
        );
    }

    #[test]
    fn events_older_than_initial_list_are_ignored() {
        let cache = cache();
        fill(&cache, 8, &[put("a", 7)]);
        let mut cursor = cache.cursor_after(Revision::new(8)).unwrap();
        cache.apply(&[put("b", 5)]);
        assert_eq!(
            names(&cache),
            ["a"],
            "b was deleted before the list was read"
        );
        cache.apply(&[delete("b", 6), put("a", 7), put("c", 9)]);
        assert_eq!(names(&cache), ["a", "c"]);
        assert_eq!(next_revisions(&mut cursor), [9]);
    }

    #[test]
    fn too_many_pending_events_terminate_cache() {
        let cache = cache();
        let many: Vec<Event> = (0..=limits::MAX_CACHE_LOAD_EVENTS as i64)
            .map(|i| put("a", i + 2))
            .collect();
        cache.apply(&many);
        assert_eq!(cache.phase(), Phase::Terminated);
        assert_eq!(
            cache
                .read()
                .pending
                .as_ref()
                .map(|pending| pending.events.len()),
            Some(0),
            "the pending events are dropped"
        );
        fill(&cache, 1, &[]);
        assert_eq!(
            cache.phase(),
            Phase::Terminated,
            "a late list does not revive the cache"
        );
    }

    #[test]
    fn too_many_pending_bytes_terminate_cache() {
        let cache = cache();
        let mut large = put("a", 2);
        large.kv.value = vec![b'x'; limits::MAX_CACHE_EVENT_BYTES / 4].into();
        cache.apply(&vec![large.clone(); 3]);
        assert_eq!(cache.phase(), Phase::Loading);
        cache.apply(&[large.clone(), large]);
        assert_eq!(cache.phase(), Phase::Terminated);
    }

    #[test]
    fn size_returns_to_baseline_after_deletes() {
        let cache = cache();
        fill(&cache, 1, &[put("a", 1)]);
        let before = cache.count_and_bytes();
        let batch = cache.apply(&[put("b", 2), put("b", 3), put("longer", 4)]);
        assert!(
            batch.last_revision == Revision::new(4)
                && batch.bytes > 0
                && cache.count_and_bytes().1 > before.1
        );
        cache.apply(&[delete("b", 5), delete("longer", 6)]);
        assert_eq!(cache.count_and_bytes(), before);
    }

    #[test]
    fn cursor_expires_when_its_changes_are_evicted() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut slow = cache.cursor_after(Revision::new(1)).unwrap();
        let mut fast = slow.clone();
        for revision in 2..=20 {
            cache.apply(&[put("a", revision)]);
        }
        assert_eq!(next_revisions(&mut fast).len(), 19);
        cache.evict_through(Revision::new(11));
        assert!(matches!(slow.advance(|| Revision::ZERO), Step::Expired));
        assert!(
            matches!(fast.advance(|| Revision::ZERO), Step::Idle(_)),
            "the fast cursor has already delivered the evicted changes"
        );
        assert_eq!(
            cache.cursor_after(Revision::new(5)).unwrap_err(),
            TooOld {
                floor: Revision::new(11)
            }
        );
        assert_eq!(
            next_revisions(&mut cache.cursor_after(Revision::new(11)).unwrap())[0],
            12
        );
        cache.terminate();
        assert!(matches!(fast.advance(|| Revision::ZERO), Step::Terminated));
    }

    #[test]
    fn changes_of_one_revision_are_not_split() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut cursor = cache.cursor_after(Revision::new(1)).unwrap();
        let mut events: Vec<Event> = (0..limits::MAX_WATCHER_BATCH as i64 - 1)
            .map(|i| put(&format!("a{i}"), i + 2))
            .collect();
        let shared = limits::MAX_WATCHER_BATCH as i64 + 5;
        events.extend((0..4).map(|i| put(&format!("t{i}"), shared)));
        events.push(put("after", shared + 1));
        cache.apply(&events);
        let first = next_revisions(&mut cursor);
        assert_eq!(
            first.iter().filter(|r| **r == shared).count(),
            4,
            "the whole revision is in one batch"
        );
        assert_eq!(next_revisions(&mut cursor), [shared + 1]);
        assert!(matches!(
            cursor.advance(|| Revision::new(99_999)),
            Step::Idle(r) if r == Revision::new(99_999)
        ));
    }

    #[test]
    fn shared_revisions_are_tracked_until_evicted() {
        let cache = cache();
        fill(&cache, 1, &[]);
        cache.apply(&[put("a", 2), put("b", 4), put("c", 4), put("d", 5)]);
        let unshared = || {
            (1..=6)
                .filter(|revision| cache.is_unshared(Revision::new(*revision)))
                .collect::<Vec<_>>()
        };
        assert_eq!(cache.last_shared(), Revision::new(4));
        assert_eq!(unshared(), [1, 2, 3, 5]);
        cache.evict_through(Revision::new(4));
        assert_eq!(unshared(), [5]);
        cache.evict_through(Revision::new(5));
        assert_eq!(unshared(), [5]);
    }

    #[test]
    fn large_changes_are_delivered_one_at_a_time() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut cursor = cache.cursor_after(Revision::new(1)).unwrap();
        cache.apply(
            &[2, 3].map(|revision| put(&"x".repeat(limits::MAX_WATCHER_BATCH_BYTES), revision)),
        );
        assert_eq!(
            [next_revisions(&mut cursor), next_revisions(&mut cursor)],
            [[2], [3]]
        );
    }

    #[test]
    fn unknown_deletes_are_skipped_and_undecodable_objects_terminate_cache() {
        let cache = cache();
        fill(&cache, 1, &[]);
        cache.apply(&[delete("never", 3), put("b", 4)]);
        assert_eq!(names(&cache), ["b"]);
        let mut cursor = cache.cursor_after(Revision::new(1)).unwrap();
        assert_eq!(next_revisions(&mut cursor), [4]);
        let (revision, _) = cache.snapshot(b"/registry/configmaps/", || Revision::ZERO);
        assert_eq!(revision, Revision::new(4));
        let mut broken = put("b", 5);
        broken.kv.value = Bytes::from_static(b"k8s\0junk");
        cache.apply(&[broken]);
        assert_eq!(names(&cache), ["b"], "the object must not appear deleted");
        assert!(matches!(
            cursor.advance(|| Revision::ZERO),
            Step::Terminated
        ));
    }

    #[test]
    fn index_follows_pods_to_their_nodes() {
        let pod = |name: &str, node: &str, revision| {
            let mut event = put(name, revision);
            let pod = kontiki_tree::json!({"apiVersion": "v1", "kind": "Pod", "metadata": {}, "spec": {"nodeName": node}});
            event.kv.value = pod.to_string().into();
            event
        };
        let mut state = State::default();
        state.apply(&[
            pod("c", "n1", 1),
            pod("a", "", 2),
            pod("b", "n1", 3),
            pod("d", "n2", 4),
        ]);
        state.apply(&[pod("a", "n1", 5), delete("b", 6)]);
        let names_on = |node: &str, prefix: &[u8]| -> Vec<String> {
            let pods = state.select(Scope {
                prefix,
                value: Some(IndexValue::node(node)),
            });
            pods.iter()
                .map(|pod| pod.name_and_parent().0.to_owned())
                .collect()
        };
        assert_eq!(names_on("n1", b""), ["a", "c"]);
        assert_eq!(names_on("", b""), [""; 0]);
        assert_eq!(names_on("n1", b"/registry/configmaps/other/"), [""; 0]);
    }
}
