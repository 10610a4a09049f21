//! Verifies each response by replaying the operation against the change log at the revision that
//! the response names.

use std::collections::BTreeMap;

use super::super::change_log::{ChangeLog, KeyVersion};
use super::{format_changes, format_op};
use crate::check::{Tally, Violation};
use crate::history::display::ReadValue;
use crate::history::{
    Change, Compare, CompareOp, CompareTarget, History, KvOp, KvOpResult, LeaseOp, ObservedKv, Op,
    OpRequest, OpResponse, RangeQuery,
};

/// The result of evaluating an operation on a state.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::check::store) struct Evaluation<'a> {
    /// Whether a transaction takes its success branch. Always `true` for an operation without
    /// compares.
    pub(in crate::check::store) succeeded: bool,
    /// The result of each key-value operation.
    pub(in crate::check::store) results: Vec<KvOpResult>,
    /// The new value (`None` for a deletion) and lease of each changed key.
    pub(in crate::check::store) changes: BTreeMap<&'a str, (Option<&'a str>, i64)>,
}

/// A view of the log at one revision, plus the writes that the current operation has made so far.
struct Overlay<'a, 'l> {
    log: &'l ChangeLog<'a>,
    /// The revision on which the operation runs.
    base: i64,
    changes: BTreeMap<&'a str, (Option<&'a str>, i64)>,
}

impl<'a> Overlay<'a, '_> {
    /// Returns a key as of revision `at`. If `at` is 0, returns the current state, including the
    /// pending writes.
    fn get(&self, key: &str, at: i64) -> Option<ObservedKv> {
        let before = self.log.get(key, if at == 0 { self.base } else { at });
        match self.changes.get(key).filter(|_| at == 0) {
            None => before.and_then(|v| v.to_observed(key)),
            Some((value, lease)) => {
                let revision = self.base + 1;
                let (create, version) =
                    before.map_or((revision, 1), |v| (v.create_revision, v.version + 1));
                KeyVersion {
                    revision,
                    value: *value,
                    create_revision: create,
                    version,
                    lease: *lease,
                }
                .to_observed(key)
            }
        }
    }

    fn range(&self, query: &RangeQuery) -> Vec<ObservedKv> {
        let base = if query.revision == 0 {
            self.base
        } else {
            query.revision
        };
        let mut keys: Vec<&str> = self
            .log
            .range(&query.key, &query.end, base)
            .into_iter()
            .map(|(key, _)| key)
            .collect();
        if query.revision == 0 {
            keys.extend(
                self.changes
                    .keys()
                    .filter(|key| super::super::change_log::in_range(key, &query.key, &query.end)),
            );
            keys.sort_unstable();
            keys.dedup();
        }
        keys.into_iter()
            .filter_map(|key| self.get(key, query.revision))
            .collect()
    }

    fn apply_kv_op(&mut self, kv_op: &'a KvOp) -> KvOpResult {
        match kv_op {
            KvOp::Put {
                key,
                value,
                lease,
                prev,
            } => {
                let before = self.get(key, 0).filter(|_| *prev);
                self.changes.insert(key, (Some(value), *lease));
                KvOpResult::Put { prev: before }
            }
            KvOp::Range(query) => range_result(query, self.range(query)),
            KvOp::Delete { key, end, prev } => {
                let query = RangeQuery {
                    key: key.clone(),
                    end: end.clone(),
                    ..RangeQuery::default()
                };
                let deleted_kvs = self.range(&query);
                for kv in &deleted_kvs {
                    // Borrow the key from the log or from an earlier write of this operation,
                    // because both outlive `kv`.
                    let written_key = self
                        .changes
                        .get_key_value(kv.key.as_str())
                        .map(|(key, _)| *key);
                    let key = written_key.or_else(|| {
                        self.log
                            .range(&kv.key, "", self.base)
                            .first()
                            .map(|(key, _)| *key)
                    });
                    self.changes.insert(
                        key.expect("a key returned by the range is in the overlay or the log"),
                        (None, 0),
                    );
                }
                let deleted = i64::try_from(deleted_kvs.len()).unwrap_or(i64::MAX);
                KvOpResult::Delete {
                    deleted,
                    prevs: if *prev { deleted_kvs } else { Vec::new() },
                }
            }
        }
    }

    fn evaluate_compare(&self, compare: &Compare) -> bool {
        let found = self.get(&compare.key, 0);
        let kv = found.clone().unwrap_or_default();
        let order = match &compare.target {
            CompareTarget::Version(n) => kv.version.cmp(n),
            CompareTarget::Create(n) => kv.create_revision.cmp(n),
            CompareTarget::Mod(n) => kv.mod_revision.cmp(n),
            CompareTarget::Lease(n) => kv.lease.cmp(n),
            CompareTarget::Value(value) => match found {
                Some(found) => found.value.as_str().cmp(value),
                None => return false,
            },
        };
        match compare.op {
            CompareOp::Equal => order.is_eq(),
            CompareOp::Greater => order.is_gt(),
            CompareOp::Less => order.is_lt(),
            CompareOp::NotEqual => order.is_ne(),
        }
    }
}

