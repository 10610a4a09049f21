//! How much history is kept, and which batches are dropped to stay within that.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use prost::Message as _;

use super::floods::MIN_CHANGES_PER_OBJECT;
use super::layout::{BatchIndex, Class, Collection, Horizon, name_hash};

/// The approximate cost of a segment's key and index entry. It also bounds the number of batches.
const SEGMENT_OVERHEAD_BYTES: u64 = 512;
/// The most batches that one transaction deletes.
const MAX_DROPPED_BATCHES: usize = 32;
/// While the history is full, a namespace with more than this part of it loses its changes first.
const NAMESPACE_SHARE_DIVISOR: u64 = 2;
/// A namespace or a collection with more than this part of the history is large. Such a collection
/// loses its changes first if the same objects change again and again.
const LARGE_DIVISOR: u64 = 8;
/// Large namespaces lose their changes first if they leave less than this part to the others.
const SMALL_NAMESPACES_DIVISOR: u64 = 4;
/// A collection with more changed objects than this is not taken for a loop.
const MAX_LOOP_OBJECTS: usize = 256;
/// Changes that are further apart do not add up to a loop.
const LOOP_WINDOW_MS: i64 = 600_000;

/// How much object history is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistorySettings {
    pub max_age: Duration,
    /// The size after compression. Routine changes are dropped first, down to a quarter of it.
    pub max_bytes: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StoredBatch {
    pub(super) revision: i64,
    pub(super) time_ms: i64,
    /// The recording clock when it was stored.
    pub(super) elapsed_ms: i64,
    bytes: u64,
}

impl StoredBatch {
    pub(super) const fn horizon(&self) -> Horizon {
        Horizon {
            time_ms: self.time_ms,
            elapsed_ms: self.elapsed_ms,
        }
    }

    pub(super) fn of(index: &BatchIndex) -> Self {
        let segments = index.segments.iter();
        let bytes: u64 = segments
            .map(|segment| segment.stored_bytes + SEGMENT_OVERHEAD_BYTES)
            .sum();
        Self {
            revision: index.revision,
            time_ms: index.time_ms,
            elapsed_ms: index.elapsed_ms,
            bytes: bytes + index.encoded_len() as u64,
        }
    }
}

/// The segments that a collection has to itself.
#[derive(Default)]
struct OwnSegments {
    /// The batch and the size of each, oldest first.
    segments: VecDeque<(i64, u64)>,
    bytes: u64,
    repeats: Repeats,
}

impl OwnSegments {
    /// Returns the revision of the oldest segment's batch.
    fn oldest(&self) -> Option<i64> {
        self.segments.front().map(|(revision, _)| *revision)
    }
}

/// Finds out whether the same objects of a collection keep changing.
#[derive(Default)]
struct Repeats {
    window_start_ms: i64,
    /// The hashes of the names in the current window, up to one more than [`MAX_LOOP_OBJECTS`].
    names: BTreeSet<u32>,
    /// How often a segment of the window has had one of the names.
    mentions: usize,
    was_loop: bool,
}

impl Repeats {
    fn record(&mut self, elapsed_ms: i64, names: impl Iterator<Item = u32>) {
        let age_ms = elapsed_ms - self.window_start_ms;
        // A new leader loads the newest batches first.
        if age_ms < -LOOP_WINDOW_MS {
            return;
        }
        if age_ms > LOOP_WINDOW_MS {
            *self = Self {
                window_start_ms: elapsed_ms,
                was_loop: age_ms <= 2 * LOOP_WINDOW_MS && self.is_repeating(),
                ..Self::default()
            };
        }
        for name in names {
            self.mentions += 1;
            if self.names.len() <= MAX_LOOP_OBJECTS {
                self.names.insert(name);
            }
        }
    }

    fn is_repeating(&self) -> bool {
        (1..=MAX_LOOP_OBJECTS).contains(&self.names.len())
            && self.mentions >= MIN_CHANGES_PER_OBJECT * self.names.len()
    }

