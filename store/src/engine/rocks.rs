//! RocksDB as an engine: one column family per [`Space`], no write-ahead log (the raft log is one), all families flushed together.
//!
//! Every commit writes the applied mark as the last record of its batch. Because RocksDB numbers records and tells the highest number of
//! every finished flush, the engine knows which mark is on disk without asking the disk. Replaced states live in directories of
//! their own (`db.1`, `db.2`, …), so that the one rename that makes a directory visible also makes it the current one.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};

use kontiki_base::ids::{LogPos, Revision};
use kontiki_base::invariant::Inv;
use kontiki_mvcc::keys::without_stamp;
use kontiki_mvcc::{Batch, Space};
use rocksdb::checkpoint::Checkpoint;
use rocksdb::event_listener::{DBBackgroundErrorReason, EventListener, FlushJobInfo, MutableStatus};
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamilyDescriptor, CompactOptions, DB, DBCompressionType, FlushOptions, Options, SliceTransform,
    WriteBatch,
};

use super::mark::{AppliedMark, MARK_KEY};
use super::sim::is_reserved;
use super::{BoxView, Engine, EngineError};
use crate::log::FULL_PAUSE;
use crate::log::disk::{make_dir, sync_dir};

mod forget;
mod view;

use forget::{Filters, Forgetting};
use view::{AtHand, Held, RocksView};

/// How much memory RocksDB may use. The defaults suit a machine with 2 GiB and scale linearly.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RocksOptions {
    /// Bytes of the block cache that all column families share, index and filter blocks included.
    pub cache_bytes: usize,
    /// Bytes of one write buffer of the large column families; the small ones get an eighth of it.
    pub write_buffer_bytes: usize,
    /// Bytes of all write buffers together.
    pub all_write_buffers_bytes: usize,
    /// Threads for flushes and compactions: enough that a long merge of values does not keep the small families waiting.
    pub background_jobs: i32,
    /// Bytes per second that flushes and compactions may write: what remains of the disk is for the log.
    pub background_bytes_per_second: i64,
}

impl Default for RocksOptions {
    fn default() -> Self {
        Self {
            cache_bytes: 256 << 20,
            // Small enough for a processor's cache: looking for a place in it is most of what a write costs.
            write_buffer_bytes: 16 << 20,
            all_write_buffers_bytes: 64 << 20,
            background_jobs: 4,
            background_bytes_per_second: 256 << 20,
        }
    }
}

/// RocksDB in a directory.
pub struct RocksEngine {
    base: PathBuf,
    options: RocksOptions,
    current: RwLock<Arc<Open>>,
    /// The newest generation on the disk: the next start opens that one. Also the commit lock.
    newest: Mutex<u64>,
    /// The mark of the latest commit. Locked for a moment only, never while there is something to wait for: members ask for it all the time.
    applied: Mutex<AppliedMark>,
    /// The member stops: nobody waits for room any more.
    stopping: AtomicBool,
    /// A manual compaction is under way.
    reclaiming: Mutex<()>,
}

/// One open database. Snapshots keep it alive after it was replaced; then its directory goes with the last of them.
pub(super) struct Open {
    db: Option<DB>,
    /// None where it is only inspected.
    cache: Option<Cache>,
    dir: PathBuf,
    generation: u64,
    flushes: Arc<Flushes>,
    forgetting: Arc<Forgetting>,
    retired: std::sync::atomic::AtomicBool,
}

impl Open {
    pub(super) fn db(&self) -> &DB {
        self.db.as_ref().expect("taken only when dropped")
    }

    fn property(&self, space: Space, name: &str) -> u64 {
        let value = self.db().property_int_value_cf(family(self.db(), space), name);
        value.ok().flatten().unwrap_or(0)
    }

    /// The sum of properties over all families.
    fn sum(&self, names: &[&str]) -> u64 {
        Space::ALL.iter().flat_map(|space| names.iter().map(|name| self.property(*space, name))).sum()
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.db = None;
        if self.retired.load(std::sync::atomic::Ordering::Acquire)
            && let Err(error) = std::fs::remove_dir_all(&self.dir)
        {
            tracing::warn!(dir = %self.dir.display(), %error, "replaced database was not removed; the next start does it");
        }
    }
}

