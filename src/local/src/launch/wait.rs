//! Waits for something that another process has to do first.

use std::time::Duration;

use anyhow::{Result, anyhow};

/// Calls `attempt` with the number of earlier attempts until it succeeds, and sleeps for `interval`
/// in between.
///
/// # Errors
/// Returns the last error after `timeout`, even if an attempt hangs.
pub async fn retry<T, F: Future<Output = Result<T>>>(
    timeout: Duration,
    interval: Duration,
    mut attempt: impl FnMut(usize) -> F,
) -> Result<T> {
    let mut last_error = anyhow!("no attempt completed");
    let attempts = async {
        let mut attempt_number = 0;
        loop {
            match attempt(attempt_number).await {
                Ok(value) => return value,
                Err(error) => last_error = error,
            }
            attempt_number += 1;
            tokio::time::sleep(interval).await;
        }
    };
    let outcome = tokio::time::timeout(timeout, attempts).await;
    outcome.map_err(|_| last_error.context(format!("timed out after {} s", timeout.as_secs())))
}
