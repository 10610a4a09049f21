//! Decides whether a restore was right to refuse a second, from what the simulator saw of the
//! members, their clocks and the backup location.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::runtime::trace::NodeId;
use crate::history::Nanos;

const MILLISECOND: Nanos = 1_000_000;
const SECOND: Nanos = 1_000 * MILLISECOND;
/// Two successful probes of a member are further apart only if it failed in between.
const MAX_PROBE_GAP: Nanos = 520 * MILLISECOND;
/// How long a member needs to compare its clock, to find the log, and to ship a second.
const SHIPPING_TIME: Nanos = 3 * SECOND;
/// A clock that is off by less puts every sample into the right second or a neighboring one.
pub const MAX_CLOCK_ERROR_MS: u64 = 500;

/// Why the backups cannot tell the state of a second.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reason {
    /// Its snapshot has been deleted, or it precedes the first one.
    Expired,
    /// An idle cluster extends its log only once per minute.
    AfterLastChange,
    NoQuorum,
    /// Most voters did not have the right time, or agreed on a wrong one.
    WrongClocks,
    /// A client compacted the history before it could be shipped.
    Compacted,
    /// The location was unavailable, and a member failed before it was back.
    FailureDuringOutage,
}

impl Reason {
    /// Returns the name under which the summary counts such refusals.
    pub const fn label(self) -> &'static str {
        match self {
            Self::Expired => "restores refused as expired",
            Self::AfterLastChange => "restores refused after the last change",
            Self::NoQuorum => "restores refused without a quorum",
            Self::WrongClocks => "restores refused without a right majority of clocks",
            Self::Compacted => "restores refused after a compaction",
            Self::FailureDuringOutage => "restores refused after a failure during an outage",
        }
    }
}

/// A member that has just answered a linearizable read promptly.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Responsive {
    pub node: NodeId,
    pub voters: usize,
    pub has_right_clock: bool,
}

/// What happened during a run, as far as it can make a second impossible to restore.
#[derive(Debug, Default)]
pub struct Conditions {
    responsive: Vec<(Responsive, Range<Nanos>)>,
    /// When each compaction was first seen, by its revision.
    compactions: BTreeMap<i64, Nanos>,
    /// When the location was unavailable to some member, in order.
    pub outages: Vec<Range<Nanos>>,
    /// The revision of each snapshot in the shared directory.
    pub snapshots: BTreeMap<String, i64>,
    pub deleted_snapshots: BTreeSet<i64>,
    /// Whether the cluster has accepted a wrong time, which can contradict that of any second.
    pub has_accepted_wrong_time: bool,
}

impl Conditions {
    pub fn record_probe(&mut self, member: Responsive, at: Nanos) {
        let mut periods = self.responsive.iter_mut();
        match periods.rfind(|(other, _)| other.node == member.node) {
            Some((last, period)) if *last == member && at - period.end <= MAX_PROBE_GAP => {
                period.end = at;
            }
            _ => self.responsive.push((member, at..at)),
        }
    }

    pub fn record_compaction(&mut self, revision: i64, at: Nanos) {
        self.compactions.entry(revision).or_insert(at);
    }

    /// Returns why the second that starts at `begins` may be refused, or `None` if it must be
    /// restored. `revision_before` returns the store's revision at a time.
    pub fn reason(&self, begins: Nanos, revision_before: impl Fn(Nanos) -> i64) -> Option<Reason> {
        let earlier = begins.saturating_sub(SECOND);
        let unshipped = self.extend_by_outages(earlier..begins + SHIPPING_TIME);
        let during_second = begins.saturating_sub(MAX_PROBE_GAP)..begins + SECOND;
        let around_second = earlier..begins + SHIPPING_TIME;
        let last_shipped = revision_before(unshipped.start.saturating_sub(SECOND));
        let mut compactions = self.compactions.range(last_shipped..);
        let has_outage = unshipped != around_second;
        if self.is_expired(revision_before(earlier)) {
            Some(Reason::Expired)
        } else if revision_before(earlier) == revision_before(Nanos::MAX) {
            Some(Reason::AfterLastChange)
        } else if !self.has_majority(&during_second, |_| true) {
            Some(Reason::NoQuorum)
        } else if self.has_accepted_wrong_time
            || !self.has_majority(&during_second, |member| member.has_right_clock)
        {
            Some(Reason::WrongClocks)
        } else if compactions.any(|(_, at)| *at <= unshipped.end) {
            Some(Reason::Compacted)
        } else if has_outage && !self.were_all_responsive(&unshipped) {
            Some(Reason::FailureDuringOutage)
        } else {
            None
        }
    }

    /// Returns whether the last snapshot at or before `revision` is gone.
    fn is_expired(&self, revision: i64) -> bool {
        let kept = self.snapshots.values().filter(|kept| **kept <= revision);
        kept.max() <= self.deleted_snapshots.range(..=revision).next_back()
    }

    fn extend_by_outages(&self, mut period: Range<Nanos>) -> Range<Nanos> {
        for outage in &self.outages {
            if outage.start <= period.end && period.start <= outage.end + SHIPPING_TIME {
                period.start = period.start.min(outage.start);
                period.end = period.end.max(outage.end + SHIPPING_TIME);
            }
        }
        period
    }

    fn responsive_during(&self, period: &Range<Nanos>) -> Vec<Responsive> {
        let covers = |other: &Range<Nanos>| other.start <= period.start && period.end <= other.end;
        let members = self.responsive.iter().filter(|(_, other)| covers(other));
        members.map(|(member, _)| *member).collect()
    }

    fn has_majority(&self, period: &Range<Nanos>, counts: impl Fn(&Responsive) -> bool) -> bool {
        let mut members = self.responsive_during(period);
        members.retain(counts);
        members.iter().any(|one| members.len() > one.voters / 2)
    }

    fn were_all_responsive(&self, period: &Range<Nanos>) -> bool {
        let members = self.responsive_during(period);
        members.iter().any(|one| members.len() >= one.voters)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three members for 60 s, with one revision per second and a snapshot at 10 s. `silent` says
    /// which member does not respond in which second.
    fn conditions(silent: impl Fn(NodeId, u64) -> bool) -> Conditions {
        let mut conditions = Conditions::default();
        conditions.snapshots.insert("snapshot".into(), 10);
        for at in (0..240).map(|n| n * SECOND / 4) {
            for node in (0..3).filter(|node| !silent(*node, at / SECOND)) {
                let member = Responsive {
                    node,
                    voters: 3,
                    has_right_clock: true,
                };
                conditions.record_probe(member, at);
            }
        }
        conditions
    }

    fn reason(conditions: &Conditions, second: u64) -> Option<Reason> {
        conditions.reason(second * SECOND, |at| (at / SECOND).min(50).cast_signed())
    }

    #[test]
    fn neither_an_outage_nor_a_lost_minority_justifies_a_refusal() {
        let mut healthy = conditions(|_, _| false);
        healthy.outages.push(20 * SECOND..30 * SECOND);
        let expected = [Some(Reason::Expired), None, Some(Reason::AfterLastChange)];
        assert_eq!([5, 25, 55].map(|second| reason(&healthy, second)), expected);
        let mut minority = conditions(|node, second| node == 0 && second == 25);
        assert_eq!(reason(&minority, 25), None);
        minority.outages = healthy.outages;
        assert_eq!(reason(&minority, 25), Some(Reason::FailureDuringOutage));
        let majority = conditions(|node, second| node < 2 && second == 25);
        let expected = [Some(Reason::NoQuorum), None];
        assert_eq!([25, 27].map(|second| reason(&majority, second)), expected);
    }
}
