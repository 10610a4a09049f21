//! Checks the guarantees of etcd leases.
//!
//! - The granted TTL is at least the requested TTL.
//! - A lease does not expire early. Unless a client tried to revoke it, it lasts until the time at
//!   which an acknowledged renewal was sent plus the TTL in the response. This holds across leader
//!   changes and wall-clock jumps. The leader measures the TTL on its own clock, so while a fault
//!   makes that clock run up to 20% fast, the lease may expire a sixth of its TTL early.
//! - All keys of a lease are deleted at one revision. The check `linearizable` reports a partial
//!   deletion as a change that no client requested.
//! - After a lease has ended, no keep-alive or time-to-live request finds it, and no key is
//!   attached to it.
//! - A lease does not expire late. It ends at most its TTL plus 5 s after its last possible renewal.
//!   That time starts again after an election, after the first 12 s of a fault of the leader, and
//!   after a fault of a majority. No other fault excuses anything.
//! - The remaining TTL does not increase without a renewal or a new leader.
//!
//! The end of a lease is observed as the revision that deletes its keys. The time of that revision
//! is bounded by the responses that clients received before and after it.

use std::collections::BTreeMap;
use std::ops::Range;

use kontiki_experiment::fault::FaultKind;

use super::change_log::ChangeLog;
use super::linearizability::{format_op, is_linearizable};
use super::revision_times::RevisionTimes;
use crate::check::minority::{impairs_servers, spares_majority};
use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::{FaultRecord, History, LeaseOp, Nanos, Op, OpRequest, OpResponse, Role};

/// How long a lease may outlive its TTL: one election plus 2 s.
const MAX_EXPIRY_DELAY: Nanos = 5_000_000_000;

const SECOND: Nanos = 1_000_000_000;

/// How long a healthy majority may need to replace an impaired leader.
const MAX_FAILOVER_TIME: Nanos = 12 * SECOND;

/// On a clock that runs 20% fast, a lease expires early by its TTL divided by this number. 20% is
/// the simulation's maximum drift.
const DRIFT_TTL_DIVISOR: Nanos = 6;

/// The operations on one lease.
#[derive(Default)]
struct LeaseOps<'a> {
    grants: Vec<&'a Op>,
    /// Grants, keep-alives and time-to-live requests that found the lease, each with the TTL in its
    /// response.
    confirmations: Vec<(&'a Op, i64)>,
    /// Grants and keep-alives that were rejected or have an unknown outcome.
    renewal_attempts: Vec<&'a Op>,
    /// Revoke requests that may have succeeded.
    revocations: Vec<&'a Op>,
}

impl LeaseOps<'_> {
    /// Returns the acknowledged renewals, including the grant, each with the TTL in its response.
    fn renewals(&self) -> impl Iterator<Item = (&Op, i64)> {
        self.confirmations
            .iter()
            .filter(|(op, _)| !matches!(op.request, OpRequest::Lease(LeaseOp::TimeToLive { .. })))
            .map(|(op, ttl)| (*op, *ttl))
    }
}

/// Who measured the TTLs when, and what may have kept leases from expiring.
struct Leadership {
    /// Each leader, from the first sample that shows it until the first that shows its successor.
    terms: Vec<(usize, Range<Nanos>)>,
    /// The periods after which a lease may last for a whole TTL again, ordered by their start.
    interruptions: Vec<Range<Nanos>>,
}

impl Leadership {
    fn new(history: &History) -> Self {
        let mut leadership = Self {
            terms: Vec::new(),
            interruptions: Vec::new(),
        };
        let mut latest = (0, false);
        for sample in &history.samples {
            let is_leader = sample.role == Role::Leader;
            if (sample.term, is_leader) <= latest {
                continue;
            }
            latest = (sample.term, is_leader);
            leadership.interruptions.push(sample.at..sample.at);
            if is_leader {
                if let Some((_, previous)) = leadership.terms.last_mut() {
                    previous.end = sample.at;
                }
                leadership
                    .terms
                    .push((sample.member, sample.at..Nanos::MAX));
            }
        }
        for fault in history.faults.iter().filter(|fault| impairs_servers(fault)) {
            let healed = history.heal_time(fault);
            let periods = if spares_majority(history, fault) {
                let replaced = fault.onset().saturating_add(MAX_FAILOVER_TIME);
                leadership.periods_as_leader(fault, fault.at..healed.min(replaced))
            } else {
                Vec::from_iter(std::iter::once(fault.at..healed))
            };
            leadership.interruptions.extend(periods);
        }
        leadership.interruptions.sort_by_key(|period| period.start);
        leadership
    }

