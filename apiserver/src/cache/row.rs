//! The watch cache of one kind: its objects, a window of recent changes, and cursors into the window.
//!
//! A watcher owns no queue: it owns a place in the window. One that the window has left behind reads the store's history until it has
//! caught up. The store's own stream is never slowed by a watcher.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard};

use bytes::Bytes;
use kontiki_base::kv::{Event, EventKind, KeyValue};
use kontiki_base::{Revision, limits, mutant};
use kontiki_registry::row::Row;
use tokio::sync::watch;

use super::change::{Cached, Change, EventType};

/// How far the cache of a kind is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// Its first list is under way.
    Loading,
    /// It holds every object.
    Ready,
    /// The store's history broke off: it has to be loaded again, into a new cache.
    Dead,
}

/// A place cannot be watched from: changes after it are no longer in the window.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TooOld {
    /// Changes after this revision are still there.
    pub(crate) floor: Revision,
}

/// What a window has taken in: changes up to this revision, which weigh so much.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Taken {
    pub(crate) upto: Revision,
    pub(crate) bytes: usize,
}

/// The first list of a cache.
#[derive(Debug)]
pub(crate) struct Loaded {
    pub(crate) revision: Revision,
    pub(crate) objects: Vec<Cached>,
    /// Whether that revision may have changed several objects of this resource.
    pub(crate) shared: bool,
}

/// Changes that came while the first list was under way.
#[derive(Debug, Default)]
struct Early {
    events: Vec<Event>,
    bytes: usize,
}

impl Early {
    fn is_too_much(&self) -> bool {
        self.events.len() > limits::CACHE_EVENTS || self.bytes > limits::CACHE_EVENT_BYTES
    }
}

/// The cache of one kind.
#[derive(Debug)]
pub(crate) struct RowCache {
    /// The kind.
    pub(crate) row: Arc<Row>,
    state: RwLock<State>,
    /// Number of changes so far, and the phase.
    tick: watch::Sender<(u64, Phase)>,
}

#[derive(Debug, Default)]
struct State {
    objects: BTreeMap<Bytes, Arc<Cached>>,
    /// [`Cached::weight`] of all of them.
    weight: usize,
    window: VecDeque<Arc<Change>>,
    /// Number of the first change in the window, from 0 for the first one ever.
    first: u64,
    /// Every change after this revision is in the window.
    floor: Revision,
    /// Whether the revision `floor` changed several objects.
    floor_is_shared: bool,
    /// The latest revision that changed several objects.
    last_shared: Revision,
    /// Revision of the last change, or of the list that the cache began with.
    last: Revision,
    /// Revision of the list that the cache began with: it has every change up to there.
    loaded: Revision,
    /// `None` once the first list is done.
    early: Option<Early>,
}

impl RowCache {
    /// An empty cache that waits for its first list.
    pub(crate) fn new(row: Arc<Row>) -> Self {
        let state = State { early: Some(Early::default()), ..State::default() };
        Self { row, state: RwLock::new(state), tick: watch::Sender::new((0, Phase::Loading)) }
    }

    fn read(&self) -> RwLockReadGuard<'_, State> {
        self.state.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn write(&self) -> RwLockWriteGuard<'_, State> {
        self.state.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// How far it is.
    pub(crate) fn phase(&self) -> Phase {
        self.tick.borrow().1
    }

    /// Announces every change and every step of the phase.
    pub(crate) fn subscribe(&self) -> watch::Receiver<(u64, Phase)> {
        self.tick.subscribe()
    }

    /// The first list is complete: whatever came meanwhile is applied on top of it.
    pub(crate) fn fill(&self, Loaded { revision, objects, shared }: Loaded) -> Taken {
        let mut state = self.write();
        for object in objects {
            state.put(Arc::new(object));
        }
        state.floor = revision;
        state.floor_is_shared = shared;
        state.last_shared = if shared { revision } else { Revision::ZERO };
        state.last = revision;
        state.loaded = revision;
        let early = state.early.take().unwrap_or_default().events;
        let taken = state.apply(mutant!("M70", early.as_slice(), &[]));
        let count = state.next();
        drop(state);
        // A cache that died meanwhile stays dead: the stream may have gone on without it.
        self.tick.send_if_modified(|tick| {
            let loading = tick.1 == Phase::Loading;
            if loading {
                *tick = (count, Phase::Ready);
            }
            loading
        });
        taken
    }

