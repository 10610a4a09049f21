//! The RocksDB storage engine: one column family per [`Space`], with atomic flushes across all of
//! them.
//!
//! RocksDB's own WAL is disabled, because the Raft WAL already holds every write.
//!
//! Every commit writes the applied mark as the last record of its batch. RocksDB assigns a sequence
//! number to each record and reports the highest one in every completed flush, so the engine knows
//! which mark is durable without reading the disk.
//!
//! Each replacement of the state creates a new generation in its own directory (`db.1`, `db.2`, …).
//! The newest generation is the current one, so a single rename both publishes and activates it.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use kontiki_base::ids::{LogPos, Revision};
use kontiki_base::invariant::Invariant;
use kontiki_mvcc::{Batch, Space};
use parking_lot::{Mutex, MutexGuard, RwLock};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::event_listener::{
    DBBackgroundErrorReason, EventListener, FlushJobInfo, MutableStatus,
};
use rocksdb::{
    Cache, ColumnFamilyDescriptor, CompactOptions, DB, FlushOptions, Options, WriteBatch,
};

use super::applied_mark::{APPLIED_MARK_KEY, AppliedMark};
use super::sim::is_reserved;
use super::{BoxView, Engine, EngineError};
use crate::wal::DISK_FULL_RETRY_INTERVAL;
use crate::wal::disk::{create_dir_durably, sync_dir};

mod compaction_filter;
mod options;
mod view;

use compaction_filter::{GcTracker, HistoryFilterFactory};
pub use options::RocksOptions;
use options::block_cache;
pub(super) use options::cf_options;
use view::{CacheOnlyView, RocksView, SnapshotOwner};

/// An [`Engine`] backed by RocksDB.
pub struct RocksEngine {
    base: PathBuf,
    options: RocksOptions,
    current: RwLock<Arc<DbHandle>>,
    /// The newest generation on disk, which the next start opens. This mutex is also the commit
    /// lock.
    newest_generation: Mutex<u64>,
    /// The mark of the latest commit. Never held across a blocking operation, because the member
    /// reads it constantly.
    applied: Mutex<AppliedMark>,
    /// Set when the member is stopping. Writes then no longer wait for free space.
    stopping: AtomicBool,
    is_waiting_for_space: AtomicBool,
    /// Held while a manual compaction runs.
    compaction_lock: Mutex<()>,
}

/// An open database. Snapshots keep it alive after it has been replaced, and its directory is
/// removed when the last of them is dropped.
pub(super) struct DbHandle {
    db: Option<DB>,
    /// The block cache; `None` if the database is open read-only.
    cache: Option<Cache>,
    dir: PathBuf,
    generation: u64,
    flushes: Arc<FlushTracker>,
    gc: Arc<GcTracker>,
    replaced: std::sync::atomic::AtomicBool,
}

impl DbHandle {
    pub(super) fn db(&self) -> &DB {
        self.db
            .as_ref()
            .expect("the database is taken only on drop")
    }

    fn property(&self, space: Space, name: &str) -> u64 {
        let value = self
            .db()
            .property_int_value_cf(column_family(self.db(), space), name);
        value.ok().flatten().unwrap_or(0)
    }

    /// Sizes the block cache by the tables.
    fn resize_cache(&self, options: &RocksOptions) {
        if let Some(mut cache) = self.cache.clone() {
            let table_bytes = self.sum_properties(&["rocksdb.total-sst-files-size"]);
            cache.set_capacity(options.cache_bytes_for(table_bytes));
        }
    }

    /// Sums the given integer properties over all column families.
    fn sum_properties(&self, names: &[&str]) -> u64 {
        Space::ALL
            .iter()
            .flat_map(|space| names.iter().map(|name| self.property(*space, name)))
            .sum()
    }
}

impl Drop for DbHandle {
    fn drop(&mut self) {
        self.db = None;
        if self.replaced.load(std::sync::atomic::Ordering::Acquire)
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            tracing::warn!(
                dir = %self.dir.display(),
                %error,
                "cannot remove the replaced database; the next start will remove it"
            );
        }
    }
}

/// Tracks which commits the completed flushes have made durable.
#[derive(Default)]
struct FlushTracker {
    state: Mutex<FlushState>,
    /// Set when a flush or compaction fails because the disk is full. Cleared by the next
    /// successful flush.
    disk_full: AtomicBool,
    /// Set by each flush, and cleared when the block cache is resized.
    has_new_tables: AtomicBool,
}