    /// Returns the parts of `period` in which a target of the fault may have been the leader.
    fn periods_as_leader(&self, fault: &FaultRecord, period: Range<Nanos>) -> Vec<Range<Nanos>> {
        if self.terms.is_empty() || fault.members.is_empty() {
            return vec![period];
        }
        let terms = self.terms.iter();
        terms
            .filter(|(member, _)| fault.members.contains(member))
            .map(|(_, term)| term.start.max(period.start)..term.end.min(period.end))
            .filter(|overlap| overlap.start <= overlap.end)
            .collect()
    }

    /// Returns the end of the first uninterrupted period of `length` after `from`.
    fn end_of_uninterrupted(&self, mut from: Nanos, length: Nanos) -> Nanos {
        for period in &self.interruptions {
            if period.start < from.saturating_add(length) {
                from = from.max(period.end);
            }
        }
        from.saturating_add(length)
    }

    /// Returns whether an election may have taken place in `period`. Samples show it late.
    fn may_have_changed(&self, period: Range<Nanos>) -> bool {
        let observed = period.start..period.end.saturating_add(MAX_EXPIRY_DELAY);
        let mut terms = self.terms.iter();
        terms.any(|(_, term)| observed.contains(&term.start))
    }
}

/// Returns the latest time at which a renewal without an acknowledgement can have reached the
/// leader. A fault can hold it up after its client has given up.
fn latest_arrival(history: &History, attempt: &Op) -> Nanos {
    let faults = history.faults.iter().filter(|fault| impairs_servers(fault));
    let begun = faults.filter(|fault| fault.at <= attempt.ret);
    begun
        .map(|fault| history.heal_time(fault))
        .filter(|healed| *healed >= attempt.call)
        .map(|healed| healed.saturating_add(MAX_EXPIRY_DELAY))
        .fold(attempt.ret, Nanos::max)
}

fn ops_by_lease(history: &History) -> BTreeMap<i64, LeaseOps<'_>> {
    let mut leases: BTreeMap<i64, LeaseOps<'_>> = BTreeMap::new();
    for op in &history.ops {
        let OpRequest::Lease(lease_op) = &op.request else {
            continue;
        };
        let lease_ops = leases.entry(lease_op.id()).or_default();
        match (lease_op, &op.response) {
            (LeaseOp::Revoke { .. }, OpResponse::Refused { .. }) => {}
            (LeaseOp::Revoke { .. }, _) => lease_ops.revocations.push(op),
            (_, OpResponse::Lease { ttl, .. }) if *ttl > 0 => {
                if matches!(lease_op, LeaseOp::Grant { .. }) {
                    lease_ops.grants.push(op);
                }
                lease_ops.confirmations.push((op, *ttl));
            }
            (LeaseOp::KeepAlive { .. } | LeaseOp::Grant { .. }, _) => {
                lease_ops.renewal_attempts.push(op)
            }
            _ => {}
        }
    }
    leases
}

/// Runs the check `lease`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let log = ChangeLog::new(&history.changes);
    let times = RevisionTimes::new(history);
    let leadership = Leadership::new(history);
    let mut end_revisions: BTreeMap<i64, i64> = BTreeMap::new();
    for (revision, _) in log.revisions() {
        if let Some(lease) = log.lease_ended_at(revision) {
            end_revisions.entry(lease).or_insert(revision);
        }
    }
    for (id, lease_ops) in ops_by_lease(history) {
        tally.add("leases granted", lease_ops.grants.len());
        for op in &lease_ops.grants {
            if let (
                OpRequest::Lease(LeaseOp::Grant { ttl: requested, .. }),
                OpResponse::Lease { ttl, .. },
            ) = (&op.request, &op.response)
                && ttl < requested
            {
                tally.fail(
                    Violation::new(
                        "lease",
                        format!(
                            "the granted TTL is shorter than requested: {}",
                            format_op(op)
                        ),
                    )
                    .op(op),
                );
            }
        }
        // If an ID was granted twice, the operations of the two leases cannot be distinguished.
        if lease_ops.grants.len() > 1 {
            continue;
        }
        if let Some(end) = end_revisions.get(&id) {
            tally.count("leases expired or revoked");
            check_early_expiry(
                id,
                &lease_ops,
                *end,
                history,
                &leadership,
                &times,
                &mut tally,
            );
            check_attach_after_end(id, *end, &log, &mut tally);
        }
        check_use_after_revoke(id, &lease_ops, &mut tally);
        check_late_expiry(
            id,
            &lease_ops,
            end_revisions.get(&id).copied(),
            history,
            &leadership,
            &log,
            &mut tally,
        );
        check_ttl_growth(id, &lease_ops, history, &leadership, &mut tally);
    }
    tally.finish("lease", &["leases granted", "leases expired or revoked"])
}