    /// The cache cannot go on: its watchers end, its readers go elsewhere.
    pub(crate) fn kill(&self) {
        self.tick.send_modify(|t| t.1 = Phase::Dead);
    }

    /// Makes idle watchers check whether they should end.
    pub(crate) fn wake_watchers(&self) {
        self.tick.send_modify(|_| {});
    }

    /// Applies changes of this kind, in order, whole revisions at a time.
    pub(crate) fn apply(&self, events: &[Event]) -> Taken {
        let mut state = self.write();
        if let Some(early) = &mut state.early {
            early.events.extend_from_slice(events);
            early.bytes += events.iter().map(|e| e.kv.key.len() + e.kv.value.len()).sum::<usize>();
            if early.is_too_much() {
                *early = Early::default();
                // Under the lock: a list that ends now must not make the cache ready without them.
                self.kill();
            }
            return Taken::default();
        }
        let taken = state.apply(events);
        let count = state.next();
        drop(state);
        self.tick.send_modify(|t| t.0 = count);
        taken
    }

    /// Lets the changes up to a revision go.
    pub(crate) fn forget(&self, upto: Revision) {
        let mut state = self.write();
        while state.window.front().is_some_and(|change| change.revision <= upto)
            && let Some(gone) = state.window.pop_front()
        {
            state.first += 1;
            state.floor_is_shared = state.floor == gone.revision;
            state.floor = gone.revision;
        }
        if state.window.is_empty() {
            state.window.shrink_to(0);
        }
    }

    /// One object.
    pub(crate) fn get(&self, key: &[u8]) -> Option<Arc<Cached>> {
        self.read().objects.get(key).cloned()
    }

    /// How many objects there are, and what they weigh.
    pub(crate) fn size(&self) -> (usize, usize) {
        let state = self.read();
        (state.objects.len(), state.weight)
    }

    /// The objects whose keys start with `prefix`, as of the returned revision. `applied` is read under the lock: everything up
    /// to it has been applied to every cache.
    pub(crate) fn snapshot(&self, prefix: &[u8], applied: impl FnOnce() -> Revision) -> (Revision, Vec<Arc<Cached>>) {
        let state = self.read();
        (state.last.max(applied()), state.select(prefix))
    }

    /// A cursor that delivers what comes next, and the revision that it stands behind.
    pub(crate) fn follow_next(self: &Arc<Self>, applied: impl FnOnce() -> Revision) -> (Revision, Cursor) {
        let state = self.read();
        (state.last.max(applied()), Cursor { row: self.clone(), next: state.next() })
    }

    /// The objects of a snapshot, and a cursor that stands right behind it.
    pub(crate) fn snapshot_and_follow(
        self: &Arc<Self>,
        prefix: &[u8],
        applied: impl FnOnce() -> Revision,
    ) -> (Revision, Vec<Arc<Cached>>, Cursor) {
        let state = self.read();
        let cursor = Cursor { row: self.clone(), next: state.next() };
        (state.last.max(applied()), state.select(prefix), cursor)
    }

    /// A cursor that delivers the changes after `revision`.
    pub(crate) fn follow(self: &Arc<Self>, revision: Revision) -> Result<Cursor, TooOld> {
        let state = self.read();
        if revision < state.floor {
            return Err(TooOld { floor: state.floor });
        }
        let skip = state.window.partition_point(|c| c.revision <= revision);
        Ok(Cursor { row: self.clone(), next: state.first + skip as u64 })
    }

    /// The latest revision that changed several objects; zero if there is none.
    pub(crate) fn last_shared(&self) -> Revision {
        self.read().last_shared
    }

