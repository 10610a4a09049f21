//! Checks that revisions are monotonic: in the responses of each member (`revisions-forward`), and
//! for a client after its own write (`read-your-writes`).

use std::collections::BTreeMap;

use super::linearizability::{format_op, is_linearizable, is_write};
use crate::check::{Outcome, Tally, Violation};
use crate::history::{History, Nanos, Op};

/// Returns the sorted times at which each member may have restarted, according to the faults and to
/// the member's own samples.
fn restart_times(history: &History) -> BTreeMap<usize, Vec<Nanos>> {
    let mut restarts: BTreeMap<usize, Vec<Nanos>> = BTreeMap::new();
    for fault in history.faults.iter().filter(|f| f.restarts_processes()) {
        for member in &fault.members {
            restarts
                .entry(*member)
                .or_default()
                .extend([fault.at, history.heal_time(fault)]);
        }
    }
    let mut last_incarnation: BTreeMap<usize, u32> = BTreeMap::new();
    for sample in &history.samples {
        if last_incarnation
            .insert(sample.member, sample.incarnation)
            .is_some_and(|before| before != sample.incarnation)
        {
            restarts.entry(sample.member).or_default().push(sample.at);
        }
    }
    restarts
        .values_mut()
        .for_each(|times| times.sort_unstable());
    restarts
}

/// Returns how many possible restarts of `member` precede or coincide with `at`.
fn incarnation_at(restarts: &BTreeMap<usize, Vec<Nanos>>, member: usize, at: Nanos) -> usize {
    restarts
        .get(&member)
        .map_or(0, |times| times.partition_point(|t| *t <= at))
}

/// Runs the check `revisions-forward`.
///
/// If a request is sent to a member after that member has answered another one, and the member did
/// not restart in between, the second response must not have a lower revision.
pub fn check_revisions_forward(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let restarts = restart_times(history);
    let mut ops_by_incarnation: BTreeMap<(usize, usize), Vec<&Op>> = BTreeMap::new();
    for op in history
        .ops
        .iter()
        .filter(|op| op.response.revision().is_some())
    {
        let at_call = incarnation_at(&restarts, op.member, op.call);
        let at_return = incarnation_at(&restarts, op.member, op.ret);
        if at_call == at_return {
            ops_by_incarnation
                .entry((op.member, at_call))
                .or_default()
                .push(op);
        }
    }
    for ops in ops_by_incarnation.values_mut() {
        let mut returns = ops.clone();
        returns.sort_by_key(|op| op.ret);
        ops.sort_by_key(|op| op.call);
        let mut returned = returns.into_iter().peekable();
        let mut newest: Option<&Op> = None;
        for op in ops {
            while let Some(done) = returned.next_if(|done| done.ret < op.call) {
                if newest.is_none_or(|b| b.response.revision() < done.response.revision()) {
                    newest = Some(done);
                }
            }
            let Some(before) = newest else { continue };
            tally.count("successive responses from one member");
            if op.response.revision() < before.response.revision() {
                let detail = format!(
                    "{}; lower revision than this member's earlier response: {}",
                    format_op(op),
                    format_op(before)
                );
                tally.fail(
                    Violation::new("revisions-forward", detail)
                        .op(op)
                        .op(before),
                );
            }
        }
    }
    tally.finish(
        "revisions-forward",
        &["successive responses from one member"],
    )
}

