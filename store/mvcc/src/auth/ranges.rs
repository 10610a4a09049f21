//! The union of the key ranges of a set of permissions. Adjacent ranges count as one.

use bytes::{BufMut as _, Bytes, BytesMut};
use kontiki_base::KeyRange;
use kontiki_base::key::RangeEnd;

/// The keys from `start` (inclusive) to `end` (exclusive). An `end` of `None` means unbounded.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Interval {
    start: Bytes,
    end: Option<Bytes>,
}

impl Interval {
    fn from_range(range: &KeyRange) -> Self {
        let end = match &range.end {
            RangeEnd::Single => Some(successor(&range.start)),
            RangeEnd::Before(end) => Some(end.clone()),
            RangeEnd::Unbounded => None,
        };
        Self {
            start: range.start.clone(),
            end,
        }
    }

    fn ends_after(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_none_or(|end| end.as_ref() > key)
    }
}

/// Returns the smallest key that is greater than `key`.
fn successor(key: &[u8]) -> Bytes {
    let mut next = BytesMut::with_capacity(key.len() + 1);
    next.put_slice(key);
    next.put_u8(0);
    next.freeze()
}

/// A union of key ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeUnion {
    /// Sorted by start key.
    intervals: Vec<Interval>,
}

impl<'a> FromIterator<&'a KeyRange> for RangeUnion {
    fn from_iter<I: IntoIterator<Item = &'a KeyRange>>(ranges: I) -> Self {
        let mut intervals: Vec<Interval> = ranges.into_iter().map(Interval::from_range).collect();
        intervals.sort_unstable();
        Self { intervals }
    }
}

impl RangeUnion {
    /// Returns whether every key of `range` is in the union.
    ///
    /// An inverted range contains no key, but is not automatically allowed: as in etcd, a single
    /// range of the union must enclose both of its bounds.
    pub fn covers(&self, range: &KeyRange) -> bool {
        if let RangeEnd::Before(end) = &range.end
            && range.is_empty()
        {
            return self
                .intervals
                .iter()
                .any(|interval| interval.start < *end && interval.ends_after(&range.start));
        }
        let Interval { start, end } = Interval::from_range(range);
        // All keys from `start` up to `covered_to` are covered.
        let mut covered_to = start;
        for interval in &self.intervals {
            if interval.start > covered_to {
                return false;
            }
            match (&interval.end, &end) {
                (None, _) => return true,
                (Some(interval_end), Some(end)) if interval_end >= end => return true,
                (Some(interval_end), _) if *interval_end > covered_to => {
                    covered_to = interval_end.clone()
                }
                _ => {}
            }
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn wire_range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::from_wire(key.into(), end.into())
    }

    #[test]
    fn covers_joins_adjacent_ranges_but_not_gaps() {
        let ranges = |pairs: &[(&'static str, &'static str)]| {
            pairs
                .iter()
                .map(|(k, e)| wire_range(k, e))
                .collect::<Vec<_>>()
        };
        type Wire = (&'static str, &'static str);
        let table: &[(&[Wire], Wire, bool)] = &[
            (&[("a", "c"), ("c", "e")], ("a", "e"), true),
            (&[("a", "c"), ("c", "e")], ("b", "d"), true),
            (&[("a", "c"), ("d", "e")], ("a", "e"), false),
            (&[("a", "c"), ("b", "e")], ("a", "e"), true),
            (&[("a", "z"), ("b", "c")], ("a", "z"), true),
            (&[("a", "c")], ("a", "c\0"), false),
            (&[("a", ""), ("a\0", "b")], ("a", "b"), true),
            (&[("a", "c")], ("b", ""), true),
            (&[("a", "c")], ("c", ""), false),
            (&[("a", "c")], ("a", "\0"), false),
            (&[("a", "c"), ("c", "\0")], ("a", "\0"), true),
            (&[("\0", "\0")], ("\0", "\0"), true),
            (&[("b", "\0")], ("a", "\0"), false),
            (&[("a", "z")], ("m", "c"), true),
            (&[("a", "c"), ("c", "z")], ("m", "b"), false),
            (&[], ("a", ""), false),
        ];
        for (granted, requested, allowed) in table {
            let granted = ranges(granted);
            assert_eq!(
                granted
                    .iter()
                    .collect::<RangeUnion>()
                    .covers(&wire_range(requested.0, requested.1)),
                *allowed,
                "{granted:?} {requested:?}"
            );
        }
    }

    /// The bytes that test keys are built from. There are few enough that a test can enumerate
    /// every key.
    const ALPHABET: [u8; 3] = [0, b'a', 0xff];

    fn all_keys() -> Vec<Vec<u8>> {
        let mut keys = vec![vec![]];
        let mut from = 0;
        for _ in 0..4 {
            let to = keys.len();
            for i in from..to {
                keys.extend(
                    ALPHABET
                        .iter()
                        .map(|b| [&keys[i][..], &[*b]].concat())
                        .collect::<Vec<_>>(),
                );
            }
            from = to;
        }
        keys.retain(|key| !key.is_empty());
        keys
    }

    fn keys() -> impl Strategy<Value = Vec<u8>> {
        vec(prop::sample::select(&ALPHABET[..]), 1..3)
    }

    fn key_ranges() -> impl Strategy<Value = KeyRange> {
        (keys(), keys(), 0..3).prop_map(|(start, end, kind)| KeyRange {
            start: start.into(),
            end: [
                RangeEnd::Single,
                RangeEnd::Before(end.into()),
                RangeEnd::Unbounded,
            ][usize::try_from(kind).unwrap()]
            .clone(),
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            cases: 2_000,
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        /// Bounds have up to two bytes and enumerated keys up to four, so there is an enumerated
        /// key between any two different bounds.
        #[test]
        fn covers_matches_per_key_check(
            granted in vec(key_ranges(), 0..6),
            requested in key_ranges()
        ) {
            prop_assume!(!requested.is_empty());
            let naive = all_keys()
                .iter()
                .filter(|key| requested.contains(key))
                .all(|key| granted.iter().any(|range| range.contains(key)));
            prop_assert_eq!(
                granted.iter().collect::<RangeUnion>().covers(&requested),
                naive,
                "{:?} {:?}",
                granted,
                requested
            );
        }
    }
}
