//! Tracks whether the calls to something outside the process succeed.

use std::fmt::Display;
use std::time::Duration;

use kontiki_base::env::Env;
use parking_lot::Mutex;

/// A call that has not been answered after this time counts as a failure until it succeeds.
pub const MAX_SILENCE: Duration = Duration::from_secs(4);

/// The outcome of the last call to a dependency. Its owner must repeat a failed call, so that the
/// failure clears without traffic.
#[derive(Debug, Default)]
pub struct DependencyHealth(Mutex<Option<String>>);

impl DependencyHealth {
    /// Returns why the dependency is failing, or `None` if it works or has not been called.
    pub fn failure(&self) -> Option<String> {
        let failure = self.0.lock();
        failure.clone()
    }

    /// Records a failure, or with `None` that there is none.
    pub fn set_failure(&self, failure: Option<String>) {
        *self.0.lock() = failure;
    }

    /// Runs a call and records its outcome. The call needs a deadline of its own.
    ///
    /// # Errors
    /// Returns the call's error.
    pub async fn observe<T, E: Display>(
        &self,
        env: &dyn Env,
        call: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        let mut call = std::pin::pin!(call);
        let result = loop {
            tokio::select! {
                biased;
                result = &mut call => break result,
                () = env.sleep(MAX_SILENCE) => {}
            }
            self.set_failure(Some(format!("no answer within {MAX_SILENCE:?}")));
        };
        self.set_failure(result.as_ref().err().map(ToString::to_string));
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::SystemEnv;

    #[tokio::test(start_paused = true)]
    async fn silence_and_errors_are_failures_until_a_call_succeeds() {
        let env = SystemEnv::new();
        let health = DependencyHealth::default();
        let slow = async {
            env.sleep(MAX_SILENCE + MAX_SILENCE / 2).await;
            health.failure().ok_or("silence was not noticed")
        };
        assert_eq!(
            health.observe(&env, slow).await.unwrap(),
            "no answer within 4s"
        );
        assert_eq!(health.failure(), None);
        let refused = health.observe(&env, async { Err::<(), _>("refused") });
        assert_eq!(refused.await, Err("refused"));
        assert_eq!(health.failure().as_deref(), Some("refused"));
    }
}