/// Runs the check `read-your-writes`.
pub fn check_read_your_writes(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let restarts = restart_times(history);
    let mut ops_by_client: BTreeMap<u16, Vec<&Op>> = BTreeMap::new();
    history
        .ops
        .iter()
        .for_each(|op| ops_by_client.entry(op.client).or_default().push(op));
    for ops in ops_by_client.values() {
        let mut last_write: Option<&Op> = None;
        // The highest revision that each incarnation of each member has returned to this client.
        let mut shown_revisions: BTreeMap<(usize, usize), i64> = BTreeMap::new();
        for op in ops {
            let Some(revision) = op.response.revision() else {
                continue;
            };
            let incarnation = (op.member, incarnation_at(&restarts, op.member, op.call));
            if let Some(write) = last_write.filter(|write| write.ret < op.call) {
                let write_revision = write.response.revision().unwrap_or_default();
                if is_linearizable(op)
                    || shown_revisions
                        .get(&incarnation)
                        .is_some_and(|shown_revision| *shown_revision >= write_revision)
                {
                    tally.count("reads after a client's own write");
                    if revision < write_revision {
                        let detail = format!(
                            "{}; lower revision than this client's earlier write: {}",
                            format_op(op),
                            format_op(write)
                        );
                        tally.fail(Violation::new("read-your-writes", detail).op(op).op(write));
                    }
                }
            }
            let max_shown = shown_revisions.entry(incarnation).or_default();
            *max_shown = (*max_shown).max(revision);
            if is_write(&op.response) {
                last_write = Some(op);
            }
        }
    }
    tally.finish("read-your-writes", &["reads after a client's own write"])
}

#[cfg(test)]
mod tests {
    use kontiki_experiment::fault::FaultKind;

    use super::*;
    use crate::check::Verdict;
    use crate::history::{FaultRecord, KvOp, KvOpResult, OpRequest, OpResponse, RangeQuery};

    fn write(at: Nanos, member: usize, revision: i64) -> Op {
        let request = OpRequest::Put {
            key: "k".into(),
            value: format!("{revision}"),
        };
        Op {
            client: 0,
            member,
            call: at,
            ret: at + 1,
            request,
            response: OpResponse::Written { revision },
        }
    }

    fn serializable_read(at: Nanos, member: usize, revision: i64) -> Op {
        let request = OpRequest::Single(KvOp::Range(RangeQuery {
            serializable: true,
            ..RangeQuery::default()
        }));
        let result = KvOpResult::Range {
            kvs: vec![],
            more: false,
            count: 0,
        };
        Op {
            client: 0,
            member,
            call: at,
            ret: at + 1,
            request,
            response: OpResponse::Single {
                revision,
                step: result,
            },
        }
    }

    fn history(ops: Vec<Op>) -> History {
        History {
            ops,
            ..History::default()
        }
    }

    #[test]
    fn member_revision_decreases_only_after_restart() {
        let regressing = vec![write(0, 1, 5), serializable_read(10, 1, 4)];
        assert!(matches!(
            check_revisions_forward(&history(regressing.clone())).verdict,
            Verdict::Fail(_)
        ));
        assert_eq!(
            check_revisions_forward(&history(vec![
                write(0, 1, 5),
                serializable_read(10, 1, 5),
                serializable_read(20, 2, 4)
            ]))
            .verdict,
            Verdict::Pass
        );
        let fault = FaultRecord {
            at: 5,
            members: vec![1],
            ..FaultRecord::new(FaultKind::PowerLoss)
        };
        let restarted = History {
            faults: vec![fault],
            ..history(regressing)
        };
        assert!(matches!(
            check_revisions_forward(&restarted).verdict,
            Verdict::Vacuous(_)
        ));
    }

    #[test]
    fn client_must_read_its_own_writes() {
        let linearizable_read = |at, revision| Op {
            request: OpRequest::Get { key: "k".into() },
            response: OpResponse::Read {
                revision,
                found: None,
            },
            ..write(at, 2, revision)
        };
        assert!(matches!(
            check_read_your_writes(&history(vec![write(0, 1, 5), linearizable_read(10, 4)]))
                .verdict,
            Verdict::Fail(_)
        ));
        assert!(matches!(
            check_read_your_writes(&history(vec![write(0, 1, 5), serializable_read(10, 1, 4)]))
                .verdict,
            Verdict::Fail(_)
        ));
        assert!(
            matches!(
                check_read_your_writes(&history(vec![write(0, 1, 5), serializable_read(10, 2, 4)]))
                    .verdict,
                Verdict::Vacuous(_)
            ),
            "the client read from another member"
        );
        assert_eq!(
            check_read_your_writes(&history(vec![write(0, 1, 5), linearizable_read(10, 5)]))
                .verdict,
            Verdict::Pass
        );
    }
}
