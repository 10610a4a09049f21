//! Notices that a part of the process hangs, and ends the process so that its supervisor restarts
//! it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

/// How often a running task shows that it runs.
const PULSE_INTERVAL: Duration = Duration::from_millis(250);
/// The most time that one check can add to a stall. A longer gap between two checks means that the
/// whole process was paused or starved of CPU time, which is not a hang.
const MAX_STEP: Duration = Duration::from_millis(300);
/// The process is ended after a stall of this length.
pub(super) const HANG_TIMEOUT: Duration = Duration::from_secs(30);

/// A task's sign of life.
#[derive(Clone, Debug, Default)]
pub(super) struct Pulse(Arc<AtomicBool>);

impl Pulse {
    /// Beats for as long as the calling task is polled and the workers of its runtime run tasks.
    pub(super) async fn run(self) -> std::convert::Infallible {
        loop {
            if tokio::spawn(async {}).await.is_ok() {
                self.0.store(true, Ordering::Relaxed);
            }
            tokio::time::sleep(PULSE_INTERVAL).await;
        }
    }
}

/// Measures for how long a [`Pulse`] has not beaten.
#[derive(Debug)]
pub(super) struct Stall {
    pulse: Pulse,
    duration: Duration,
}

impl Stall {
    pub(super) const fn new(pulse: Pulse) -> Self {
        Self {
            pulse,
            duration: Duration::ZERO,
        }
    }

    /// Returns the length of the current stall, given the time since the last call.
    pub(super) fn check(&mut self, elapsed: Duration) -> Duration {
        if self.pulse.0.swap(false, Ordering::Relaxed) {
            self.duration = Duration::ZERO;
        } else {
            self.duration += elapsed.min(MAX_STEP);
        }
        self.duration
    }
}

/// Ends the process with SIGABRT, as systemd's watchdog does. A normal exit would run destructors,
/// which could wait for the threads that hang.
pub(super) fn abort(reason: &str) -> ! {
    tracing::error!("{reason}; aborting, so that the server is restarted");
    crate::telemetry::flush();
    std::process::abort()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stall_ends_with_a_beat_and_does_not_count_a_paused_process() {
        let pulse = Pulse::default();
        let mut stall = Stall::new(pulse.clone());
        assert_eq!(stall.check(PULSE_INTERVAL), PULSE_INTERVAL);
        assert_eq!(stall.check(HANG_TIMEOUT), PULSE_INTERVAL + MAX_STEP);
        pulse.0.store(true, Ordering::Relaxed);
        assert_eq!(stall.check(PULSE_INTERVAL), Duration::ZERO);
    }
}
