//! Lease expiry tracking, the counterpart of etcd's primary lessor.
//!
//! Only the leader tracks expiry. It keeps each lease's deadline in memory, serves keep-alives and
//! proposes the revocation of expired leases. A new leader resets every lease to its full TTL plus
//! one election timeout, so a lease may outlive its TTL but never expires early.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::ids::{LeaseId, LogIndex, Term};
use kontiki_base::invariant::Invariant;
use kontiki_base::{check, mutant};
use kontiki_mvcc::lease::Lease;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// Delay between the end of a failed revocation and the next attempt.
const REVOKE_RETRY_DELAY: Duration = Duration::from_secs(3);

/// The result of a keep-alive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Renewal {
    /// The lease was renewed for this many seconds.
    Renewed(i64),
    /// The lease has expired and its revocation is pending.
    Expired,
    /// The lease does not exist.
    Missing,
    /// This member is not the leader, or has not loaded the leases yet.
    NotReady,
}

/// The remaining and granted TTL of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemainingTtl {
    /// Whole seconds left.
    pub ttl: i64,
    /// The granted TTL in seconds.
    pub granted_ttl: i64,
}

#[derive(Clone, Copy, Debug)]
struct LeaseEntry {
    ttl: i64,
    expiry: MonoTime,
    /// When the expiry loop next handles the lease: at its expiry, or at the retry of its
    /// revocation. The lease is not queued while a revocation is in flight.
    next_check: MonoTime,
    /// The lease was granted at or before this log index, which distinguishes it from a later lease
    /// with the same ID.
    seen_at: LogIndex,
}

/// The lease deadlines for one term of leadership.
#[derive(Debug)]
struct LeaderState {
    term: Term,
    leases: BTreeMap<LeaseId, LeaseEntry>,
    check_queue: BTreeSet<(MonoTime, LeaseId)>,
    /// `Some` until the leases are loaded. Holds the leases revoked in the meantime, which loading
    /// must not restore.
    revoked_while_loading: Option<BTreeSet<LeaseId>>,
}

/// Tracks the deadlines of all leases. Empty on a follower.
#[derive(Debug, Default)]
pub struct LeaseTracker {
    leader_state: Mutex<Option<LeaderState>>,
    changed: Notify,
}

