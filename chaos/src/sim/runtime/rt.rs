//! Simulated processes: groups of tasks that can be paused and killed, each with its own clock and
//! random stream.
//!
//! Everything runs on one thread, on tokio's paused clock and with tokio's own random choices
//! seeded. When no task is ready, time jumps to the next timer. A killed process first stops being
//! polled, and only then are its tasks dropped, so its destructors cannot send anything.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Abort, Env, MonoTime, Task, WallMs};
use kontiki_proto::process::{Process, Queued, spawn_in};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Builder;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::rng::RngStream;
use super::trace::{NodeId, Trace, TraceEvent};

/// The wall-clock time at which a simulation starts: 2026-01-01, 30 seconds after midnight, so that
/// even a short run crosses a minute boundary.
const EPOCH_MS: i64 = 1_767_225_630_000;

/// The inverse of [`wall_to_sim_time`].
pub fn sim_to_wall_time(sim_ns: u64) -> i64 {
    (EPOCH_MS * 1_000_000).saturating_add_unsigned(sim_ns)
}

/// Converts a simulated wall-clock time to the time since the start of the simulation, both in
/// nanoseconds.
pub fn wall_to_sim_time(wall_ns: i64) -> u64 {
    u64::try_from(wall_ns - EPOCH_MS * 1_000_000).unwrap_or(0)
}

/// Finished tasks are removed from a process's list whenever its length is a multiple of this.
const TASK_CLEANUP_THRESHOLD: usize = 256;

/// The probability that a ready task on a busy machine has to wait for a CPU, in parts per million.
const CPU_WAIT_PPM: u32 = 30_000;

/// A process's clock, with a drift rate and a wall-clock offset.
#[derive(Clone, Copy, Debug)]
struct Clock {
    /// The global and the local time at the last change of the drift rate.
    global_anchor: Instant,
    local_anchor: Instant,
    /// How much faster than global time the clock runs, in parts per million.
    drift_ppm: i32,
    wall_offset_ms: i64,
}

impl Clock {
    fn now(&self) -> Instant {
        let elapsed = Instant::now().saturating_duration_since(self.global_anchor);
        self.local_anchor + scale(elapsed, 1_000_000 + i64::from(self.drift_ppm), 1_000_000)
    }
}

fn scale(d: Duration, numerator: i64, denominator: i64) -> Duration {
    let numerator = u128::try_from(numerator.max(1)).unwrap_or(1);
    let denominator = u128::try_from(denominator.max(1)).unwrap_or(1);
    Duration::from_nanos(u64::try_from(d.as_nanos() * numerator / denominator).unwrap_or(u64::MAX))
}

struct State {
    alive: bool,
    /// The tasks that wait for the process to resume, or `None` if it is not paused.
    parked: Option<Vec<Waker>>,
    /// The tasks of the main runtime that wait for a hang to end, or `None` if it does not hang.
    hung: Option<Vec<Waker>>,
    tasks: Vec<AbortHandle>,
    running: isize,
    clock: Clock,
    rng: RngStream,
    scheduler_rng: RngStream,
    /// The probability that a ready task is moved to the end of the run queue instead of being
    /// polled, in parts per million.
    shuffle_ppm: u32,
    /// The longest time in microseconds that a ready task waits for a CPU. 0 means that it never
    /// waits.
    max_cpu_wait_us: u32,
}

/// A simulated process on a node. A restart creates a new one.
pub struct SimProcess {
    node: NodeId,
    trace: Arc<Trace>,
    state: Arc<Mutex<State>>,
    /// Whether the tasks that are spawned through this value stop while the process hangs.
    is_main_runtime: bool,
}

impl SimProcess {
    /// Creates the given incarnation of a node's process. `shuffle_ppm` is the probability that a
    /// ready task yields to the other tasks.
    pub fn new(
        seed: u64,
        node: NodeId,
        incarnation: u64,
        shuffle_ppm: u32,
        trace: Arc<Trace>,
    ) -> Arc<Self> {
        let now = Instant::now();
        let stream = |name| RngStream::new(seed, name, (u64::from(node) << 32) | incarnation);
        let state = State {
            alive: true,
            parked: None,
            hung: None,
            tasks: Vec::new(),
            running: 0,
            clock: Clock {
                global_anchor: now,
                local_anchor: now,
                drift_ppm: 0,
                wall_offset_ms: 0,
            },
            rng: stream("node"),
            scheduler_rng: stream("scheduler"),
            shuffle_ppm,
            max_cpu_wait_us: 0,
        };
        trace.log(
            node,
            TraceEvent::Process,
            incarnation,
            0,
            format_args!("starts"),
        );
        Arc::new(Self {
            node,
            trace,
            state: Arc::new(Mutex::new(state)),
            is_main_runtime: false,
        })
    }

