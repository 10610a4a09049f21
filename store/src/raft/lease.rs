//! The leader lease: when this member last knew that the leader of a term was at work.
//!
//! A follower renews the lease with each message from the leader, and the leader with each response
//! from a quorum. While it lasts, the member supports no candidate, so a member that has merely lost
//! its own link cannot depose the leader. The lease serves availability only: no read relies on it.

use std::time::Duration;

use kontiki_base::env::MonoTime;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Whom a lease protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holder {
    /// The member has just started, and has not heard from a leader.
    Nobody,
    Leader,
    /// The leader has asked this member to succeed it.
    Successor(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Renewal {
    pub(crate) term: u64,
    pub(crate) at: MonoTime,
    pub(crate) holder: Holder,
}

pub(crate) struct LeaderLease {
    duration: Duration,
    last: Mutex<Renewal>,
    /// Notified when the lease passes to a successor.
    pub(crate) passed: Notify,
}

impl LeaderLease {
    /// Creates the lease of a member that starts in `term`.
    pub(crate) fn new(duration: Duration, term: u64, now: MonoTime) -> Self {
        Self {
            duration,
            last: Mutex::new(Renewal {
                term,
                at: now,
                holder: Holder::Nobody,
            }),
            passed: Notify::new(),
        }
    }

    /// Records that the leader of `term` was at work `at` that time. A leader that has named a
    /// successor cannot take that back.
    pub(crate) fn renew(&self, term: u64, at: MonoTime) {
        let mut last = self.last.lock();
        if term > last.term || (term == last.term && last.holder == Holder::Nobody) {
            let holder = Holder::Leader;
            *last = Renewal { term, at, holder };
        } else if term == last.term {
            last.at = last.at.max(at);
        }
    }

    /// Records that the leader of `term` transfers leadership. Until the lease expires, only
    /// `successor` is supported.
    pub(crate) fn pass_to(&self, term: u64, successor: u64, at: MonoTime) {
        let mut last = self.last.lock();
        if term >= last.term {
            let holder = Holder::Successor(successor);
            *last = Renewal { term, at, holder };
            self.passed.notify_one();
        }
    }

    /// Returns the last renewal, unless it was in a term before `term`.
    pub(crate) fn last_renewal(&self, term: u64) -> Option<Renewal> {
        Some(*self.last.lock()).filter(|last| last.term >= term)
    }

    /// Returns whether the leader of `term` has named a successor.
    pub(crate) fn has_passed(&self, term: u64) -> bool {
        let last = self.last_renewal(term);
        last.is_some_and(|last| matches!(last.holder, Holder::Successor(_)))
    }

    /// Returns whether a member in `term` must refuse `candidate`.
    pub(crate) fn excludes(&self, term: u64, candidate: u64, now: MonoTime) -> bool {
        self.last_renewal(term).is_some_and(|last| {
            now.since(last.at) < self.duration
                && ![Holder::Nobody, Holder::Successor(candidate)].contains(&last.holder)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> MonoTime {
        MonoTime(Duration::from_millis(ms))
    }

    #[test]
    fn lease_excludes_candidates_until_it_expires_or_its_term_ends() {
        let lease = LeaderLease::new(Duration::from_secs(1), 4, at(0));
        assert!(!lease.excludes(4, 7, at(1)), "no leader was heard");
        lease.renew(4, at(100));
        lease.renew(3, at(900));
        assert!(lease.excludes(4, 7, at(1_099)));
        assert!(!lease.excludes(4, 7, at(1_100)));
        assert!(!lease.excludes(5, 7, at(200)));
    }

    #[test]
    fn passed_lease_admits_only_the_successor() {
        let lease = LeaderLease::new(Duration::from_secs(1), 4, at(0));
        lease.pass_to(4, 7, at(100));
        lease.renew(4, at(150));
        assert!(lease.has_passed(4) && !lease.has_passed(5));
        assert!(!lease.excludes(4, 7, at(200)));
        assert!(lease.excludes(4, 8, at(200)));
    }
}