#[derive(Default)]
struct FlushState {
    /// Commits not yet known to be flushed, each with the sequence number of its last record, in
    /// ascending order.
    pending: VecDeque<(u64, AppliedMark)>,
    flushed: AppliedMark,
}

impl FlushState {
    fn advance(&mut self, mark: AppliedMark) {
        if mark.pos > self.flushed.pos {
            self.flushed = mark;
        }
    }
}

/// Maximum number of commits tracked between two flushes. At the limit every second one is dropped,
/// which can only make `flushed` lag.
const MAX_PENDING_COMMITS: usize = 8192;

impl FlushTracker {
    fn record_commit(&self, seqno: u64, mark: AppliedMark) {
        let mut state = self.state.lock();
        if state.pending.len() >= MAX_PENDING_COMMITS {
            let mut keep = false;
            state.pending.retain(|_| {
                keep = !keep;
                keep
            });
        }
        state.pending.push_back((seqno, mark));
    }

    fn record_flush(&self, seqno: u64) {
        let mut state = self.state.lock();
        while let Some((_, mark)) = state.pending.pop_front_if(|(s, _)| *s <= seqno) {
            state.advance(mark);
        }
    }

    fn advance(&self, mark: AppliedMark) {
        self.state.lock().advance(mark);
    }

    fn flushed(&self) -> AppliedMark {
        self.state.lock().flushed.clone()
    }
}

struct FlushListener(Arc<FlushTracker>, Arc<GcTracker>);

impl EventListener for FlushListener {
    fn on_flush_completed(&self, info: &FlushJobInfo) {
        self.0.disk_full.store(false, Ordering::Release);
        self.0.has_new_tables.store(true, Ordering::Relaxed);
        if info.cf_name().as_deref() == Some(Space::Sys.name().as_bytes()) {
            self.0.record_flush(info.largest_seqno());
            self.1.record_flush(info.largest_seqno());
        }
    }

    fn on_background_error(&self, _: DBBackgroundErrorReason, status: MutableStatus) {
        if status.result().as_ref().is_err_and(is_disk_full) {
            self.0.disk_full.store(true, Ordering::Release);
        }
    }
}

impl RocksEngine {
    /// Opens the engine in `base`, and creates that directory if it is missing.
    pub fn open(base: &Path, options: RocksOptions) -> Result<Self, EngineError> {
        create_dir_durably(base).map_err(|e| io_error(base, "create", &e))?;
        let generation = remove_old_generations(base)?;
        let dir = generation_dir(base, generation);
        let handle = open_db(&dir, generation, &options, true)?;
        sync_dir(base).map_err(|e| io_error(base, "fsync", &e))?;
        let applied = read_mark(handle.db(), &dir)?;
        handle.flushes.advance(applied.clone());
        Ok(Self {
            base: base.to_owned(),
            options,
            current: RwLock::new(Arc::new(handle)),
            newest_generation: Mutex::new(generation),
            applied: Mutex::new(applied),
            stopping: AtomicBool::new(false),
            is_waiting_for_space: AtomicBool::new(false),
            compaction_lock: Mutex::default(),
        })
    }

    /// Writes a batch, waiting for free space while the disk is full.
    ///
    /// After a flush has failed for lack of space, RocksDB rejects every write before applying any
    /// part of it, so retrying the same batch is safe.
    fn write(&self, handle: &DbHandle, writes: &WriteBatch) -> Result<(), EngineError> {
        let mut waited = false;
        loop {
            match handle.db().write_without_wal(writes) {
                Ok(()) if waited => {
                    self.is_waiting_for_space.store(false, Ordering::Release);
                    tracing::info!(
                        "disk space is available again; the storage engine has resumed writes"
                    );
                    return Ok(());
                }
                Ok(()) => return Ok(()),
                Err(error) if is_disk_full(&error) && self.is_running() => {
                    if !std::mem::replace(&mut waited, true) {
                        self.is_waiting_for_space.store(true, Ordering::Release);
                        tracing::error!(
                            %error,
                            "disk is full; the storage engine is waiting for free space"
                        );
                    }
                    std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
                    // RocksDB also tries to recover every five seconds. This call does nothing
                    // during such an attempt, or while the disk is still full.
                    drop(handle.db().resume());
                }
                Err(error) => return Err(fatal_write_error(&handle.dir, "write", error.as_ref())),
            }
        }
    }