    /// Whether `revision` is known to have changed at most one object. Nothing is known of revisions before the window or after the last change.
    pub(crate) fn is_unshared(&self, revision: Revision) -> bool {
        let state = self.read();
        if revision == state.floor {
            return !state.floor_is_shared;
        }
        let first = state.window.partition_point(|change| change.revision < revision);
        let has_second = state.window.get(first + 1).is_some_and(|change| change.revision == revision);
        (state.floor..=state.last).contains(&revision) && !has_second
    }
}

impl State {
    fn next(&self) -> u64 {
        self.first + self.window.len() as u64
    }

    fn select(&self, prefix: &[u8]) -> Vec<Arc<Cached>> {
        let from = (Bound::Included(Bytes::copy_from_slice(prefix)), Bound::Unbounded);
        self.objects.range(from).take_while(|(k, _)| k.starts_with(prefix)).map(|(_, v)| v.clone()).collect()
    }

    fn put(&mut self, object: Arc<Cached>) -> Option<Arc<Cached>> {
        self.weight += object.weight();
        let old = self.objects.insert(object.key.clone(), object);
        self.weight -= old.as_ref().map_or(0, |old| old.weight());
        old
    }

    fn take(&mut self, key: &Bytes) -> Option<Arc<Cached>> {
        let old = self.objects.remove(key)?;
        self.weight -= old.weight();
        Some(old)
    }

    /// The stream may be behind the list that the cache began with: what the list has already would take objects back to what they
    /// were before it.
    fn apply(&mut self, events: &[Event]) -> Taken {
        let loaded = self.loaded;
        let mut taken = Taken::default();
        for event in events.iter().filter(|e| e.kv.mod_revision > loaded) {
            let told = if self.objects.contains_key(&event.kv.key) { EventType::Modified } else { EventType::Added };
            let new = match event.kind {
                EventKind::Put => parse(&event.kv, told).map(Arc::new),
                EventKind::Delete => None,
            };
            let old = match &new {
                Some(new) => self.put(new.clone()),
                None => self.take(&event.kv.key),
            };
            self.last = self.last.max(event.kv.mod_revision);
            if old.is_none() && new.is_none() {
                continue;
            }
            let change = Change::new(event.kv.mod_revision, old, new);
            if taken.upto == change.revision {
                self.last_shared = change.revision;
            }
            taken = Taken { upto: change.revision, bytes: taken.bytes + change.weight() };
            self.window.push_back(Arc::new(change));
        }
        taken
    }
}

/// Reads what the store has. `told`: what most watches will hear of it as.
pub(crate) fn parse(kv: &KeyValue, told: EventType) -> Option<Cached> {
    let object = Cached::told(&kv.key, &kv.value, kv.mod_revision, told);
    if object.is_none() {
        tracing::error!(key = %String::from_utf8_lossy(&kv.key), revision = %kv.mod_revision, "stored bytes are no object; it is left out of lists");
    }
    object
}

/// How many of these objects a watch is sent at once: every watch makes a copy of them.
pub(crate) fn portion<'a>(objects: impl Iterator<Item = &'a Arc<Cached>>) -> usize {
    let bytes_before = objects.scan(0, |sum, object| Some(std::mem::replace(sum, *sum + object.bytes.len())));
    bytes_before.take(limits::WATCHER_QUEUE).take_while(|bytes| *bytes < limits::WATCHER_BYTES).count()
}

/// A place in the window of a [`RowCache`].
#[derive(Clone, Debug)]
pub(crate) struct Cursor {
    row: Arc<RowCache>,
    next: u64,
}

/// What a cursor found.
#[derive(Debug)]
pub(crate) enum Step {
    /// Changes, oldest first; there may be more.
    Changes(Vec<Arc<Change>>),
    /// Nothing new: everything up to this revision has been delivered.
    Idle(Revision),
    /// The window has moved past the cursor.
    Lost,
    /// The cache is dead.
    Over,
}