/// Reports a lease that ended before its TTL elapsed, or that a request found after revision `end`
/// had deleted its keys.
fn check_early_expiry(
    id: i64,
    lease_ops: &LeaseOps<'_>,
    end: i64,
    history: &History,
    leadership: &Leadership,
    times: &RevisionTimes,
    tally: &mut Tally,
) {
    let Some(ended_by) = times.existed_by(end) else {
        return;
    };
    let may_be_revoked = lease_ops.revocations.iter().any(|op| op.call <= ended_by);
    if !may_be_revoked {
        tally.count("leases that expired");
    }
    for (op, ttl) in &lease_ops.confirmations {
        if op.call > ended_by {
            let detail = format!(
                "lease {id} ended at revision {end}, no later than {}, but a later request found \
                 it: {}",
                format_time(ended_by),
                format_op(op)
            );
            tally.fail(
                Violation::new("lease", detail)
                    .op(op)
                    .revision(end)
                    .at(ended_by),
            );
        }
        let is_drifting = history.faults.iter().any(|f| {
            let period = f.at.max(op.call)..history.heal_time(f).min(ended_by);
            f.kind == FaultKind::ClockDrift
                && !period.is_empty()
                && !leadership.periods_as_leader(f, period).is_empty()
        });
        let ttl_nanos = u64::try_from(*ttl).unwrap_or(0).saturating_mul(SECOND);
        let deadline = op.call.saturating_add(if is_drifting {
            ttl_nanos - ttl_nanos / DRIFT_TTL_DIVISOR
        } else {
            ttl_nanos
        });
        let is_renewal = !matches!(op.request, OpRequest::Lease(LeaseOp::TimeToLive { .. }));
        if is_renewal && !may_be_revoked && ended_by < deadline {
            let detail = format!(
                "lease {id} ended at revision {end}, no later than {}, although it was valid \
                 until {}: {}",
                format_time(ended_by),
                format_time(deadline),
                format_op(op)
            );
            tally.fail(
                Violation::new("lease", detail)
                    .op(op)
                    .revision(end)
                    .at(ended_by)
                    .at(deadline),
            );
        }
    }
}

fn check_attach_after_end(id: i64, end: i64, log: &ChangeLog<'_>, tally: &mut Tally) {
    for (revision, changes) in log.revisions_from(end + 1) {
        if let Some(change) = changes.iter().find(|c| c.lease == id) {
            let detail = format!(
                "{:?} was attached to lease {id} at revision {revision}, but the lease ended at \
                 revision {end}",
                change.key
            );
            tally.fail(
                Violation::new("lease", detail)
                    .revision(end)
                    .revision(revision),
            );
        }
    }
}

fn check_use_after_revoke(id: i64, lease_ops: &LeaseOps<'_>, tally: &mut Tally) {
    let revocation = lease_ops
        .revocations
        .iter()
        .filter(|op| matches!(op.response, OpResponse::Lease { .. }))
        .min_by_key(|op| op.ret);
    let Some(revocation) = revocation else { return };
    tally.count("leases revoked");
    for (op, _) in lease_ops
        .confirmations
        .iter()
        .filter(|(op, _)| op.call > revocation.ret)
    {
        let detail = format!(
            "lease {id} was revoked ({}), but a later request found it: {}",
            format_op(revocation),
            format_op(op)
        );
        tally.fail(Violation::new("lease", detail).op(op).op(revocation));
    }
}