    /// Returns `false` once the member is stopping.
    fn is_running(&self) -> bool {
        !self.stopping.load(Ordering::Acquire)
    }

    pub(super) fn current(&self) -> Arc<DbHandle> {
        self.current.read().clone()
    }

    /// Takes the commit lock and returns the database to write to. Fails if the next start would
    /// open a different generation.
    fn lock_for_write(&self) -> Result<(MutexGuard<'_, u64>, Arc<DbHandle>), EngineError> {
        let newest = self.newest_generation.lock();
        let handle = self.current();
        if handle.generation == *newest {
            return Ok((newest, handle));
        }
        Err(io_error(
            &generation_dir(&self.base, *newest),
            "switch to",
            &"this database has replaced the state but is not open; restart the member",
        ))
    }

    /// Replaces the state with the checkpoint in `dir`. On failure, `dir` may still exist.
    fn replace(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let (mut newest, old) = self.lock_for_write()?;
        let mark = read_mark(open_db(dir, 0, &self.options, false)?.db(), dir)?;
        if mark == AppliedMark::default() {
            return Err(EngineError::Corrupt {
                path: dir.to_owned(),
                reason: "the checkpoint has no applied mark".into(),
            });
        }
        for entry in std::fs::read_dir(dir).map_err(|e| io_error(dir, "list", &e))? {
            let path = entry.map_err(|e| io_error(dir, "list", &e))?.path();
            std::fs::File::open(&path)
                .and_then(|f| f.sync_all())
                .map_err(|e| io_error(&path, "fsync", &e))?;
        }
        sync_dir(dir).map_err(|e| io_error(dir, "fsync", &e))?;
        let generation = old.generation + 1;
        let target = generation_dir(&self.base, generation);
        std::fs::rename(dir, &target)
            .map_err(|e| io_error(&target, "rename the checkpoint to", &e))?;
        *newest = generation;
        sync_dir(&self.base).map_err(|e| io_error(&self.base, "fsync", &e))?;
        let handle = match open_db(&target, generation, &self.options, false) {
            Ok(handle) => handle,
            Err(error) => {
                // Roll back with an atomic rename: the next start would turn a partly deleted
                // directory into an empty state.
                let rollback = std::fs::rename(&target, dir).and_then(|()| sync_dir(&self.base));
                rollback.map_err(|e| {
                    io_error(
                        &target,
                        "roll back",
                        &format!("{e} (the rollback was caused by: {error})"),
                    )
                })?;
                *newest = old.generation;
                return Err(error);
            }
        };
        handle.flushes.advance(mark.clone());
        let mut applied = self.applied.lock();
        *self.current.write() = Arc::new(handle);
        *applied = mark.clone();
        drop(applied);
        old.replaced.store(true, Ordering::Release);
        Ok(mark)
    }
}

impl Engine for RocksEngine {
    fn snapshot(&self) -> BoxView {
        boxed_snapshot(self.current())
    }

    fn cached_snapshot(&self) -> BoxView {
        Box::new(CacheOnlyView(take_snapshot(self.current())))
    }

    fn commit(&self, batch: Batch, mark: AppliedMark) -> Result<(), EngineError> {
        let (_newest, handle) = self.lock_for_write()?;
        let previous = self.applied().pos;
        kontiki_base::require!(
            Invariant::AppliedForward,
            mark.pos.index >= previous.index,
            "{:?} after {:?}",
            mark.pos,
            previous
        );
        let mut writes = WriteBatch::with_capacity_bytes(batch_bytes(&batch));
        for space in Space::ALL {
            let cf = column_family(handle.db(), *space);
            for (key, value) in batch.writes.space(*space) {
                if is_reserved(*space, key) {
                    return Err(EngineError::ReservedKey {
                        space: *space,
                        key: key.to_vec(),
                    });
                }
                match value {
                    Some(value) => writes.put_cf(cf, key, value),
                    None => writes.delete_cf(cf, key),
                }
            }
        }
        // The mark is written last, so its sequence number is the highest in the batch.
        writes.put_cf(
            column_family(handle.db(), Space::Sys),
            APPLIED_MARK_KEY,
            mark.encode(),
        );
        self.write(&handle, &writes)?;
        handle
            .flushes
            .record_commit(handle.db().latest_sequence_number(), mark.clone());
        *self.applied.lock() = mark;
        if handle.flushes.has_new_tables.swap(false, Ordering::Relaxed) {
            handle.resize_cache(&self.options);
        }
        Ok(())
    }

