//! Measures how long a request waits for admission webhooks and flow control. The server is not
//! responsible for that time, so the latency SLI excludes it.

use std::cell::Cell;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::{Env, MonoTime};

/// The waits of one request. Validating webhooks run concurrently, and their overlap counts once.
#[derive(Default)]
struct LatencyTracker {
    in_progress: Cell<u32>,
    /// When `in_progress` last rose from zero.
    since: Cell<Option<MonoTime>>,
    total: Cell<Duration>,
}

tokio::task_local! {
    static TRACKER: LatencyTracker;
}

/// Runs a request, and returns its output with the time that it spent in [`Wait`]s.
pub(crate) fn measure<F: Future>(request: F) -> impl Future<Output = (F::Output, Duration)> {
    let with_total = |output| (output, TRACKER.with(|tracker| tracker.total.get()));
    TRACKER.scope(LatencyTracker::default(), request.map(with_total))
}

/// Marks the current request as waiting until it is dropped. It has no effect on the server's own
/// writes, which belong to no request.
pub(crate) struct Wait<'a>(&'a dyn Env);

impl<'a> Wait<'a> {
    pub(crate) fn begin(env: &'a dyn Env) -> Self {
        let _ = TRACKER.try_with(|tracker| {
            tracker.in_progress.update(|count| count + 1);
            tracker
                .since
                .update(|since| since.or_else(|| Some(env.now_mono())));
        });
        Self(env)
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let _ = TRACKER.try_with(|tracker| {
            tracker.in_progress.update(|count| count.saturating_sub(1));
            if tracker.in_progress.get() == 0
                && let Some(since) = tracker.since.take()
            {
                tracker
                    .total
                    .update(|total| total + self.0.now_mono().since(since));
            }
        });
    }
}
