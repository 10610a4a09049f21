//! Decides when the agent tries the next server.

use std::time::Duration;

use kontiki_base::backoff::Backoff;

const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(2));
/// A session that lasted this long worked, so its end says nothing about the other servers.
const MIN_WORKING_SESSION: Duration = Duration::from_secs(1);
/// The backoff is reset after a session that lasted this long.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(10);

/// Every server is tried once without a delay. The agent backs off only when all have failed.
pub(super) struct Retry {
    /// The number of attempts that have failed since the last session that worked.
    failures: usize,
    backoff: Backoff,
}

impl Retry {
    pub(super) const fn new() -> Self {
        Self {
            failures: 0,
            backoff: BACKOFF,
        }
    }

    /// Returns whether one of the `servers` has not been tried since the last session that worked,
    /// besides the one that is tried now.
    pub(super) fn has_untried_server(&self, servers: usize) -> bool {
        self.failures + 1 < servers
    }

    /// Returns the delay after an attempt whose session was established for `duration`.
    pub(super) fn delay_after(&mut self, duration: Duration, servers: usize) -> Duration {
        if duration >= BACKOFF_RESET_PERIOD {
            self.backoff.reset();
        }
        if duration >= MIN_WORKING_SESSION && servers > 1 {
            self.failures = 0;
            return Duration::ZERO;
        }
        self.failures += 1;
        if !self.failures.is_multiple_of(servers) {
            return Duration::ZERO;
        }
        self.backoff.next_delay()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agent_backs_off_only_after_all_servers_have_failed() {
        let mut retry = Retry::new();
        let mut delay_ms = |seconds| {
            let delay = retry.delay_after(Duration::from_secs(seconds), 3);
            delay.as_millis()
        };
        assert_eq!([0; 6].map(&mut delay_ms), [0, 0, 100, 0, 0, 200]);
        assert_eq!([0, 0, 2, 0, 0, 0].map(&mut delay_ms), [0, 0, 0, 0, 0, 400]);
        assert_eq!([60, 0, 0, 0].map(&mut delay_ms), [0, 0, 0, 100]);
    }
}
