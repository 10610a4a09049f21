//! Memory limits for a member's caches and buffers.

use kontiki_base::limits;

use crate::engine::rocks::RocksOptions;
use crate::wal::WalOptions;
use crate::watch::hub::HubLimits;

/// Maximum cache and buffer sizes, in bytes. Data that does not fit is read from disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BufferSizes {
    block_cache: usize,
    write_buffers: usize,
    wal_tail: usize,
    watch_ring: usize,
}

/// The sizes for a standalone store, which does not share its process.
impl Default for BufferSizes {
    fn default() -> Self {
        let engine = RocksOptions::default();
        Self {
            block_cache: engine.cache_bytes,
            write_buffers: engine.all_write_buffers_bytes,
            wal_tail: limits::MAX_WAL_TAIL_BYTES,
            watch_ring: limits::MAX_WATCH_RING_BYTES,
        }
    }
}

impl BufferSizes {
    /// Divides a budget of `bytes` among the buffers. The total is clamped to between 24 and 296
    /// MiB.
    ///
    /// Intended for an embedded store, whose in-process client has its own caches and watches
    /// continuously.
    pub fn with_budget(bytes: u64) -> Self {
        // The WAL tail and the watch ring must each hold at least one proposal batch.
        let defaults = Self::default();
        let batch = limits::MAX_PROPOSAL_BATCH_BYTES;
        let engine_bytes = usize::try_from(bytes)
            .unwrap_or(usize::MAX)
            .saturating_sub(2 * batch)
            .max(4 * batch);
        Self {
            block_cache: defaults.block_cache.min(engine_bytes / 2),
            write_buffers: defaults.write_buffers.min(engine_bytes / 2),
            wal_tail: batch,
            watch_ring: batch,
        }
    }

    pub(crate) fn engine_options(self) -> RocksOptions {
        RocksOptions {
            cache_bytes: self.block_cache,
            all_write_buffers_bytes: self.write_buffers,
            write_buffer_bytes: self.write_buffers / 4,
            ..RocksOptions::default()
        }
    }

    pub(crate) fn wal_options(self) -> WalOptions {
        WalOptions {
            tail_bytes: self.wal_tail,
            ..WalOptions::default()
        }
    }

    pub(crate) fn watch_limits(self) -> HubLimits {
        let mut limits = HubLimits::default();
        limits.ring.bytes = self.watch_ring;
        limits
    }
}
