//! openraft's async runtime: tokio, with tasks, clock and randomness that a simulation can control.
//!
//! openraft draws election timeouts only from its runtime's random number generator. In a simulated
//! [process](kontiki_proto::process), openraft's tasks belong to that process, and [`RaftInstant`]
//! follows the process's clock, which may run fast or slow. Otherwise, every call is passed to
//! tokio unchanged.

use std::cell::Cell;
use std::convert::Infallible;
use std::future::Future;
use std::hash::{BuildHasher, Hasher};
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::time::Duration;

use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::process;
use openraft::{AsyncRuntime, OptionalSend, TokioRuntime};
use tokio::time::Instant;

thread_local! {
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Seeds Raft's randomness on the current thread. Intended for simulations, which run on a single
/// thread.
pub fn seed_thread(seed: u64) {
    SEED.set(Some(seed));
}

/// Random number generator that uses the current simulated process if there is one, else the
/// thread's seed if set, else the operating system.
#[derive(Clone, Copy, Debug)]
pub struct RaftRng;

impl RaftRng {
    fn next(self) -> u64 {
        if let Some(process) = process::current() {
            return process.random_u64();
        }
        let Some(state) = SEED.get() else {
            // Seeded by the operating system, and different at every call.
            return std::hash::RandomState::new().build_hasher().finish();
        };
        let mut rng = SplitMix64(state);
        let value = rng.next_u64();
        SEED.set(Some(rng.0));
        value
    }
}

impl rand_core::TryRng for RaftRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next())
    }

    fn try_fill_bytes(&mut self, dst: &mut [u8]) -> Result<(), Infallible> {
        for chunk in dst.chunks_mut(8) {
            let bytes = self.next().to_le_bytes();
            chunk.copy_from_slice(&bytes[..chunk.len()]);
        }
        Ok(())
    }
}

/// An instant on the clock of the calling process, which may be simulated.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Ord, PartialOrd)]
pub struct RaftInstant(Instant);

impl RaftInstant {
    /// Returns the time on tokio's clock at which the process's clock reaches this instant.
    fn to_tokio_instant(self) -> Instant {
        match process::current() {
            Some(process) => {
                Instant::now() + process.world_time(self.0.saturating_duration_since(process.now()))
            }
            None => self.0,
        }
    }
}

impl openraft::Instant for RaftInstant {
    fn now() -> Self {
        Self(process::current().map_or_else(Instant::now, |process| process.now()))
    }
}

impl Add<Duration> for RaftInstant {
    type Output = Self;

    fn add(self, rhs: Duration) -> Self {
        Self(self.0 + rhs)
    }
}

impl AddAssign<Duration> for RaftInstant {
    fn add_assign(&mut self, rhs: Duration) {
        self.0 += rhs;
    }
}

impl Sub<Duration> for RaftInstant {
    type Output = Self;

    fn sub(self, rhs: Duration) -> Self {
        Self(self.0 - rhs)
    }
}

impl Sub for RaftInstant {
    type Output = Duration;

    fn sub(self, rhs: Self) -> Duration {
        self.0 - rhs.0
    }
}

impl SubAssign<Duration> for RaftInstant {
    fn sub_assign(&mut self, rhs: Duration) {
        self.0 -= rhs;
    }
}

/// Converts a duration on the current process's clock to a duration on tokio's clock.
fn to_tokio_duration(local: Duration) -> Duration {
    process::current().map_or(local, |process| process.world_time(local))
}

/// The tokio runtime with [`RaftRng`] and [`RaftInstant`].
#[derive(Debug)]
pub struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = RaftInstant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> =
        <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = RaftRng;
    type Mpsc = <TokioRuntime as AsyncRuntime>::Mpsc;
    type Watch = <TokioRuntime as AsyncRuntime>::Watch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        process::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(to_tokio_duration(duration))
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        tokio::time::sleep_until(deadline.to_tokio_instant())
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(to_tokio_duration(duration), future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout_at(deadline.to_tokio_instant(), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> RaftRng {
        RaftRng
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}
