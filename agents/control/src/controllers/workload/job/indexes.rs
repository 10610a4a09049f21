//! Sets of completion indexes, in the text format of a Job's status, such as `0-2,5`.

use std::fmt;

/// A set of non-negative integers, stored as sorted, inclusive ranges that neither overlap nor
/// touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexSet(Vec<(i32, i32)>);

impl IndexSet {
    /// Parses a set. Malformed elements and indexes that are not below `completions` are dropped.
    pub(super) fn parse(text: &str, completions: i32) -> Self {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let first = first.parse::<i32>().ok()?;
            let last = last.parse::<i32>().ok()?.min(completions - 1);
            (first >= 0 && first <= last).then_some((first, last))
        };
        text.split(',')
            .filter_map(range)
            .fold(Self::default(), |set, (first, last)| {
                set.with_range(first, last)
            })
    }

    /// Returns the set with the inclusive range `first..=last` added.
    fn with_range(mut self, first: i32, last: i32) -> Self {
        let from = self
            .0
            .partition_point(|range| range.1 < first.saturating_sub(1));
        let to = self
            .0
            .partition_point(|range| range.0 <= last.saturating_add(1));
        let joined = self.0[from..to]
            .iter()
            .fold((first, last), |merged, range| {
                (merged.0.min(range.0), merged.1.max(range.1))
            });
        self.0.splice(from..to, [joined]);
        self
    }

    pub(super) fn insert(&mut self, index: i32) {
        *self = std::mem::take(self).with_range(index, index);
    }

    pub(super) fn extend(&mut self, other: &IndexSet) {
        for (first, last) in &other.0 {
            *self = std::mem::take(self).with_range(*first, *last);
        }
    }

    pub(super) fn contains(&self, index: i32) -> bool {
        let position = self.0.partition_point(|range| range.1 < index);
        self.0.get(position).is_some_and(|range| range.0 <= index)
    }

    /// Returns the number of indexes, not of ranges.
    pub(super) fn len(&self) -> i32 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the number of indexes that are in both sets.
    pub(super) fn intersection_len(&self, other: &IndexSet) -> i32 {
        let mut own_ranges = self.0.iter().peekable();
        let mut other_ranges = other.0.iter().peekable();
        let mut count = 0;
        while let (Some(a), Some(b)) = (own_ranges.peek(), other_ranges.peek()) {
            count += (a.1.min(b.1) - a.0.max(b.0) + 1).max(0);
            // The range that ends first cannot overlap any later range of the other set.
            _ = if a.1 < b.1 {
                own_ranges.next()
            } else {
                other_ranges.next()
            };
        }
        count
    }

    /// Returns the first `count` indexes below `end` that are not in the set.
    pub(super) fn first_missing(&self, count: usize, end: i32) -> Vec<i32> {
        let mut indexes = Vec::new();
        let mut next = 0;
        for (first, last) in self.0.iter().copied().chain([(end, end)]) {
            indexes.extend((next..first.min(end)).take(count - indexes.len()));
            next = last.saturating_add(1);
        }
        indexes
    }
}

impl FromIterator<i32> for IndexSet {
    fn from_iter<I: IntoIterator<Item = i32>>(numbers: I) -> Self {
        let mut set = Self::default();
        numbers.into_iter().for_each(|number| set.insert(number));
        set
    }
}

impl fmt::Display for IndexSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (i, (first, last)) in self.0.iter().enumerate() {
            let comma = if i > 0 { "," } else { "" };
            match last - first {
                0 => write!(f, "{comma}{first}")?,
                1 => write!(f, "{comma}{first},{last}")?,
                _ => write!(f, "{comma}{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parse_and_display_normalize_ranges() {
        let cases = [
            ("", 10, "", 0),
            ("0", 10, "0", 1),
            ("0,1", 10, "0,1", 2),
            ("0-2,5", 10, "0-2,5", 4),
            ("0-2,3-5", 10, "0-5", 6),
            ("5,0-2", 10, "0-2,5", 4),
            ("0-20", 10, "0-9", 10),
            ("12-20", 10, "", 0),
            ("a,1-b,3", 10, "3", 1),
        ];
        for (text, completions, expected, len) in cases {
            let set = IndexSet::parse(text, completions);
            assert_eq!(
                (set.to_string().as_str(), set.len()),
                (expected, len),
                "{text:?}"
            );
        }
    }

    #[test]
    fn intersection_len_handles_large_sets() {
        let multiples_of =
            |step: i32| IndexSet((0..100_000).map(|n| (n * step, n * step)).collect());
        assert_eq!(multiples_of(2).intersection_len(&multiples_of(3)), 33_334);
    }

    proptest! {
        #[test]
        fn index_set_behaves_like_btree_set(
            a in prop::collection::btree_set(0i32..40, 0..30),
            b in prop::collection::btree_set(0i32..40, 0..30),
            count in 0usize..50
        ) {
            let set: IndexSet = a.iter().copied().collect();
            let other: IndexSet = b.iter().copied().collect();
            prop_assert_eq!(IndexSet::parse(&set.to_string(), 40), set.clone());
            prop_assert!((0..41).all(|i| set.contains(i) == a.contains(&i)));
            prop_assert_eq!(
                set.intersection_len(&other) as usize,
                a.intersection(&b).count()
            );
            let missing: Vec<i32> = (0..35).filter(|i| !a.contains(i)).take(count).collect();
            prop_assert_eq!(set.first_missing(count, 35), missing);
            let mut union = set;
            union.extend(&other);
            let both: BTreeSet<i32> = a.union(&b).copied().collect();
            prop_assert_eq!(union.len() as usize, both.len());
            prop_assert_eq!(union, both.into_iter().collect::<IndexSet>());
        }
    }
}
