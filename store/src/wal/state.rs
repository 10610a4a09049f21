//! The WAL's in-memory state, shared by the writer and all readers: a cache of the newest entries
//! and an index of the entries on disk.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use kontiki_base::ids::{LogIndex, LogPos, Term};
use kontiki_base::invariant::Invariant;
use kontiki_base::require;
use parking_lot::{Mutex, MutexGuard};

use super::record::{self, Record, Vote, WalEntry};
use super::{DurableMark, WalError, WalFile, WalStatus};

/// The reason why the WAL has stopped. Only the first error is kept.
#[derive(Clone, Debug)]
pub(super) struct Failure(Arc<str>);

impl Failure {
    pub(super) fn new(reason: &str) -> Self {
        Self(reason.into())
    }

    pub(super) fn to_error(&self) -> WalError {
        WalError::Stopped(self.0.to_string())
    }
}

/// The location of an entry's record on disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Location {
    pub(super) segment: u32,
    pub(super) offset: u32,
    pub(super) length: u32,
}

/// An open segment, for reading entries.
#[derive(Clone)]
pub(super) struct SegmentHandle {
    pub(super) file: Arc<dyn WalFile>,
    pub(super) name: Arc<str>,
    pub(super) seed: u32,
}

struct TailEntry {
    entry: WalEntry,
    /// The job that writes the entry. The entry may be evicted once that job has completed.
    job_id: u64,
}

#[derive(Default)]
struct State {
    status: WalStatus,
    /// The newest entries, contiguous up to `status.last`. Includes every entry that has not been
    /// written yet.
    tail: VecDeque<TailEntry>,
    tail_bytes: usize,
    /// The locations of the written entries, contiguous from `first_location_index`.
    locations: VecDeque<Location>,
    first_location_index: u64,
    segments: BTreeMap<u32, SegmentHandle>,
    /// The term of the vote, and the last entry, as of the last fsync.
    synced: (Term, LogPos),
    submitted: u64,
    completed: u64,
    failure: Option<Failure>,
}

pub(super) struct SharedState {
    /// Set when the member is stopping. The writer then no longer waits for free space.
    stopping: AtomicBool,
    /// Whether the last attempt to create a segment failed for lack of space.
    disk_full: AtomicBool,
    /// The free space above the disk reserve, which limits the size of new segments.
    pub(super) free_bytes: AtomicU64,
    state: Mutex<State>,
    tail_limit: usize,
}

/// The result of a read, which may still need disk I/O.
pub enum WalRead {
    /// All entries were in memory.
    Cached(Vec<WalEntry>),
    /// Some entries are on disk. Call [`DiskRead::run`] where blocking is allowed.
    Disk(DiskRead),
}

/// The blocking part of a read.
pub struct DiskRead {
    first_index: Box<dyn Fn() -> LogIndex + Send>,
    from: LogIndex,
    on_disk: Vec<(Location, SegmentHandle)>,
    /// The cached entries that follow those on disk.
    in_memory: Vec<WalEntry>,
}

impl DiskRead {
    /// Reads the entries from disk. Omits entries that are purged concurrently.
    pub fn run(self) -> Result<Vec<WalEntry>, WalError> {
        let mut entries = Vec::with_capacity(self.on_disk.len() + self.in_memory.len());
        for (index, (location, segment)) in (self.from.get()..).zip(&self.on_disk) {
            match read_entry(*location, segment) {
                Ok(entry) if entry.pos.index.get() == index => entries.push(entry),
                // The segment was purged and recycled during the read, so the entry is no longer
                // needed.
                _ if index < (self.first_index)().get() => entries.clear(),
                Ok(entry) => {
                    let reason = format!("expected entry {index}, found entry {:?}", entry.pos);
                    return Err(WalError::Corrupt {
                        file: segment.name.to_string(),
                        offset: location.offset.into(),
                        reason,
                    });
                }
                Err(e) => return Err(e),
            }
        }
        entries.extend(self.in_memory);
        Ok(entries)
    }
}

fn read_entry(location: Location, segment: &SegmentHandle) -> Result<WalEntry, WalError> {
    let mut buffer = vec![0; location.length as usize];
    let file = || segment.name.to_string();
    segment
        .file
        .read_at(location.offset.into(), &mut buffer)
        .map_err(|source| WalError::Io {
            operation: "read",
            file: file(),
            source,
        })?;
    match record::read(&Bytes::from(buffer), 0, segment.seed).map(|r| r.record) {
        Some(Record::Entry(entry)) => Ok(entry),
        _ => Err(WalError::Corrupt {
            file: file(),
            offset: location.offset.into(),
            reason: "the record of a written entry is invalid".into(),
        }),
    }
}

