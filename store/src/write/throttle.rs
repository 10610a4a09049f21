//! Slows writes down while they would fill the disks faster than compaction can free them.
//!
//! A write occupies the WAL, the history and the engine's next rewrite for some seconds before its
//! space can come back. Limiting the rate to a share of the spare space keeps that below the space
//! that there is, however fast clients write.

use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::kv::KvError;
use parking_lot::Mutex;

/// One second of writes, through all voters, may take the spare space divided by this.
const SPARE_SPACE_DIVISOR: u64 = 16;

/// Data that is really kept must be able to fill the disk, and get an error that says so.
const MIN_BYTES_PER_SECOND: u64 = 1 << 20;

/// How far writes may run ahead of the rate without waiting.
const BURST: Duration = Duration::from_secs(1);

/// A write that would have to wait longer is rejected.
const MAX_DELAY: Duration = Duration::from_secs(3);

/// The sizes at which the next queue begins. Leases and status updates do not wait behind larger
/// objects.
const QUEUE_LIMITS: [u64; 2] = [8 << 10, 64 << 10];

#[derive(Default)]
pub(crate) struct Throttle(Mutex<State>);

#[derive(Default)]
struct State {
    /// `None` until the disks have been measured.
    bytes_per_second: Option<u64>,
    /// When the admitted writes of each queue are paid for.
    busy_until: [MonoTime; QUEUE_LIMITS.len() + 1],
    has_delayed: bool,
}

impl Throttle {
    /// Sets the rate from the space that a quorum of the voters has above the reserve. Returns
    /// whether a write has had to wait since the last call.
    pub(crate) fn update(&self, spare_bytes: u64, voters: usize) -> bool {
        let mut state = self.0.lock();
        let share = spare_bytes / SPARE_SPACE_DIVISOR / voters.max(1) as u64;
        let rate = share.max(MIN_BYTES_PER_SECOND);
        state.bytes_per_second = Some(rate);
        std::mem::take(&mut state.has_delayed)
    }

    /// Charges a write of `bytes`, and returns how long it must wait.
    ///
    /// # Errors
    /// Returns [`KvError::TooManyRequests`] if too many writes are waiting already.
    pub(super) fn charge(&self, bytes: u64, now: MonoTime) -> Result<Duration, KvError> {
        let mut state = self.0.lock();
        let Some(rate) = state.bytes_per_second.filter(|_| bytes > 0) else {
            return Ok(Duration::ZERO);
        };
        let queue = QUEUE_LIMITS.partition_point(|limit| *limit <= bytes);
        let start = state.busy_until[queue].max(now);
        let delay = start.since(now).saturating_sub(BURST);
        state.has_delayed |= !delay.is_zero();
        if delay > MAX_DELAY {
            return Err(KvError::TooManyRequests);
        }
        let cost = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate);
        state.busy_until[queue] = start.plus(cost);
        Ok(delay)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn delay_ms(throttle: &Throttle, bytes: u64, at_secs: u64) -> Option<u128> {
        let delay = throttle.charge(bytes, MonoTime(Duration::from_secs(at_secs)));
        delay.ok().map(|delay| delay.as_millis())
    }

    #[test]
    fn writes_wait_in_proportion_to_their_size_and_the_queue_is_bounded() {
        let throttle = Throttle::default();
        assert!(!throttle.update(48 * MIB, 3));
        let delays = [(); 6].map(|()| delay_ms(&throttle, MIB, 0));
        let expected = [Some(0), Some(0), Some(1000), Some(2000), Some(3000), None];
        assert_eq!(delays, expected);
        while delay_ms(&throttle, 60_000, 0).is_some() {}
        assert_eq!(delay_ms(&throttle, 5_000, 0), Some(0), "a small write");
        assert!(throttle.update(0, 3));
        assert_eq!(delay_ms(&throttle, MIB, 4), Some(0));
        assert!(!throttle.update(0, 3));
    }

    #[test]
    fn writes_do_not_wait_on_a_disk_with_space() {
        let throttle = Throttle::default();
        throttle.update(16 << 30, 1);
        assert!((0..1000).all(|_| delay_ms(&throttle, MIB, 0) == Some(0)));
    }
}
