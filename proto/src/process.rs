//! Assigns tasks to simulated processes, for simulations that run several processes on one thread.
//!
//! A task spawned inside a process belongs to that process, and so do the tasks that it spawns.
//! Before each poll the simulation decides whether the task may run, which is how it pauses, slows
//! and kills a process. Outside a simulation there is no current process, and the only cost is one
//! thread-local read per spawn.

use std::cell::RefCell;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{Instant, Sleep};

/// The timer on which a runnable task waits for a simulated CPU, or `None` if the task is not
/// waiting.
pub type Queued = Option<Pin<Box<Sleep>>>;

/// A process in a simulation.
pub trait Process: Send + Sync + 'static {
    /// Returns whether a task may be polled now.
    ///
    /// If it returns `false`, the implementation must wake the task through `cx` once the task may
    /// run. `queued` is per-task state that is kept between calls.
    fn admit(&self, queued: &mut Queued, cx: &mut Context<'_>) -> bool;

    /// Called when a task has been spawned.
    fn began(&self, task: AbortHandle);

    /// Called when a task has finished or has been dropped.
    fn ended(&self);

    /// Returns 64 random bits from the process's own random stream.
    fn random_u64(&self) -> u64;

    /// Returns the current time on the process's own monotonic clock.
    fn now(&self) -> Instant;

    /// Returns how much simulation time passes while the process's clock advances by `local`.
    fn world_time(&self, local: Duration) -> Duration;
}

thread_local! {
    static CURRENT: RefCell<Option<Arc<dyn Process>>> = const { RefCell::new(None) };
}

/// Returns the process that is running on this thread, if any.
pub fn current() -> Option<Arc<dyn Process>> {
    CURRENT.with_borrow(Clone::clone)
}

/// A guard that makes a process the current one until it is dropped.
struct ProcessGuard(Option<Arc<dyn Process>>);

impl ProcessGuard {
    fn enter(process: &Arc<dyn Process>) -> Self {
        Self(CURRENT.replace(Some(Arc::clone(process))))
    }
}

impl Drop for ProcessGuard {
    fn drop(&mut self) {
        // `try_with` fails on a thread that is shutting down, which has no current process anyway.
        drop(CURRENT.try_with(|current| current.replace(self.0.take())));
    }
}

/// Wraps a task so that it is polled only when its process admits it.
struct GatedTask<F: Future> {
    process: Arc<dyn Process>,
    queued: Queued,
    /// `None` once the task is being dropped.
    inner: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for GatedTask<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let this = &mut *self;
        if !this.process.admit(&mut this.queued, cx) {
            return Poll::Pending;
        }
        let _guard = ProcessGuard::enter(&this.process);
        let Some(inner) = &mut this.inner else {
            return Poll::Pending;
        };
        inner.as_mut().poll(cx)
    }
}

impl<F: Future> Drop for GatedTask<F> {
    fn drop(&mut self) {
        {
            let _guard = ProcessGuard::enter(&self.process);
            self.inner = None;
        }
        self.process.ended();
    }
}

/// Spawns a task in `process`.
pub fn spawn_in<F>(process: Arc<dyn Process>, future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    let task = tokio::spawn(GatedTask {
        process: Arc::clone(&process),
        queued: None,
        inner: Some(Box::pin(future)),
    });
    process.began(task.abort_handle());
    task
}

/// Spawns a task in the current process, or an ordinary tokio task if there is no current process.
pub fn spawn<F>(future: F) -> JoinHandle<F::Output>
where
    F: Future + Send + 'static,
    F::Output: Send + 'static,
{
    match current() {
        Some(process) => spawn_in(process, future),
        None => tokio::spawn(future),
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use parking_lot::Mutex;

    use super::*;

    #[derive(Default)]
    struct FakeProcess {
        paused: Mutex<Option<Vec<Waker>>>,
        tasks: Mutex<(usize, usize)>,
    }

    impl Process for FakeProcess {
        fn admit(&self, _: &mut Queued, cx: &mut Context<'_>) -> bool {
            self.paused.lock().as_mut().is_none_or(|parked| {
                parked.push(cx.waker().clone());
                false
            })
        }

        fn began(&self, _task: AbortHandle) {
            self.tasks.lock().0 += 1;
        }

        fn ended(&self) {
            self.tasks.lock().1 += 1;
        }

        fn random_u64(&self) -> u64 {
            4
        }

        fn now(&self) -> Instant {
            Instant::now()
        }

        fn world_time(&self, local: Duration) -> Duration {
            local
        }
    }

    #[tokio::test]
    async fn spawned_tasks_inherit_the_current_process() {
        assert!(current().is_none());
        let fake = Arc::new(FakeProcess::default());
        let inner = spawn_in(fake.clone(), async {
            spawn(async { current().map(|p| p.random_u64()) })
                .await
                .unwrap()
        });
        assert_eq!(inner.await.unwrap(), Some(4));
        assert!(current().is_none());
        assert_eq!(*fake.tasks.lock(), (2, 2));
        assert_eq!(spawn(async { current().is_none() }).await.ok(), Some(true));
    }

    #[tokio::test]
    async fn paused_process_does_not_poll_its_tasks() {
        let fake = Arc::new(FakeProcess::default());
        *fake.paused.lock() = Some(Vec::new());
        let (tx, mut rx) = tokio::sync::oneshot::channel();
        let task = spawn_in(fake.clone(), async { tx.send(()).unwrap() });
        tokio::task::yield_now().await;
        assert!(rx.try_recv().is_err() && !task.is_finished());
        fake.paused
            .lock()
            .take()
            .unwrap()
            .into_iter()
            .for_each(Waker::wake);
        rx.await.unwrap();
    }
}
