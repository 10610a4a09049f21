//! How tests wait on the real clock.
//!
//! A test waits for a condition, with [`eventually`] or [`until_ok`]. To show that something does
//! not happen, it waits for a later event that the same loop must process. [`let_time_pass`] and
//! [`pace`] are the only fixed waits, and a test must still pass if they take much longer.

pub mod blocking;

use std::fmt::Debug;
use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

/// The deadline for anything that must happen. Only a failing test waits this long, so it allows
/// for a slow and busy machine.
pub const TIMEOUT: Duration = Duration::from_secs(120);

const MIN_POLL_INTERVAL: Duration = Duration::from_millis(2);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Polls until `condition` is true.
///
/// # Panics
/// After [`TIMEOUT`].
pub async fn eventually(description: &str, mut condition: impl AsyncFnMut() -> bool) {
    until_ok(description, async || {
        condition().await.then_some(()).ok_or(false)
    })
    .await;
}

/// Like [`eventually`], for a condition that awaits nothing. Use it where the future must be `Send`,
/// which the compiler cannot prove for an async closure.
pub async fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        check_deadline(start, description, &false);
        pause(start).await;
    }
}

/// Repeats `attempt` until it succeeds, and returns its value.
///
/// # Panics
/// After [`TIMEOUT`], with the last error.
pub async fn until_ok<T, E: Debug>(
    description: &str,
    mut attempt: impl AsyncFnMut() -> Result<T, E>,
) -> T {
    let start = Instant::now();
    loop {
        match in_time(description, Box::pin(attempt())).await {
            Ok(value) => return value,
            Err(error) => check_deadline(start, description, &error),
        }
        pause(start).await;
    }
}

/// Awaits `future`.
///
/// # Panics
/// After [`TIMEOUT`].
pub async fn in_time<T>(description: &str, future: impl Future<Output = T>) -> T {
    let result = timeout(TIMEOUT, future).await;
    result.unwrap_or_else(|_| panic!("timed out: {description}"))
}

/// Waits where elapsed time is the subject: a TTL, a grace period, or the latency of a mock.
pub async fn let_time_pass(duration: Duration) {
    sleep(duration).await;
}

/// Waits between two steps of a load, to limit its rate.
pub async fn pace(interval: Duration) {
    sleep(interval).await;
}

async fn pause(start: Instant) {
    sleep((start.elapsed() / 4).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
}

#[track_caller]
fn check_deadline(start: Instant, description: &str, last_error: &dyn Debug) {
    assert!(
        start.elapsed() < TIMEOUT,
        "timed out: {description}; last result: {last_error:?}"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out: the pod runs; last result: \"Pending\"")]
    async fn timeout_reports_the_last_error() {
        until_ok("the pod runs", async || Err::<(), _>("Pending")).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out: the server responds")]
    async fn condition_that_hangs_times_out() {
        eventually("the server responds", std::future::pending).await;
    }
}
