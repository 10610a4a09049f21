//! Exponential back-off between the attempts of an operation that fails.

use std::time::Duration;

use crate::BoxFuture;
use crate::env::Env;

/// A delay that doubles with each failure, from `initial` up to `max`.
///
/// It reads no clock and draws no random numbers itself, so the simulator controls both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    initial: Duration,
    max: Duration,
    failures: u32,
}

impl Backoff {
    /// Returns a back-off that has seen no failure.
    pub const fn new(initial: Duration, max: Duration) -> Self {
        Backoff {
            initial,
            max,
            failures: 0,
        }
    }

    /// Returns the delay after a failure that follows `earlier_failures` others, for callers that
    /// count failures themselves.
    pub fn delay(&self, earlier_failures: u32) -> Duration {
        let factor = 2u32.saturating_pow(earlier_failures);
        self.initial.saturating_mul(factor).min(self.max)
    }

    /// Returns the number of failures since the last [`reset`](Self::reset).
    pub fn failures(&self) -> u32 {
        self.failures
    }

    /// Counts a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        delay
    }

    /// Counts a failure, and sleeps for the [`jittered`] delay.
    pub fn wait(&mut self, env: &(impl Env + ?Sized)) -> BoxFuture<'static, ()> {
        env.sleep(jittered(self.next_delay(), env.random_u64()))
    }

    /// Starts again from the initial delay.
    pub fn reset(&mut self) {
        self.failures = 0;
    }
}

/// Returns a time in the second half of `delay`, so that clients that failed together do not retry
/// together.
pub fn jittered(delay: Duration, random: u64) -> Duration {
    let half = delay / 2;
    let nanos = u64::try_from(half.as_nanos()).unwrap_or(u64::MAX).max(1);
    half + Duration::from_nanos(random % nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(30));

    #[test]
    fn delay_doubles_up_to_the_maximum_and_starts_again_after_a_reset() {
        let mut backoff = BACKOFF;
        let delays = [(); 5].map(|()| backoff.next_delay().as_millis());
        assert_eq!(delays, [5, 10, 20, 30, 30]);
        backoff.reset();
        assert_eq!(backoff, BACKOFF);
    }

    #[test]
    fn delay_does_not_overflow() {
        assert_eq!(BACKOFF.delay(u32::MAX), Duration::from_millis(30));
    }

    #[test]
    fn jitter_stays_in_the_second_half_of_the_delay() {
        let delay = Duration::from_secs(2);
        for random in [0, 1, 999_999_999, u64::MAX] {
            assert!((delay / 2..delay).contains(&jittered(delay, random)));
        }
        assert_eq!(jittered(Duration::ZERO, 7), Duration::ZERO);
    }
}
