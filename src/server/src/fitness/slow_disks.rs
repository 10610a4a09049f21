//! Lengthens the delays of problems while most disks are slow.
//!
//! A member votes, appends and applies only as fast as it can fsync. If all disks are equally slow,
//! the members take turns in being seconds behind, or in being the last to learn of a new leader.
//! That makes none of them worse than the others.

use std::time::Duration;

use kontiki_base::problem::Cause;
use kontiki_proto::store::{Impact, Problem};

/// Disks with a lower mean fsync time get no extra delay.
const MIN_SLOW_FSYNC: Duration = Duration::from_millis(25);
/// Covers two fsyncs in a row from the first slow one on, which raises the mean by only a 16th of
/// its duration.
const FSYNCS_PER_DELAY: u32 = 32;
const MAX_EXTRA_DELAY: Duration = Duration::from_secs(12);

/// Returns how much longer members may wait for the store, given the mean fsync time of each. A
/// minority of slow disks does not count: the quorum does not wait for those.
pub(super) fn extra_delay(mut fsync_micros: Vec<i64>) -> Duration {
    fsync_micros.sort_unstable();
    let median = fsync_micros.get(fsync_micros.len() / 2).copied();
    let median = Duration::from_micros(median.unwrap_or(0).try_into().unwrap_or(0));
    if median < MIN_SLOW_FSYNC {
        return Duration::ZERO;
    }
    median.saturating_mul(FSYNCS_PER_DELAY).min(MAX_EXTRA_DELAY)
}

/// Adds `extra` to the delays of the problems that waiting for the store can cause.
pub(super) fn extend_delays(problems: &mut [Problem], extra: Duration) {
    let extra_ms = u32::try_from(extra.as_millis()).unwrap_or(u32::MAX);
    for problem in problems.iter_mut().filter(|p| waits_for_store(p)) {
        problem.delay_ms = problem.delay_ms.saturating_add(extra_ms);
    }
}

fn waits_for_store(problem: &Problem) -> bool {
    match Cause::from_name(&problem.cause) {
        // A webhook's probe reads its Service.
        Some(Cause::Behind | Cause::NoLeader | Cause::StoredData | Cause::Webhook) => true,
        // A server that shuts down has no delay, and must get none.
        Some(Cause::NotReady) => problem.delay_ms > 0,
        // Workers wait for their writes. A reconcile that hangs has a worse impact.
        Some(Cause::Controllers) => problem.impact() == Impact::CannotLead,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_majority_of_slow_disks_earns_a_delay() {
        assert_eq!(extra_delay(vec![10_000; 3]), Duration::ZERO);
        assert_eq!(extra_delay(vec![3_000_000, 1_000, 1_000]), Duration::ZERO);
        let after_one_fsync_of_3_s = vec![187_500, 1_000, 187_500];
        assert_eq!(extra_delay(after_one_fsync_of_3_s), Duration::from_secs(6));
        assert_eq!(extra_delay(vec![i64::MAX; 3]), MAX_EXTRA_DELAY);
    }
}