    /// Returns the same process, for the tasks that stop while it hangs: in a server, everything but
    /// the store and the fitness monitor.
    pub fn main_runtime(&self) -> Arc<Self> {
        Arc::new(Self {
            node: self.node,
            trace: Arc::clone(&self.trace),
            state: Arc::clone(&self.state),
            is_main_runtime: true,
        })
    }

    /// Stops polling the tasks of the [main runtime](Self::main_runtime).
    pub fn hang(&self) {
        self.lock().hung.get_or_insert_default();
    }

    pub fn end_hang(&self) {
        let hung = self.lock().hung.take();
        hung.into_iter().flatten().for_each(Waker::wake);
    }

    pub fn is_hung(&self) -> bool {
        self.lock().hung.is_some()
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub const fn node(&self) -> NodeId {
        self.node
    }

    pub fn is_alive(&self) -> bool {
        self.lock().alive
    }

    pub fn is_running(&self) -> bool {
        let state = self.lock();
        state.alive && state.parked.is_none()
    }

    /// Spawns a task in this process. The task never produces a result if the process dies.
    pub fn spawn<T: Send + 'static>(
        self: &Arc<Self>,
        task: impl Future<Output = T> + Send + 'static,
    ) -> tokio::task::JoinHandle<T> {
        spawn_in(Arc::clone(self) as Arc<dyn Process>, task)
    }

    /// Returns the process's clock, task spawner and randomness as an [`Env`].
    pub fn env(self: &Arc<Self>) -> Arc<dyn Env> {
        Arc::new(SimEnv {
            process: Arc::clone(self),
        })
    }

    /// Stops polling the process's tasks until [`SimProcess::resume`]. Its timers fire late.
    pub fn pause(&self) {
        let mut state = self.lock();
        if state.alive && state.parked.is_none() {
            state.parked = Some(Vec::new());
            drop(state);
            self.trace
                .log(self.node, TraceEvent::Process, 1, 0, format_args!("pauses"));
        }
    }

    pub fn resume(&self) {
        let parked = self.lock().parked.take();
        if let Some(parked) = parked {
            self.trace.log(
                self.node,
                TraceEvent::Process,
                2,
                0,
                format_args!("resumes"),
            );
            parked.into_iter().for_each(Waker::wake);
        }
    }

    /// Sets the longest time in microseconds that a ready task may wait for a CPU. 0 disables
    /// waiting.
    pub fn set_max_cpu_wait(&self, max_us: u32) {
        self.lock().max_cpu_wait_us = max_us;
    }

    /// Sets how much faster than global time the process's clock runs, in parts per million.
    pub fn set_drift(&self, ppm: i32) {
        let mut state = self.lock();
        let local = state.clock.now();
        state.clock = Clock {
            global_anchor: Instant::now(),
            local_anchor: local,
            drift_ppm: ppm,
            ..state.clock
        };
    }

    pub fn jump_wall_clock(&self, by_ms: i64) {
        self.lock().clock.wall_offset_ms += by_ms;
    }

    /// Stops polling the process's tasks permanently.
    pub fn kill(&self) {
        self.lock().alive = false;
        self.trace
            .log(self.node, TraceEvent::Process, 3, 0, format_args!("dies"));
    }

    /// Aborts all tasks of a killed process and waits until they are dropped.
    ///
    /// # Errors
    /// Returns the number of tasks that are still alive.
    pub async fn drop_tasks(&self) -> Result<(), isize> {
        // Dropping a task may spawn another one, so repeat. A few rounds are enough in practice.
        for _ in 0..1_000 {
            let tasks = std::mem::take(&mut self.lock().tasks);
            tasks.iter().for_each(AbortHandle::abort);
            if self.lock().running == 0 {
                return Ok(());
            }
            tokio::task::yield_now().await;
        }
        Err(self.lock().running)
    }
}

