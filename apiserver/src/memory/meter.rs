//! [`Meter`]: the memory account and the processor time of the current request.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Poll;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_proto::memory::{Account, Charge, Class, Demand, Holder, Refusal, SMALL_BYTES};
use kontiki_registry::status::Status;
use parking_lot::{Mutex, MutexGuard};

use super::offload::Offload;
use crate::error::Result;

/// A request that reserves this much has milliseconds of work ahead, and leaves the async workers.
const OFFLOAD_BYTES: usize = 4 << 20;

tokio::task_local! {
    static CURRENT: Arc<Meter>;
}

pub(crate) struct Meter {
    pub(crate) account: Account,
    env: Arc<dyn Env>,
    offload: Arc<Offload>,
    /// The hash of the account's holder.
    user: AtomicUsize,
    /// Whether the request leaves the workers while its user is busy.
    is_paced: AtomicBool,
    wants_pool: AtomicBool,
    may_wait: AtomicBool,
    objects: Mutex<Objects>,
    held: Mutex<Vec<Charge>>,
}

/// What a write has reserved memory for.
#[derive(Default)]
pub(super) struct Objects {
    /// The decoded size of each object that it has read, by key.
    pub(super) stored: BTreeMap<Bytes, usize>,
    pub(super) scratch_bytes: usize,
    /// The most `copy` operations in one of its JSON patches.
    pub(super) copy_operations: u32,
}

/// Unsent frames can keep the account open after a request has been cancelled.
impl Drop for Meter {
    fn drop(&mut self) {
        self.account.release_work(0);
    }
}

pub(crate) fn refusal_status(refusal: Refusal) -> Status {
    match refusal {
        Refusal::Busy => Status::too_many_requests(refusal.to_string(), 1),
        Refusal::TooLarge(_) => Status::new(Code::TooLarge, refusal.to_string()),
    }
}

impl Meter {
    pub(crate) fn new(account: Account, env: Arc<dyn Env>, offload: Arc<Offload>) -> Arc<Self> {
        Arc::new(Self {
            account,
            env,
            offload,
            user: AtomicUsize::new(0),
            is_paced: AtomicBool::new(false),
            wants_pool: AtomicBool::new(false),
            may_wait: AtomicBool::new(true),
            objects: Mutex::default(),
            held: Mutex::default(),
        })
    }

    pub(crate) fn current() -> Option<Arc<Self>> {
        CURRENT.try_with(Arc::clone).ok()
    }

