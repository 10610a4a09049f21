//! Tells a request that waits for a webhook from one whose server has stopped responding: while a
//! request is unanswered, the client sends its server a read.

use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use tokio::sync::Mutex;

/// Together, these two are the time after which a dead server is left.
const PROBE_INTERVAL: Duration = Duration::from_secs(3);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the result of a probe also counts for other waiting requests.
const RESULT_TTL: Duration = Duration::from_secs(1);

/// The last probe of a client. The lock is held during a probe, so that requests share it.
#[derive(Debug, Default)]
pub(crate) struct ServerProbe(Mutex<Option<ProbeResult>>);

#[derive(Debug)]
struct ProbeResult {
    url: String,
    finished: MonoTime,
    is_responsive: bool,
}

impl ServerProbe {
    /// Completes after `timeout`, or as soon as `read` fails or is not answered.
    pub(crate) async fn wait_while_responsive<F: Future<Output = bool>>(
        &self,
        env: &dyn Env,
        url: &str,
        timeout: Duration,
        read: impl Fn() -> F,
    ) {
        let deadline = env.now_mono().plus(timeout);
        loop {
            env.sleep(PROBE_INTERVAL.min(deadline.since(env.now_mono())))
                .await;
            if env.now_mono() >= deadline || !self.is_responsive(env, url, read()).await {
                return;
            }
        }
    }

    async fn is_responsive(
        &self,
        env: &dyn Env,
        url: &str,
        read: impl Future<Output = bool>,
    ) -> bool {
        let mut last = self.0.lock().await;
        if let Some(last) = &*last
            && last.url == url
            && env.now_mono().since(last.finished) < RESULT_TTL
        {
            return last.is_responsive;
        }
        let is_responsive = tokio::select! {
            biased;
            has_answered = read => has_answered,
            () = env.sleep(PROBE_TIMEOUT) => false,
        };
        *last = Some(ProbeResult {
            url: url.to_owned(),
            finished: env.now_mono(),
            is_responsive,
        });
        is_responsive
    }
}
