//! An environment for tests whose clocks move only when the test advances them. Sleeps and tasks
//! are real.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_proto::env::SystemEnv;

/// Both clocks start at zero.
#[derive(Default)]
pub(crate) struct TestClock {
    system: SystemEnv,
    seconds: AtomicU64,
    polls_fast: bool,
}

impl TestClock {
    /// Shortens sleeps of one second, which is the interval of the loops that watch plugins.
    pub(crate) fn with_fast_polling() -> Self {
        Self {
            polls_fast: true,
            ..Self::default()
        }
    }

    pub(crate) fn advance(&self, by: Duration) {
        self.seconds.fetch_add(by.as_secs(), Ordering::Relaxed);
    }
}

impl Env for TestClock {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.system.spawn(name, task)
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        let is_poll = self.polls_fast && d == Duration::from_secs(1);
        self.system.sleep(if is_poll { d / 20 } else { d })
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(Duration::from_secs(self.seconds.load(Ordering::Relaxed)))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(1_000 * i64::try_from(self.seconds.load(Ordering::Relaxed)).unwrap())
    }

    fn random_u64(&self) -> u64 {
        self.system.random_u64()
    }
}