    fn applied(&self) -> AppliedMark {
        self.applied.lock().clone()
    }

    fn flushed(&self) -> AppliedMark {
        self.current().flushes.flushed()
    }

    fn flush(&self) -> Result<LogPos, EngineError> {
        let handle = self.current();
        let disk_full_error = || EngineError::DiskFull {
            path: handle.dir.clone(),
            operation: "flush",
        };
        // After a flush has failed for lack of space, RocksDB blocks the next one until space is
        // free. Callers cannot wait that long.
        if handle.flushes.disk_full.load(Ordering::Acquire) && handle.db().resume().is_err() {
            return Err(disk_full_error());
        }
        let applied = self.applied();
        let families: Vec<_> = Space::ALL
            .iter()
            .map(|s| column_family(handle.db(), *s))
            .collect();
        let families: Vec<_> = families.iter().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        handle
            .db()
            .flush_cfs_opt(&families, &options)
            .map_err(|e| {
                if is_disk_full(&e) {
                    disk_full_error()
                } else {
                    fatal_write_error(&handle.dir, "flush", e.as_ref())
                }
            })?;
        handle.flushes.advance(applied);
        Ok(handle.flushes.flushed().pos)
    }

    fn checkpoint(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let handle = self.current();
        let checkpoint =
            Checkpoint::new(handle.db()).map_err(|e| io_error(dir, "create the checkpoint", &e))?;
        checkpoint
            .create_checkpoint(dir)
            .map_err(|e| io_error(dir, "create the checkpoint", &e))?;
        let db = DB::open_cf_descriptors_read_only(
            &Options::default(),
            dir,
            default_cf_descriptors(),
            false,
        );
        let db = db.map_err(|e| io_error(dir, "open the checkpoint", &e))?;
        read_mark(&db, dir)
    }

    fn replace_from(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let replaced = self.replace(dir);
        if replaced.is_err() {
            // These files are never retried, and they are as large as the whole state. The next
            // start removes whatever this leaves behind.
            drop(std::fs::remove_dir_all(dir));
        }
        replaced
    }

    fn size(&self) -> u64 {
        self.current().sum_properties(&[
            "rocksdb.total-sst-files-size",
            "rocksdb.cur-size-all-mem-tables",
        ])
    }

    fn size_in_use(&self) -> u64 {
        let handle = self.current();
        let live = handle.sum_properties(&[
            "rocksdb.estimate-live-data-size",
            "rocksdb.cur-size-all-mem-tables",
        ]);
        live.saturating_sub(handle.compacted_bytes())
            .min(self.size())
    }

    fn memory_usage(&self) -> u64 {
        let handle = self.current();
        handle.sum_properties(&["rocksdb.cur-size-all-mem-tables"])
            + handle
                .cache
                .as_ref()
                .map_or(0, |cache| cache.get_usage() as u64)
    }

    fn release_memory(&self) -> Result<(), EngineError> {
        let handle = self.current();
        if let Some(mut cache) = handle.cache.clone() {
            cache.set_capacity(0);
            handle.resize_cache(&self.options);
        }
        self.flush().map(drop)
    }

    fn is_waiting_for_space(&self) -> bool {
        self.is_waiting_for_space.load(Ordering::Acquire)
    }

    fn begin_shutdown(&self) {
        self.stopping.store(true, Ordering::Release);
        self.current().db().disable_manual_compaction();
    }

    fn mark_compacted(&self, before: Revision) {
        let handle = self.current();
        handle
            .gc
            .record_compaction(before, handle.db().latest_sequence_number());
    }

    fn drop_compacted_files(&self) -> Result<(), EngineError> {
        let handle = self.current();
        if handle.gc.needs_flush() {
            self.flush()?;
        }
        handle.delete_compacted_rev_files()
    }

