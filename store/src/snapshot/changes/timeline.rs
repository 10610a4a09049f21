//! The store's revision at each second. Revisions have no timestamps, so members sample them.

use std::collections::VecDeque;

use kontiki_base::ids::Revision;
use prost::Message;

/// Two hours of a store that changes every second, which is longer than its history.
const MAX_MARKS: usize = 7_200;

/// States that the store was at `revision` at some instant in each second of a range. Seconds count
/// from the Unix epoch.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(super) struct Mark {
    #[prost(int64, tag = "1")]
    pub(super) revision: i64,
    #[prost(int64, tag = "2")]
    pub(super) first_second: i64,
    #[prost(int64, tag = "3")]
    pub(super) last_second: i64,
}

impl Mark {
    /// Returns whether this mark rules out that the store was at `revision` during `second`. Members
    /// whose clocks are right can still be in neighboring seconds.
    pub(super) fn contradicts(self, second: i64, revision: Revision) -> bool {
        self.revision > revision.get() && self.first_second < second - 1
            || self.revision < revision.get() && self.last_second > second + 1
    }
}

/// The most recent marks, in order of their revisions.
#[derive(Default)]
pub(super) struct Timeline(VecDeque<Mark>);

impl Timeline {
    pub(super) fn record(&mut self, second: i64, revision: Revision) {
        match self.0.back_mut() {
            // The first sample of a second is the closest to its start.
            Some(last) if last.last_second == second => {}
            Some(last) if last.revision == revision.get() && last.last_second < second => {
                last.last_second = second;
            }
            _ => {
                if self.0.len() == MAX_MARKS {
                    self.0.pop_front();
                }
                self.0.push_back(Mark {
                    revision: revision.get(),
                    first_second: second,
                    last_second: second,
                });
            }
        }
    }

    /// Returns the marks of `revision` and of all later ones.
    pub(super) fn since(&self, revision: Revision) -> Vec<Mark> {
        let start = self
            .0
            .partition_point(|mark| mark.revision < revision.get());
        self.0.range(start..).copied().collect()
    }
}

/// Finds the revision of one second in a sequence of marks.
pub(super) struct Search {
    second: i64,
    /// The closest mark that ends before the second.
    pub(super) before: Option<Mark>,
    /// The closest mark that begins after it.
    pub(super) after: Option<Mark>,
}

impl Search {
    pub(super) const fn new(second: i64) -> Self {
        Self {
            second,
            before: None,
            after: None,
        }
    }

    /// Returns the revision as soon as the marks so far determine it.
    pub(super) fn add(&mut self, mark: Mark) -> Option<Revision> {
        if mark.last_second < self.second {
            let candidates = self.before.into_iter().chain([mark]);
            self.before = candidates.max_by_key(|mark| mark.last_second);
            // If it follows a later mark, a clock was set back, and this second may still come.
            return None;
        }
        if mark.first_second <= self.second {
            return Some(Revision::new(mark.revision));
        }
        let candidates = self.after.into_iter().chain([mark]);
        self.after = candidates.min_by_key(|mark| mark.first_second);
        // No member sampled this second, but nothing changed around it.
        let (before, after) = self.before.zip(self.after)?;
        (before.revision == after.revision).then_some(Revision::new(after.revision))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline(samples: &[(i64, i64)]) -> Vec<Mark> {
        let mut timeline = Timeline::default();
        for (second, revision) in samples {
            timeline.record(*second, Revision::new(*revision));
        }
        timeline.since(Revision::ZERO)
    }

    fn find(marks: &[Mark], second: i64) -> Option<i64> {
        let mut search = Search::new(second);
        let revision = marks.iter().find_map(|mark| search.add(*mark));
        revision.map(Revision::get)
    }

    #[test]
    fn second_without_a_sample_is_known_only_if_nothing_changed_around_it() {
        let mut marks = timeline(&[(10, 5), (10, 6), (11, 7), (14, 7), (17, 9)]);
        assert_eq!(marks.len(), 3);
        // The marks of the member that took over.
        marks.extend(timeline(&[(19, 9)]));
        let revisions: Vec<_> = (9..=20).map(|second| find(&marks, second)).collect();
        let [five, seven, nine] = [5, 7, 9].map(Some);
        assert_eq!(
            revisions,
            [
                None, five, seven, seven, seven, seven, None, None, nine, nine, nine, None
            ]
        );
    }

    #[test]
    fn clock_that_is_set_back_does_not_stop_the_marks() {
        let marks = timeline(&[(100, 5), (50, 5), (51, 6)]);
        assert_eq!(find(&marks, 51), Some(6));
    }

    #[test]
    fn oldest_marks_are_dropped() {
        let samples: Vec<_> = (1..=MAX_MARKS as i64 + 1).map(|n| (n, n)).collect();
        let marks = timeline(&samples);
        assert_eq!((marks.len(), marks[0].revision), (MAX_MARKS, 2));
    }
}
