//! The check `one-owner`: no two machines ever have the API's floating address at the same time.

use crate::check::{Outcome, Tally, Violation, format_time};
use crate::history::History;

pub const NAME: &str = "one-owner";

/// Runs the check `one-owner`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let name = |member: usize| {
        history
            .header
            .members
            .get(member)
            .map_or("a copy of a server", String::as_str)
    };
    for (index, earlier) in history.owners.iter().enumerate() {
        tally.count("periods with an owner");
        let later = &history.owners[index + 1..];
        if later
            .first()
            .is_some_and(|next| next.member != earlier.member)
        {
            tally.count("moves");
        }
        let overlapping = later.iter().take_while(|later| later.from <= earlier.until);
        for later in overlapping.filter(|later| later.member != earlier.member) {
            let detail = format!(
                "{} and {} both had the floating address from {} to {}",
                name(earlier.member),
                name(later.member),
                format_time(later.from),
                format_time(later.until.min(earlier.until)),
            );
            tally.fail(Violation::new(NAME, detail).at(later.from));
        }
    }
    tally.finish(NAME, &["periods with an owner"])
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::check::Verdict;
    use crate::history::{Nanos, OwnerRecord};

    #[test]
    fn two_machines_must_not_answer_the_same_request() {
        let verdict = |periods: &[(usize, Nanos, Nanos)]| {
            let record = |&(member, from, until)| OwnerRecord {
                member,
                from,
                until,
            };
            let history = History {
                owners: periods.iter().map(record).collect(),
                ..History::default()
            };
            check(&history).verdict
        };
        assert_eq!(verdict(&[(0, 0, 5), (0, 4, 9), (1, 10, 20)]), Verdict::Pass);
        assert!(matches!(
            verdict(&[(0, 0, 9), (1, 9, 20)]),
            Verdict::Fail(_)
        ));
        assert!(matches!(
            verdict(&[(0, 0, 9), (0, 1, 2), (1, 5, 5)]),
            Verdict::Fail(_)
        ));
        assert!(matches!(verdict(&[]), Verdict::Vacuous(_)));
    }
}
