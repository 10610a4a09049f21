//! Checks durability: no acknowledged write is lost.
//!
//! Each member's final state is read from that member after all faults have healed. Every key in it
//! must match the changes up to the member's revision. Every acknowledged write must be present or
//! superseded by a change with a higher revision. This matters most for writes acknowledged before
//! a member lost power, was killed or lost its disk.

use std::collections::BTreeMap;

use super::change_log::ChangeLog;
use super::linearizability::{format_op, is_write};
use crate::check::{Outcome, Tally, Violation};
use crate::history::{FinalState, History, INTERNAL_PREFIX, ObservedKv};

/// Runs the check `durable`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let log = ChangeLog::new(history.changes.iter().filter(|c| c.is_client_write()));
    let restart_faults: Vec<_> = history
        .faults
        .iter()
        .filter(|f| f.took_effect() && f.restarts_processes())
        .collect();
    tally.add("crashes and power losses", restart_faults.len());
    let last_restart = restart_faults.iter().map(|f| f.at).max().unwrap_or(0);
    tally.add("members read at the end", history.final_states.len());
    for final_state in &history.final_states {
        check_final_state(final_state, &log, &mut tally);
    }
    for op in history.ops.iter().filter(|op| is_write(&op.response)) {
        let Some(revision) = op.response.revision() else {
            continue;
        };
        tally.count("acknowledged writes");
        if op.ret < last_restart {
            tally.count("writes acknowledged before a crash");
        }
        for final_state in &history.final_states {
            if final_state.revision < revision {
                let detail = format!(
                    "member {} ends at revision {}, which is before an acknowledged write: {}",
                    final_state.member,
                    final_state.revision,
                    format_op(op)
                );
                tally.fail(Violation::new("durable", detail).op(op).revision(revision));
            }
        }
    }
    tally.finish(
        "durable",
        &[
            "writes acknowledged before a crash",
            "members read at the end",
        ],
    )
}

fn check_final_state(final_state: &FinalState, log: &ChangeLog<'_>, tally: &mut Tally) {
    // The log has only the clients' writes, and not the servers' records of idempotency keys.
    let actual: BTreeMap<&str, &ObservedKv> = final_state
        .kvs
        .iter()
        .filter(|kv| !kv.key.starts_with(INTERNAL_PREFIX))
        .map(|kv| (kv.key.as_str(), kv))
        .collect();
    let expected: BTreeMap<&str, ObservedKv> = log
        .range("", "\0", final_state.revision)
        .into_iter()
        .filter_map(|(key, v)| Some((key, v.to_observed(key)?)))
        .collect();
    for (key, expected_kv) in &expected {
        if actual.get(key).copied() != Some(expected_kv) {
            let detail = format!(
                "member {} ends with {:?}, but the changes up to revision {} produce \
                 {expected_kv:?}",
                final_state.member,
                actual.get(key),
                final_state.revision
            );
            tally.fail(
                Violation::new("durable", detail)
                    .revision(expected_kv.mod_revision)
                    .revision(final_state.revision),
            );
        }
    }
    for (key, kv) in actual
        .into_iter()
        .filter(|(key, _)| !expected.contains_key(key))
    {
        let detail = format!(
            "member {} ends with {kv:?}, but according to the changes up to revision {} the key \
             {key:?} does not exist",
            final_state.member, final_state.revision
        );
        tally.fail(
            Violation::new("durable", detail)
                .revision(kv.mod_revision)
                .revision(final_state.revision),
        );
    }
}

#[cfg(test)]
mod tests {
    use kontiki_experiment::fault::FaultKind;

    use super::*;
    use crate::check::Verdict;
    use crate::history::{Change, FaultOutcome, FaultRecord, Op, OpRequest, OpResponse};

    fn history(kvs: Vec<ObservedKv>, revision: i64) -> History {
        let request = OpRequest::Put {
            key: "k".into(),
            value: "a".into(),
        };
        let outcome = FaultOutcome::Installed {
            proof: "gone".into(),
        };
        History {
            ops: vec![Op {
                client: 0,
                member: 0,
                call: 0,
                ret: 1,
                request,
                response: OpResponse::Written { revision: 2 },
            }],
            changes: vec![Change::put(2, "k", "a")],
            faults: vec![FaultRecord {
                at: 5,
                outcome,
                ..FaultRecord::new(FaultKind::PowerLoss)
            }],
            final_states: vec![FinalState {
                member: 0,
                revision,
                kvs,
            }],
            ..History::default()
        }
    }

    #[test]
    fn acknowledged_write_must_be_in_final_state() {
        let kv = ObservedKv {
            key: "k".into(),
            value: "a".into(),
            create_revision: 2,
            mod_revision: 2,
            version: 1,
            lease: 0,
        };
        assert_eq!(check(&history(vec![kv.clone()], 2)).verdict, Verdict::Pass);
        assert!(
            matches!(check(&history(vec![], 2)).verdict, Verdict::Fail(_)),
            "the key is lost"
        );
        assert!(
            matches!(check(&history(vec![], 1)).verdict, Verdict::Fail(_)),
            "the whole revision is lost"
        );
        assert!(
            matches!(
                check(&history(
                    vec![ObservedKv {
                        value: "b".into(),
                        ..kv.clone()
                    }],
                    2
                ))
                .verdict,
                Verdict::Fail(_)
            ),
            "the value differs"
        );
        let extra = ObservedKv {
            key: "l".into(),
            ..kv.clone()
        };
        assert!(
            matches!(
                check(&history(vec![kv, extra], 2)).verdict,
                Verdict::Fail(_)
            ),
            "there is an extra key"
        );
        assert!(matches!(
            check(&History::default()).verdict,
            Verdict::Vacuous(_)
        ));
    }
}