impl Cursor {
    /// The next changes, a [`portion`] of them. The changes of one revision are never split.
    pub(crate) fn step(&mut self, applied: impl FnOnce() -> Revision) -> Step {
        if self.row.phase() == Phase::Dead {
            return Step::Over;
        }
        let state = self.row.read();
        let Some(skip) = self.next.checked_sub(state.first).and_then(|n| usize::try_from(n).ok()) else { return Step::Lost };
        let unseen = state.window.range(skip.min(state.window.len())..);
        let count = portion(unseen.clone().filter_map(|change| change.new.as_ref().or(change.old.as_ref())));
        let mut changes: Vec<_> = unseen.take(count).cloned().collect();
        while let (Some(last), Some(more)) = (changes.last(), state.window.get(skip + changes.len())) {
            if last.revision != more.revision {
                break;
            }
            changes.push(more.clone());
        }
        self.next += changes.len() as u64;
        if changes.is_empty() { Step::Idle(state.last.max(applied())) } else { Step::Changes(changes) }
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
        Event { kind: EventKind::Put, kv, prev: None }
    }

    fn delete(name: &str, revision: i64) -> Event {
        let mut event = put(name, revision);
        event.kind = EventKind::Delete;
        event.kv.value = Bytes::new();
        event
    }

    fn cache() -> Arc<RowCache> {
        let row = kontiki_registry::table::Registry::builtin().resource("", "v1", "configmaps").unwrap();
        Arc::new(RowCache::new(row))
    }

    fn fill(cache: &RowCache, revision: i64, present: &[Event]) -> Taken {
        let objects = present.iter().filter_map(|e| parse(&e.kv, EventType::Added)).collect();
        cache.fill(Loaded { revision: Revision::new(revision), objects, shared: false })
    }

    fn names(cache: &RowCache) -> Vec<String> {
        let (_, objects) = cache.snapshot(b"/registry/configmaps/", || Revision::ZERO);
        objects.iter().map(|o| o.name_and_parent().0.to_owned()).collect()
    }

    fn step(cursor: &mut Cursor) -> Vec<i64> {
        match cursor.step(|| Revision::ZERO) {
            Step::Changes(changes) => changes.iter().map(|c| c.revision.get()).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn changes_during_the_first_list_are_applied_once() {
        let cache = cache();
        cache.apply(&[put("a", 4), put("b", 5)]);
        cache.apply(&[delete("b", 7), put("c", 8)]);
        assert_eq!(cache.phase(), Phase::Loading);
        // The list was read at 5: it has a and b already.
        fill(&cache, 5, &[put("a", 4), put("b", 5)]);
        assert_eq!((cache.phase(), names(&cache)), (Phase::Ready, vec!["a".to_owned(), "c".into()]));
        let mut cursor = cache.follow(Revision::new(5)).unwrap();
        assert_eq!(step(&mut cursor), [7, 8]);
        assert_eq!(cache.follow(Revision::new(4)).unwrap_err(), TooOld { floor: Revision::new(5) });
    }

    #[test]
    fn a_stream_behind_the_first_list_takes_nothing_back() {
        let cache = cache();
        fill(&cache, 8, &[put("a", 7)]);
        let mut cursor = cache.follow(Revision::new(8)).unwrap();
        cache.apply(&[put("b", 5)]);
        assert_eq!(names(&cache), ["a"], "b was deleted before the list was read");
        cache.apply(&[delete("b", 6), put("a", 7), put("c", 9)]);
        assert_eq!(names(&cache), ["a", "c"]);
        assert_eq!(step(&mut cursor), [9]);
    }

    #[test]
    fn too_many_changes_during_the_first_list_end_it() {
        let cache = cache();
        let many: Vec<Event> = (0..=limits::CACHE_EVENTS as i64).map(|i| put("a", i + 2)).collect();
        cache.apply(&many);
        assert_eq!(cache.phase(), Phase::Dead);
        assert_eq!(cache.read().early.as_ref().map(|early| early.events.len()), Some(0), "nobody will ask for them");
        fill(&cache, 1, &[]);
        assert_eq!(cache.phase(), Phase::Dead, "a list that comes too late does not bring it back");
    }

    #[test]
    fn large_changes_during_the_first_list_end_it_as_well() {
        let cache = cache();
        let mut large = put("a", 2);
        large.kv.value = vec![b'x'; limits::CACHE_EVENT_BYTES / 4].into();
        cache.apply(&vec![large.clone(); 3]);
        assert_eq!(cache.phase(), Phase::Loading);
        cache.apply(&[large.clone(), large]);
        assert_eq!(cache.phase(), Phase::Dead);
    }

    #[test]
    fn what_is_put_in_weighs_as_much_as_what_is_taken_out() {
        let cache = cache();
        fill(&cache, 1, &[put("a", 1)]);
        let before = cache.size();
        let grown = cache.apply(&[put("b", 2), put("b", 3), put("longer", 4)]);
        assert!(grown.upto == Revision::new(4) && grown.bytes > 0 && cache.size().1 > before.1);
        cache.apply(&[delete("b", 5), delete("longer", 6)]);
        assert_eq!(cache.size(), before);
    }

    #[test]
    fn a_watcher_that_the_window_leaves_behind_is_told() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut slow = cache.follow(Revision::new(1)).unwrap();
        let mut quick = slow.clone();
        for revision in 2..=20 {
            cache.apply(&[put("a", revision)]);
        }
        assert_eq!(step(&mut quick).len(), 19);
        cache.forget(Revision::new(11));
        assert!(matches!(slow.step(|| Revision::ZERO), Step::Lost));
        assert!(matches!(quick.step(|| Revision::ZERO), Step::Idle(_)), "it has seen all of them");
        assert_eq!(cache.follow(Revision::new(5)).unwrap_err(), TooOld { floor: Revision::new(11) });
        assert_eq!(step(&mut cache.follow(Revision::new(11)).unwrap())[0], 12);
        cache.kill();
        assert!(matches!(quick.step(|| Revision::ZERO), Step::Over));
    }

    #[test]
    fn the_changes_of_one_revision_stay_together() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut cursor = cache.follow(Revision::new(1)).unwrap();
        let mut events: Vec<Event> = (0..limits::WATCHER_QUEUE as i64 - 1).map(|i| put(&format!("a{i}"), i + 2)).collect();
        let shared = limits::WATCHER_QUEUE as i64 + 5;
        events.extend((0..4).map(|i| put(&format!("t{i}"), shared)));
        events.push(put("after", shared + 1));
        cache.apply(&events);
        let first = step(&mut cursor);
        assert_eq!(first.iter().filter(|r| **r == shared).count(), 4, "none is left for the next step");
        assert_eq!(step(&mut cursor), [shared + 1]);
        assert!(matches!(cursor.step(|| Revision::new(99_999)), Step::Idle(r) if r == Revision::new(99_999)));
    }

