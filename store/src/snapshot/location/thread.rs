//! Runs file system calls on threads of their own, because a backup directory can be a mount that
//! hangs.
//!
//! Such a call cannot be canceled. Its caller can stop waiting, and the thread stays behind. It is
//! not one of Tokio's blocking threads, so it delays neither other work nor the exit of the process.

use std::io;

use tokio::sync::{Semaphore, SemaphorePermit, oneshot};

/// Once this many threads are stuck, further calls wait for one of them to return.
const MAX_THREADS: usize = 32;

static THREADS: Threads = Threads::new(MAX_THREADS);

/// A simulation has one thread, and must stay deterministic.
pub(in crate::snapshot) fn is_simulated() -> bool {
    kontiki_proto::process::current().is_some()
}

/// Runs `work` on a new thread. If the future is dropped, the thread drops the result.
pub(in crate::snapshot) async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> io::Result<T> {
    if is_simulated() {
        return Ok(work());
    }
    THREADS.run(work).await
}

struct Threads(Semaphore);

impl Threads {
    const fn new(max: usize) -> Self {
        Self(Semaphore::const_new(max))
    }

    async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.0.acquire().await.map_err(io::Error::other)?;
        let (sender, result) = oneshot::channel();
        spawn(permit, move || drop(sender.send(work())))?;
        result
            .await
            .map_err(|_| io::Error::other("the thread panicked"))
    }
}

fn spawn(permit: SemaphorePermit<'static>, work: impl FnOnce() + Send + 'static) -> io::Result<()> {
    let thread = std::thread::Builder::new().name("backup-io".into());
    let spawned = thread.spawn(move || {
        work();
        drop(permit);
    });
    spawned.map(drop)
}

/// Reserves the thread on which a value is dropped, for an open file: closing it can block too.
pub(super) struct DropOnThread<T: Send + 'static> {
    pub(super) value: Option<T>,
    permit: Option<SemaphorePermit<'static>>,
}

impl<T: Send + 'static> DropOnThread<T> {
    pub(super) async fn reserve() -> Self {
        let permit = if is_simulated() {
            None
        } else {
            THREADS.0.acquire().await.ok()
        };
        Self {
            value: None,
            permit,
        }
    }
}

impl<T: Send + 'static> Drop for DropOnThread<T> {
    fn drop(&mut self) {
        if let Some((value, permit)) = self.value.take().zip(self.permit.take())
            && let Err(error) = spawn(permit, move || drop(value))
        {
            tracing::warn!(%error, "cannot start a thread to close a backup file");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt as _;
    use parking_lot::RwLock;

    use super::*;

    #[tokio::test]
    async fn stuck_threads_are_bounded_and_calls_work_again_when_they_return() {
        static TWO: Threads = Threads::new(2);
        static MOUNT: RwLock<()> = RwLock::new(());
        let calls = Arc::new(AtomicUsize::new(0));
        {
            let _hung = MOUNT.write();
            for _ in 0..10 {
                let calls = calls.clone();
                let call = TWO.run(move || {
                    let _mount = MOUNT.read();
                    calls.fetch_add(1, Ordering::Relaxed);
                });
                assert!(call.now_or_never().is_none());
            }
        }
        drop(TWO.0.acquire_many(2).await.unwrap());
        assert_eq!(calls.load(Ordering::Relaxed), 2);
        assert_eq!(TWO.run(|| 7).await.unwrap(), 7);
    }
}