/// Knows which commits a finished flush contains.
#[derive(Default)]
struct Flushes {
    state: Mutex<FlushState>,
    /// A flush or a compaction has found no room, and none has ended well since.
    full: AtomicBool,
}

#[derive(Default)]
struct FlushState {
    /// Commits that are not known to be flushed, each with the sequence number of its last record; ascending.
    pending: VecDeque<(u64, AppliedMark)>,
    flushed: AppliedMark,
}

impl FlushState {
    fn raise(&mut self, mark: AppliedMark) {
        if mark.pos > self.flushed.pos {
            self.flushed = mark;
        }
    }
}

/// Commits remembered between two flushes. Beyond it every second one is forgotten, which can only make `flushed` lag.
const PENDING_COMMITS: usize = 8192;

impl Flushes {
    fn committed(&self, seqno: u64, mark: AppliedMark) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if state.pending.len() >= PENDING_COMMITS {
            let mut keep = false;
            state.pending.retain(|_| {
                keep = !keep;
                keep
            });
        }
        state.pending.push_back((seqno, mark));
    }

    fn flushed_up_to(&self, seqno: u64) {
        let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        while let Some((_, mark)) = state.pending.pop_front_if(|(s, _)| *s <= seqno) {
            state.raise(mark);
        }
    }

    fn raise(&self, mark: AppliedMark) {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).raise(mark);
    }

    fn flushed(&self) -> AppliedMark {
        self.state.lock().unwrap_or_else(PoisonError::into_inner).flushed.clone()
    }
}

struct Listener(Arc<Flushes>, Arc<Forgetting>);

impl EventListener for Listener {
    fn on_flush_completed(&self, info: &FlushJobInfo) {
        self.0.full.store(false, Ordering::Release);
        if info.cf_name().as_deref() == Some(Space::Sys.name().as_bytes()) {
            self.0.flushed_up_to(info.largest_seqno());
            self.1.flushed_up_to(info.largest_seqno());
        }
    }

    fn on_background_error(&self, _: DBBackgroundErrorReason, status: MutableStatus) {
        if status.result().as_ref().is_err_and(is_full) {
            self.0.full.store(true, Ordering::Release);
        }
    }
}

impl RocksEngine {
    /// Opens the engine in `base`, which is made if it is missing.
    pub fn open(base: &Path, options: RocksOptions) -> Result<Self, EngineError> {
        make_dir(base).map_err(|e| io(base, "create", &e))?;
        let generation = clean(base)?;
        let dir = generation_dir(base, generation);
        let open = open_db(&dir, generation, &options, true)?;
        sync_dir(base).map_err(|e| io(base, "sync", &e))?;
        let applied = read_mark(open.db(), &dir)?;
        open.flushes.raise(applied.clone());
        Ok(Self {
            base: base.to_owned(),
            options,
            current: RwLock::new(Arc::new(open)),
            newest: Mutex::new(generation),
            applied: Mutex::new(applied),
            stopping: AtomicBool::new(false),
            reclaiming: Mutex::default(),
        })
    }

    /// Writes, and waits for room while there is none. RocksDB refuses all writes once a flush has failed for want of room, before it has
    /// taken anything of them: so the same batch can be tried again.
    fn write(&self, open: &Open, writes: &WriteBatch) -> Result<(), EngineError> {
        let mut waited = false;
        loop {
            match open.db().write_without_wal(writes) {
                Ok(()) if waited => {
                    tracing::info!("the storage engine has room again");
                    return Ok(());
                }
                Ok(()) => return Ok(()),
                Err(error) if is_full(&error) && self.waits() => {
                    if !std::mem::replace(&mut waited, true) {
                        tracing::error!(%error, "the disk is full: the storage engine waits for room");
                    }
                    std::thread::sleep(FULL_PAUSE);
                    // RocksDB looks by itself, too, every five seconds; while it does, or while there is no room, this does nothing.
                    drop(open.db().resume());
                }
                Err(error) => return Err(refused(&open.dir, "write", error.as_ref())),
            }
        }
    }

    /// Whether it is worth waiting for room.
    fn waits(&self) -> bool {
        !self.stopping.load(Ordering::Acquire)
    }