/// Reports a lease that outlives its TTL without being renewed.
fn check_late_expiry(
    id: i64,
    lease_ops: &LeaseOps<'_>,
    end: Option<i64>,
    history: &History,
    leadership: &Leadership,
    log: &ChangeLog<'_>,
    tally: &mut Tally,
) {
    let Some(ttl) = lease_ops.renewals().map(|(_, ttl)| ttl).max() else {
        return;
    };
    let last_renewal = lease_ops
        .renewals()
        .map(|(op, _)| op.ret)
        .chain(
            lease_ops
                .renewal_attempts
                .iter()
                .map(|op| latest_arrival(history, op)),
        )
        .max()
        .unwrap_or(0);
    let ttl_nanos = u64::try_from(ttl).unwrap_or(0).saturating_mul(SECOND);
    let lifetime = ttl_nanos.saturating_add(MAX_EXPIRY_DELAY);
    let deadline = leadership.end_of_uninterrupted(last_renewal, lifetime);
    // Inspect the state that the first linearizable operation invoked after the deadline observed.
    let later_ops = history
        .ops
        .iter()
        .filter(|op| op.call > deadline && is_linearizable(op));
    for op in later_ops {
        let Some(revision) = op.response.revision() else {
            continue;
        };
        if end.is_some_and(|end| end <= revision) {
            return;
        }
        if let Some(key) = log.attached_keys(id, revision).first() {
            let detail = format!(
                "lease {id} should have expired by {}, but its key {key:?} still exists at \
                 revision {revision}: {}",
                format_time(deadline),
                format_op(op)
            );
            tally.fail(
                Violation::new("lease", detail)
                    .op(op)
                    .revision(revision)
                    .at(deadline),
            );
        }
        return;
    }
}

