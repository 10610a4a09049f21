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
    /// For a store whose client is in its process, has caches of its own and watches without a pause: so many bytes, from 24 to 296 MiB.
    pub fn sharing(bytes: u64) -> Self {
        // Each of the two holds a batch at least.
        let (alone, batch) = (Self::default(), limits::PROPOSAL_BATCH_BYTES);
        let engine = usize::try_from(bytes).unwrap_or(usize::MAX).saturating_sub(2 * batch).max(4 * batch);
        Self { blocks: alone.blocks.min(engine / 2), writes: (alone.writes / 2).min(engine / 2), log_tail: batch, watch_ring: batch }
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