impl SharedState {
    pub(super) fn new(tail_limit: usize) -> Self {
        Self {
            stopping: AtomicBool::new(false),
            disk_full: AtomicBool::new(false),
            free_bytes: AtomicU64::new(u64::MAX),
            state: Mutex::new(State {
                first_location_index: 1,
                ..State::default()
            }),
            tail_limit,
        }
    }

    pub(super) fn begin_shutdown(&self) {
        self.stopping.store(true, Ordering::Release);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_full.load(Ordering::Acquire)
    }

    /// Returns the previous value.
    pub(super) fn set_disk_full(&self, is_full: bool) -> bool {
        self.disk_full.swap(is_full, Ordering::AcqRel)
    }

    pub(super) fn durable_mark(&self) -> DurableMark {
        let state = self.lock();
        let (term, last) = state.synced;
        let committed = state.status.committed;
        // Entries of another term than the committed one may still be truncated.
        let index = if last.term == committed.term {
            last.index.min(committed.index)
        } else {
            LogIndex::ZERO
        };
        DurableMark { term, index }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    pub(super) fn status(&self) -> WalStatus {
        self.lock().status
    }

    pub(super) fn failure(&self) -> Option<Failure> {
        self.lock().failure.clone()
    }

    pub(super) fn fail(&self, failure: Failure) -> Failure {
        self.lock().failure.get_or_insert(failure).clone()
    }

    // Called by `Wal` handles, in the order of their requests.

    pub(super) fn append(&self, entries: &[WalEntry]) -> u64 {
        let mut state = self.lock();
        state.submitted += 1;
        let job_id = state.submitted;
        for entry in entries {
            let last = state.status.last;
            // Recovery would reject the WAL as corrupt.
            require!(
                Invariant::LogInOrder,
                entry.pos.index == last.index.next() && entry.pos.term >= last.term,
                "{:?} is appended after {last:?}",
                entry.pos
            );
            state.status.last = entry.pos;
            state.tail_bytes += entry.body.len();
            state.tail.push_back(TailEntry {
                entry: entry.clone(),
                job_id,
            });
        }
        job_id
    }

    pub(super) fn vote(&self, vote: Vote) -> u64 {
        let mut state = self.lock();
        state.status.vote = Some(vote);
        state.submitted += 1;
        state.submitted
    }

    pub(super) fn truncate(&self, after: LogPos) -> u64 {
        let mut state = self.lock();
        while let Some(cached) = state.tail.pop_back_if(|c| c.entry.pos.index > after.index) {
            state.tail_bytes -= cached.entry.body.len();
        }
        if state.status.last.index > after.index {
            state.status.last = after;
        }
        state.submitted += 1;
        state.submitted
    }

    pub(super) fn purge(&self, upto: LogPos) -> u64 {
        let mut state = self.lock();
        if upto.index > state.status.purged.index {
            state.purge_tail(upto);
            state.status.purged = upto;
            state.status.last = state.status.last.max_by_index(upto);
        }
        state.submitted += 1;
        state.submitted
    }

    pub(super) fn close(&self) -> u64 {
        let mut state = self.lock();
        state.submitted += 1;
        state.submitted
    }

    pub(super) fn hint_committed(&self, committed: LogPos) {
        let mut state = self.lock();
        state.status.committed = state.status.committed.max_by_index(committed);
    }

    pub(super) fn read(
        self: &Arc<Self>,
        from: LogIndex,
        to: LogIndex,
        max_bytes: usize,
    ) -> Result<WalRead, WalError> {
        let state = self.lock();
        if let Some(failure) = &state.failure {
            return Err(failure.to_error());
        }
        let from = from.max(state.status.purged.index.next());
        let to = to.min(state.status.last.index.next());
        let tail_start = state.first_tail_index();
        let mut on_disk = Vec::new();
        let mut in_memory = Vec::new();
        let mut bytes = 0;
        for index in from.get()..to.get() {
            let size = if index >= tail_start {
                let cached = &state.tail[(index - tail_start) as usize];
                if bytes == 0 || bytes + cached.entry.body.len() <= max_bytes {
                    in_memory.push(cached.entry.clone());
                }
                cached.entry.body.len()
            } else {
                let location = state.locations[(index - state.first_location_index) as usize];
                if bytes == 0 || bytes + location.length as usize <= max_bytes {
                    on_disk.push((location, state.segments[&location.segment].clone()));
                }
                location.length as usize
            };
            bytes += size.max(1);
            if bytes > max_bytes {
                break;
            }
        }
        if on_disk.is_empty() {
            return Ok(WalRead::Cached(in_memory));
        }
        let shared = self.clone();
        let first_index = move || shared.status().purged.index.next();
        Ok(WalRead::Disk(DiskRead {
            first_index: Box::new(first_index),
            from,
            on_disk,
            in_memory,
        }))
    }

    // Called by the writer once the change is on disk.

    pub(super) fn add_segment(&self, number: u32, segment: SegmentHandle) {
        self.lock().segments.insert(number, segment);
    }

    pub(super) fn remove_segment(&self, number: u32) {
        self.lock().segments.remove(&number);
    }

    /// Applies the location updates of a written batch.
    pub(super) fn record_written(&self, updates: &[LocationUpdate], bytes: u64) {
        let mut state = self.lock();
        for update in updates {
            state.apply_update(update);
        }
        state.status.written_bytes += bytes;
    }

    /// Records the vote and the last entry that an fsync has made durable.
    pub(super) fn record_synced(&self, vote: Option<Vote>, last: LogPos) {
        self.lock().synced = (vote.map_or(Term::ZERO, |vote| vote.term), last);
    }

    /// Records that all jobs up to `job_id` are durable, and evicts their entries while the cache
    /// exceeds its limit.
    pub(super) fn record_completed(&self, job_id: u64) {
        let mut state = self.lock();
        state.completed = state.completed.max(job_id);
        while state.tail_bytes > self.tail_limit && state.tail.len() > 1 {
            let completed_job = state.completed;
            let Some(cached) = state.tail.pop_front_if(|c| c.job_id <= completed_job) else {
                break;
            };
            state.tail_bytes -= cached.entry.body.len();
        }
    }

    /// Sets the status that recovery found. The cache starts empty, and entries are read from disk
    /// on demand.
    pub(super) fn set_recovered_status(&self, status: WalStatus) {
        self.lock().status = status;
    }

    pub(super) fn committed(&self) -> LogPos {
        self.lock().status.committed
    }
}

/// A change to the index of entry locations.
#[derive(Clone, Copy, Debug)]
pub(super) enum LocationUpdate {
    Entry(LogIndex, Location),
    Truncated(LogIndex),
    Purged(LogIndex),
}

impl State {
    /// Returns the index of the first cached entry.
    fn first_tail_index(&self) -> u64 {
        self.status.last.index.get() + 1 - self.tail.len() as u64
    }

