//! Measures WAL fsync latency, which a leader uses to decide whether its disk is too slow to keep
//! leading.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use parking_lot::{Mutex, MutexGuard};

/// Times each batch of writes, including its fsync.
pub struct FsyncMeter {
    env: Arc<dyn Env>,
    slow_threshold: Duration,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    started_at: Option<MonoTime>,
    slow_count: u64,
}

impl FsyncMeter {
    /// Creates a meter that counts the batches that take longer than `slow_threshold`.
    pub fn new(env: Arc<dyn Env>, slow_threshold: Duration) -> Arc<Self> {
        Arc::new(Self {
            env,
            slow_threshold,
            state: Mutex::default(),
        })
    }

    /// Returns the duration above which a batch counts as slow.
    pub const fn slow_threshold(&self) -> Duration {
        self.slow_threshold
    }

    /// Returns the number of slow batches so far, and the elapsed time of the batch in progress
    /// (zero if there is none).
    pub fn sample(&self) -> (u64, Duration) {
        let state = self.lock();
        (
            state.slow_count,
            state.started_at.map_or(Duration::ZERO, |started_at| {
                self.env.now_mono().since(started_at)
            }),
        )
    }

    pub(super) fn begin(&self) {
        self.lock().started_at = Some(self.env.now_mono());
    }

    pub(super) fn end(&self) {
        let mut state = self.lock();
        let elapsed = state
            .started_at
            .take()
            .map_or(Duration::ZERO, |started_at| {
                self.env.now_mono().since(started_at)
            });
        state.slow_count += u64::from(elapsed > self.slow_threshold);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}
