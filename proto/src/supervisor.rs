//! Restarts a background task that has panicked.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::Env;

use crate::env::record_task_panic;

/// The time between a panic and the restart.
pub const RESTART_DELAY: Duration = Duration::from_secs(2);

/// Runs the future that `start` returns, and a new one whenever that panics. Each panic is logged
/// and counted under `name`. Completes when a future does.
pub async fn restart_on_panic<F: Future<Output = ()>>(
    env: Arc<dyn Env>,
    name: &'static str,
    mut start: impl FnMut() -> F,
) {
    loop {
        match AssertUnwindSafe(Box::pin(start())).catch_unwind().await {
            Ok(()) => return,
            Err(payload) => record_task_panic(name, &*payload),
        }
        env.sleep(RESTART_DELAY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::{SystemEnv, task_panics};

    #[tokio::test(start_paused = true)]
    async fn task_is_restarted_until_it_completes() {
        let mut starts = 0;
        restart_on_panic(Arc::new(SystemEnv::new()), "restarted", || {
            starts += 1;
            async move { assert!(starts > 2, "on purpose") }
        })
        .await;
        assert_eq!((starts, task_panics()["restarted"]), (3, 2));
    }
}
