//! How much memory a member's caches and buffers may take.

use kontiki_base::limits;

use crate::engine::rocks::RocksOptions;
use crate::log::LogOptions;
use crate::watch::hub::HubLimits;

/// Bytes, at most. What does not fit is read from the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Buffers {
    blocks: usize,
    writes: usize,
    log_tail: usize,
    watch_ring: usize,
}

/// For a store that has the process to itself.
impl Default for Buffers {
    fn default() -> Self {
        let engine = RocksOptions::default();
        Self {
            blocks: engine.cache_bytes,
            writes: engine.all_write_buffers_bytes,
            log_tail: limits::RAFT_TAIL_BYTES,
            watch_ring: limits::WATCH_RING_BYTES,
        }
    }
}

impl Buffers {
    /// For a store whose client is in its process and has caches of its own: an eighth of the process's `memory`, from 32 to 352 MiB.
    pub fn sharing(memory: u64) -> Self {
        let part = usize::try_from(memory / 64).unwrap_or(usize::MAX).clamp(limits::PROPOSAL_BATCH_BYTES, 1 << 29);
        let alone = Self::default();
        Self {
            blocks: alone.blocks.min(4 * part),
            writes: alone.writes.min(2 * part),
            log_tail: (alone.log_tail / 4).min(part),
            watch_ring: (alone.watch_ring / 4).min(part),
        }
    }

    pub(crate) fn engine(self) -> RocksOptions {
        RocksOptions {
            cache_bytes: self.blocks,
            all_write_buffers_bytes: self.writes,
            write_buffer_bytes: self.writes / 4,
            ..RocksOptions::default()
        }
    }

    pub(crate) fn log(self) -> LogOptions {
        LogOptions { tail_bytes: self.log_tail, ..LogOptions::default() }
    }

    pub(crate) fn hub(self) -> HubLimits {
        let mut limits = HubLimits::default();
        limits.ring.bytes = self.watch_ring;
        limits
    }
}