    pub(super) fn current(&self) -> Arc<Open> {
        self.current.read().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// The commit lock, and the state to change: none if the next start would open another.
    fn change(&self) -> Result<(MutexGuard<'_, u64>, Arc<Open>), EngineError> {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        let open = self.current();
        if open.generation == *newest {
            return Ok((newest, open));
        }
        Err(io(&generation_dir(&self.base, *newest), "go on with", &"it has replaced the state, and only a restart can open it"))
    }

    /// Replaces the state with a checkpoint. If that fails, `dir` may still be there.
    fn replace(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let (mut newest, old) = self.change()?;
        let mark = read_mark(open_db(dir, 0, &self.options, false)?.db(), dir)?;
        if mark == AppliedMark::default() {
            return Err(EngineError::Corrupt { path: dir.to_owned(), why: "the checkpoint has no applied mark".into() });
        }
        for entry in std::fs::read_dir(dir).map_err(|e| io(dir, "list", &e))? {
            let path = entry.map_err(|e| io(dir, "list", &e))?.path();
            std::fs::File::open(&path).and_then(|f| f.sync_all()).map_err(|e| io(&path, "sync", &e))?;
        }
        sync_dir(dir).map_err(|e| io(dir, "sync", &e))?;
        let generation = old.generation + 1;
        let target = generation_dir(&self.base, generation);
        std::fs::rename(dir, &target).map_err(|e| io(&target, "rename checkpoint to", &e))?;
        *newest = generation;
        sync_dir(&self.base).map_err(|e| io(&self.base, "sync", &e))?;
        let open = match open_db(&target, generation, &self.options, false) {
            Ok(open) => open,
            Err(error) => {
                // Back as a whole: of a directory that is half removed, the next start would make an empty state.
                let back = std::fs::rename(&target, dir).and_then(|()| sync_dir(&self.base));
                back.map_err(|e| io(&target, "take back", &format!("{e}, after {error}")))?;
                *newest = old.generation;
                return Err(error);
            }
        };
        open.flushes.raise(mark.clone());
        let mut applied = self.applied.lock().unwrap_or_else(PoisonError::into_inner);
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(open);
        *applied = mark.clone();
        drop(applied);
        old.retired.store(true, Ordering::Release);
        Ok(mark)
    }
}

impl Engine for RocksEngine {
    fn snapshot(&self) -> BoxView {
        view_of(self.current())
    }

    fn at_hand(&self) -> BoxView {
        Box::new(AtHand(snapshot_of(self.current())))
    }

    fn commit(&self, batch: Batch, mark: AppliedMark) -> Result<(), EngineError> {
        let (_newest, open) = self.change()?;
        let before = self.applied().pos;
        kontiki_base::check!(Inv::AppliedForward, mark.pos.index >= before.index, "{:?} after {:?}", mark.pos, before);
        let mut writes = WriteBatch::with_capacity_bytes(batch_bytes(&batch));
        for space in Space::ALL {
            let cf = family(open.db(), *space);
            for (key, value) in batch.writes.of(*space) {
                if is_reserved(*space, key) {
                    return Err(EngineError::Reserved { space: *space, key: key.to_vec() });
                }
                match value {
                    Some(value) => writes.put_cf(cf, key, value),
                    None => writes.delete_cf(cf, key),
                }
            }
        }
        // Last in the batch: its sequence number is the batch's.
        writes.put_cf(family(open.db(), Space::Sys), MARK_KEY, mark.encode());
        self.write(&open, &writes)?;
        open.flushes.committed(open.db().latest_sequence_number(), mark.clone());
        *self.applied.lock().unwrap_or_else(PoisonError::into_inner) = mark;
        Ok(())
    }

