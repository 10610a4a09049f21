//! Measures WAL fsync latency, from which members decide who should lead, and how long an election
//! may take.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;

/// An fsync can count as hung after this many times the threshold for a slow one.
const HUNG_FACTOR: u32 = 15;

/// Times each batch of writes, including its fsync.
pub struct FsyncMeter {
    env: Arc<dyn Env>,
    slow_threshold: Duration,
    state: Mutex<State>,
    /// The moving average of the batches' durations, in microseconds.
    mean_micros: Gauge,
}

#[derive(Default)]
struct State {
    started_at: Option<MonoTime>,
    ended_at: Option<MonoTime>,
    last: Duration,
    slow_count: u64,
    has_waited_for_space: bool,
}

/// The state of an [`FsyncMeter`] at one moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FsyncSample {
    /// The number of slow batches so far.
    pub slow_count: u64,
    /// How long the batch in progress has been running, or zero if there is none.
    pub pending: Duration,
    /// How long the last completed batch took.
    pub last: Duration,
    /// The time since it ended, or `None` if no batch has.
    pub age: Option<Duration>,
}

impl FsyncSample {
    /// Returns the time that an fsync takes at least.
    pub fn latency(&self) -> Duration {
        self.last.max(self.pending)
    }

    /// Returns whether the batch in progress takes much longer than the last, so that nothing shows
    /// when it will end.
    pub fn is_overdue(&self) -> bool {
        self.pending > self.last * 2
    }
}

impl FsyncMeter {
    /// Creates a meter that counts the batches that take longer than `slow_threshold`.
    pub fn new(env: Arc<dyn Env>, slow_threshold: Duration, mean_micros: Gauge) -> Arc<Self> {
        Arc::new(Self {
            env,
            slow_threshold,
            state: Mutex::default(),
            mean_micros,
        })
    }

    /// Returns the duration above which a batch counts as slow.
    pub const fn slow_threshold(&self) -> Duration {
        self.slow_threshold
    }

    pub fn sample(&self) -> FsyncSample {
        let state = self.lock();
        let now = self.env.now_mono();
        FsyncSample {
            slow_count: state.slow_count,
            pending: state.started_at.map_or(Duration::ZERO, |at| now.since(at)),
            last: state.last,
            age: state.ended_at.map(|at| now.since(at)),
        }
    }

    /// Returns whether the batch in progress has outlasted any ordinary stall of a disk.
    pub fn is_hung(&self) -> bool {
        let sample = self.sample();
        sample.is_overdue() && sample.pending >= self.slow_threshold * HUNG_FACTOR
    }

    pub(super) fn begin(&self) {
        self.lock().started_at = Some(self.env.now_mono());
    }

    /// Leaves the batch in progress out of the mean, because it shows nothing of the disk's speed.
    pub(super) fn record_wait_for_space(&self) {
        self.lock().has_waited_for_space = true;
    }

    pub(super) fn end(&self) {
        let mut state = self.lock();
        let now = self.env.now_mono();
        let started_at = state.started_at.take();
        if std::mem::take(&mut state.has_waited_for_space) {
            return;
        }
        state.last = started_at.map_or(Duration::ZERO, |at| now.since(at));
        state.ended_at = Some(now);
        state.slow_count += u64::from(state.last > self.slow_threshold);
        let micros = i64::try_from(state.last.as_micros()).unwrap_or(i64::MAX);
        self.mean_micros
            .inc_by((micros - self.mean_micros.get()) / 16);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
