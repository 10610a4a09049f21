//! Finds the watches of a key: a hash map for single-key watches, and an interval tree for range
//! watches.

use std::collections::{BTreeMap, HashMap};

use bytes::Bytes;
use kontiki_base::WatchId;
use kontiki_base::ids::Revision;
use kontiki_base::key::{KeyRange, RangeEnd};

/// Identifies a watch stream within this process.
pub type StreamId = u64;

/// A watch as stored in the index.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchEntry {
    pub stream: StreamId,
    /// The watch's ID within its stream.
    pub watch: WatchId,
    /// The first revision that the watch receives from the dispatcher.
    pub from: Revision,
}

/// The exclusive end of a range. `Unbounded` sorts last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum IntervalEnd {
    Before(Bytes),
    Unbounded,
}

impl IntervalEnd {
    fn is_after(&self, key: &[u8]) -> bool {
        match self {
            Self::Before(end) => key < end.as_ref(),
            Self::Unbounded => true,
        }
    }
}

type Interval = (Bytes, IntervalEnd);

/// The keys and ranges of all live watches.
#[derive(Debug, Default)]
pub struct WatchIndex {
    exact: HashMap<Bytes, Vec<WatchEntry>>,
    intervals: BTreeMap<Interval, Vec<WatchEntry>>,
    /// The sorted intervals as an implicit balanced tree, in which the middle of a slice is its
    /// root. Each interval is paired with the maximum end in its subtree.
    ///
    /// The tree is rebuilt at the first lookup after a change, because watches change far less
    /// often than events arrive.
    tree: Vec<(Interval, IntervalEnd)>,
    stale: bool,
}

impl WatchIndex {
    pub fn insert(&mut self, range: &KeyRange, entry: WatchEntry) {
        match interval_of(range) {
            None => self
                .exact
                .entry(range.start.clone())
                .or_default()
                .push(entry),
            Some(interval) => {
                self.stale |= !self.intervals.contains_key(&interval);
                self.intervals.entry(interval).or_default().push(entry);
            }
        }
    }

    pub fn remove(&mut self, range: &KeyRange, stream: StreamId, watch: WatchId) {
        let is_target = |entry: &WatchEntry| entry.stream == stream && entry.watch == watch;
        match interval_of(range) {
            None => {
                if let Some(entries) = self.exact.get_mut(&range.start) {
                    entries.retain(|entry| !is_target(entry));
                    if entries.is_empty() {
                        self.exact.remove(&range.start);
                    }
                }
            }
            Some(interval) => {
                if let Some(entries) = self.intervals.get_mut(&interval) {
                    entries.retain(|entry| !is_target(entry));
                    if entries.is_empty() {
                        self.intervals.remove(&interval);
                        self.stale = true;
                    }
                }
            }
        }
    }

    /// Calls `visit` for every watch that matches `key`.
    pub fn for_each_match(&mut self, key: &[u8], mut visit: impl FnMut(&WatchEntry)) {
        if let Some(entries) = self.exact.get(key) {
            entries.iter().for_each(&mut visit);
        }
        if self.stale {
            self.rebuild();
        }
        for_each_containing(&self.tree, key, &mut |interval| {
            self.intervals
                .get(interval)
                .into_iter()
                .flatten()
                .for_each(&mut visit);
        });
    }

    fn rebuild(&mut self) {
        self.tree = self
            .intervals
            .keys()
            .map(|interval| (interval.clone(), interval.1.clone()))
            .collect();
        update_max_ends(&mut self.tree);
        self.stale = false;
    }
}

/// Returns the interval of `range`, or `None` for a single key.
fn interval_of(range: &KeyRange) -> Option<Interval> {
    match &range.end {
        RangeEnd::Single => None,
        RangeEnd::Before(end) => Some((range.start.clone(), IntervalEnd::Before(end.clone()))),
        RangeEnd::Unbounded => Some((range.start.clone(), IntervalEnd::Unbounded)),
    }
}

/// Stores the maximum end of each subtree in its root, and returns that of the whole slice.
fn update_max_ends(tree: &mut [(Interval, IntervalEnd)]) -> Option<IntervalEnd> {
    let (left, rest) = tree.split_at_mut(tree.len() / 2);
    let (root, right) = rest.split_first_mut()?;
    let max_end = [update_max_ends(left), update_max_ends(right)]
        .into_iter()
        .flatten()
        .chain([root.0.1.clone()])
        .max()?;
    root.1 = max_end.clone();
    Some(max_end)
}

/// Calls `visit` for every interval that contains `key`.
fn for_each_containing(
    tree: &[(Interval, IntervalEnd)],
    key: &[u8],
    visit: &mut dyn FnMut(&Interval),
) {
    let (left, rest) = tree.split_at(tree.len() / 2);
    let Some((root, right)) = rest.split_first() else {
        return;
    };
    if !root.1.is_after(key) {
        return;
    }
    for_each_containing(left, key, visit);
    if root.0.0.as_ref() <= key {
        if root.0.1.is_after(key) {
            visit(&root.0);
        }
        for_each_containing(right, key, visit);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn watch_entry(watch: i64) -> WatchEntry {
        WatchEntry {
            stream: 1,
            watch: WatchId::new(watch),
            from: Revision::ZERO,
        }
    }

    fn matching_ids(index: &mut WatchIndex, key: &[u8]) -> Vec<i64> {
        let mut ids = Vec::new();
        index.for_each_match(key, |entry| ids.push(entry.watch.get()));
        ids.sort_unstable();
        ids
    }

    proptest! {
        /// The tree agrees with a linear scan while watches are added and removed.
        #[test]
        fn index_finds_exactly_the_ranges_that_contain_the_key(
            ranges in prop::collection::vec((0u8..20, 0u8..24), 1..40),
            removals in prop::collection::vec(any::<prop::sample::Index>(), 0..10),
            key in 0u8..22,
        ) {
            let mut watches: Vec<(i64, KeyRange)> = ranges
                .iter()
                .zip(0..)
                .map(|((start, end), id)| {
                    let end = match end {
                        20 => vec![],
                        21.. => vec![0],
                        n => vec![*n],
                    };
                    (id, KeyRange::from_wire(vec![*start].into(), end.into()))
                })
                .collect();
            let mut index = WatchIndex::default();
            for (id, range) in &watches {
                index.insert(range, watch_entry(*id));
            }
            for choice in removals {
                if watches.is_empty() {
                    break
                }
                let (id, range) = watches.remove(choice.index(watches.len()));
                matching_ids(&mut index, &[key]);
                index.remove(&range, 1, WatchId::new(id));
            }
            let expected: Vec<i64> = watches
                .iter()
                .filter(|(_, range)| range.contains(&[key]))
                .map(|(id, _)| *id)
                .collect();
            prop_assert_eq!(matching_ids(&mut index, &[key]), expected);
        }
    }

    #[test]
    fn watches_of_the_same_range_are_independent() {
        let mut index = WatchIndex::default();
        index.insert(&KeyRange::prefix("a"), watch_entry(1));
        index.insert(&KeyRange::prefix("a"), watch_entry(2));
        index.insert(&KeyRange::single("ab"), watch_entry(3));
        assert_eq!(matching_ids(&mut index, b"ab"), [1, 2, 3]);
        index.remove(&KeyRange::prefix("a"), 1, WatchId::new(1));
        index.remove(&KeyRange::single("ab"), 1, WatchId::new(3));
        assert_eq!(matching_ids(&mut index, b"ab"), [2]);
    }
}