/// Reports a remaining TTL that increases without a renewal or a new leader.
fn check_ttl_growth(
    id: i64,
    lease_ops: &LeaseOps<'_>,
    history: &History,
    leadership: &Leadership,
    tally: &mut Tally,
) {
    let ttl_queries: Vec<_> = lease_ops
        .confirmations
        .iter()
        .filter(|(op, _)| matches!(op.request, OpRequest::Lease(LeaseOp::TimeToLive { .. })))
        .collect();
    for pair in ttl_queries.windows(2) {
        let (first, before) = pair[0];
        let (second, after) = pair[1];
        if second.call < first.ret || after <= before {
            continue;
        }
        let overlaps = |op: &Op, arrived_by| arrived_by >= first.call && op.call <= second.ret;
        let mut attempts = lease_ops.renewal_attempts.iter();
        let is_renewed = lease_ops.renewals().any(|(op, _)| overlaps(op, op.ret))
            || attempts.any(|op| overlaps(op, latest_arrival(history, op)));
        if !is_renewed && !leadership.may_have_changed(first.call..second.ret) {
            let detail = format!(
                "the remaining TTL of lease {id} grew from {before} s to {after} s without a \
                 renewal: {}; {}",
                format_op(first),
                format_op(second)
            );
            tally.fail(Violation::new("lease", detail).op(second).op(first));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Verdict;
    use crate::history::{Change, MemberSample};

    fn op(call: u64, lease_op: LeaseOp, ttl: i64, revision: i64) -> Op {
        let call = call * SECOND;
        let ret = call + 1_000;
        Op {
            client: 0,
            member: 0,
            call,
            ret,
            request: OpRequest::Lease(lease_op),
            response: OpResponse::Lease { revision, ttl },
        }
    }

    fn grant() -> Op {
        op(0, LeaseOp::Grant { id: 7, ttl: 3 }, 3, 1)
    }

    fn read(call: u64, revision: i64) -> Op {
        let response = OpResponse::Read {
            revision,
            found: None,
        };
        Op {
            request: OpRequest::Get { key: "q".into() },
            response,
            ..op(call, LeaseOp::KeepAlive { id: 0 }, 0, 0)
        }
    }

    fn verdict(ops: Vec<Op>) -> Verdict {
        let mut changes = vec![
            Change {
                lease: 7,
                ..Change::put(2, "k", "v")
            },
            Change::put(3, "m", "w"),
        ];
        if ops.iter().any(|op| op.response.revision() >= Some(4)) {
            changes.push(Change::delete(4, "k"));
        }
        check(&History {
            ops,
            changes,
            ..History::default()
        })
        .verdict
    }

    fn fails(ops: Vec<Op>) -> bool {
        matches!(verdict(ops), Verdict::Fail(_))
    }

    #[test]
    fn lease_must_expire_neither_early_nor_late() {
        assert_eq!(verdict(vec![grant(), read(4, 4)]), Verdict::Pass);
        assert!(fails(vec![grant(), read(2, 4)]), "early");
        let keep_alive = |at| op(at, LeaseOp::KeepAlive { id: 7 }, 3, 3);
        assert!(
            fails(vec![grant(), keep_alive(2), read(4, 4)]),
            "early: it was renewed"
        );
        assert_eq!(
            verdict(vec![grant(), keep_alive(2), read(6, 4)]),
            Verdict::Pass
        );
        assert!(fails(vec![grant(), read(9, 3)]), "late");
        assert!(
            matches!(verdict(vec![grant(), read(7, 3)]), Verdict::Vacuous(_)),
            "not yet late"
        );
    }

    #[test]
    fn fault_of_a_follower_does_not_excuse_a_late_expiry() {
        let is_late = |members: &[usize]| {
            let leader = MemberSample {
                role: Role::Leader,
                term: 1,
                ..MemberSample::default()
            };
            let pause = FaultRecord {
                at: SECOND,
                members: members.into(),
                ..FaultRecord::new(FaultKind::Pause)
            };
            let mut history = History {
                ops: vec![grant(), read(9, 2)],
                changes: vec![Change {
                    lease: 7,
                    ..Change::put(2, "k", "v")
                }],
                samples: vec![leader],
                faults: vec![pause],
                ..History::default()
            };
            history.header.members = vec![String::new(); 3];
            matches!(check(&history).verdict, Verdict::Fail(_))
        };
        assert!(is_late(&[1]));
        assert!(!is_late(&[0]) && !is_late(&[1, 2]));
    }

    #[test]
    fn fast_clock_allows_expiry_at_most_a_sixth_early() {
        let ended_by = |call: Nanos| {
            let outcome = crate::history::FaultOutcome::Installed {
                proof: "its clock runs ahead".into(),
            };
            let drift = FaultRecord {
                pods: Vec::new(),
                id: 1,
                at: 0,
                members: vec![0],
                nodes: Vec::new(),
                detail: String::new(),
                outcome,
                ..FaultRecord::new(FaultKind::ClockDrift)
            };
            let changes = vec![
                Change {
                    lease: 7,
                    ..Change::put(2, "k", "v")
                },
                Change::put(3, "m", "w"),
                Change::delete(4, "k"),
            ];
            let ops = vec![
                grant(),
                Op {
                    call,
                    ret: call + 1_000,
                    ..read(0, 4)
                },
            ];
            check(&History {
                ops,
                changes,
                faults: vec![drift],
                ..History::default()
            })
            .verdict
        };
        assert_eq!(ended_by(2_600_000_000), Verdict::Pass);
        assert!(matches!(ended_by(2_400_000_000), Verdict::Fail(_)));
    }

    #[test]
    fn ended_lease_cannot_be_renewed() {
        let keep_alive = |at| op(at, LeaseOp::KeepAlive { id: 7 }, 3, 4);
        assert!(fails(vec![grant(), read(4, 4), keep_alive(5)]));
        let revoke = op(1, LeaseOp::Revoke { id: 7 }, 0, 4);
        assert_eq!(
            verdict(vec![grant(), revoke.clone(), read(2, 4)]),
            Verdict::Pass,
            "a client revoked the lease"
        );
        assert!(fails(vec![
            grant(),
            revoke,
            op(2, LeaseOp::KeepAlive { id: 7 }, 3, 4)
        ]));
    }

    #[test]
    fn short_grant_and_growing_ttl_are_violations() {
        assert!(fails(vec![op(0, LeaseOp::Grant { id: 7, ttl: 3 }, 2, 1)]));
        let time_to_live = |at, ttl| op(at, LeaseOp::TimeToLive { id: 7 }, ttl, 3);
        assert!(fails(vec![grant(), time_to_live(1, 2), time_to_live(2, 3)]));
        assert!(!fails(vec![
            grant(),
            time_to_live(1, 2),
            op(2, LeaseOp::KeepAlive { id: 7 }, 3, 3),
            time_to_live(3, 3)
        ]));
    }
}