    fn reclaim_space(&self) -> Result<(), EngineError> {
        let Some(_guard) = self.compaction_lock.try_lock() else {
            return Ok(());
        };
        self.drop_compacted_files()?;
        let handle = self.current();
        let mut options = CompactOptions::default();
        // Let automatic compactions run concurrently. Otherwise writes would stall behind this one.
        options.set_exclusive_manual_compaction(false);
        for space in Space::ALL {
            if !self.is_running() {
                return Ok(());
            }
            handle.db().compact_range_cf_opt(
                column_family(handle.db(), *space),
                None::<&[u8]>,
                None::<&[u8]>,
                &options,
            );
        }
        Ok(())
    }
}

/// Returns an upper bound on the size of the batch in RocksDB's `WriteBatch` encoding.
fn batch_bytes(batch: &Batch) -> usize {
    // Each record has a tag, a column family ID and two lengths. The applied mark follows the last
    // record.
    const RECORD_OVERHEAD: usize = 1 + 1 + 5 + 5;
    const MARK_BYTES: usize = 512;
    batch
        .writes
        .iter()
        .map(|(_, key, value)| {
            RECORD_OVERHEAD + key.len() + value.as_ref().map_or(0, bytes::Bytes::len)
        })
        .sum::<usize>()
        + MARK_BYTES
}

pub(super) fn io_error(
    path: &Path,
    operation: &'static str,
    reason: &dyn std::fmt::Display,
) -> EngineError {
    EngineError::Io {
        path: path.to_owned(),
        operation,
        reason: reason.to_string(),
    }
}

/// Returns whether RocksDB reports a full disk, from which it can resume. RocksDB has no error kind
/// for this, so the message is matched.
fn is_disk_full(error: &rocksdb::Error) -> bool {
    error.as_ref().contains("No space left on device")
}

/// Converts an error after which RocksDB accepts no more writes.
///
/// RocksDB treats an exceeded disk quota like any other I/O error: it rejects writes until it is
/// reopened, however much space is freed. The member therefore stops, and replays the missing
/// entries from its WAL after a restart.
fn fatal_write_error(path: &Path, operation: &'static str, reason: &str) -> EngineError {
    if reason.contains("Disk quota exceeded") {
        EngineError::QuotaExceeded {
            path: path.to_owned(),
            operation,
        }
    } else {
        io_error(path, operation, &reason)
    }
}

pub(super) fn generation_dir(base: &Path, generation: u64) -> PathBuf {
    base.join(format!("db.{generation}"))
}

/// Removes all generations in `base` except the newest, and returns the number of the newest.
fn remove_old_generations(base: &Path) -> Result<u64, EngineError> {
    let numbers = list_generations(base)?;
    let newest = numbers.iter().copied().max().unwrap_or(1);
    for old in numbers.into_iter().filter(|n| *n != newest) {
        let dir = generation_dir(base, old);
        std::fs::remove_dir_all(&dir).map_err(|e| io_error(&dir, "remove", &e))?;
    }
    Ok(newest)
}

/// Returns the generation numbers of the databases in `base`, unordered.
pub(super) fn list_generations(base: &Path) -> Result<Vec<u64>, EngineError> {
    let mut numbers = Vec::new();
    for entry in std::fs::read_dir(base).map_err(|e| io_error(base, "list", &e))? {
        let name = entry.map_err(|e| io_error(base, "list", &e))?.file_name();
        if let Some(n) = name
            .to_str()
            .and_then(|n| n.strip_prefix("db."))
            .and_then(|n| n.parse::<u64>().ok())
        {
            numbers.push(n);
        }
    }
    Ok(numbers)
}

pub(super) fn column_family(db: &DB, space: Space) -> &rocksdb::ColumnFamily {
    db.cf_handle(space.name())
        .expect("every space has an open column family")
}

fn default_cf_descriptors() -> Vec<ColumnFamilyDescriptor> {
    let all = std::iter::once(rocksdb::DEFAULT_COLUMN_FAMILY_NAME)
        .chain(Space::ALL.iter().map(|s| s.name()));
    all.map(|name| ColumnFamilyDescriptor::new(name, Options::default()))
        .collect()
}

pub(super) fn read_mark(db: &DB, dir: &Path) -> Result<AppliedMark, EngineError> {
    let stored = db
        .get_cf(column_family(db, Space::Sys), APPLIED_MARK_KEY)
        .map_err(|e| io_error(dir, "read the applied mark from", &e))?;
    let Some(stored) = stored else {
        return Ok(AppliedMark::default());
    };
    AppliedMark::decode(stored.into()).ok_or_else(|| EngineError::Corrupt {
        path: dir.to_owned(),
        reason: "the applied mark cannot be decoded".into(),
    })
}

