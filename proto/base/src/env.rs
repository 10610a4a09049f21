//! The interface to clocks, task spawning and randomness. `kontiki_proto::env` implements it for
//! real processes, and the simulator has its own implementation.

use std::time::Duration;

use crate::BoxFuture;

/// Monotonic time since an arbitrary origin. Only differences between values are meaningful.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MonoTime(pub Duration);

impl MonoTime {
    /// Returns the time elapsed since `earlier`, or zero if `earlier` is later than `self`.
    pub fn since(self, earlier: MonoTime) -> Duration {
        self.0.saturating_sub(earlier.0)
    }

    /// Returns this time advanced by `duration`.
    #[must_use]
    pub fn plus(self, duration: Duration) -> MonoTime {
        MonoTime(self.0 + duration)
    }
}

/// Wall-clock time in milliseconds since the Unix epoch. Can jump in either direction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WallMs(pub i64);

/// Aborts a task that [`Env::spawn`] started.
pub trait Abort: Send + Sync {
    /// Stops the task at its next await point.
    fn abort(&self);
}

/// A handle to a running task. Dropping the handle does not stop the task.
pub struct Task(pub Box<dyn Abort>);

impl Task {
    /// Stops the task at its next await point.
    pub fn abort(&self) {
        self.0.abort();
    }
}

impl std::fmt::Debug for Task {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Task")
    }
}

/// The services that a process needs from its host, other than disk and network access.
pub trait Env: Send + Sync + 'static {
    /// Starts a task. `name` is stable and appears in spans.
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task;

    /// Completes after `duration`.
    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()>;

    /// Returns the current monotonic time.
    fn now_mono(&self) -> MonoTime;

    /// Returns the current wall-clock time.
    fn now_wall(&self) -> WallMs;

    /// Returns 64 random bits.
    fn random_u64(&self) -> u64;
}