    fn is_loop(&self) -> bool {
        self.was_loop || self.is_repeating()
    }
}

/// The stored batches of both classes, oldest first.
#[derive(Default)]
pub(super) struct Inventory {
    batches: [VecDeque<StoredBatch>; 2],
    bytes: [u64; 2],
    collections: [BTreeMap<Collection, OwnSegments>; 2],
}

impl Inventory {
    pub(super) fn push(&mut self, class: Class, batch: StoredBatch) {
        self.batches[class as usize].push_back(batch);
        self.bytes[class as usize] += batch.bytes;
    }

    /// Notes which collections have a segment of their own in a batch.
    pub(super) fn add_segments(&mut self, class: Class, index: &BatchIndex) {
        for segment in &index.segments {
            let Some(collection) = segment.collection() else {
                continue;
            };
            let namespace = name_hash(&collection.namespace);
            let own = self.collections[class as usize]
                .entry(collection)
                .or_default();
            let bytes = segment.stored_bytes + SEGMENT_OVERHEAD_BYTES;
            let position = own.segments.partition_point(|(at, _)| *at < index.revision);
            own.segments.insert(position, (index.revision, bytes));
            own.bytes += bytes;
            let names = segment.names.iter().copied();
            let objects = names.filter(|name| *name != namespace || segment.names.len() == 1);
            own.repeats.record(index.elapsed_ms, objects);
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.batches.iter().all(VecDeque::is_empty)
    }

    /// Returns the latest stamp of any batch.
    pub(super) fn elapsed_ms(&self) -> i64 {
        let batches = self.batches.iter().flatten();
        batches.map(|batch| batch.elapsed_ms).max().unwrap_or(0)
    }

    /// Gives each batch of 0.3.0 the stamp of the next newer one, or `elapsed_ms` if there is none.
    /// Such batches expire like the others, so they are not rewritten.
    pub(super) fn fill_in_stamps(&mut self, elapsed_ms: i64) {
        for batches in &mut self.batches {
            let mut newer_ms = elapsed_ms;
            for batch in batches.iter_mut().rev() {
                if batch.elapsed_ms == 0 {
                    batch.elapsed_ms = newer_ms;
                }
                newer_ms = batch.elapsed_ms;
            }
        }
    }

    /// Returns the class whose oldest batch must be dropped next, if there is one.
    fn next_to_drop(&self, settings: &HistorySettings, elapsed_ms: i64) -> Option<Class> {
        let max_age_ms = i64::try_from(settings.max_age.as_millis()).unwrap_or(i64::MAX);
        let has_expired = |class: &Class| {
            let oldest = self.batches[*class as usize].front();
            oldest.is_some_and(|batch| elapsed_ms - batch.elapsed_ms > max_age_ms)
        };
        let too_large = self.too_large(settings);
        too_large.or_else(|| Class::ALL.into_iter().find(has_expired))
    }

    /// Returns the class that must shrink, if the history exceeds its size.
    fn too_large(&self, settings: &HistorySettings) -> Option<Class> {
        let [regular, routine] = self.bytes;
        if regular + routine <= settings.max_bytes {
            None
        } else if routine > settings.max_bytes / 4 {
            Some(Class::Routine)
        } else {
            Some(Class::Regular)
        }
    }

    /// Returns the namespaces that exceed their share, alone or together.
    fn dominant_namespaces(&self, class: Class) -> Vec<&str> {
        let total = self.bytes[class as usize];
        let mut sizes = BTreeMap::<&str, u64>::new();
        for (collection, own) in &self.collections[class as usize] {
            *sizes.entry(&collection.namespace).or_default() += own.bytes;
        }
        let larger_than = |divisor: u64| sizes.iter().filter(move |(_, n)| **n > total / divisor);
        if let Some((namespace, _)) = larger_than(NAMESPACE_SHARE_DIVISOR).next() {
            return vec![*namespace];
        }
        let large_bytes: u64 = larger_than(LARGE_DIVISOR).map(|(_, n)| n).sum();
        if large_bytes <= total - total / SMALL_NAMESPACES_DIVISOR {
            return Vec::new();
        }
        larger_than(LARGE_DIVISOR).map(|(name, _)| *name).collect()
    }

    /// Returns the collections that exceed their share, or whose namespace does.
    fn over_share(&self, class: Class) -> impl Iterator<Item = (&Collection, &OwnSegments)> {
        let dominant = self.dominant_namespaces(class);
        let collections = self.collections[class as usize].iter();
        collections.filter(move |(collection, own)| {
            dominant.contains(&collection.namespace.as_str()) || self.is_large_loop(class, own)
        })
    }

    fn is_large_loop(&self, class: Class, own: &OwnSegments) -> bool {
        own.repeats.is_loop() && own.bytes > self.bytes[class as usize] / LARGE_DIVISOR
    }

    /// Returns the collection that must lose its oldest changes before any whole batch is dropped.
    pub(super) fn next_to_evict(&self, settings: &HistorySettings) -> Option<(Class, Collection)> {
        let class = self.too_large(settings)?;
        // The largest loop comes first. A large deletion must outlast its namespace's older changes.
        let (first, _) = self.over_share(class).max_by_key(|(_, own)| {
            let loop_bytes = self.is_large_loop(class, own).then_some(own.bytes);
            (loop_bytes, Reverse(own.oldest()))
        })?;
        Some((class, first.clone()))
    }

    /// Returns whether `collection` is over its share, and no other such collection has much older
    /// changes. An exact order would cost a transaction for each segment.
    fn must_shrink(&self, class: Class, collection: &Collection) -> bool {
        let (own, others): (Vec<_>, Vec<_>) = self
            .over_share(class)
            .partition(|(it, _)| *it == collection);
        let Some((_, own)) = own.first() else {
            return false;
        };
        let newest = self.batches[class as usize]
            .back()
            .map_or(0, |it| it.revision);
        let oldest = others.iter().filter_map(|(_, it)| it.oldest()).min();
        let is_old = |oldest: i64| own.oldest() <= Some(oldest.midpoint(newest).max(oldest));
        oldest.is_none_or(is_old) || self.is_large_loop(class, own)
    }

    /// Removes a collection's oldest segment while the history is too large and the collection
    /// must shrink, and returns the segment's batch.
    pub(super) fn evict_oldest(
        &mut self,
        settings: &HistorySettings,
        class: Class,
        collection: &Collection,
    ) -> Option<StoredBatch> {
        self.too_large(settings).filter(|it| *it == class)?;
        self.must_shrink(class, collection).then_some(())?;
        let collections = &mut self.collections[class as usize];
        let own = collections.get_mut(collection)?;
        let (revision, bytes) = own.segments.pop_front()?;
        own.bytes -= bytes;
        if own.segments.is_empty() {
            collections.remove(collection);
        }
        let batches = &mut self.batches[class as usize];
        let position = batches.partition_point(|batch| batch.revision < revision);
        let batch = batches.get_mut(position)?;
        batch.bytes -= bytes;
        self.bytes[class as usize] -= bytes;
        Some(*batch)
    }

    /// Removes a batch that has lost all its segments.
    pub(super) fn remove(&mut self, class: Class, revision: i64) {
        let batches = &mut self.batches[class as usize];
        let position = batches.binary_search_by_key(&revision, |batch| batch.revision);
        if let Some(batch) = position.ok().and_then(|position| batches.remove(position)) {
            self.bytes[class as usize] -= batch.bytes;
        }
    }

    /// Removes some of the batches that exceed the settings. Returns the newest one of each class.
    pub(super) fn trim(
        &mut self,
        settings: &HistorySettings,
        elapsed_ms: i64,
    ) -> [Option<StoredBatch>; 2] {
        let mut dropped = [None; 2];
        for _ in 0..MAX_DROPPED_BATCHES {
            let Some(class) = self.next_to_drop(settings, elapsed_ms) else {
                break;
            };
            let Some(batch) = self.batches[class as usize].pop_front() else {
                break;
            };
            self.bytes[class as usize] -= batch.bytes;
            dropped[class as usize] = Some(batch);
        }
        for (collections, batch) in self.collections.iter_mut().zip(dropped) {
            let Some(batch) = batch else { continue };
            collections.retain(|_, own| {
                let count = own
                    .segments
                    .partition_point(|(at, _)| *at <= batch.revision);
                own.bytes -= own.segments.drain(..count).map(|(_, n)| n).sum::<u64>();
                !own.segments.is_empty()
            });
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    use super::super::layout::SegmentIndex;
    use super::*;

    const SETTINGS: HistorySettings = HistorySettings {
        max_age: Duration::from_secs(1),
        max_bytes: 100,
    };

    /// Adds batches of 10 bytes, and returns the bytes that remain of each class.
    fn remaining(regular: i64, routine: i64, now: i64) -> [u64; 2] {
        let mut inventory = Inventory::default();
        for (class, count) in Class::ALL.into_iter().zip([regular, routine]) {
            for revision in 0..count {
                let batch = StoredBatch {
                    revision,
                    time_ms: 0,
                    elapsed_ms: revision,
                    bytes: 10,
                };
                inventory.push(class, batch);
            }
        }
        while inventory.trim(&SETTINGS, now) != [None; 2] {}
        inventory.bytes
    }

    #[test]
    fn routine_changes_do_not_crowd_out_others() {
        assert_eq!(remaining(3, 500, 0), [30, 70]);
        assert_eq!(remaining(500, 500, 0), [80, 20]);
        assert_eq!(remaining(500, 0, 0), [100, 0]);
    }

    #[test]
    fn batch_without_a_stamp_is_as_old_as_the_next_one() {
        let mut inventory = Inventory::default();
        for elapsed_ms in [0, 5_000, 0] {
            let index = BatchIndex {
                elapsed_ms,
                ..BatchIndex::default()
            };
            inventory.push(Class::Regular, StoredBatch::of(&index));
        }
        inventory.fill_in_stamps(7_000);
        let stamps = inventory.batches[0].iter().map(|batch| batch.elapsed_ms);
        assert_eq!(stamps.collect::<Vec<_>>(), [5_000, 5_000, 7_000]);
    }

    #[test]
    fn single_namespace_loses_changes_early_only_beyond_half_of_the_history() {
        let collection = Collection {
            namespace: "a".into(),
            ..Collection::default()
        };
        let evicted = |own_batches: i64| {
            let mut inventory = Inventory::default();
            let mut own = OwnSegments::default();
            for revision in 0..20 {
                let batch = StoredBatch {
                    revision,
                    time_ms: 0,
                    elapsed_ms: 0,
                    bytes: 10,
                };
                inventory.push(Class::Regular, batch);
                if revision >= 20 - own_batches {
                    own.segments.push_back((revision, 10));
                    own.bytes += 10;
                }
            }
            inventory.collections[Class::Regular as usize].insert(collection.clone(), own);
            std::iter::from_fn(|| inventory.evict_oldest(&SETTINGS, Class::Regular, &collection))
                .count()
        };
        assert_eq!([evicted(5), evicted(10), evicted(12)], [0, 0, 4]);
    }

    /// Returns 90 batches, which take turns in having a segment of each of these collections.
    /// `name` gives the hash of the changed object in each batch.
    fn inventory_of(collections: &[(&str, &str)], name: fn(u32) -> u32) -> Inventory {
        let mut inventory = Inventory::default();
        for (revision, (namespace, plural)) in (0..90).zip(collections.iter().cycle()) {
            let mut segment = SegmentIndex {
                names: vec![name(revision)],
                namespace: Some((*namespace).into()),
                ..SegmentIndex::default()
            };
            segment.resource.plural = (*plural).into();
            let index = BatchIndex {
                revision: revision.into(),
                segments: vec![segment],
                ..BatchIndex::default()
            };
            inventory.push(Class::Regular, StoredBatch::of(&index));
            inventory.add_segments(Class::Regular, &index);
        }
        inventory
    }

    #[test]
    fn loops_in_several_namespaces_lose_their_changes_early_and_bulk_changes_do_not() {
        let namespaces = "a b a b c d e f g h i j".split(' ');
        let collections = Vec::from_iter(namespaces.map(|namespace| (namespace, "secrets")));
        let evicts = |name| {
            inventory_of(&collections, name)
                .next_to_evict(&SETTINGS)
                .is_some()
        };
        assert!(evicts(|_| 1));
        assert!(!evicts(|revision| revision));
    }

    #[test]
    fn several_large_namespaces_lose_their_changes_before_a_small_one() {
        for count in 2..=6 {
            let large = ["a", "b", "c", "d", "e", "f"][..count].iter().cycle();
            let mut collections = vec![("small", "secrets")];
            collections.extend(large.take(89).map(|namespace| (*namespace, "secrets")));
            let inventory = inventory_of(&collections, |revision| revision);
            let (_, first) = inventory.next_to_evict(&SETTINGS).unwrap();
            assert_ne!(first.namespace, "small", "{count}");
        }
    }

    #[test]
    fn flood_does_not_push_out_the_deletion_of_another_namespace() {
        for flood in [30, 45, 60] {
            let mut collections = Vec::from_iter((0..72 - flood).map(|n| n.to_string()));
            collections.resize(90 - flood, "deleted".into());
            collections.resize(90, "flood".into());
            let collections = Vec::from_iter(collections.iter().map(|it| (&**it, "secrets")));
            let first = inventory_of(&collections, |revision| revision).next_to_evict(&SETTINGS);
            let first = first.map(|(_, it)| it.namespace);
            assert_eq!(first.as_deref(), (flood == 60).then_some("flood"));
        }
    }

    #[test]
    fn large_deletion_outlasts_older_changes_of_its_namespace() {
        let mut collections = vec![("a", "secrets")];
        collections.resize(50, ("a", "pods"));
        collections.resize(90, ("a", "secrets"));
        let mut inventory = inventory_of(&collections, |revision| revision);
        let evicted = [(); 2].map(|()| {
            let (class, it) = inventory.next_to_evict(&SETTINGS).unwrap();
            let batches = std::iter::from_fn(|| inventory.evict_oldest(&SETTINGS, class, &it));
            batches.last().unwrap().revision
        });
        assert_eq!(evicted, [0, 49]);
    }

    #[test]
    fn only_frequent_changes_make_a_loop() {
        let is_loop = |interval_ms: i64| {
            let mut repeats = Repeats::default();
            repeats.record(0, 0..1_000);
            (1..100).for_each(|n| repeats.record(n * interval_ms, 0..3));
            repeats.is_loop()
        };
        assert!(is_loop(30_000));
        assert!(!is_loop(3_600_000));
    }

    #[test]
    fn equal_collections_do_not_take_turns_within_one_transaction() {
        let mut inventory = inventory_of(&[("a", "secrets"), ("a", "pods")], |revision| revision);
        let (class, collection) = inventory.next_to_evict(&SETTINGS).unwrap();
        let evicted = std::iter::from_fn(|| inventory.evict_oldest(&SETTINGS, class, &collection));
        assert_eq!(evicted.count(), 23);
    }

    #[test]
    fn old_batches_are_dropped() {
        assert_eq!(remaining(3, 5, 1_002), [10, 30]);
    }
}
