//! An [`Env`] that tells a test when the API server has finished its background work.

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_wait::eventually;

/// Timers up to this long debounce or retry some work. Longer ones are deadlines and resyncs.
const SHORT_TIMER: Duration = Duration::from_millis(200);

pub(crate) struct Activity {
    inner: Arc<dyn Env>,
    has_run: Arc<AtomicBool>,
    /// Each short timer holds a reference, and so does a task while it runs.
    busy: Arc<()>,
}

impl Activity {
    pub(crate) fn new(inner: Arc<dyn Env>) -> Self {
        Self {
            inner,
            has_run: Arc::default(),
            busy: Arc::default(),
        }
    }

    /// Returns whether a task is running, or is about to retry.
    pub(crate) fn is_busy(&self) -> bool {
        Arc::strong_count(&self.busy) > 1
    }

    /// Waits until the watch caches and the controllers have processed all writes so far.
    ///
    /// The store is in memory, and a single-threaded runtime runs the tasks that are ready while
    /// the test waits. If none has run between two checks, none has anything to do.
    pub(crate) async fn wait_until_idle(&self) {
        self.has_run.store(true, Ordering::SeqCst);
        eventually("the API server is idle", async || {
            !self.has_run.swap(false, Ordering::SeqCst) && !self.is_busy()
        })
        .await;
    }
}

impl Env for Activity {
    fn spawn(&self, name: &'static str, mut task: BoxFuture<'static, ()>) -> Task {
        let has_run = self.has_run.clone();
        let busy = Arc::downgrade(&self.busy);
        let tracked = poll_fn(move |cx| {
            let _busy = busy.upgrade();
            has_run.store(true, Ordering::SeqCst);
            task.as_mut().poll(cx)
        });
        self.inner.spawn(name, Box::pin(tracked))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        let timer = self.inner.sleep(duration);
        if duration > SHORT_TIMER {
            return timer;
        }
        let busy = self.busy.clone();
        Box::pin(async move {
            timer.await;
            drop(busy);
        })
    }

    fn now_mono(&self) -> MonoTime {
        self.inner.now_mono()
    }

    fn now_wall(&self) -> WallMs {
        self.inner.now_wall()
    }

    fn random_u64(&self) -> u64 {
        self.inner.random_u64()
    }
}
