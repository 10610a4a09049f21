//! K12, fencing: in revision order, the leader terms of controller writes never decrease.
//!
//! A deposed leader that has not noticed yet acts on stale state, so every write that it still
//! sends must be rejected.

use super::super::{Outcome, Tally, Violation};
use crate::history::History;

/// Runs the check `K12`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    for pair in history.fenced_writes.windows(2) {
        let before = pair[0];
        let after = pair[1];
        if after.term > before.term {
            tally.count("leader changes between writes");
        }
        if after.term < before.term {
            let detail = format!(
                "a controller of term {} wrote revision {} through member {}, after a controller \
                 of term {} wrote revision {}",
                after.term, after.revision, after.member, before.term, before.revision
            );
            tally.fail(
                Violation::new("K12", detail)
                    .revision(before.revision)
                    .revision(after.revision),
            );
        }
    }
    tally.add("controller writes", history.fenced_writes.len());
    tally.finish(
        "K12",
        &["controller writes", "leader changes between writes"],
    )
}

#[cfg(test)]
mod tests {
    use super::super::super::Verdict;
    use super::*;
    use crate::history::FencedWrite;

    #[test]
    fn deposed_leader_must_not_write() {
        let verdict = |terms: &[u64]| {
            let fenced_writes = terms
                .iter()
                .zip(2..)
                .map(|(term, revision)| FencedWrite {
                    revision,
                    term: *term,
                    member: 0,
                })
                .collect();
            check(&History {
                fenced_writes,
                ..History::default()
            })
            .verdict
        };
        assert_eq!(verdict(&[1, 1, 3, 3]), Verdict::Pass);
        assert!(matches!(verdict(&[1, 3, 1]), Verdict::Fail(_)));
        assert!(
            matches!(verdict(&[3, 3]), Verdict::Vacuous(_)),
            "the leader never changed"
        );
        assert!(matches!(verdict(&[]), Verdict::Vacuous(_)));
    }
}
