//! Runs file system calls on threads that may block, so that the async workers keep serving
//! heartbeats, probes and DNS.
//!
//! A call into a hung network mount never returns and cannot be cancelled. Calls on volumes are
//! therefore queued by path, and a hung path occupies at most two threads however many pods and
//! retries use it. Volumes and the agent's own files have separate limits, whose sum stays below
//! the 512 threads of tokio's blocking pool.
//!
//! A simulated node runs on one thread with virtual time, so there the work runs at once on that
//! thread.

mod keyed;
#[cfg(test)]
mod lint;

use std::io;
use std::path::Path;
use std::time::Duration;

pub(crate) use keyed::KeyedLocks;
use tokio::sync::Semaphore;

/// Threads for the agent's own directories, `/proc` and `/sys`.
static LOCAL_THREADS: Semaphore = Semaphore::const_new(64);
/// Threads for volumes.
static VOLUME_THREADS: Semaphore = Semaphore::const_new(320);
/// Probes have their own queue, so that they do not wait for a long change such as a recursive
/// `chown`.
static PROBE_LOCKS: KeyedLocks = KeyedLocks::new();
static CHANGE_LOCKS: KeyedLocks = KeyedLocks::new();
/// A volume that does not respond to a probe within this time is reported as hung.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);

/// The thread holds the permit until the work ends, even if the caller stops waiting.
async fn spawn<T: Send + 'static>(
    threads: &'static Semaphore,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    if kontiki_proto::process::current().is_some() {
        return work();
    }
    let permit = threads.acquire().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        work()
    });
    match task.await.map_err(tokio::task::JoinError::try_into_panic) {
        Ok(result) => result,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops the caller next.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Runs work that touches only the agent's own directories, `/proc` or `/sys`.
pub(crate) async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    spawn(&LOCAL_THREADS, work).await
}

/// Like [`run`], and passes a copy of `path` to the work.
pub(crate) async fn with_path<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> T + Send + 'static,
) -> T {
    let path = path.to_owned();
    run(move || work(&path)).await
}

async fn run_queued<T: Send + 'static>(
    queues: &KeyedLocks,
    path: &Path,
    work: impl FnOnce(&Path) -> T + Send + 'static,
) -> T {
    let guard = queues.lock(path.as_os_str()).await;
    let path = path.to_owned();
    spawn(&VOLUME_THREADS, move || {
        let _guard = guard;
        work(&path)
    })
    .await
}

/// Runs work that changes the volume at `path`. There is no timeout: a mount that completed after
/// its caller had given up could appear inside a pod directory that is being removed.
pub(crate) async fn change_volume<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> T + Send + 'static,
) -> T {
    run_queued(&CHANGE_LOCKS, path, work).await
}

/// Runs short work on the volume at `path` that does no harm if it completes late.
///
/// # Errors
/// Returns the error of `work`, or `TimedOut` if the volume does not respond.
pub(crate) async fn probe_volume<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    let result = tokio::time::timeout(PROBE_TIMEOUT, run_queued(&PROBE_LOCKS, path, work)).await;
    result.unwrap_or_else(|_| {
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "the file system does not respond; check for a hung mount",
        ))
    })
}

/// Runs `work` on a thread that may block. A simulated node runs it in place, because a simulation
/// has one thread and must stay deterministic.
pub(crate) async fn run_unless_simulated<T: Send + 'static>(
    simulated: bool,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> io::Result<T> {
    if simulated {
        work()
    } else {
        tokio::task::spawn_blocking(work)
            .await
            .map_err(io::Error::other)?
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use parking_lot::RwLock;

    use super::*;

    #[test]
    fn hung_volume_occupies_one_thread_and_delays_no_other_volume() {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap();
        let mount = Arc::new(RwLock::new(()));
        let hang = mount.write();
        let started = Arc::new(AtomicUsize::new(0));
        runtime.block_on(async {
            for _ in 0..1_000 {
                let mount = Arc::clone(&mount);
                let started = Arc::clone(&started);
                let probe = probe_volume(Path::new("/hung"), move |_| {
                    started.fetch_add(1, Ordering::SeqCst);
                    drop(mount.read());
                    Ok(())
                });
                // Each caller gives up immediately, like a metrics scrape that times out.
                assert!(futures::poll!(Box::pin(probe)).is_pending());
                tokio::task::yield_now().await;
            }
            assert_eq!(
                probe_volume(Path::new("/healthy"), |_| Ok(7))
                    .await
                    .unwrap(),
                7
            );
        });
        drop(hang);
        runtime
            .block_on(probe_volume(Path::new("/hung"), |_| Ok(())))
            .unwrap();
        assert_eq!(started.load(Ordering::SeqCst), 1);
    }
}