impl Process for SimProcess {
    fn admit(&self, queued: &mut Queued, cx: &mut Context<'_>) -> bool {
        let mut state = self.lock();
        if !state.alive {
            return false;
        }
        if let Some(parked) = &mut state.parked {
            parked.push(cx.waker().clone());
            return false;
        }
        if let Some(hung) = state.hung.as_mut().filter(|_| self.is_main_runtime) {
            hung.push(cx.waker().clone());
            return false;
        }
        let shuffle_ppm = state.shuffle_ppm;
        let max_wait_us = state.max_cpu_wait_us;
        if state.scheduler_rng.chance(shuffle_ppm) {
            cx.waker().wake_by_ref();
            return false;
        }
        if queued.is_none() && max_wait_us > 0 && state.scheduler_rng.chance(CPU_WAIT_PPM) {
            let wait = Duration::from_micros(state.scheduler_rng.below(max_wait_us.into()));
            *queued = Some(Box::pin(tokio::time::sleep(wait)));
        }
        drop(state);
        if let Some(wait) = queued {
            if wait.as_mut().poll(cx) == Poll::Pending {
                return false;
            }
            *queued = None;
        }
        self.trace.record(self.node, TraceEvent::Poll, 0, 0);
        true
    }

    fn began(&self, task: AbortHandle) {
        let mut state = self.lock();
        state.running += 1;
        if !state.alive {
            task.abort();
        }
        if state.tasks.len() >= TASK_CLEANUP_THRESHOLD
            && state.tasks.len().is_multiple_of(TASK_CLEANUP_THRESHOLD)
        {
            state.tasks.retain(|task| !task.is_finished());
        }
        state.tasks.push(task);
    }

    fn ended(&self) {
        self.lock().running -= 1;
    }

    fn random_u64(&self) -> u64 {
        self.lock().rng.next()
    }

    fn now(&self) -> Instant {
        self.lock().clock.now()
    }

    fn world_time(&self, local: Duration) -> Duration {
        scale(
            local,
            1_000_000,
            1_000_000 + i64::from(self.lock().clock.drift_ppm),
        )
    }
}

struct SimEnv {
    process: Arc<SimProcess>,
}

struct Spawned(AbortHandle);

impl Abort for Spawned {
    fn abort(&self) {
        self.0.abort();
    }
}

impl Env for SimEnv {
    fn spawn(&self, _name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        Task(Box::new(Spawned(self.process.spawn(task).abort_handle())))
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(self.process.world_time(d)))
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(
            self.process
                .now()
                .saturating_duration_since(self.process.trace.origin()),
        )
    }

    fn now_wall(&self) -> WallMs {
        let elapsed =
            i64::try_from(self.process.trace.origin().elapsed().as_millis()).unwrap_or(i64::MAX);
        WallMs(EPOCH_MS + elapsed + self.process.lock().clock.wall_offset_ms)
    }

    fn random_u64(&self) -> u64 {
        self.process.random_u64()
    }
}

/// Builds the tokio runtime of a simulation: one thread, a paused clock, and all of tokio's random
/// choices derived from `seed`.
pub fn build_runtime(seed: u64) -> std::io::Result<tokio::runtime::Runtime> {
    let mut builder = Builder::new_current_thread();
    builder.enable_time().start_paused(true);
    with_seed(&mut builder, seed)?.build()
}

#[cfg(tokio_unstable)]
fn with_seed(builder: &mut Builder, seed: u64) -> std::io::Result<&mut Builder> {
    Ok(builder.rng_seed(tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes())))
}

/// Fails, because seeding needs `tokio_unstable`. The repository's `.cargo/config.toml` sets that
/// flag, but `cargo install` from another directory does not read it. Such a build supports
/// everything except simulations.
#[cfg(not(tokio_unstable))]
fn with_seed(_: &mut Builder, _: u64) -> std::io::Result<&mut Builder> {
    Err(std::io::Error::new(
        std::io::ErrorKind::Unsupported,
        "this build cannot run simulations: seeding tokio requires RUSTFLAGS=\"--cfg \
         tokio_unstable\"; rebuild with that flag, or run `cargo build` in a checkout of kontiki, \
         which sets it",
    ))
}