    fn purge_tail(&mut self, upto: LogPos) {
        while let Some(cached) = self.tail.pop_front_if(|c| c.entry.pos.index <= upto.index) {
            self.tail_bytes -= cached.entry.body.len();
        }
    }

    fn apply_update(&mut self, update: &LocationUpdate) {
        match *update {
            LocationUpdate::Entry(index, location) => {
                if self.locations.is_empty() {
                    self.first_location_index = index.get();
                }
                let expected = self.first_location_index + self.locations.len() as u64;
                require!(
                    Invariant::WalLayout,
                    index.get() == expected,
                    "entry {index} would be read as entry {expected}"
                );
                self.locations.push_back(location);
            }
            LocationUpdate::Truncated(after) => {
                let kept_count =
                    (after.get() + 1).saturating_sub(self.first_location_index) as usize;
                self.locations.truncate(kept_count);
            }
            LocationUpdate::Purged(upto) => {
                let purged_count =
                    (upto.get() + 1).saturating_sub(self.first_location_index) as usize;
                self.locations
                    .drain(..purged_count.min(self.locations.len()));
                self.first_location_index = self.first_location_index.max(upto.get() + 1);
            }
        }
    }
}

trait MaxByIndex {
    fn max_by_index(self, other: Self) -> Self;
}

impl MaxByIndex for LogPos {
    fn max_by_index(self, other: Self) -> Self {
        if other.index > self.index {
            other
        } else {
            self
        }
    }
}