/// Builds the result of a range request by applying its limit, `count_only` and `keys_only` to the
/// matching keys.
pub(in crate::check::store) fn range_result(
    query: &RangeQuery,
    mut kvs: Vec<ObservedKv>,
) -> KvOpResult {
    let count = i64::try_from(kvs.len()).unwrap_or(i64::MAX);
    let limit = usize::try_from(query.limit).unwrap_or(0);
    let more = !query.count_only && limit > 0 && kvs.len() > limit;
    if more {
        kvs.truncate(limit);
    }
    if query.count_only {
        kvs.clear();
    }
    if query.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    KvOpResult::Range { kvs, more, count }
}

/// Evaluates a request on the state at revision `base`. Returns `None` for lease and compaction
/// requests.
pub(in crate::check::store) fn evaluate<'a>(
    request: &'a OpRequest,
    log: &ChangeLog<'a>,
    base: i64,
) -> Option<Evaluation<'a>> {
    let mut overlay = Overlay {
        log,
        base,
        changes: BTreeMap::new(),
    };
    let (succeeded, results) = match request {
        OpRequest::Single(kv_op) => (true, vec![overlay.apply_kv_op(kv_op)]),
        OpRequest::Txn {
            compare,
            success,
            failure,
        } => {
            let succeeded = compare.iter().all(|c| overlay.evaluate_compare(c));
            let branch = if succeeded { success } else { failure };
            (
                succeeded,
                branch
                    .iter()
                    .map(|kv_op| overlay.apply_kv_op(kv_op))
                    .collect(),
            )
        }
        OpRequest::Put { key, value } => {
            overlay.changes.insert(key, (Some(value), 0));
            (true, Vec::new())
        }
        OpRequest::Cas { key, expect, value } => {
            let succeeded = overlay.get(key, 0).map_or(0, |kv| kv.mod_revision) == *expect;
            if succeeded {
                overlay.changes.insert(key, (Some(value), 0));
            }
            (succeeded, Vec::new())
        }
        OpRequest::Delete { key } => {
            if overlay.get(key, 0).is_some() {
                overlay.changes.insert(key, (None, 0));
            }
            (true, Vec::new())
        }
        OpRequest::Get { .. } => (true, Vec::new()),
        OpRequest::Lease(_) | OpRequest::Compact { .. } => return None,
    };
    Some(Evaluation {
        succeeded,
        results,
        changes: overlay.changes,
    })
}

/// Returns whether the changes stored at a revision are exactly those of an evaluated operation.
pub(in crate::check::store) fn matches_changes(
    evaluation: &Evaluation<'_>,
    changes: &[&Change],
) -> bool {
    evaluation.changes.len() == changes.len()
        && changes.iter().all(|c| {
            evaluation
                .changes
                .get(c.key.as_str())
                .is_some_and(|(value, lease)| *value == c.value.as_deref() && *lease == c.lease)
        })
}

/// Returns whether a response reports a change to the store.
pub(super) fn claims_to_write(response: &OpResponse) -> bool {
    let is_change = |result: &KvOpResult| match result {
        KvOpResult::Put { .. } => true,
        KvOpResult::Delete { deleted, .. } => *deleted > 0,
        KvOpResult::Range { .. } => false,
    };
    match response {
        OpResponse::Written { .. } => true,
        OpResponse::Single { step: result, .. } => is_change(result),
        OpResponse::Txn { steps: results, .. } => results.iter().any(is_change),
        _ => false,
    }
}

