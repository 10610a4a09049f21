//! Exponential backoff for replacing a Job's failed pods: 10 seconds, doubled with each consecutive
//! failure, up to 10 minutes.
//!
//! The backoff is calculated from the pods, so it survives a controller restart, except for the
//! part that deleted pods have added.

use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::env::WallMs;

use super::context::JobContext;
use crate::controllers::input::Input;
use crate::meta;

const BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_mins(10));

/// Returns the time until a pod may be created, given the number of consecutive failures and the
/// time of the last one.
pub(super) fn remaining_ms(failures: usize, last_failure_ms: i64, now: WallMs) -> u64 {
    let Some(doublings) = failures.checked_sub(1) else {
        return 0;
    };
    let delay = BACKOFF.delay(u32::try_from(doublings).unwrap_or(u32::MAX));
    let backoff_ms = i64::try_from(delay.as_millis()).unwrap_or(i64::MAX);
    u64::try_from(last_failure_ms.saturating_add(backoff_ms) - now.0).unwrap_or(0)
}

/// Returns the remaining backoff of the whole Job, counting the failures since the last success.
pub(super) fn remaining_ms_for_job(ctx: &JobContext<'_>, input: &Input<'_>) -> u64 {
    let mut times = input.state.deleted_job_pods.of(ctx.job);
    for pod in &ctx.pods {
        if meta::phase(pod) == "Succeeded" || ctx.is_relevant_failure(pod) {
            times.add(pod);
        }
    }
    times
        .failures
        .retain(|time| Some(*time) > times.last_success);
    let last_failure_ms = times.failures.first().copied().unwrap_or(0);
    remaining_ms(times.failures.len(), last_failure_ms, input.now)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_state::job_pods::MAX_FAILURES;

    #[test]
    fn backoff_doubles_up_to_maximum() {
        let backoffs: Vec<u64> = (0..9)
            .map(|failures| remaining_ms(failures, 1_000, WallMs(1_000)) / 1_000)
            .collect();
        assert_eq!(backoffs, [0, 10, 20, 40, 80, 160, 320, 600, 600]);
        assert_eq!(
            backoffs[MAX_FAILURES], 600,
            "too few failures are remembered"
        );
        assert_eq!(
            (
                remaining_ms(1, 1_000, WallMs(4_000)),
                remaining_ms(1, 1_000, WallMs(60_000)),
                remaining_ms(99, 0, WallMs(0))
            ),
            (7_000, 0, 600_000)
        );
    }
}
