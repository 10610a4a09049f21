//! Runs requests with a large body, or with large stored objects, off the async workers.
//!
//! Parsing, patching and validating take time in proportion to the body, up to seconds for the
//! largest. On an async worker, that would delay every other request and the store's heartbeats.
//!
//! Such requests move to a pool with one thread per CPU, which also bounds their temporary memory.
//! `block_in_place` is not used because it starts dozens of threads under load, and the allocator
//! keeps megabytes of free pages for each.

use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::OnceLock;
use std::task::Poll;

use futures::FutureExt as _;
use futures::executor::ThreadPool;
use tokio::runtime::{Handle, RuntimeFlavor};

/// A request with a longer body is offloaded.
pub(crate) const LARGE_BODY_BYTES: usize = 64 << 10;

tokio::task_local! {
    /// Whether the request that is being polled has called [`leave_worker`].
    static WANTS_POOL: Cell<bool>;
}

/// Moves the calling request to the pool, if it runs in [`Offload::run`] and is not there yet.
pub(crate) async fn leave_worker() {
    if WANTS_POOL.try_with(|wanted| wanted.set(true)).is_ok() {
        tokio::task::yield_now().await;
    }
}

/// The pool for large requests. Its threads start with the first such request.
#[derive(Default)]
pub(crate) struct Offload(OnceLock<Option<ThreadPool>>);

impl Offload {
    /// Runs `request` in the calling task until it calls [`leave_worker`], and then in the pool.
    pub(crate) async fn run<F>(&self, mut request: Pin<Box<F>>) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let finished = poll_fn(|context| {
            WANTS_POOL.sync_scope(Cell::new(false), || match request.poll_unpin(context) {
                Poll::Pending if WANTS_POOL.with(Cell::get) => Poll::Ready(None),
                poll => poll.map(Some),
            })
        });
        if let Some(output) = finished.await {
            return output;
        }
        let Some(pool) = self.0.get_or_init(start_pool) else {
            return request.await;
        };
        // Dropping the handle cancels the request.
        let (request, handle) = request.remote_handle();
        pool.spawn_ok(request);
        handle.await
    }
}

/// Starts threads that use the timers and sockets of the current runtime. Returns `None` in the
/// simulation, which must stay on a single thread.
fn start_pool() -> Option<ThreadPool> {
    let runtime = Handle::try_current()
        .ok()
        .filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)?;
    ThreadPool::builder()
        .name_prefix("large-request-")
        .after_start(move |_| std::mem::forget(runtime.enter()))
        .create()
        .inspect_err(|error| {
            tracing::error!(%error, "cannot start threads: large requests will delay others");
        })
        .ok()
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::sync::Arc;
    use std::time::Duration;

    use tokio::sync::{Barrier, oneshot};

    use super::*;

    fn cpus() -> usize {
        std::thread::available_parallelism().unwrap().get()
    }

    /// Runs an offloaded request in a new task.
    fn spawn_large<T: Send + 'static>(
        offload: &Arc<Offload>,
        request: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        let offload = offload.clone();
        let request = Box::pin(leave_worker().then(|()| request));
        tokio::spawn(async move { offload.run(request).await })
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn offloaded_request_leaves_the_only_worker_to_other_tasks() {
        let request = spawn_large(&Arc::default(), async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(30))
        });
        assert_eq!(request.await.unwrap(), Ok(()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn any_number_of_waiting_requests_shares_one_thread_per_cpu() {
        let offload = Arc::default();
        let count = 20 * cpus();
        let barrier = Arc::new(Barrier::new(count));
        let requests = (0..count).map(|_| {
            let barrier = barrier.clone();
            spawn_large(&offload, async move {
                barrier.wait().await;
                tokio::time::sleep(Duration::from_millis(1)).await;
                std::thread::sleep(Duration::from_millis(1));
                std::thread::current().id()
            })
        });
        let threads = futures::future::try_join_all(requests).await.unwrap();
        let threads: HashSet<_> = threads.into_iter().collect();
        assert!(threads.len() <= cpus(), "{threads:?}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn offloaded_request_is_cancelled_with_its_task() {
        let (started, has_started) = oneshot::channel();
        let (alive, is_dropped) = oneshot::channel::<()>();
        let request = spawn_large(&Arc::default(), async move {
            let _alive = alive;
            started.send(()).unwrap();
            std::future::pending::<()>().await;
        });
        has_started.await.unwrap();
        request.abort();
        assert!(is_dropped.await.is_err());
    }

    #[tokio::test]
    async fn single_threaded_runtime_keeps_large_requests() {
        let request = spawn_large(&Arc::default(), async { std::thread::current().id() });
        assert_eq!(request.await.unwrap(), std::thread::current().id());
    }
}
