//! Attributes changes to operations: every revision in the log must belong to exactly one operation
//! that may have happened, and must contain all of that operation's writes.

use std::collections::{BTreeMap, BTreeSet};

use super::super::change_log::ChangeLog;
use super::{Point, format_changes, format_op, is_unknown, replay};
use crate::check::{Tally, Violation};
use crate::history::{Change, History, KvOp, Op, OpRequest, OpResponse};

/// Returns the revision of each operation with an unknown outcome that did happen, by operation
/// index.
///
/// Values are unique, so a revision that writes a value identifies its operation. A revision that
/// only deletes belongs to an acknowledged operation, or is the end of a lease, or is matched with
/// an unknown operation that would have deleted exactly those keys and was invoked early enough.
/// The matching is a maximum matching, so no violation is reported if some other assignment would
/// explain the revision.
pub(super) fn attribute_changes(
    history: &History,
    log: &ChangeLog<'_>,
    bounds: &[Option<(usize, Point)>],
    tally: &mut Tally,
) -> BTreeMap<usize, i64> {
    let mut acknowledged: BTreeMap<i64, usize> = BTreeMap::new();
    let mut by_value: BTreeMap<&str, usize> = BTreeMap::new();
    for (i, op) in history.ops.iter().enumerate() {
        for_each_value(&op.request, |value| {
            by_value.insert(value, i);
        });
        let Some(revision) = op
            .response
            .revision()
            .filter(|_| replay::claims_to_write(&op.response))
        else {
            continue;
        };
        if let Some(other) = acknowledged.insert(revision, i) {
            let other = &history.ops[other];
            let detail = format!(
                "two operations claim revision {revision}: {}; and {}",
                format_op(op),
                format_op(other)
            );
            tally.fail(
                Violation::new("phantom", detail)
                    .op(op)
                    .op(other)
                    .revision(revision),
            );
        }
    }
    let mut attributed: BTreeMap<usize, i64> = BTreeMap::new();
    let mut delete_only = Vec::new();
    for (revision, changes) in log.revisions() {
        if acknowledged.contains_key(&revision) {
            check_duplicate_write(history, changes, revision, &by_value, tally);
            continue;
        }
        match changes.iter().find_map(|c| c.value.as_deref()) {
            Some(value) => {
                let writer = by_value.get(value).copied();
                attribute_by_value(history, log, revision, writer, &mut attributed, tally);
            }
            None if log.lease_ended_at(revision).is_some() => {
                tally.count("revisions from expired or revoked leases")
            }
            None => delete_only.push(revision),
        }
    }
    match_deletions(history, log, bounds, &delete_only, &mut attributed, tally);
    tally.add("unacknowledged writes that were applied", attributed.len());
    attributed
}

fn for_each_value<'a>(request: &'a OpRequest, mut visit: impl FnMut(&'a str)) {
    match request {
        OpRequest::Put { value, .. }
        | OpRequest::Cas { value, .. }
        | OpRequest::Single(KvOp::Put { value, .. }) => visit(value),
        OpRequest::Txn {
            success, failure, ..
        } => {
            for kv_op in success.iter().chain(failure) {
                if let KvOp::Put { value, .. } = kv_op {
                    visit(value);
                }
            }
        }
        _ => {}
    }
}

/// Reports an acknowledged revision that contains a value of another acknowledged operation, which
/// was therefore applied twice.
fn check_duplicate_write(
    history: &History,
    changes: &[&Change],
    revision: i64,
    by_value: &BTreeMap<&str, usize>,
    tally: &mut Tally,
) {
    for change in changes {
        let Some(op) = change
            .value
            .as_deref()
            .and_then(|v| by_value.get(v))
            .map(|i| &history.ops[*i])
        else {
            continue;
        };
        if op
            .response
            .revision()
            .is_some_and(|r| r != revision && replay::claims_to_write(&op.response))
        {
            let detail = format!(
                "{:?} was written again at revision {revision}: {}",
                change.value,
                format_op(op)
            );
            tally.fail(Violation::new("twice", detail).op(op).revision(revision));
        }
    }
}

