//! The same waits for tests without an async runtime.

use std::fmt::Debug;
use std::thread::sleep;
use std::time::Duration;

use tokio::time::Instant;

/// Most attempts start a process, which competes with the cluster for the CPU.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(50);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Like [`crate::eventually`].
#[track_caller]
pub fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    until_ok(description, || condition().then_some(()).ok_or(false));
}

/// Like [`crate::until_ok`], but cannot interrupt an attempt that hangs.
#[track_caller]
pub fn until_ok<T, E: Debug>(description: &str, mut attempt: impl FnMut() -> Result<T, E>) -> T {
    let start = Instant::now();
    loop {
        match attempt() {
            Ok(value) => return value,
            Err(error) => crate::check_deadline(start, description, &error),
        }
        sleep((start.elapsed() / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL));
    }
}

/// Like [`crate::let_time_pass`].
pub fn let_time_pass(duration: Duration) {
    sleep(duration);
}