impl LeaseTracker {
    fn lock(&self) -> MutexGuard<'_, Option<LeaderState>> {
        self.leader_state.lock()
    }

    /// Records the grants and revocations (a TTL of `None`) of an applied batch that ends at
    /// `last_index`. Called on the apply thread.
    pub fn on_applied(
        &self,
        last_index: LogIndex,
        leases: &[(LeaseId, Option<i64>)],
        now: MonoTime,
    ) {
        if leases.is_empty() {
            return;
        }
        if let Some(state) = self.lock().as_mut() {
            for (id, ttl) in leases {
                match ttl {
                    Some(ttl) => state.upsert(*id, *ttl, now.plus(ttl_duration(*ttl)), last_index),
                    None => state.remove(*id),
                }
            }
        }
        self.changed.notify_waiters();
    }

    /// Starts tracking applied batches because this member became the leader.
    ///
    /// The caller must then call [`Self::load_leases`] with leases that were read after this call.
    pub fn promote(&self, term: Term) {
        *self.lock() = Some(LeaderState {
            term,
            leases: BTreeMap::new(),
            check_queue: BTreeSet::new(),
            revoked_while_loading: Some(BTreeSet::new()),
        });
    }

    /// Loads the leases that existed at the start of `term`, giving each its full TTL plus `grace`.
    pub fn load_leases(&self, term: Term, leases: &[Lease], now: MonoTime, grace: Duration) {
        if let Some(state) = self.lock().as_mut().filter(|state| state.term == term) {
            let revoked = state.revoked_while_loading.take().unwrap_or_default();
            for lease in leases.iter().filter(|lease| !revoked.contains(&lease.id)) {
                if !state.leases.contains_key(&lease.id) {
                    // Mutant M59: a new leader gives leases only a quarter of their TTL.
                    let remaining = mutant!(
                        "M59",
                        ttl_duration(lease.ttl) + grace,
                        ttl_duration(lease.ttl) / 4
                    );
                    state.upsert(lease.id, lease.ttl, now.plus(remaining), lease.grant_index);
                }
            }
        }
        self.changed.notify_waiters();
    }

    /// Discards all deadlines because this member is no longer the leader.
    pub fn demote(&self) {
        *self.lock() = None;
        self.changed.notify_waiters();
    }

    /// Returns the term being tracked, or `None` on a follower.
    pub fn term(&self) -> Option<Term> {
        self.lock().as_ref().map(|state| state.term)
    }

    /// Resets a lease to its full TTL.
    pub fn renew(&self, id: LeaseId, now: MonoTime) -> Renewal {
        let mut guard = self.lock();
        let Some(state) = guard
            .as_mut()
            .filter(|state| state.revoked_while_loading.is_none())
        else {
            return Renewal::NotReady;
        };
        match state.leases.get(&id).copied() {
            None => Renewal::Missing,
            Some(entry) if entry.expiry <= now => Renewal::Expired,
            Some(entry) => {
                // Mutant M60: a renewal is acknowledged but does not extend the lease.
                mutant!(
                    "M60",
                    state.upsert(
                        id,
                        entry.ttl,
                        now.plus(ttl_duration(entry.ttl)),
                        entry.seen_at
                    ),
                    ()
                );
                Renewal::Renewed(entry.ttl)
            }
        }
    }

    /// Returns a lease's remaining TTL. An expired lease counts as missing even while its
    /// revocation is pending.
    ///
    /// # Errors
    /// `Err(())` means the same as [`Renewal::NotReady`].
    #[allow(clippy::result_unit_err, reason = "the only error is \"not ready\"")]
    pub fn remaining(&self, id: LeaseId, now: MonoTime) -> Result<Option<RemainingTtl>, ()> {
        let guard = self.lock();
        let state = guard
            .as_ref()
            .filter(|state| state.revoked_while_loading.is_none())
            .ok_or(())?;
        Ok(state
            .leases
            .get(&id)
            .filter(|entry| entry.expiry > now)
            .map(|entry| {
                let ttl = i64::try_from(entry.expiry.since(now).as_secs()).unwrap_or(i64::MAX);
                RemainingTtl {
                    ttl,
                    granted_ttl: entry.ttl,
                }
            }))
    }

    /// Returns all lease IDs in order of expiry, or `None` if this member is not tracking leases.
    pub fn ids_by_expiry(&self) -> Option<Vec<LeaseId>> {
        let guard = self.lock();
        let state = guard
            .as_ref()
            .filter(|state| state.revoked_while_loading.is_none())?;
        let mut leases: Vec<_> = state
            .leases
            .iter()
            .map(|(id, entry)| (entry.expiry, *id))
            .collect();
        leases.sort_unstable();
        Some(leases.into_iter().map(|(_, id)| id).collect())
    }

    /// Dequeues up to `limit` expired leases. Returns the current term and, for each lease, a log
    /// index at which it existed.
    ///
    /// A lease is returned again only after [`Self::schedule_retry`].
    pub fn take_expired(
        &self,
        now: MonoTime,
        limit: usize,
    ) -> Option<(Term, Vec<(LeaseId, LogIndex)>)> {
        let mut guard = self.lock();
        let state = guard
            .as_mut()
            .filter(|state| state.revoked_while_loading.is_none())?;
        let due: Vec<_> = state
            .check_queue
            .iter()
            .take_while(|(next_check, _)| *next_check <= now)
            .take(limit)
            .copied()
            .collect();
        for &(time, id) in &due {
            state.check_queue.remove(&(time, id));
            let lease = state.leases.get(&id);
            check!(
                Invariant::LeaseHonored,
                lease.is_some_and(|lease| lease.expiry <= now),
                "lease {id} expires at {now:?}, but is {lease:?}"
            );
        }
        let due = due
            .into_iter()
            .filter_map(|(_, id)| state.leases.get(&id).map(|entry| (id, entry.seen_at)));
        Some((state.term, due.collect()))
    }

    /// Requeues an expired lease that still exists after a revocation attempt has finished.
    pub fn schedule_retry(&self, id: LeaseId, now: MonoTime) {
        if let Some(state) = self.lock().as_mut()
            && let Some(entry) = state
                .leases
                .get_mut(&id)
                .filter(|entry| entry.expiry <= now)
        {
            state.check_queue.remove(&(entry.next_check, id));
            entry.next_check = now.plus(REVOKE_RETRY_DELAY);
            state.check_queue.insert((entry.next_check, id));
        }
    }

    /// Returns the time at which the next lease is due.
    pub fn next_check_time(&self) -> Option<MonoTime> {
        self.lock()
            .as_ref()
            .and_then(|state| state.check_queue.first().map(|(next_check, _)| *next_check))
    }

    /// Completes at the next change to any lease or to leadership. Create the future before
    /// checking the state, so that no change is missed.
    pub fn changed(&self) -> impl Future<Output = ()> + '_ {
        self.changed.notified()
    }
}

impl LeaderState {
    fn upsert(&mut self, id: LeaseId, ttl: i64, expiry: MonoTime, seen_at: LogIndex) {
        if let Some(old) = self.leases.insert(
            id,
            LeaseEntry {
                ttl,
                expiry,
                next_check: expiry,
                seen_at,
            },
        ) {
            self.check_queue.remove(&(old.next_check, id));
        }
        self.check_queue.insert((expiry, id));
        check!(
            Invariant::QueueIndexed,
            self.check_queue.len() <= self.leases.len(),
            "there are more lease timers than leases"
        );
    }

    fn remove(&mut self, id: LeaseId) {
        // Mutant M62: a revoked lease stays tracked and can be renewed.
        mutant!("M62", return);
        if let Some(old) = self.leases.remove(&id) {
            self.check_queue.remove(&(old.next_check, id));
        }
        if let Some(revoked_ids) = &mut self.revoked_while_loading {
            revoked_ids.insert(id);
        }
    }
}