    fn applied(&self) -> AppliedMark {
        self.applied.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn flushed(&self) -> AppliedMark {
        self.current().flushes.flushed()
    }

    fn flush(&self) -> Result<LogPos, EngineError> {
        let open = self.current();
        let full = || EngineError::Full { path: open.dir.clone(), what: "flush" };
        // After a flush has failed for want of room, RocksDB holds the next one until there is some: nobody can wait for that.
        if open.flushes.full.load(Ordering::Acquire) && open.db().resume().is_err() {
            return Err(full());
        }
        let before = self.applied();
        let families: Vec<_> = Space::ALL.iter().map(|s| family(open.db(), *s)).collect();
        let families: Vec<_> = families.iter().collect();
        let mut options = FlushOptions::default();
        options.set_wait(true);
        open.db()
            .flush_cfs_opt(&families, &options)
            .map_err(|e| if is_full(&e) { full() } else { refused(&open.dir, "flush", e.as_ref()) })?;
        open.flushes.raise(before);
        Ok(open.flushes.flushed().pos)
    }

    fn checkpoint(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let open = self.current();
        let checkpoint = Checkpoint::new(open.db()).map_err(|e| io(dir, "checkpoint", &e))?;
        checkpoint.create_checkpoint(dir).map_err(|e| io(dir, "checkpoint", &e))?;
        let db = DB::open_cf_descriptors_read_only(&Options::default(), dir, plain_families(), false);
        let db = db.map_err(|e| io(dir, "open checkpoint", &e))?;
        read_mark(&db, dir)
    }

    fn replace_from(&self, dir: &Path) -> Result<AppliedMark, EngineError> {
        let replaced = self.replace(dir);
        if replaced.is_err() {
            // Nobody tries again with these files, and they take as much room as a state does. What is left of them, the next start removes.
            drop(std::fs::remove_dir_all(dir));
        }
        replaced
    }

    fn size(&self) -> u64 {
        self.current().sum(&["rocksdb.total-sst-files-size", "rocksdb.cur-size-all-mem-tables"])
    }

    fn in_use(&self) -> u64 {
        let open = self.current();
        let live = open.sum(&["rocksdb.estimate-live-data-size", "rocksdb.cur-size-all-mem-tables"]);
        live.saturating_sub(open.forgotten()).min(self.size())
    }

    fn memory(&self) -> u64 {
        let open = self.current();
        open.sum(&["rocksdb.cur-size-all-mem-tables"]) + open.cache.as_ref().map_or(0, |cache| cache.get_usage() as u64)
    }

    fn release(&self) -> Result<(), EngineError> {
        if let Some(mut cache) = self.current().cache.clone() {
            cache.set_capacity(0);
            cache.set_capacity(self.options.cache_bytes);
        }
        self.flush().map(drop)
    }

    fn stop_waiting(&self) {
        self.stopping.store(true, Ordering::Release);
        self.current().db().disable_manual_compaction();
    }

    fn forget(&self, before: Revision) {
        let open = self.current();
        open.forgetting.forget(before, open.db().latest_sequence_number());
    }

    fn tidy(&self) -> Result<(), EngineError> {
        let open = self.current();
        if open.forgetting.waits_for_flush() {
            self.flush()?;
        }
        open.drop_changes()
    }

    fn reclaim(&self) -> Result<(), EngineError> {
        let Ok(_one) = self.reclaiming.try_lock() else { return Ok(()) };
        self.tidy()?;
        let open = self.current();
        let mut options = CompactOptions::default();
        // Automatic compactions go on beside it, or writes would stall behind it.
        options.set_exclusive_manual_compaction(false);
        for space in Space::ALL {
            if !self.waits() {
                return Ok(());
            }
            open.db().compact_range_cf_opt(family(open.db(), *space), None::<&[u8]>, None::<&[u8]>, &options);
        }
        Ok(())
    }
}

/// Bytes that a batch takes in RocksDB's form, at most.
fn batch_bytes(batch: &Batch) -> usize {
    // Tag, family, two lengths; at the end the mark.
    const HEAD: usize = 1 + 1 + 5 + 5;
    const MARK: usize = 512;
    batch.writes.iter().map(|(_, key, value)| HEAD + key.len() + value.as_ref().map_or(0, bytes::Bytes::len)).sum::<usize>() + MARK
}

pub(super) fn io(path: &Path, what: &'static str, why: &dyn std::fmt::Display) -> EngineError {
    EngineError::Io { path: path.to_owned(), what, why: why.to_string() }
}

/// Whether RocksDB says that there is no room on the disk, and will go on when there is. Its errors have no kind for that, only a text.
fn is_full(error: &rocksdb::Error) -> bool {
    error.as_ref().contains("No space left on device")
}

/// What RocksDB will not do any more. A quota that is used up is an error like any other to it: it takes no write again until it is opened anew,
/// however much room there is. So the member ends, and whoever starts it again finds everything in its log.
fn refused(path: &Path, what: &'static str, why: &str) -> EngineError {
    if why.contains("Disk quota exceeded") { EngineError::Quota { path: path.to_owned(), what } } else { io(path, what, &why) }
}

pub(super) fn generation_dir(base: &Path, generation: u64) -> PathBuf {
    base.join(format!("db.{generation}"))
}

/// The newest generation in `base`; removes the others.
fn clean(base: &Path) -> Result<u64, EngineError> {
    let found = generations(base)?;
    let newest = found.iter().copied().max().unwrap_or(1);
    for old in found.into_iter().filter(|n| *n != newest) {
        let dir = generation_dir(base, old);
        std::fs::remove_dir_all(&dir).map_err(|e| io(&dir, "remove", &e))?;
    }
    Ok(newest)
}

/// The databases in `base`; the newest counts.
pub(super) fn generations(base: &Path) -> Result<Vec<u64>, EngineError> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(base).map_err(|e| io(base, "list", &e))? {
        let name = entry.map_err(|e| io(base, "list", &e))?.file_name();
        if let Some(n) = name.to_str().and_then(|n| n.strip_prefix("db.")).and_then(|n| n.parse::<u64>().ok()) {
            found.push(n);
        }
    }
    Ok(found)
}

pub(super) fn family(db: &DB, space: Space) -> &rocksdb::ColumnFamily {
    db.cf_handle(space.name()).expect("every space was opened")
}

fn plain_families() -> Vec<ColumnFamilyDescriptor> {
    let all = std::iter::once(rocksdb::DEFAULT_COLUMN_FAMILY_NAME).chain(Space::ALL.iter().map(|s| s.name()));
    all.map(|name| ColumnFamilyDescriptor::new(name, Options::default())).collect()
}

pub(super) fn read_mark(db: &DB, dir: &Path) -> Result<AppliedMark, EngineError> {
    let stored = db.get_cf(family(db, Space::Sys), MARK_KEY).map_err(|e| io(dir, "read applied mark", &e))?;
    let Some(stored) = stored else {
        return Ok(AppliedMark::default());
    };
    AppliedMark::decode(stored.into())
        .ok_or_else(|| EngineError::Corrupt { path: dir.to_owned(), why: "the applied mark does not parse".into() })
}

/// Opens a database without changing it.
pub(super) fn open_read_only(dir: &Path) -> Result<Open, EngineError> {
    let mut options = Options::default();
    // Every data block is read once: errors name the file and the place.
    options.set_paranoid_checks(true);
    let db = DB::open_cf_descriptors_read_only(&options, dir, plain_families(), false).map_err(|e| io(dir, "open", &e))?;
    Ok(Open {
        db: Some(db),
        cache: None,
        dir: dir.to_owned(),
        generation: 0,
        flushes: Arc::default(),
        forgetting: Arc::default(),
        retired: false.into(),
    })
}

/// The present state of an open database.
pub(super) fn view_of(open: Arc<Open>) -> BoxView {
    Box::new(snapshot_of(open))
}

fn snapshot_of(open: Arc<Open>) -> RocksView {
    let era = open.forgetting.era();
    RocksView::new(Held { open, _era: era }, |held| held.open.db().snapshot())
}

pub(super) fn open_db(dir: &Path, generation: u64, options: &RocksOptions, create: bool) -> Result<Open, EngineError> {
    let (flushes, forgetting) = (Arc::new(Flushes::default()), Arc::new(Forgetting::default()));
    let mut db = Options::default();
    db.create_if_missing(create);
    db.create_missing_column_families(create);
    db.set_atomic_flush(true);
    db.set_db_write_buffer_size(options.all_write_buffers_bytes);
    db.set_max_background_jobs(options.background_jobs);
    // All of them, unless the process may have few.
    db.set_max_open_files(kontiki_proto::files::tables().unwrap_or(-1));
    db.set_skip_stats_update_on_db_open(true);
    db.set_keep_log_file_num(2);
    db.set_log_level(rocksdb::LogLevel::Warn);
    db.set_bytes_per_sync(1 << 20);
    db.set_stats_dump_period_sec(0);
    db.set_ratelimiter(options.background_bytes_per_second, 100_000, 10);
    db.add_event_listener(Listener(flushes.clone(), forgetting.clone()));
    let cache = Cache::new_lru_cache(options.cache_bytes);
    let default = ColumnFamilyDescriptor::new(rocksdb::DEFAULT_COLUMN_FAMILY_NAME, family_options(None, options, &cache));
    let families = Space::ALL.iter().map(|space| {
        let mut cf = family_options(Some(*space), options, &cache);
        if matches!(space, Space::Kv | Space::Rev) {
            cf.set_compaction_filter_factory(Filters { space: *space, forgetting: forgetting.clone() });
        }
        ColumnFamilyDescriptor::new(space.name(), cf)
    });
    let opened = DB::open_cf_descriptors(&db, dir, std::iter::once(default).chain(families));
    let opened = opened.map_err(|e| io(dir, "open", &e))?;
    // There is nothing in it but files.
    forgetting.flushed_up_to(opened.latest_sequence_number());
    Ok(Open { db: Some(opened), cache: Some(cache), dir: dir.to_owned(), generation, flushes, forgetting, retired: false.into() })
}

pub(super) fn family_options(space: Option<Space>, options: &RocksOptions, cache: &Cache) -> Options {
    let mut cf = Options::default();
    let large = matches!(space, Some(Space::Kv | Space::Rev | Space::Meta));
    cf.set_write_buffer_size(if large { options.write_buffer_bytes } else { options.write_buffer_bytes / 8 });
    cf.set_max_write_buffer_number(3);
    // Each merge rewrites the level below: less often is cheaper, and bloom filters keep point reads of many files cheap.
    cf.set_level_zero_file_num_compaction_trigger(8);
    // All families are flushed together: the others get as many files as `Kv`, but small ones, and their number is no reason to hold up writes.
    let times = if space == Some(Space::Kv) { 1 } else { 8 };
    cf.set_level_zero_slowdown_writes_trigger(30 * times);
    cf.set_level_zero_stop_writes_trigger(48 * times);
    cf.set_level_compaction_dynamic_level_bytes(true);
    cf.set_compression_per_level(&[DBCompressionType::None, DBCompressionType::None, DBCompressionType::Lz4]);
    cf.set_bottommost_compression_type(DBCompressionType::Zstd);
    // A scan over many deleted keys costs a compaction once, not every scan. Not where history is: deleted keys may be removed from everywhere as fast
    // as they are written, and each new file would be merged with all that there is.
    if !matches!(space, Some(Space::Kv | Space::Rev)) {
        cf.add_compact_on_deletion_collector_factory(4096, 2048, 0.5);
    }
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(cache);
    table.set_block_size(if space == Some(Space::Meta) { 4 << 10 } else { 16 << 10 });
    table.set_format_version(6);
    table.set_cache_index_and_filter_blocks(true);
    table.set_pin_l0_filter_and_index_blocks_in_cache(true);
    if matches!(space, Some(Space::Meta | Space::Kv | Space::Sys)) {
        table.set_bloom_filter(10.0, false);
    }
    if space == Some(Space::Kv) {
        // The newest version of a key is found without knowing its revision.
        let versions = |key: &[u8]| without_stamp(key).is_some();
        cf.set_prefix_extractor(SliceTransform::create("kontiki.versions", |key| without_stamp(key).unwrap_or(key), Some(versions)));
        table.set_whole_key_filtering(false);
    }
    // Every command looks for alarms, which there are none of.
    if matches!(space, Some(Space::Meta | Space::Sys)) {
        cf.set_memtable_whole_key_filtering(true);
        cf.set_memtable_prefix_bloom_ratio(0.05);
    }
    cf.set_block_based_table_factory(&table);
    cf
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_ends_the_member_and_says_what_to_do() {
        // What the two look like: only the first passes by itself.
        let quota = refused(Path::new("/d"), "write", "IO error: While appending to file: /d/000012.sst: Disk quota exceeded");
        assert!(matches!(quota, EngineError::Quota { .. }) && quota.to_string().contains("start the member again"), "{quota}");
        let broken = refused(Path::new("/d"), "write", "IO error: While appending to file: /d/000012.sst: Input/output error");
        assert!(matches!(broken, EngineError::Io { .. }), "{broken}");
    }
}
