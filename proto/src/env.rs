//! The real [`Env`]: system clocks, tokio tasks and randomness, plus termination signals. Only this
//! module may access them directly.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use futures::FutureExt as _;
use kontiki_base::BoxFuture;
use kontiki_base::env::{Abort, Env, MonoTime, Task, WallMs};
use parking_lot::Mutex;
use tokio::signal::unix::{SignalKind, signal};

/// An [`Env`] backed by tokio and the host's clocks.
#[derive(Clone, Debug)]
pub struct SystemEnv {
    origin: Instant,
}

impl SystemEnv {
    /// Creates an environment whose monotonic clock starts now.
    #[allow(
        clippy::disallowed_methods,
        reason = "SystemEnv is the real implementation of Env"
    )]
    pub fn new() -> Self {
        Self {
            origin: Instant::now(),
        }
    }
}

impl Default for SystemEnv {
    fn default() -> Self {
        Self::new()
    }
}

/// Completes on SIGTERM or Ctrl-C. It sees only the signals that arrive after its first poll.
pub async fn terminated() {
    watch_termination().await;
}

/// Installs the handlers of SIGTERM and Ctrl-C now, and returns a future that completes when either
/// has arrived since. Must be called in a Tokio runtime.
pub fn watch_termination() -> impl Future<Output = ()> + Send {
    let terminate = signal(SignalKind::terminate());
    let interrupt = signal(SignalKind::interrupt());
    async move {
        let (Ok(mut terminate), Ok(mut interrupt)) = (terminate, interrupt) else {
            // Without signal handlers the process stops only when it is killed, which it must
            // tolerate anyway.
            return std::future::pending().await;
        };
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    }
}

static TASK_PANICS: Mutex<BTreeMap<&str, u64>> = Mutex::new(BTreeMap::new());

/// Returns how many tasks of this process have panicked, by task name.
pub fn task_panics() -> BTreeMap<&'static str, u64> {
    let panics = TASK_PANICS.lock();
    panics.clone()
}

/// Returns the message of a caught panic.
pub fn panic_message(payload: &(dyn Any + Send)) -> &str {
    let formatted = payload.downcast_ref::<String>().map(String::as_str);
    formatted
        .or_else(|| payload.downcast_ref::<&str>().copied())
        .unwrap_or("the panic has no message")
}

/// Logs the panic of a task, and counts it in [`task_panics`].
pub fn record_task_panic(task: &'static str, payload: &(dyn Any + Send)) {
    tracing::error!(task, panic = panic_message(payload), "a task panicked");
    let mut panics = TASK_PANICS.lock();
    *panics.entry(task).or_default() += 1;
}

struct TokioTask(tokio::task::AbortHandle);

impl Abort for TokioTask {
    fn abort(&self) {
        self.0.abort();
    }
}

impl Env for SystemEnv {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        let task = AssertUnwindSafe(task).catch_unwind().map(move |outcome| {
            if let Err(payload) = outcome {
                record_task_panic(name, &*payload);
            }
        });
        Task(Box::new(TokioTask(tokio::spawn(task).abort_handle())))
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(self.origin.elapsed())
    }

    #[allow(
        clippy::disallowed_methods,
        reason = "SystemEnv is the real implementation of Env"
    )]
    fn now_wall(&self) -> WallMs {
        let since_epoch = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        WallMs(i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX))
    }

    fn random_u64(&self) -> u64 {
        use std::hash::{BuildHasher, Hasher};
        // `RandomState` is seeded by the operating system and differs on every call, which is good
        // enough for IDs and jitter.
        let mut hasher = std::hash::RandomState::new().build_hasher();
        hasher.write_u64(u64::try_from(self.origin.elapsed().as_nanos()).unwrap_or(0));
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn panic_of_a_task_is_counted() {
        let (running, stopped) = tokio::sync::oneshot::channel::<()>();
        let task = async move {
            let _running = running;
            panic!("on purpose");
        };
        SystemEnv::new().spawn("panics-on-purpose", Box::pin(task));
        stopped.await.unwrap_err();
        assert_eq!(task_panics().get("panics-on-purpose"), Some(&1));
    }
}
