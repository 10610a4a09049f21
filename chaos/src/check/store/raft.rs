//! Checks Raft safety properties against the status samples that members report.
//!
//! - Each term has at most one leader.
//! - A member's term never decreases, even across restarts, unless the member lost its disk or was
//!   replaced.
//! - A member's applied index and revision never decrease between restarts.
//! - A member applies only entries that it knows to be committed.

use std::collections::BTreeMap;

use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::{History, MemberSample, Role};

/// Runs the check `raft`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let mut leaders: BTreeMap<u64, &MemberSample> = BTreeMap::new();
    let mut last_samples: BTreeMap<usize, &MemberSample> = BTreeMap::new();
    for sample in history.samples.iter().filter(|s| s.role != Role::Down) {
        tally.count("samples of members");
        if sample.role == Role::Leader {
            let first = leaders.entry(sample.term).or_insert(sample);
            if first.member != sample.member {
                let detail = format!(
                    "members {} (at {}) and {} (at {}) were both leader in term {}",
                    first.member,
                    format_time(first.at),
                    sample.member,
                    format_time(sample.at),
                    sample.term
                );
                tally.fail(Violation::new("raft", detail).at(first.at).at(sample.at));
            }
        }
        if sample.committed != 0 && sample.applied > sample.committed {
            let detail = format!(
                "member {} applied index {}, but its commit index is {}",
                sample.member, sample.applied, sample.committed
            );
            tally.fail(Violation::new("raft", detail).at(sample.at));
        }
        if let Some(before) = last_samples.insert(sample.member, sample) {
            check_monotonic(history, before, sample, &mut tally);
        }
    }
    tally.add("terms with a leader", leaders.len());
    tally.finish("raft", &["samples of members", "terms with a leader"])
}

/// Reports a term, applied index or revision that decreased between two consecutive samples of a
/// member.
fn check_monotonic(
    history: &History,
    before: &MemberSample,
    after: &MemberSample,
    tally: &mut Tally,
) {
    let is_between = |at| before.at <= at && at <= after.at;
    // A different member ID means that the member was replaced.
    let replaced = before.id != 0 && before.id != after.id;
    let wiped = replaced
        || history.faults.iter().any(|follower| {
            follower.wipes_disks()
                && follower.members.contains(&after.member)
                && is_between(follower.onset())
        });
    let restarted = before.incarnation != after.incarnation
        || history.faults.iter().any(|follower| {
            follower.restarts_processes()
                && follower.members.contains(&after.member)
                && is_between(follower.at)
        });
    let mut check_field = |field: &str, from: u64, to: u64| {
        if to < from {
            let detail = format!(
                "member {}: the {field} decreased from {from} at {} to {to} at {}",
                after.member,
                format_time(before.at),
                format_time(after.at)
            );
            tally.fail(Violation::new("raft", detail).at(before.at).at(after.at));
        }
    };
    if !wiped {
        check_field("term", before.term, after.term);
    }
    if !wiped && !restarted {
        check_field("applied index", before.applied, after.applied);
        check_field(
            "revision",
            before.revision.max(0).unsigned_abs(),
            after.revision.max(0).unsigned_abs(),
        );
    }
}

#[cfg(test)]
mod tests {
    use kontiki_experiment::fault::FaultKind;

    use super::*;
    use crate::check::Verdict;
    use crate::history::FaultRecord;

    fn sample(at: u64, member: usize, role: Role, term: u64, applied: u64) -> MemberSample {
        MemberSample {
            at,
            member,
            role,
            term,
            applied,
            ..MemberSample::default()
        }
    }

    fn verdict(samples: Vec<MemberSample>, faults: Vec<FaultRecord>) -> Verdict {
        check(&History {
            samples,
            faults,
            ..History::default()
        })
        .verdict
    }

    #[test]
    fn term_has_one_leader_and_progress_is_monotonic() {
        let leader = |at, member, term| sample(at, member, Role::Leader, term, 9);
        assert_eq!(
            verdict(
                vec![leader(0, 0, 1), leader(5, 1, 2), leader(6, 0, 3)],
                vec![]
            ),
            Verdict::Pass
        );
        assert!(
            matches!(
                verdict(vec![leader(0, 0, 1), leader(5, 1, 1)], vec![]),
                Verdict::Fail(_)
            ),
            "two leaders in one term"
        );
        let follower = |at, term, applied| sample(at, 0, Role::Follower, term, applied);
        let power_loss = FaultRecord {
            at: 5,
            members: vec![0],
            ..FaultRecord::new(FaultKind::PowerLoss)
        };
        let wipe = FaultRecord {
            kind: FaultKind::ReplaceMember,
            ..power_loss.clone()
        };
        assert!(
            matches!(
                verdict(
                    vec![leader(0, 1, 4), follower(1, 4, 9), follower(9, 3, 9)],
                    vec![power_loss.clone()]
                ),
                Verdict::Fail(_)
            ),
            "the vote was lost"
        );
        assert_eq!(
            verdict(
                vec![leader(0, 1, 4), follower(1, 4, 9), follower(9, 3, 9)],
                vec![wipe]
            ),
            Verdict::Pass
        );
        assert!(
            matches!(
                verdict(
                    vec![leader(0, 1, 4), follower(1, 4, 9), follower(9, 4, 8)],
                    vec![]
                ),
                Verdict::Fail(_)
            ),
            "the applied index decreased"
        );
        assert_eq!(
            verdict(
                vec![leader(0, 1, 4), follower(1, 4, 9), follower(9, 4, 8)],
                vec![power_loss]
            ),
            Verdict::Pass
        );
        let with_id = |id, sample: MemberSample| MemberSample { id, ..sample };
        let samples_with_id = |id| {
            vec![
                leader(0, 1, 4),
                with_id(7, follower(1, 4, 9)),
                with_id(id, follower(9, 0, 0)),
            ]
        };
        assert_eq!(
            verdict(samples_with_id(8), vec![]),
            Verdict::Pass,
            "the member was replaced"
        );
        assert!(
            matches!(verdict(samples_with_id(7), vec![]), Verdict::Fail(_)),
            "the same member forgot its term"
        );
        let ahead = MemberSample {
            committed: 8,
            ..follower(9, 4, 9)
        };
        assert!(matches!(
            verdict(vec![leader(0, 1, 4), ahead], vec![]),
            Verdict::Fail(_)
        ));
    }
}
