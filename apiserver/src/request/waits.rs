//! Measures how long a request waits for admission webhooks and flow control. The server is not
//! responsible for that time, so the latency SLI excludes it.

use std::cell::Cell;
use std::time::Duration;

use futures::FutureExt as _;
use kontiki_base::env::{Env, MonoTime};

/// The waits of one request. Validating webhooks run concurrently, and their overlap counts once.
#[derive(Default)]
struct Waits {
    in_progress: Cell<u32>,
    /// When `in_progress` last rose from zero.
    since: Cell<Option<MonoTime>>,
    total: Cell<Duration>,
}

tokio::task_local! {
    static WAITS: Waits;
}

/// Runs a request, and returns its output with the time that it spent in [`Wait`]s.
pub(crate) fn measure<F: Future>(request: F) -> impl Future<Output = (F::Output, Duration)> {
    let with_total = |output| (output, WAITS.with(|waits| waits.total.get()));
    WAITS.scope(Waits::default(), request.map(with_total))
}

/// Marks the current request as waiting until it is dropped. It has no effect on the server's own
/// writes, which belong to no request.
pub(crate) struct Wait<'a>(&'a dyn Env);

impl<'a> Wait<'a> {
    pub(crate) fn begin(env: &'a dyn Env) -> Self {
        let _ = WAITS.try_with(|waits| {
            waits.in_progress.update(|count| count + 1);
            waits
                .since
                .update(|since| since.or_else(|| Some(env.now_mono())));
        });
        Self(env)
    }
}

impl Drop for Wait<'_> {
    fn drop(&mut self) {
        let _ = WAITS.try_with(|waits| {
            waits.in_progress.update(|count| count.saturating_sub(1));
            if waits.in_progress.get() == 0
                && let Some(since) = waits.since.take()
            {
                waits
                    .total
                    .update(|total| total + self.0.now_mono().since(since));
            }
        });
    }
}
