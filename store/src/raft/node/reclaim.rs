//! Returns the disk space of compacted history to the file system.
//!
//! Rewriting the engine's files is expensive, so it waits until there is enough garbage, unless the
//! disk is getting full. Writes are not blocked, because the engine does the work on its own
//! threads at a limited rate.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::Revision;

use crate::engine::{Engine, EngineError};
use crate::raft::inner::Inner;
use crate::raft::task::run_blocking;

/// All space is reclaimed when deleted and compacted data takes at least this many bytes, and at
/// least the engine size divided by [`MIN_GARBAGE_DIVISOR`].
const MIN_GARBAGE_BYTES: u64 = 64 << 20;
const MIN_GARBAGE_DIVISOR: u64 = 4;

const PRESSURE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Below the reserve, a rewrite waits this many times as long as the previous one took. Above it,
/// the writes set the pace, because a pause would let them fill the disk.
const PAUSE_FACTOR: u32 = 4;

/// Rewrites for one compaction while the member stays below its reserve. One may free nothing,
/// because a running read still needs the history.
const MAX_ATTEMPTS: u32 = 3;

/// Frees the cheap space after each compaction sweep, and all of it if there is enough garbage.
pub(super) async fn after_sweeps(inner: Arc<Inner>) {
    let mut sweeping = inner.sweeping.clone();
    loop {
        let sweep_finished = async {
            sweeping.wait_for(|sweeping| *sweeping).await?;
            sweeping.wait_for(|sweeping| !*sweeping).await.map(drop)
        };
        if sweep_finished.await.is_err() || inner.is_stopped() {
            return;
        }
        run_on_engine(&inner, |engine| {
            engine.drop_compacted_files()?;
            let size = engine.size();
            let garbage = size.saturating_sub(engine.size_in_use());
            if garbage >= MIN_GARBAGE_BYTES.max(size / MIN_GARBAGE_DIVISOR) {
                engine.reclaim_space()
            } else {
                Ok(())
            }
        })
        .await;
    }
}

/// Frees all space after a compaction if the writes since the last time would fill half of the
/// remaining disk. The engine's estimate of its garbage cannot be relied on here: it counts
/// records, and so misses a few large ones.
pub(super) async fn under_pressure(inner: Arc<Inner>) {
    let mut written_at_rewrite = inner.wal.status().written_bytes;
    let mut reclaimed = Revision::ZERO;
    let mut attempts = 0;
    while !inner.is_stopped() {
        inner.env.sleep(PRESSURE_CHECK_INTERVAL).await;
        let disk = *inner.disk.borrow();
        let written = inner.wal.status().written_bytes;
        let is_under_pressure = disk.is_below_reserve
            || written.saturating_sub(written_at_rewrite) >= disk.spare_bytes / 2;
        if !is_under_pressure || *inner.sweeping.borrow() {
            continue;
        }
        // The apply thread stops the member if the state cannot be read.
        let Ok(revisions) = kontiki_mvcc::current_revisions(&*inner.engine.snapshot()) else {
            continue;
        };
        if revisions.compact > reclaimed {
            attempts = 0;
        } else if !disk.is_below_reserve || !(1..MAX_ATTEMPTS).contains(&attempts) {
            continue;
        }
        attempts += 1;
        reclaimed = revisions.compact;
        written_at_rewrite = written;
        let started = inner.now();
        run_on_engine(&inner, |engine| engine.reclaim_space()).await;
        let duration = inner.now().since(started);
        let pause = duration * PAUSE_FACTOR + PRESSURE_CHECK_INTERVAL * (attempts - 1) * 5;
        if disk.is_below_reserve {
            inner.env.sleep(pause).await;
        }
    }
}

async fn run_on_engine(inner: &Inner, work: fn(&dyn Engine) -> Result<(), EngineError>) {
    let engine = inner.engine.clone();
    if let Ok(Err(error)) = run_blocking(inner.inline, move || work(&*engine)).await {
        tracing::warn!(%error, "failed to reclaim disk space after compaction");
    }
}