/// Returns whether a response contains no key-value result to verify against the log.
fn has_no_kv_result(response: &OpResponse) -> bool {
    matches!(
        response,
        OpResponse::Unknown { .. }
            | OpResponse::Refused { .. }
            | OpResponse::Lease { .. }
            | OpResponse::Compacted { .. }
    )
}

/// Verifies that the change log explains the response of one operation.
pub(super) fn check_response(op: &Op, log: &ChangeLog<'_>, tally: &mut Tally) {
    if has_no_kv_result(&op.response) {
        if let OpResponse::Unknown { .. } = op.response {
            tally.count("unknown outcomes");
        }
        return;
    }
    if !super::is_real_time_ordered(op) {
        // The check `serializable` covers this operation.
        return;
    }
    let Some(revision) = op.response.revision() else {
        return;
    };
    let is_write = claims_to_write(&op.response);
    tally.count(if is_write { "writes" } else { "reads" });
    if check_simple_op(op, log, tally) {
        return;
    }
    let base = if is_write { revision - 1 } else { revision };
    let Some(evaluation) = evaluate(&op.request, log, base) else {
        return;
    };
    if is_write && !matches_changes(&evaluation, log.changes_at(revision)) {
        let rule = if log.changes_at(revision).is_empty() || evaluation.changes.is_empty() {
            "lost-write"
        } else {
            "phantom"
        };
        let rule = if rule == "phantom" && !is_partly_applied(&evaluation, log.changes_at(revision))
        {
            "lost-write"
        } else {
            rule
        };
        let detail = format!(
            "acknowledged at revision {revision}, but the store has [{}] at that revision: {}",
            format_changes(log.changes_at(revision)),
            format_op(op)
        );
        tally.fail(
            Violation::new(rule, detail)
                .op(op)
                .revision(revision)
                .state(format!("expected: {:?}", evaluation.changes)),
        );
        return;
    }
    if !is_write && !evaluation.changes.is_empty() {
        let detail = format!(
            "reported no change at revision {revision}, but should have changed {:?}: {}",
            evaluation.changes,
            format_op(op)
        );
        tally.fail(
            Violation::new("stale-read", detail)
                .op(op)
                .revision(revision),
        );
        return;
    }
    check_results(op, &evaluation, revision, tally);
}

/// Returns whether the store has at least one of the operation's writes, which indicates a partly
/// applied transaction.
fn is_partly_applied(evaluation: &Evaluation<'_>, changes: &[&Change]) -> bool {
    changes.iter().any(|c| {
        evaluation
            .changes
            .get(c.key.as_str())
            .is_some_and(|(value, _)| value.is_some() && *value == c.value.as_deref())
    })
}

fn check_results(op: &Op, evaluation: &Evaluation<'_>, revision: i64, tally: &mut Tally) {
    let (succeeded, results): (bool, &[KvOpResult]) = match &op.response {
        OpResponse::Single { step: result, .. } => (true, std::slice::from_ref(result)),
        OpResponse::Txn {
            succeeded,
            steps: results,
            ..
        } => (*succeeded, results),
        _ => return,
    };
    if matches!(op.request, OpRequest::Txn { .. }) {
        tally.count("transactions");
    }
    if succeeded != evaluation.succeeded {
        let detail = format!(
            "the transaction's compares {}, but it took the other branch: {}",
            if evaluation.succeeded {
                "hold"
            } else {
                "do not hold"
            },
            format_op(op)
        );
        tally.fail(
            Violation::new("wrong-compare", detail)
                .op(op)
                .revision(revision),
        );
    } else if results != evaluation.results {
        let expected = evaluation
            .results
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ");
        let detail = format!(
            "the state at revision {revision} should return {expected}: {}",
            format_op(op)
        );
        tally.fail(
            Violation::new("stale-read", detail)
                .op(op)
                .revision(revision)
                .state(format!("expected response: {expected}")),
        );
    }
}

