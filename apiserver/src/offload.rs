//! Runs requests with a large body off the async workers.
//!
//! Parsing, patching and validating take time in proportion to the body, up to seconds for the largest. On an async worker, that would delay
//! every other request and the store's heartbeats.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::ready;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;
use tokio_util::sync::PollSemaphore;

/// A request with a longer body is offloaded.
pub(crate) const LARGE_BODY_BYTES: usize = 64 << 10;

/// One permit for each request that may compute at a time. Their number bounds the temporary memory of those computations.
pub(crate) struct Offload(Arc<Semaphore>);

impl Offload {
    /// With one permit for each processor.
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from))))
    }

    /// Runs `request`, and hands the worker's other tasks to another thread whenever it computes. While it waits, it holds no permit.
    pub(crate) async fn run<F: Future>(&self, request: F) -> F::Output {
        // A simulation has one thread for everything.
        let has_workers = Handle::try_current().is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
        let mut request = pin!(request);
        if !has_workers {
            return request.await;
        }
        let mut permits = PollSemaphore::new(self.0.clone());
        poll_fn(|context| {
            let _permit = ready!(permits.poll_acquire(context));
            tokio::task::block_in_place(|| request.as_mut().poll(context))
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn offloaded_request_leaves_the_only_worker_to_other_tasks() {
        let request = async {
            let (sender, receiver) = std::sync::mpsc::channel();
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(30))
        };
        assert_eq!(tokio::spawn(async { Offload::new().run(request).await }).await.unwrap(), Ok(()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn waiting_request_holds_no_permit() {
        let offload = Offload(Arc::new(Semaphore::new(1)));
        let (sender, receiver) = tokio::sync::oneshot::channel();
        let (received, sent) = tokio::join!(offload.run(receiver), offload.run(async { sender.send(7) }));
        assert_eq!(sent, Ok(()));
        assert_eq!(received, Ok(7));
    }
}
