//! Checks linearizability in one pass, using the revisions in the responses as a certificate of the
//! order.
//!
//! Every response of the store carries the revision at which the operation claims to have happened,
//! so the order does not have to be searched for. It remains to verify that this order explains
//! every response and does not contradict real time. Each takes one pass.
//!
//! An operation's *linearization point* is `2r` for a write that created revision r, and `2R + 1`
//! for a read of the state at revision R. The history is linearizable if replaying the changes
//! explains every response at its point, and if no operation that returned before another was
//! invoked has the higher point. A revision that appears in any response exists from then on, so
//! every response at R counts as the point `2R + 1` for operations invoked later.
//!
//! An operation with an unknown outcome is looked up in the change log by the unique values that it
//! writes. A deletion has no value, so unacknowledged deletions are matched with the unknown
//! operations that could have caused them, using each operation at most once (see the `attribution`
//! module). An operation that is not in the log did not happen.

mod attribution;
mod replay;

use std::collections::BTreeMap;

pub(super) use replay::evaluate;

use super::change_log::ChangeLog;
use crate::check::{Outcome, Tally, Violation};
use crate::history::{Change, History, KvOp, LeaseOp, Op, OpRequest, OpResponse};

/// A linearization point: `2r` for the write of revision r, and `2r + 1` for a read at revision r.
type Point = i64;

/// Returns all violations. The result is empty if the history is linearizable and no acknowledged
/// write was lost.
pub fn find_violations(history: &History) -> Vec<Violation> {
    check(history).violations().to_vec()
}

/// Runs the check `linearizable`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let log = ChangeLog::new(history.changes.iter().filter(|c| c.is_client_write()));
    log.violations.iter().cloned().for_each(|v| tally.fail(v));
    if history.header.observes_all {
        check_revision_gaps(history, &mut tally);
    }
    for op in &history.ops {
        replay::check_response(op, &log, &mut tally);
    }
    replay::check_compacted_reads(history, &mut tally);
    let bounds = real_time_bounds(history);
    let attributed = attribution::attribute_changes(history, &log, &bounds, &mut tally);
    check_real_time_order(history, &log, &bounds, &attributed, &mut tally);
    tally.finish("linearizable", &["writes", "reads"])
}

/// Reports revisions without a change. Every revision is created by a change, so an observer of all
/// keys must see every revision.
fn check_revision_gaps(history: &History, tally: &mut Tally) {
    let mut last_revision = 1;
    for change in &history.changes {
        if change.revision > last_revision + 1 {
            let detail = format!(
                "revisions {} to {} have no changes, so their changes were lost",
                last_revision + 1,
                change.revision - 1
            );
            tally.fail(
                Violation::new("revision-gap", detail)
                    .revision(last_revision + 1)
                    .revision(change.revision),
            );
        }
        last_revision = last_revision.max(change.revision);
    }
}

/// Returns whether an operation must respect real-time order: it is linearizable, and the revision
/// in its response is its own.
fn is_real_time_ordered(op: &Op) -> bool {
    match &op.request {
        OpRequest::Single(KvOp::Range(range)) => !range.serializable,
        OpRequest::Lease(LeaseOp::KeepAlive { .. } | LeaseOp::TimeToLive { .. }) => false,
        OpRequest::Txn {
            success, failure, ..
        } if op.request.is_read_only() => {
            // A transaction that consists only of serializable reads is answered locally.
            let is_serializable =
                |kv_op: &KvOp| matches!(kv_op, KvOp::Range(range) if range.serializable);
            let mut kv_ops = success.iter().chain(failure).peekable();
            kv_ops.peek().is_none() || !kv_ops.all(is_serializable)
        }
        _ => true,
    }
}

/// Returns whether the store guarantees real-time order for an operation.
pub(crate) fn is_linearizable(op: &Op) -> bool {
    is_real_time_ordered(op)
}

/// Returns whether a response reports a change to the store.
pub(crate) fn is_write(response: &OpResponse) -> bool {
    replay::claims_to_write(response)
}

/// Returns, for each operation, the index and point of the operation with the highest revision
/// among those that had returned before it was invoked.
fn real_time_bounds(history: &History) -> Vec<Option<(usize, Point)>> {
    let ops = &history.ops;
    let mut calls: Vec<usize> = (0..ops.len()).collect();
    calls.sort_by_key(|i| ops[*i].call);
    // An operation with an unknown outcome never returns. It constrains no other operation, but is
    // constrained by those that returned before it was invoked.
    let mut returns: Vec<(usize, i64)> = (0..ops.len())
        .filter_map(|i| Some((i, ops[i].response.revision()?)))
        .collect();
    returns.sort_by_key(|(i, _)| ops[*i].ret);
    let mut returned = returns.into_iter().peekable();
    let mut latest: Option<(usize, Point)> = None;
    let mut bounds = vec![None; ops.len()];
    for call in calls {
        while let Some((done, revision)) = returned.next_if(|(i, _)| ops[*i].ret < ops[call].call) {
            let point = 2 * revision + 1;
            if latest.is_none_or(|(_, latest_point)| latest_point < point) {
                latest = Some((done, point));
            }
        }
        bounds[call] = latest;
    }
    bounds
}

/// Returns the linearization point of operation `i`, or `None` if the operation has none or never
/// happened.
fn linearization_point(
    i: usize,
    op: &Op,
    log: &ChangeLog<'_>,
    attributed: &BTreeMap<usize, i64>,
) -> Option<Point> {
    if let Some(revision) = attributed.get(&i) {
        return Some(2 * revision);
    }
    let revision = op.response.revision()?;
    let wrote = match (&op.request, &op.response) {
        (OpRequest::Lease(LeaseOp::Revoke { id }), _) => log.lease_ended_at(revision) == Some(*id),
        _ => replay::claims_to_write(&op.response),
    };
    Some(if wrote {
        2 * revision
    } else {
        2 * revision + 1
    })
}

fn check_real_time_order(
    history: &History,
    log: &ChangeLog<'_>,
    bounds: &[Option<(usize, Point)>],
    attributed: &BTreeMap<usize, i64>,
    tally: &mut Tally,
) {
    for (i, op) in history
        .ops
        .iter()
        .enumerate()
        .filter(|(_, op)| is_real_time_ordered(op))
    {
        let (Some(op_point), Some((before, bound))) =
            (linearization_point(i, op, log, attributed), bounds[i])
        else {
            continue;
        };
        tally.count("operations checked for real-time order");
        if op_point < bound {
            let before = &history.ops[before];
            let detail = format!(
                "ordered at revision {}, but invoked after another operation had returned \
                 revision {}: {}",
                op_point / 2,
                bound / 2,
                format_op(op)
            );
            tally.fail(
                Violation::new("real-time", detail)
                    .op(op)
                    .op(before)
                    .revision(op_point / 2)
                    .revision(bound / 2),
            );
        }
    }
}

/// Formats an operation as one line.
pub fn format_op(op: &Op) -> String {
    format!(
        "client {} at member {}, {} to {}: {} → {}",
        op.client,
        op.member,
        crate::check::format_time(op.call),
        crate::check::format_time(op.ret),
        op.request,
        op.response
    )
}

/// Formats changes as one line.
fn format_changes(changes: &[&Change]) -> String {
    changes
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Returns whether an operation's outcome is unknown, so that it may or may not have taken effect.
fn is_unknown(op: &Op) -> bool {
    matches!(op.response, OpResponse::Unknown { .. })
}

#[cfg(test)]
mod tests;
