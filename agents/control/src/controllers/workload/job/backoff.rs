//! How long a Job waits before it replaces pods that have failed: 10 seconds, doubled with each failure in a row, at most 10 minutes.
//!
//! It follows from the pods themselves, which stay when they have failed: nothing is remembered that a restart could forget.

use kontiki_base::env::WallMs;

use super::view::{View, ended_at};
use crate::meta;

const FIRST_MS: i64 = 10_000;
const LONGEST_MS: i64 = 600_000;

/// In how many milliseconds a pod may be created, after so many failures of which the last was at this time.
pub(super) fn left(failures: usize, last: i64, now: WallMs) -> u64 {
    let Some(doublings) = failures.checked_sub(1) else { return 0 };
    let pause = FIRST_MS.saturating_mul(1 << doublings.min(10)).min(LONGEST_MS);
    u64::try_from(last.saturating_add(pause) - now.0).unwrap_or(0)
}

/// The same for the Job as a whole: failures since the last success.
pub(super) fn of_job(view: &View<'_>, now: WallMs) -> u64 {
    let success = view.pods.iter().filter(|pod| meta::phase(pod) == "Succeeded").map(|pod| ended_at(pod)).max();
    let failed = view.pods.iter().filter(|pod| view.failed_undismissed(pod));
    let since: Vec<i64> = failed.map(|pod| ended_at(pod)).filter(|at| success.is_none_or(|success| *at > success)).collect();
    left(since.len(), since.iter().copied().max().unwrap_or(0), now)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_double_up_to_a_bound() {
        let pauses: Vec<u64> = (0..9).map(|failures| left(failures, 1_000, WallMs(1_000)) / 1_000).collect();
        assert_eq!(pauses, [0, 10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!((left(1, 1_000, WallMs(4_000)), left(1, 1_000, WallMs(60_000)), left(99, 0, WallMs(0))), (7_000, 0, 600_000));
    }
}