    pub(super) fn objects(&self) -> MutexGuard<'_, Objects> {
        self.objects.lock()
    }

    /// Charges the request to `holder`.
    pub(crate) fn assign(&self, holder: &Holder) {
        self.account.set_holder(holder);
        let hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(&holder.name);
        self.user.store(hash as usize, Relaxed);
        self.is_paced
            .store(holder.class != Class::Administrator, Relaxed);
    }

    pub(super) fn is_administrator(&self) -> bool {
        !self.is_paced.load(Relaxed)
    }

    /// Leaves the workers if the request's user is busy.
    pub(crate) async fn pace(&self) {
        if self.must_leave_worker() {
            self.leave_worker().await;
        }
    }

    pub(super) fn must_leave_worker(&self) -> bool {
        self.is_paced.load(Relaxed)
            && self
                .offload
                .is_busy(self.user.load(Relaxed), self.env.now_mono())
            && self.offload.can_move()
    }

    /// Moves the request to the pool. If it is there already, lets other requests run.
    async fn leave_worker(&self) {
        let mut must_yield = self.offload.pool().is_some();
        poll_fn(|context| {
            if !std::mem::take(&mut must_yield) && !self.offload.can_move() {
                return Poll::Ready(());
            }
            self.wants_pool.store(true, Relaxed);
            context.waker().wake_by_ref();
            Poll::Pending
        })
        .await;
    }

    /// Waits until the request has this much work memory in all.
    pub(super) async fn reserve(&self, bytes: usize, demand: Demand) -> Result<()> {
        let is_expensive = bytes >= OFFLOAD_BYTES && demand != Demand::Body;
        loop {
            if is_expensive {
                self.leave_worker().await;
            }
            let reserved = if self.may_wait.load(Relaxed) {
                self.account.reserve(&*self.env, bytes, demand).await
            } else {
                self.account.try_reserve(bytes, demand)
            };
            // A stream returns to the workers if it sends earlier messages while this one waits.
            if reserved.is_err() || !is_expensive || !self.offload.can_move() {
                return reserved.map_err(refusal_status);
            }
        }
    }

    /// Runs a step of the request, and records how long it takes.
    pub(super) fn enter<T>(self: &Arc<Self>, step: impl FnOnce() -> T) -> T {
        let start = self.env.now_mono();
        let result = CURRENT.sync_scope(self.clone(), step);
        if self.is_paced.load(Relaxed) {
            self.offload
                .record_work(self.user.load(Relaxed), start, self.env.now_mono());
        }
        result
    }

    /// Polls the request on a worker. Returns `None` if it must continue in the pool.
    pub(super) fn poll_on_worker<T>(
        self: &Arc<Self>,
        poll: impl FnOnce() -> Poll<T>,
    ) -> Option<Poll<T>> {
        self.wants_pool.store(false, Relaxed);
        Some(self.enter(poll)).filter(|poll| poll.is_ready() || !self.wants_pool.load(Relaxed))
    }

    /// Continues `work` in the pool. Dropping the result cancels it.
    pub(super) fn move_to_pool<T: Send + 'static>(
        self: &Arc<Self>,
        mut work: BoxFuture<'static, T>,
    ) -> BoxFuture<'static, T> {
        let meter = self.clone();
        let in_turns = async move {
            loop {
                let turn = meter.offload.turn(meter.user.load(Relaxed)).await;
                let step = poll_fn(|context| Poll::Ready(meter.enter(|| work.poll_unpin(context))));
                if let Poll::Ready(output) = step.await {
                    return output;
                }
                drop(turn);
                futures::pending!();
            }
        };
        let Some(pool) = self.offload.pool() else {
            return in_turns.boxed();
        };
        let (task, handle) = in_turns.remote_handle();
        pool.spawn_ok(task);
        handle.boxed()
    }

    /// Runs `work` for this request: in the calling task, and in the pool once it is expensive.
    pub(crate) async fn run<F>(self: &Arc<Self>, mut work: Pin<Box<F>>) -> F::Output
    where
        F: Future<Output: Send> + Send + 'static,
    {
        let on_worker = poll_fn(|context| {
            let poll = self.poll_on_worker(|| work.poll_unpin(context));
            poll.map_or(Poll::Ready(None), |poll| poll.map(Some))
        });
        match on_worker.await {
            Some(output) => output,
            None => self.move_to_pool(work).await,
        }
    }
}

/// Work memory for one purpose, on top of what the request had before. It lasts until the handler
/// returns, the next frame is sent, or the enclosing [`scoped`] ends.
pub(crate) struct Reservation {
    meter: Option<Arc<Meter>>,
    base: usize,
}

impl Reservation {
    pub(crate) fn begin() -> Self {
        let meter = Meter::current();
        let base = meter.as_ref().map_or(0, |meter| meter.account.work());
        Self { meter, base }
    }

    /// Waits until the reservation has at least this size.
    pub(crate) async fn grow_to(&self, bytes: usize, demand: Demand) -> Result<()> {
        match &self.meter {
            Some(meter) => meter.reserve(self.base + bytes, demand).await,
            None => Ok(()),
        }
    }

    pub(crate) fn try_grow_to(&self, bytes: usize) -> bool {
        let grow =
            |meter: &Arc<Meter>| meter.account.try_reserve(self.base + bytes, Demand::AtMost);
        self.meter.as_ref().is_none_or(|meter| grow(meter).is_ok())
    }

    /// Also releases all reservations that began later.
    pub(crate) fn shrink_to(&self, bytes: usize) {
        if let Some(meter) = &self.meter {
            meter.account.release_work(self.base + bytes);
        }
    }
}

/// Runs a part of a request, and then releases the work memory that it has reserved.
pub(crate) async fn scoped<T>(part: impl Future<Output = T>) -> T {
    let reservation = Reservation::begin();
    let meter = reservation.meter.as_ref();
    let outer = meter.map(|meter| std::mem::take(&mut *meter.objects()));
    let result = part.await;
    if let (Some(meter), Some(outer)) = (meter, outer) {
        *meter.objects() = outer;
    }
    reservation.shrink_to(0);
    if let Some(meter) = meter {
        meter.pace().await;
    }
    result
}

/// Reserves memory to produce the response, or its next message. Earlier reservations count toward
/// it, because their work is done.
pub(crate) async fn reserve_for_response(bytes: usize) -> Result<()> {
    match Meter::current().filter(|_| bytes > SMALL_BYTES) {
        Some(meter) => meter.reserve(bytes, Demand::AtMost).await,
        None => Ok(()),
    }
}

