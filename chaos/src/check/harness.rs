//! Tells from a history whether the harness has run one of its own checks. A check that it has run
//! passes, unless the history has an alarm or a conclusion that says otherwise.

use super::Verdict;
use crate::history::History;

fn pass_if(has_run: bool, missing: &'static str) -> Verdict {
    if has_run {
        Verdict::Pass
    } else {
        Verdict::Vacuous(vec![missing])
    }
}

/// For the checks that both modes run at the end.
pub(super) fn at_end(history: &History) -> Verdict {
    pass_if(history.ended_at.is_some(), "end of the run")
}

pub(super) fn availability(history: &History) -> Verdict {
    pass_if(
        history.ended_at.is_some() && history.header.mode != "sim",
        "finished run with real processes",
    )
}

pub(super) fn restore(history: &History) -> Verdict {
    pass_if(history.header.restored_backups, "restore in a simulation")
}