fn ttl_duration(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(ms: u64) -> MonoTime {
        MonoTime(Duration::from_millis(ms))
    }

    const fn id(n: i64) -> LeaseId {
        LeaseId::new(n)
    }

    const fn index(n: u64) -> LogIndex {
        LogIndex::new(n)
    }

    const fn lease(n: i64, ttl: i64) -> Lease {
        Lease {
            id: id(n),
            ttl,
            grant_index: index(3),
        }
    }

    fn leader_with(leases: &[Lease]) -> LeaseTracker {
        let tracker = LeaseTracker::default();
        tracker.promote(Term::new(1));
        tracker.load_leases(Term::new(1), leases, at(0), Duration::ZERO);
        tracker
    }

    #[test]
    fn lease_expires_after_ttl_and_revocation_is_retried() {
        let tracker = leader_with(&[lease(1, 2)]);
        assert_eq!(
            tracker.take_expired(at(1999), 9),
            Some((Term::new(1), vec![]))
        );
        assert_eq!(
            tracker.take_expired(at(2000), 9),
            Some((Term::new(1), vec![(id(1), index(3))]))
        );
        assert_eq!(
            tracker.renew(id(1), at(2001)),
            Renewal::Expired,
            "an expired lease cannot be renewed"
        );
        assert_eq!(
            tracker.take_expired(at(9000), 9),
            Some((Term::new(1), vec![])),
            "not returned while a revocation is in flight"
        );
        tracker.schedule_retry(id(1), at(9000));
        assert_eq!(
            tracker.take_expired(at(11_999), 9),
            Some((Term::new(1), vec![]))
        );
        assert_eq!(
            tracker.take_expired(at(12_000), 9),
            Some((Term::new(1), vec![(id(1), index(3))])),
            "returned again after the retry delay"
        );
        tracker.on_applied(index(7), &[(id(1), None)], at(12_001));
        tracker.schedule_retry(id(1), at(12_002));
        assert_eq!(tracker.renew(id(1), at(12_003)), Renewal::Missing);
        assert_eq!(tracker.next_check_time(), None);
    }

    #[test]
    fn renewal_restores_full_ttl() {
        let tracker = leader_with(&[]);
        tracker.on_applied(index(5), &[(id(7), Some(10))], at(1000));
        assert_eq!(
            tracker.remaining(id(7), at(1500)),
            Ok(Some(RemainingTtl {
                ttl: 9,
                granted_ttl: 10
            })),
            "whole seconds"
        );
        assert_eq!(tracker.renew(id(7), at(9000)), Renewal::Renewed(10));
        assert_eq!(tracker.take_expired(at(18_999), 9).unwrap().1, vec![]);
        tracker.schedule_retry(id(7), at(18_999));
        assert_eq!(
            tracker.next_check_time(),
            Some(at(19_000)),
            "a live lease is not scheduled for retry"
        );
        assert_eq!(
            tracker.take_expired(at(19_000), 9).unwrap().1,
            vec![(id(7), index(5))]
        );
        assert_eq!(
            tracker.remaining(id(7), at(19_000)),
            Ok(None),
            "missing while its revocation is pending"
        );
    }

    #[test]
    fn changes_applied_while_loading_are_kept() {
        let tracker = LeaseTracker::default();
        assert_eq!(tracker.renew(id(1), at(0)), Renewal::NotReady, "a follower");
        tracker.promote(Term::new(4));
        tracker.on_applied(index(8), &[(id(1), None), (id(3), Some(30))], at(10));
        assert_eq!(tracker.renew(id(3), at(11)), Renewal::NotReady);
        assert_eq!(tracker.take_expired(at(99_999), 9), None);
        tracker.load_leases(
            Term::new(4),
            &[lease(1, 5), lease(2, 5), lease(3, 5)],
            at(20),
            Duration::from_secs(1),
        );
        assert_eq!(
            tracker.renew(id(1), at(30)),
            Renewal::Missing,
            "revoked while loading"
        );
        assert_eq!(
            tracker
                .remaining(id(3), at(30))
                .unwrap()
                .map(|r| r.granted_ttl),
            Some(30),
            "the newer grant wins"
        );
        assert_eq!(
            tracker.remaining(id(2), at(20)),
            Ok(Some(RemainingTtl {
                ttl: 6,
                granted_ttl: 5
            })),
            "the TTL plus an election timeout"
        );
        assert_eq!(tracker.ids_by_expiry(), Some(vec![id(2), id(3)]));
        tracker.demote();
        assert_eq!(tracker.remaining(id(2), at(30)), Err(()));
    }

    #[test]
    fn load_for_stale_term_is_ignored() {
        let tracker = LeaseTracker::default();
        tracker.promote(Term::new(5));
        tracker.load_leases(Term::new(4), &[lease(1, 5)], at(0), Duration::ZERO);
        assert_eq!(tracker.renew(id(1), at(1)), Renewal::NotReady);
        assert_eq!(tracker.term(), Some(Term::new(5)));
    }
}