/// Attributes an unacknowledged revision to `writer`, the operation that requested a value in that
/// revision.
fn attribute_by_value(
    history: &History,
    log: &ChangeLog<'_>,
    revision: i64,
    writer: Option<usize>,
    attributed: &mut BTreeMap<usize, i64>,
    tally: &mut Tally,
) {
    let changes = log.changes_at(revision);
    let Some((i, op)) = writer.map(|i| (i, &history.ops[i])) else {
        let detail = format!(
            "no operation wrote [{}], which the store has at revision {revision}",
            format_changes(changes)
        );
        tally.fail(Violation::new("phantom", detail).revision(revision));
        return;
    };
    if !is_unknown(op) {
        let is_duplicate =
            op.response.revision().is_some() && replay::claims_to_write(&op.response);
        let (rule, problem) = if is_duplicate {
            ("twice", "was written again")
        } else {
            (
                "phantom",
                "is stored, although the operation was rejected or reported no change",
            )
        };
        let detail = format!(
            "[{}] at revision {revision} {problem}: {}",
            format_changes(changes),
            format_op(op)
        );
        tally.fail(Violation::new(rule, detail).op(op).revision(revision));
    } else if let Some(before) = attributed.insert(i, revision) {
        let detail = format!(
            "[{}] was written at both revision {before} and revision {revision}: {}",
            format_changes(changes),
            format_op(op)
        );
        tally.fail(
            Violation::new("twice", detail)
                .op(op)
                .revision(before)
                .revision(revision),
        );
    } else if !replay::evaluate(&op.request, log, revision - 1)
        .is_some_and(|evaluation| replay::matches_changes(&evaluation, changes))
    {
        let detail = format!(
            "[{}] at revision {revision} differs from what this operation would have changed: {}",
            format_changes(changes),
            format_op(op)
        );
        tally.fail(Violation::new("phantom", detail).op(op).revision(revision));
    }
}

/// Matches revisions that only delete keys with operations whose outcome is unknown.
fn match_deletions(
    history: &History,
    log: &ChangeLog<'_>,
    bounds: &[Option<(usize, Point)>],
    revisions: &[i64],
    attributed: &mut BTreeMap<usize, i64>,
    tally: &mut Tally,
) {
    let unknown: Vec<usize> = (0..history.ops.len())
        .filter(|i| {
            is_unknown(&history.ops[*i])
                && !attributed.contains_key(i)
                && may_delete(&history.ops[*i])
        })
        .collect();
    let candidates: Vec<Vec<usize>> = revisions
        .iter()
        .map(|revision| {
            let is_early_enough =
                |i: &usize| bounds[*i].is_none_or(|(_, bound)| bound < 2 * revision);
            let fits = |i: &usize| {
                let evaluation = replay::evaluate(&history.ops[*i].request, log, revision - 1);
                evaluation.is_some_and(|evaluation| {
                    replay::matches_changes(&evaluation, log.changes_at(*revision))
                }) || replay::revoked_lease(&history.ops[*i].request)
                    .is_some_and(|id| log.lease_ended_at(*revision) == Some(id))
            };
            unknown
                .iter()
                .copied()
                .filter(|i| is_early_enough(i) && fits(i))
                .collect()
        })
        .collect();
    let mut matching: BTreeMap<usize, usize> = BTreeMap::new();
    for (n, revision) in revisions.iter().enumerate() {
        if augment(n, &candidates, &mut matching, &mut BTreeSet::new()) {
            continue;
        }
        let detail = format!(
            "no operation requested [{}] at revision {revision}",
            format_changes(log.changes_at(*revision))
        );
        tally.fail(Violation::new("phantom", detail).revision(*revision));
    }
    attributed.extend(matching.into_iter().map(|(op, n)| (op, revisions[n])));
}

/// Finds an operation for the revision with index `n`, reassigning other revisions if necessary
/// (Kuhn's algorithm).
fn augment(
    n: usize,
    candidates: &[Vec<usize>],
    matching: &mut BTreeMap<usize, usize>,
    tried: &mut BTreeSet<usize>,
) -> bool {
    for op in &candidates[n] {
        if !tried.insert(*op) {
            continue;
        }
        if matching
            .get(op)
            .copied()
            .is_none_or(|other| augment(other, candidates, matching, tried))
        {
            matching.insert(*op, n);
            return true;
        }
    }
    false
}

fn may_delete(op: &Op) -> bool {
    debug_assert!(matches!(op.response, OpResponse::Unknown { .. }));
    match &op.request {
        OpRequest::Delete { .. } | OpRequest::Single(KvOp::Delete { .. }) => true,
        OpRequest::Txn {
            success, failure, ..
        } => success
            .iter()
            .chain(failure)
            .any(|kv_op| matches!(kv_op, KvOp::Delete { .. })),
        request => replay::revoked_lease(request).is_some(),
    }
}