pub(super) fn open_read_only(dir: &Path) -> Result<DbHandle, EngineError> {
    let mut options = Options::default();
    // Every data block is read once, and errors name the file and the offset.
    options.set_paranoid_checks(true);
    let db = DB::open_cf_descriptors_read_only(&options, dir, default_cf_descriptors(), false)
        .map_err(|e| io_error(dir, "open", &e))?;
    Ok(DbHandle {
        db: Some(db),
        cache: None,
        dir: dir.to_owned(),
        generation: 0,
        flushes: Arc::default(),
        gc: Arc::default(),
        replaced: false.into(),
    })
}

/// Returns a snapshot of the current state of the database.
pub(super) fn boxed_snapshot(handle: Arc<DbHandle>) -> BoxView {
    Box::new(take_snapshot(handle))
}

fn take_snapshot(handle: Arc<DbHandle>) -> RocksView {
    let epoch = handle.gc.epoch();
    RocksView::new(
        SnapshotOwner {
            handle,
            _epoch: epoch,
        },
        |held| held.handle.db().snapshot(),
    )
}

pub(super) fn open_db(
    dir: &Path,
    generation: u64,
    options: &RocksOptions,
    create: bool,
) -> Result<DbHandle, EngineError> {
    let flushes = Arc::new(FlushTracker::default());
    let gc = Arc::new(GcTracker::default());
    let mut db_options = Options::default();
    db_options.create_if_missing(create);
    db_options.create_missing_column_families(create);
    db_options.set_atomic_flush(true);
    db_options.set_db_write_buffer_size(options.all_write_buffers_bytes);
    db_options.set_max_background_jobs(options.background_jobs);
    // Keep all SST files open, unless the process has a low file descriptor limit.
    db_options.set_max_open_files(kontiki_proto::files::tables().unwrap_or(-1));
    db_options.set_skip_stats_update_on_db_open(true);
    db_options.set_keep_log_file_num(2);
    db_options.set_log_level(rocksdb::LogLevel::Warn);
    db_options.set_bytes_per_sync(1 << 20);
    db_options.set_stats_dump_period_sec(0);
    db_options.set_ratelimiter(options.background_bytes_per_second, 100_000, 10);
    db_options.add_event_listener(FlushListener(flushes.clone(), gc.clone()));
    let cache = block_cache(options);
    let default = ColumnFamilyDescriptor::new(
        rocksdb::DEFAULT_COLUMN_FAMILY_NAME,
        cf_options(None, options, &cache),
    );
    let families = Space::ALL.iter().map(|space| {
        let mut cf = cf_options(Some(*space), options, &cache);
        if matches!(space, Space::Kv | Space::Rev) {
            cf.set_compaction_filter_factory(HistoryFilterFactory {
                space: *space,
                gc: gc.clone(),
            });
        }
        ColumnFamilyDescriptor::new(space.name(), cf)
    });
    let db = DB::open_cf_descriptors(&db_options, dir, std::iter::once(default).chain(families));
    let db = db.map_err(|e| io_error(dir, "open", &e))?;
    // A database that was just opened has empty memtables, so all of its records are durable.
    gc.record_flush(db.latest_sequence_number());
    let handle = DbHandle {
        db: Some(db),
        cache: Some(cache),
        dir: dir.to_owned(),
        generation,
        flushes,
        gc,
        replaced: false.into(),
    };
    handle.resize_cache(options);
    Ok(handle)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_error_is_fatal_and_gives_advice() {
        // RocksDB's messages for an exceeded quota and for a failing disk. Only the first is a
        // temporary condition.
        let quota = fatal_write_error(
            Path::new("/d"),
            "write",
            "IO error: While appending to file: /d/000012.sst: Disk quota exceeded",
        );
        assert!(
            matches!(quota, EngineError::QuotaExceeded { .. })
                && quota.to_string().contains("restart the member"),
            "{quota}"
        );
        let other = fatal_write_error(
            Path::new("/d"),
            "write",
            "IO error: While appending to file: /d/000012.sst: Input/output error",
        );
        assert!(matches!(other, EngineError::Io { .. }), "{other}");
    }
}
