//! Limits the rate of the node feed's updates, with a token bucket.

use std::time::Duration;

use kontiki_base::env::MonoTime;

/// With 5,000 nodes, a change that concerns all of them waits for up to 2 s.
const TIME_PER_RECIPIENT: Duration = Duration::from_micros(400);
/// The time that a quiet period saves up. A new Service and its endpoints take several rounds.
const BURST: Duration = Duration::from_secs(1);
const MIN_PAUSE: Duration = Duration::from_millis(2);

#[derive(Default)]
pub(super) struct RateLimit {
    /// When the bucket is full again.
    full_at: MonoTime,
}

impl RateLimit {
    /// Accounts for a round of updates, and returns the pause before the next one.
    pub(super) fn charge(&mut self, recipients: usize, now: MonoTime) -> Duration {
        let cost = TIME_PER_RECIPIENT * u32::try_from(recipients).unwrap_or(u32::MAX);
        self.full_at = self.full_at.max(now).plus(cost);
        self.full_at.since(now).saturating_sub(BURST).max(MIN_PAUSE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn burst_passes_at_once_and_a_steady_load_is_limited() {
        let mut limit = RateLimit::default();
        let mut now = MonoTime::default();
        for _ in 0..2 {
            let mut send = || {
                let pause = limit.charge(500, now);
                now = now.plus(pause);
                pause
            };
            let pauses: Vec<Duration> = (0..20).map(|_| send()).collect();
            assert_eq!(pauses[..5], [MIN_PAUSE; 5]);
            assert_eq!(pauses[6..], [500 * TIME_PER_RECIPIENT; 14]);
            now = now.plus(Duration::from_secs(3_600));
        }
    }
}
