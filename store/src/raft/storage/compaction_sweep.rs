//! Garbage collection of deleted keys after MVCC compaction. The engine drops the rest of the
//! compacted history itself.
//!
//! Finding these keys requires a scan of every change, so the scan runs off the apply thread. The
//! apply thread only commits the removals, one batch at a time, and never has more than one batch
//! queued. Entries applied between scan and commit do not invalidate a batch, because an unreadable
//! record stays unreadable.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_base::ids::Revision;
use kontiki_mvcc::{Batch, SweepCache};
use parking_lot::Mutex;

use crate::engine::Engine;

/// Scans for compacted records that can be removed.
#[derive(Clone)]
pub(crate) struct Sweeper {
    engine: Arc<dyn Engine>,
    /// Maximum number of changes scanned, and versions collected, per batch.
    batch_size: usize,
    /// Counts replacements of the state. A batch from an earlier generation is discarded.
    generation: Arc<AtomicU64>,
    /// The cache from earlier batches, with the generation that it belongs to.
    cache: Arc<Mutex<(u64, SweepCache)>>,
}

/// The removals that one scan found.
pub(crate) struct SweepBatch {
    pub(crate) writes: Batch,
    /// Whether the sweep for this compact revision is complete.
    pub(crate) done: bool,
    pub(crate) compact: Revision,
    generation: u64,
}

impl Sweeper {
    pub(crate) fn new(engine: Arc<dyn Engine>, batch_size: usize) -> Self {
        Self {
            engine,
            batch_size,
            generation: Arc::default(),
            cache: Arc::default(),
        }
    }

    /// Scans for the next batch.
    pub(crate) fn scan(&self) -> io::Result<SweepBatch> {
        let generation = self.generation.load(Ordering::Acquire);
        let view = self.engine.snapshot();
        let mut cache = self.cache.lock();
        if cache.0 != generation {
            *cache = (generation, SweepCache::default());
        }
        let mut writes = Batch::default();
        let progress = kontiki_mvcc::sweep(&*view, &mut cache.1, self.batch_size, &mut writes)
            .map_err(io::Error::other)?;
        let compact = kontiki_mvcc::current_revisions(&*view)
            .map_err(io::Error::other)?
            .compact;
        Ok(SweepBatch {
            writes,
            done: progress.done,
            compact,
            generation,
        })
    }

    /// Invalidates all batches and cached data from the previous state.
    pub(crate) fn on_state_replaced(&self) {
        self.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns whether `batch` was scanned from the current state.
    pub(crate) fn is_current(&self, batch: &SweepBatch) -> bool {
        batch.generation == self.generation.load(Ordering::Acquire)
    }
}