    #[test]
    fn cache_knows_shared_revisions_until_the_window_has_passed_them() {
        let cache = cache();
        fill(&cache, 1, &[]);
        cache.apply(&[put("a", 2), put("b", 4), put("c", 4), put("d", 5)]);
        let unshared = || (1..=6).filter(|revision| cache.is_unshared(Revision::new(*revision))).collect::<Vec<_>>();
        assert_eq!(cache.last_shared(), Revision::new(4));
        assert_eq!(unshared(), [1, 2, 3, 5]);
        cache.forget(Revision::new(4));
        assert_eq!(unshared(), [5]);
        cache.forget(Revision::new(5));
        assert_eq!(unshared(), [5]);
    }

    #[test]
    fn large_changes_come_one_by_one() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut cursor = cache.follow(Revision::new(1)).unwrap();
        cache.apply(&[2, 3].map(|revision| put(&"x".repeat(limits::WATCHER_BYTES), revision)));
        assert_eq!([step(&mut cursor), step(&mut cursor)], [[2], [3]]);
    }

    #[test]
    fn an_unreadable_object_is_left_out_and_an_unknown_deletion_is_none() {
        let cache = cache();
        fill(&cache, 1, &[]);
        let mut broken = put("a", 2);
        broken.kv.value = Bytes::from_static(b"k8s\0junk");
        cache.apply(&[broken, delete("never", 3), put("b", 4)]);
        assert_eq!(names(&cache), ["b"]);
        let mut cursor = cache.follow(Revision::new(1)).unwrap();
        assert_eq!(step(&mut cursor), [4]);
        let (revision, _) = cache.snapshot(b"/registry/configmaps/", || Revision::ZERO);
        assert_eq!(revision, Revision::new(4));
    }
}