/// Moves the request off the async workers, for work that is long but needs little memory.
pub(crate) async fn leave_worker() {
    if let Some(meter) = Meter::current() {
        meter.leave_worker().await;
    }
}

/// Releases all work memory. Call this before a wait whose length a user controls.
pub(crate) fn release() {
    if let Some(meter) = Meter::current() {
        meter.account.release_work(0);
    }
}

/// Reserves memory for as long as the request's stream is open, or fails at once.
pub(crate) fn keep(bytes: usize) -> Result<()> {
    let meter = Meter::current().filter(|_| bytes > 0);
    meter.map_or(Ok(()), |meter| {
        meter.account.keep(bytes).map_err(refusal_status)
    })
}

/// Like [`keep`], for a watch.
pub(crate) fn keep_for_long(bytes: usize) -> Result<()> {
    Meter::current().map_or(Ok(()), |meter| {
        meter.account.keep_for_long(bytes).map_err(refusal_status)
    })
}

/// Counts data that waits for the client, until the result is dropped.
pub(crate) fn hold(bytes: usize) -> Option<Charge> {
    Meter::current().map(|meter| meter.account.hold(bytes))
}

/// Counts data that waits for the client, until the response has ended.
pub(crate) fn hold_until_sent(bytes: usize) {
    if let Some(meter) = Meter::current().filter(|_| bytes > SMALL_BYTES) {
        meter.held.lock().push(meter.account.hold(bytes));
    }
}

/// Stops counting what [`hold_until_sent`] has counted, for a request that has dropped it.
pub(crate) fn release_held() {
    if let Some(meter) = Meter::current() {
        meter.held.lock().clear();
    }
}

/// While this exists, the request fails instead of waiting for memory. For a request that holds a
/// lock, which those that have the memory may be waiting for.
pub(crate) struct NoWaiting(Option<Arc<Meter>>);

impl NoWaiting {
    pub(crate) fn begin() -> Self {
        Self(Meter::current().filter(|meter| meter.may_wait.swap(false, Relaxed)))
    }
}

impl Drop for NoWaiting {
    fn drop(&mut self) {
        if let Some(meter) = &self.0 {
            meter.may_wait.store(true, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;
    use std::time::Duration;

    use kontiki_proto::env::SystemEnv;
    use kontiki_proto::memory::Budget;
    use tokio::sync::{Barrier, oneshot};

    use super::*;

    fn cpus() -> usize {
        std::thread::available_parallelism().unwrap().get().max(2)
    }

    fn spawn_request<T: Send + 'static>(
        offload: &Arc<Offload>,
        user: &str,
        bytes: usize,
        request: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        static ENV: std::sync::LazyLock<Arc<SystemEnv>> =
            std::sync::LazyLock::new(|| Arc::new(SystemEnv::new()));
        let holder = Holder {
            name: user.into(),
            class: Class::Tenant,
        };
        let meter = Meter::new(
            Budget::default().open(&holder, None),
            ENV.clone(),
            offload.clone(),
        );
        let request = Box::pin(async move {
            let meter = Meter::current().unwrap();
            meter.assign(&holder);
            meter.pace().await;
            reserve_for_response(bytes).await.unwrap();
            request.await
        });
        tokio::spawn(async move { meter.run(request).await })
    }

    fn spawn_large<T: Send + 'static>(
        offload: &Arc<Offload>,
        request: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        spawn_request(offload, "a", OFFLOAD_BYTES, request)
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn one_user_cannot_occupy_all_threads() {
        let offload = Arc::default();
        let mut senders = Vec::new();
        for _ in 0..2 * cpus() {
            let (sender, receiver) = std::sync::mpsc::channel::<()>();
            senders.push(sender);
            spawn_large(&offload, async move { receiver.recv() });
        }
        let other = spawn_request(&offload, "b", OFFLOAD_BYTES, async {});
        assert!(
            tokio::time::timeout(Duration::from_secs(30), other)
                .await
                .is_ok()
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn cheap_requests_of_a_busy_user_leave_the_workers() {
        let offload = Arc::<Offload>::default();
        let is_on_worker = |user| {
            spawn_request(&offload, user, 0, async {
                let meter = Meter::current().unwrap();
                let now = meter.env.now_mono();
                let end = now.plus(Duration::from_secs(86_400));
                meter
                    .offload
                    .record_work(meter.user.load(Relaxed), now, end);
                meter.offload.can_move()
            })
        };
        for (user, expected) in [("a", true), ("a", false), ("b", true)] {
            assert_eq!(is_on_worker(user).await.unwrap(), expected);
        }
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