/// Verifies a single-key get, put, compare-and-swap or delete. Returns `false` for any other
/// operation.
///
/// These make up most of a history, so they are checked without building a full result.
fn check_simple_op(op: &Op, log: &ChangeLog<'_>, tally: &mut Tally) -> bool {
    let key = op.request.key();
    let state = |revision| {
        log.get(key, revision)
            .map(|v| (v.value.unwrap_or_default(), v.revision))
    };
    match &op.response {
        OpResponse::Written { revision } => {
            let requested = op.request.value();
            let stored = log.changes_at(*revision);
            if !matches!(
                stored,
                [change] if change.key == key && change.value.as_deref() == requested
            ) {
                let detail = format!(
                    "acknowledged at revision {revision}, but the store has [{}] at that \
                     revision: {}",
                    format_changes(stored),
                    format_op(op)
                );
                tally.fail(
                    Violation::new("lost-write", detail)
                        .op(op)
                        .revision(*revision),
                );
            }
            if let OpRequest::Cas { expect, .. } = &op.request {
                let before = state(revision - 1).map_or(0, |(_, at)| at);
                if before != *expect {
                    let detail = format!(
                        "the compare succeeded, although the key's mod revision was {before}: {}",
                        format_op(op)
                    );
                    tally.fail(
                        Violation::new("wrong-compare", detail)
                            .op(op)
                            .revision(*revision)
                            .revision(before),
                    );
                }
            }
        }
        OpResponse::Read { revision, found } => {
            let state = state(*revision);
            if state != found.as_ref().map(|(value, at)| (value.as_str(), *at)) {
                let detail = format!("{key} was {}: {}", ReadValue(state), format_op(op));
                tally.fail(
                    Violation::new("stale-read", detail)
                        .op(op)
                        .revision(*revision),
                );
            }
        }
        OpResponse::CompareFailed { revision } => {
            let state = state(*revision).map_or(0, |(_, at)| at);
            if matches!(&op.request, OpRequest::Cas { expect, .. } if *expect == state) {
                let detail = format!(
                    "the compare failed, although the key's mod revision was {state}: {}",
                    format_op(op)
                );
                tally.fail(
                    Violation::new("wrong-compare", detail)
                        .op(op)
                        .revision(*revision),
                );
            }
        }
        OpResponse::NothingDeleted { revision } => {
            if let Some(state) = state(*revision) {
                let detail = format!(
                    "deleted nothing, although {key} was {}: {}",
                    ReadValue(Some(state)),
                    format_op(op)
                );
                tally.fail(
                    Violation::new("stale-read", detail)
                        .op(op)
                        .revision(*revision),
                );
            }
        }
        _ => return false,
    }
    true
}

/// Verifies that a read is rejected as compacted only if a client had requested a compaction beyond
/// its revision by then.
pub(super) fn check_compacted_reads(history: &History, tally: &mut Tally) {
    let compactions: Vec<(u64, i64)> = history
        .ops
        .iter()
        .filter_map(|op| {
            if let OpRequest::Compact { revision } = op.request {
                Some((op.call, revision))
            } else {
                None
            }
        })
        .collect();
    for op in &history.ops {
        let (OpRequest::Single(KvOp::Range(range)), OpResponse::Refused { reason }) =
            (&op.request, &op.response)
        else {
            continue;
        };
        if range.revision == 0 || !reason.contains("compacted") {
            continue;
        }
        tally.count("compacted reads");
        if !compactions
            .iter()
            .any(|(call, revision)| *call < op.ret && *revision > range.revision)
        {
            let detail = format!(
                "rejected as compacted, but no client had requested a compaction beyond revision \
                 {}: {}",
                range.revision,
                format_op(op)
            );
            tally.fail(
                Violation::new("wrong-refusal", detail)
                    .op(op)
                    .revision(range.revision),
            );
        }
    }
}

/// Returns the ID of the lease that a request revokes, or `None` for any other request.
pub(super) fn revoked_lease(request: &OpRequest) -> Option<i64> {
    match request {
        OpRequest::Lease(LeaseOp::Revoke { id }) => Some(*id),
        _ => None,
    }
}
