//! Thread pool for short reads that may block on the disk.
//!
//! It is not known in advance whether a read will hit the page cache, where it costs less than
//! waking a thread, or the disk, which serves many concurrent reads in the time of one. A worker
//! therefore keeps taking queued reads without sleeping, and another worker is started only while
//! more reads are queued than are running.

use std::collections::VecDeque;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use kontiki_base::kv::KvError;
use kontiki_base::limits;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::oneshot;

type Job = Box<dyn FnOnce() + Send>;

/// A pool of workers on tokio's blocking threads. Clones share the same pool.
#[derive(Clone, Default)]
pub(crate) struct ReadPool(Arc<Mutex<PoolState>>);

#[derive(Default)]
struct PoolState {
    queue: VecDeque<Job>,
    threads: usize,
}

impl ReadPool {
    /// Runs `read` on the pool.
    ///
    /// # Errors
    /// Returns the error from `read`, or [`KvError::Stopped`] if the runtime is shutting down.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        read: impl FnOnce() -> Result<T, KvError> + Send + 'static,
    ) -> Result<T, KvError> {
        let (result_tx, result_rx) = oneshot::channel();
        self.submit(Box::new(move || {
            // Skip the read if the caller has cancelled.
            if !result_tx.is_closed() {
                let result = catch_unwind(AssertUnwindSafe(read));
                let _ = result_tx.send(
                    result.unwrap_or_else(|_| Err(KvError::Internal("a read panicked".into()))),
                );
            }
        }));
        result_rx.await.unwrap_or(Err(KvError::Stopped))
    }

    fn submit(&self, job: Job) {
        let mut state = self.lock();
        state.queue.push_back(job);
        if state.queue.len() > state.threads && state.threads < limits::MAX_READER_THREADS {
            state.threads += 1;
            drop(state);
            let pool = self.clone();
            // The worker exits when the queue is empty.
            drop(tokio::task::spawn_blocking(move || pool.run_worker()));
        }
    }

    /// Runs jobs until the queue is empty.
    fn run_worker(&self) {
        loop {
            let mut state = self.lock();
            let Some(job) = state.queue.pop_front() else {
                state.threads -= 1;
                return;
            };
            drop(state);
            job();
        }
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.0.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn blocking_reads_run_concurrently() {
        let pool = ReadPool::default();
        // With a single worker, the first read would wait for the second forever. The other reads
        // only fill the queue: the pool may run those one after the other.
        let barrier = Arc::new(Barrier::new(2));
        let reads = (0..4).map(|n| {
            let barrier = barrier.clone();
            pool.run(move || {
                if n < 2 {
                    barrier.wait();
                }
                Ok(n)
            })
        });
        assert_eq!(join_all(reads).await, [Ok(0), Ok(1), Ok(2), Ok(3)]);
        assert!(
            pool.run(|| -> Result<(), _> { panic!("on purpose") })
                .await
                .is_err()
        );
        assert_eq!(pool.run(|| Ok(5)).await, Ok(5), "the pool survives a panic");
    }
}
