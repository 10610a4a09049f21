//! The threads for expensive work, and who must use them.
//!
//! Parsing, patching and encoding large objects takes up to seconds. On an async worker, that would
//! delay every other request. So would very many cheap requests of one user.
//!
//! Such work moves to a pool with one thread per CPU, of which one user occupies at most half.
//! `block_in_place` is not used because it starts dozens of threads under load, and the allocator
//! caches free memory for each.

use std::cell::Cell;
use std::sync::OnceLock;
use std::time::Duration;

use futures::channel::oneshot;
use futures::executor::ThreadPool;
use kontiki_base::env::MonoTime;
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::{Semaphore, SemaphorePermit};

/// Users are hashed to lanes. Two that share one can slow each other down, but nothing worse.
const LANES: usize = 1_024;

/// A user is busy who has kept more than one in this many CPUs working, for `BURST` or longer.
const WORKER_SHARE_DIVISOR: u32 = 4;
const BURST: Duration = Duration::from_millis(200);

/// A busy user returns to the workers after at most this long a pause.
const MAX_DEBT: Duration = Duration::from_secs(2);

thread_local! {
    static IS_POOL_THREAD: Cell<bool> = const { Cell::new(false) };
}

pub(crate) struct Offload {
    /// Its threads start when they are first needed.
    pool: OnceLock<Option<ThreadPool>>,
    threads: usize,
    lanes: Vec<Lane>,
}

struct Lane {
    turns: Semaphore,
    /// When the user's share of the workers will have paid for the work so far.
    paid_at: Mutex<MonoTime>,
}

impl Default for Offload {
    fn default() -> Self {
        let threads = std::thread::available_parallelism().map_or(2, |cpus| cpus.get().max(2));
        let lane = |_| Lane {
            turns: Semaphore::new(threads / 2),
            paid_at: Mutex::default(),
        };
        Self {
            pool: OnceLock::new(),
            threads,
            lanes: (0..LANES).map(lane).collect(),
        }
    }
}

impl Offload {
    /// Returns `None` in the simulation, which must stay on a single thread.
    pub(super) fn pool(&self) -> Option<&ThreadPool> {
        self.pool.get_or_init(|| start_pool(self.threads)).as_ref()
    }

    /// Returns whether the caller is on a worker, and has a pool to move to.
    pub(super) fn can_move(&self) -> bool {
        !IS_POOL_THREAD.get() && self.pool().is_some()
    }

    fn paid_at(&self, user: usize) -> MutexGuard<'_, MonoTime> {
        self.lanes[user % LANES].paid_at.lock()
    }

    /// Records that a thread has worked for the user with this hash.
    pub(super) fn record_work(&self, user: usize, start: MonoTime, end: MonoTime) {
        let cost = end.since(start) * WORKER_SHARE_DIVISOR / self.threads as u32;
        let mut paid_at = self.paid_at(user);
        *paid_at = start.max(*paid_at).plus(cost).min(end.plus(MAX_DEBT));
    }

    pub(super) fn is_busy(&self, user: usize, now: MonoTime) -> bool {
        *self.paid_at(user) > now.plus(BURST)
    }

    /// Waits until a task in the pool may work for this user.
    pub(super) async fn turn(&self, user: usize) -> Option<SemaphorePermit<'_>> {
        let turn = self.lanes[user % LANES].turns.acquire().await.ok();
        // The pool polls a task that wakes itself again at once. This lets the others go first.
        let (marker, reached) = oneshot::channel::<()>();
        self.pool()?.spawn_ok(async { drop(marker) });
        let _ = reached.await;
        turn
    }
}

/// Starts threads that use the timers and sockets of the current runtime.
fn start_pool(threads: usize) -> Option<ThreadPool> {
    let runtime = Handle::try_current()
        .ok()
        .filter(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread)?;
    ThreadPool::builder()
        .name_prefix("large-request-")
        .pool_size(threads)
        .after_start(move |_| {
            IS_POOL_THREAD.set(true);
            std::mem::forget(runtime.enter());
        })
        .create()
        .inspect_err(|error| {
            tracing::error!(%error, "cannot start threads: large requests will delay others");
        })
        .ok()
}
