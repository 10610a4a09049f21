//! Exponential backoff for container restarts and image pulls: starts at 10 s, doubles up to 300 s,
//! and resets after 600 s without a failure.

use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_machinery::duration;

const RESTART_BACKOFF: Backoff = Backoff::new(Duration::from_secs(10), Duration::from_secs(300));
/// For a failed admission, volume setup or sandbox creation.
const POD_SETUP_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(8));
/// The backoff resets once a container has run this long, or the last failed pull is this old.
pub const BACKOFF_RESET_PERIOD_MS: i64 = 600_000;

/// The backoff state of one repeatedly failing operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackoffState {
    /// The number of consecutive failures.
    pub failures: u32,
    /// When the delay was last advanced.
    pub last_update_ms: i64,
}

impl BackoffState {
    /// Returns the backoff after one failure. Also used when the number of earlier failures is
    /// unknown.
    pub fn initial(at_ms: i64) -> Self {
        Self {
            failures: 1,
            last_update_ms: at_ms,
        }
    }

    /// Returns the delay after the latest failure of a container or a pull; 0 before the first.
    pub fn delay_ms(self) -> i64 {
        self.delay_ms_of(RESTART_BACKOFF)
    }

    /// Like [`Self::delay_ms`], for a step that sets the pod up.
    pub fn setup_delay_ms(self) -> i64 {
        self.delay_ms_of(POD_SETUP_BACKOFF)
    }

    fn delay_ms_of(self, backoff: Backoff) -> i64 {
        let delay = self.failures.checked_sub(1).map(|n| backoff.delay(n));
        i64::try_from(delay.unwrap_or_default().as_millis()).unwrap_or(i64::MAX)
    }

    /// Returns the earliest time of the next attempt after a failure at `failed_ms` that followed
    /// `healthy_ms` without failures.
    pub fn ready_at(self, failed_ms: i64, healthy_ms: i64) -> i64 {
        if healthy_ms >= BACKOFF_RESET_PERIOD_MS {
            failed_ms
        } else {
            failed_ms.saturating_add(self.delay_ms())
        }
    }

    /// Returns the backoff after another attempt, which followed `healthy_ms` without failures.
    #[must_use]
    pub fn advance(self, now_ms: i64, healthy_ms: i64) -> Self {
        let is_reset = healthy_ms >= BACKOFF_RESET_PERIOD_MS
            || now_ms - self.last_update_ms >= BACKOFF_RESET_PERIOD_MS;
        let earlier_failures = if is_reset { 0 } else { self.failures };
        Self {
            failures: earlier_failures.saturating_add(1),
            last_update_ms: now_ms,
        }
    }
}

/// Formats a duration as Go does (`10s`, `2m40s`, `5m0s`), for events and statuses.
pub fn format_go_duration(ms: i64) -> String {
    let whole_seconds = ms / 1_000;
    duration::format(whole_seconds.saturating_mul(1_000_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_five_minutes() {
        let mut backoff = BackoffState::default();
        let mut now = 0;
        let mut delays = Vec::new();
        for _ in 0..8 {
            let ready = backoff.ready_at(now, 0);
            delays.push((ready - now) / 1_000);
            now = ready;
            backoff = backoff.advance(now, 0);
        }
        assert_eq!(delays, [0, 10, 20, 40, 80, 160, 300, 300]);
    }

    #[test]
    fn backoff_resets_after_a_healthy_period() {
        let saturated = BackoffState {
            failures: 6,
            last_update_ms: 0,
        };
        assert_eq!(
            saturated.ready_at(1_000_000, BACKOFF_RESET_PERIOD_MS),
            1_000_000
        );
        assert_eq!(
            saturated
                .advance(1_000_000, BACKOFF_RESET_PERIOD_MS)
                .delay_ms(),
            10_000
        );
        assert_eq!(saturated.advance(1, 0).delay_ms(), 300_000);
        assert_eq!(
            saturated.advance(BACKOFF_RESET_PERIOD_MS, 0).delay_ms(),
            10_000
        );
    }

    #[test]
    fn durations_are_formatted_as_in_go() {
        assert_eq!(
            [10_000, 160_000, 300_000].map(format_go_duration),
            ["10s", "2m40s", "5m0s"]
        );
    }
}
