//! The write-ahead log (WAL) that stores the Raft log: checksummed records in recycled segment
//! files, written with group commit.
//!
//! The WAL is the source of truth. A vote or an entry is fsynced here before it is acknowledged,
//! and the storage engine is only a cache of a prefix of the log.
//!
//! # Why Kontiki has its own WAL
//!
//! Every write waits for a WAL fsync, and on ext4 the cost of that fsync depends on how the file
//! was allocated. A write that extends a file, or that lands in an extent reserved with `fallocate`
//! (as in etcd's WAL), changes metadata, so `fdatasync` must also commit the file system journal.
//! In benchmarks, small fsyncs then took 2-3 times as long on an idle machine. Their tail latency
//! was 10-40 times higher while other processes wrote to the file system, because the journal
//! commit waits for their data too. This WAL fills each segment with zeros in advance and recycles
//! purged segments by renaming them, so an fsync writes only data.
//!
//! The alternatives were rejected for these reasons:
//!
//! - RocksDB's WAL cannot serve as the Raft log, because Raft must truncate conflicting entries and
//!   that WAL cannot be truncated. Writing an entry and its effect on the state in one fsynced
//!   RocksDB batch is not possible either, because an entry is applied only after it is committed.
//! - A RocksDB column family for the log, with fsynced writes, pays for the journal commit, because
//!   RocksDB never zero-fills its WAL. It also costs a memtable insert per entry, and a second
//!   write unless the entry is purged before the memtable is flushed. In a prototype, a batch of
//!   100 entries (30 KB) took 0.35-0.39 ms, compared with 0.11 ms for this design. End to end on
//!   two cores the difference was small (0.38 ms versus 0.35 ms per put with one client), because
//!   gRPC dominates there.
//! - The `raft-log` crate (0.4.6) is the closest fit, but it extends and truncates its files, so
//!   every fsync commits the journal.
//! - TiKV's `raft-engine` (0.4.2) does recycle files, but it is built for many Raft groups, and its
//!   rewrite and garbage collection machinery is of no use to a single group. Its last release was
//!   old, and `okaywal` (0.3.1) was stale as well.
//!
//! RocksDB therefore runs with its WAL disabled, and each write is logged only once, here. Owning
//! the WAL also provides the following:
//!
//! - All file access goes through [`WalDisk`], so simulations run the real writer and recovery code
//!   on a [disk](sim::SimDisk) that tears writes and fails fsyncs.
//! - Recovery distinguishes a torn tail, which it discards, from corruption of acknowledged
//!   records, which it reports (see `record`).
//! - Segments are written with `O_DIRECT` where possible, which avoids the write amplification of
//!   the page cache (see `direct_io`).
//!
//! # Modules
//!
//! - `writer`: the single writer, with group commit.
//! - `record`: the format of segments and records.
//! - `recovery`: replays the segments at startup.
//! - `state`: the state that the writer shares with readers.
//! - `spare`: preallocated and recycled segment files.
//! - [`disk`], `direct_io`, `unsynced`, [`sim`]: file access, real and simulated.
//! - `fsync_meter`: measures fsync latency.
//! - [`inspect`]: reads a WAL without modifying it.

mod direct_io;
pub mod disk;
mod fsync_meter;
pub mod inspect;
mod record;
mod recovery;
pub mod sim;
mod spare;
mod state;
#[cfg(test)]
mod suite;
mod unsynced;
mod writer;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

pub use disk::{FsDisk, WalDisk, WalFile};
pub use fsync_meter::{FsyncMeter, FsyncSample};
use kontiki_base::env::Env;
use kontiki_base::ids::{LogIndex, LogPos, Term};
use kontiki_base::limits;
use kontiki_machinery::splitmix::SplitMix64;
use kontiki_proto::trace::TraceContext;
pub use record::{Vote, WalEntry};
pub use state::{DiskRead, WalRead};
use state::{Failure, SharedState};
use tokio::sync::mpsc;
pub(crate) use unsynced::UnsyncedDisk;
use writer::{Job, RunOutcome, WalWriter, WriteOp};

/// Segment sizes and memory limits of the WAL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WalOptions {
    /// Size of the first segment of a new WAL; a multiple of 4 KiB. Each following segment is twice
    /// as large, up to `segment_bytes`, so an idle WAL uses little space and a busy one soon
    /// reaches the full segment size.
    pub first_segment_bytes: u32,
    /// Full size of a segment file. A record never spans two segments, so this also limits the size
    /// of an entry.
    pub segment_bytes: u32,
    /// Bytes of recent entries to cache in memory. Older entries are read from disk.
    pub tail_bytes: usize,
    /// Maximum number of purged segments to keep for reuse.
    pub max_spares: usize,
}

impl Default for WalOptions {
    fn default() -> Self {
        Self {
            first_segment_bytes: 4 << 20,
            segment_bytes: 64 << 20,
            tail_bytes: kontiki_base::limits::MAX_WAL_TAIL_BYTES,
            max_spares: 2,
        }
    }
}

/// How long a writer waits before retrying when the disk is full.
pub(crate) const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Instructions for recovering from a damaged data directory.
pub const RECOVERY_ADVICE: &str = "do not start a member from this directory, and do not repair \
    it by hand. If the other members are healthy, remove this member from the cluster and add it \
    again with an empty directory; it will receive the state from them. If it was the only \
    member, restore the latest snapshot into a new directory (`kontiki snapshot restore`), and \
    keep this directory until the restore is complete";

/// A WAL error. Every variant stops the member, except that the member waits while the disk is
/// full.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The operating system returned an error.
    #[error("WAL: cannot {operation} {file}: {source}")]
    Io {
        /// A verb phrase that completes "cannot … `file`".
        operation: &'static str,
        file: String,
        source: std::io::Error,
    },
    /// There is no space for another segment. No data is lost: the queued writes complete once
    /// space is free.
    #[error("WAL: cannot create {file}: the disk is full")]
    DiskFull { file: String },
    /// Records that had been fsynced are damaged, so the storage medium has failed. The files are
    /// left unchanged, and the member must be restored from the other members.
    #[error(
        "WAL is corrupt: {file} at byte {offset}: {reason}. What to do: {}",
        RECOVERY_ADVICE
    )]
    Corrupt {
        file: String,
        /// The byte offset in `file`.
        offset: u64,
        reason: String,
    },
    /// An entry is larger than a segment.
    #[error("an entry of {bytes} bytes does not fit in a WAL segment of {segment} bytes")]
    EntryTooLarge {
        /// The size of the entry's body.
        bytes: usize,
        /// The size of a segment, in bytes.
        segment: u32,
    },
    /// The WAL has stopped because of an earlier error.
    #[error("WAL has stopped: {0}")]
    Stopped(String),
}

/// Called when a write is durable or has failed. It runs on the WAL writer's thread and must not
/// block.
pub type WriteCallback = Box<dyn FnOnce(Result<(), WalError>) + Send>;

/// The index of a traced entry, and the parent for the span of its fsync.
pub type TracedEntry = (LogIndex, TraceContext);

/// Where the WAL writer runs.
#[derive(Clone)]
pub enum WalRunner {
    /// On a dedicated OS thread, so that a slow disk never blocks a worker of the async runtime.
    Thread,
    /// In a task, for runtimes with a simulated clock. Each batch takes a random time of up to
    /// `max_sync_us`.
    Task {
        /// The simulated environment.
        env: Arc<dyn Env>,
        /// Maximum duration of an fsync, in simulated microseconds.
        max_sync_us: u64,
    },
}

/// The WAL's current positions and vote.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WalStatus {
    /// All entries up to and including this position were purged.
    pub purged: LogPos,
    /// The last entry, or `purged` if there are no entries.
    pub last: LogPos,
    /// The latest vote, if any.
    pub vote: Option<Vote>,
    /// The highest position known to be committed.
    pub committed: LogPos,
    /// A counter of the bytes of records written. Only differences between two values are
    /// meaningful.
    pub written_bytes: u64,
}

/// State that a member never loses, unless its disk does: it has fsynced a vote in `term`, and the
/// committed entries up to `index`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DurableMark {
    pub(crate) term: Term,
    pub(crate) index: LogIndex,
}

impl DurableMark {
    pub(crate) fn contains(self, other: Self) -> bool {
        self.term >= other.term && self.index >= other.index
    }

    /// Returns the least mark that contains both.
    pub(crate) fn join(self, other: Self) -> Self {
        Self {
            term: self.term.max(other.term),
            index: self.index.max(other.index),
        }
    }
}

/// A handle to the WAL. Writes are queued in call order and are readable immediately. A write is
/// durable when its [`WriteCallback`] reports success.
#[derive(Clone)]
pub struct Wal {
    shared: Arc<SharedState>,
    jobs: mpsc::Sender<Job>,
    segment_bytes: u32,
}

impl Wal {
    /// Opens the WAL: reads all segments, discards a torn tail, and fails if the WAL is corrupt.
    /// Blocks.
    ///
    /// `seed` initializes the generator of the segments' checksum seeds.
    pub fn open(
        disk: Arc<dyn WalDisk>,
        options: WalOptions,
        runner: WalRunner,
        seed: u64,
    ) -> Result<Self, WalError> {
        Self::open_metered(disk, options, runner, seed, None)
    }

    /// Like [`Wal::open`], but also times the writes with `meter`.
    pub fn open_metered(
        disk: Arc<dyn WalDisk>,
        options: WalOptions,
        runner: WalRunner,
        seed: u64,
        meter: Option<Arc<FsyncMeter>>,
    ) -> Result<Self, WalError> {
        let latency_disk = Arc::clone(&disk);
        let shared = Arc::new(SharedState::new(options.tail_bytes));
        let in_background = matches!(runner, WalRunner::Thread);
        let writer = recovery::open(
            disk,
            options.clone(),
            shared.clone(),
            SplitMix64(seed),
            in_background,
        )?;
        let (jobs, queue) = mpsc::channel(limits::MAX_WAL_QUEUE);
        match runner {
            WalRunner::Thread => {
                let run = move || run_thread(meter.as_deref(), writer, queue);
                let spawned = std::thread::Builder::new()
                    .name("raft-log".into())
                    .spawn(run);
                spawned.map_err(|source| WalError::Io {
                    operation: "start the writer thread for",
                    file: "the WAL".into(),
                    source,
                })?;
            }
            WalRunner::Task { env, max_sync_us } => {
                let clock = env.clone();
                env.spawn(
                    "raft.log",
                    Box::pin(run_task(
                        clock,
                        max_sync_us,
                        latency_disk,
                        meter,
                        writer,
                        queue,
                    )),
                );
            }
        }
        Ok(Self {
            shared,
            jobs,
            segment_bytes: options.segment_bytes,
        })
    }

    pub fn status(&self) -> WalStatus {
        self.shared.status()
    }

    /// Returns a lower bound on the durable state. It is zero until the first write.
    pub(crate) fn durable_mark(&self) -> DurableMark {
        self.shared.durable_mark()
    }

    /// Tells the WAL how much space the disk has above its reserve. On a small disk, it uses
    /// smaller segments.
    pub(crate) fn set_free_bytes(&self, bytes: u64) {
        self.shared.free_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns whether the queued writes are waiting because the disk is full.
    pub(crate) fn is_waiting_for_space(&self) -> bool {
        self.shared.is_disk_full()
    }

    /// Returns whether the WAL rejects writes, because one has failed or because it was closed.
    pub fn has_stopped(&self) -> bool {
        self.shared.failure().is_some()
    }

    /// Returns whether an entry with a body of `body_len` bytes fits in a segment.
    pub fn fits(&self, body_len: usize) -> bool {
        writer::fits(body_len, self.segment_bytes)
    }

    /// Appends entries, which must directly follow the last entry. Each entry listed in `traced`
    /// gets a span for the fsync in its trace. An entry that does not [fit](Self::fits) stops the
    /// WAL.
    pub async fn append(
        &self,
        entries: Vec<WalEntry>,
        traced: Vec<TracedEntry>,
        callback: WriteCallback,
    ) {
        let too_large = entries
            .iter()
            .map(|e| e.body.len())
            .find(|body_len| !writer::fits(*body_len, self.segment_bytes));
        if let Some(bytes) = too_large {
            // The caller may append more before it sees the error. As after an I/O error, all these
            // entries are queued in order, and the writer fails them.
            let segment = self.segment_bytes;
            let error = WalError::EntryTooLarge { bytes, segment };
            self.shared.fail(Failure::new(&error.to_string()));
        }
        let id = self.shared.append(&entries);
        self.submit(WriteOp::Append { entries, traced }, id, callback)
            .await;
    }

    /// Records a vote.
    pub async fn vote(&self, vote: Vote, callback: WriteCallback) {
        let id = self.shared.vote(vote);
        self.submit(WriteOp::Vote(vote), id, callback).await;
    }

    /// Writes the latest vote again, which changes nothing and measures the disk. Unlike the other
    /// writes, any task may request it.
    pub(crate) async fn rewrite_vote(&self, callback: WriteCallback) {
        // Job IDs must be queued in order, so this job takes none.
        self.submit(WriteOp::RewriteVote, 0, callback).await;
    }

    /// Returns whether so many writes are queued that Raft will soon have to wait.
    pub(crate) fn is_backlogged(&self) -> bool {
        self.jobs.capacity() < limits::MAX_WAL_QUEUE * 3 / 4
    }

    /// Removes all entries after `after`.
    pub async fn truncate(&self, after: LogPos, callback: WriteCallback) {
        let id = self.shared.truncate(after);
        self.submit(WriteOp::Truncate(after), id, callback).await;
    }

    /// Purges all entries up to and including `upto`. If the log ends before `upto`, it continues
    /// after `upto`.
    pub async fn purge(&self, upto: LogPos, callback: WriteCallback) {
        let id = self.shared.purge(upto);
        self.submit(WriteOp::Purge(upto), id, callback).await;
    }

    /// Records the commit position as a hint. The hint is persisted with the next write, without an
    /// fsync of its own, so a crash may lose it.
    pub fn hint_committed(&self, committed: LogPos) {
        self.shared.hint_committed(committed);
    }

    /// Reads the available entries in `from..to`, up to `max_bytes`. Returns at least one entry if
    /// the range has any.
    pub fn read(
        &self,
        from: LogIndex,
        to: LogIndex,
        max_bytes: usize,
    ) -> Result<WalRead, WalError> {
        self.shared.read(from, to, max_bytes)
    }

    /// Signals that the member is stopping. From now on, writes fail instead of waiting for free
    /// space.
    pub fn begin_shutdown(&self) {
        self.shared.begin_shutdown();
    }

    /// Closes the WAL after all queued writes; later requests fail. Completes when the writer no
    /// longer accesses the files.
    pub async fn close(&self) {
        self.begin_shutdown();
        let (closed_tx, closed_rx) = tokio::sync::oneshot::channel();
        let id = self.shared.close();
        self.submit(
            WriteOp::Close,
            id,
            Box::new(move |_| closed_tx.send(()).unwrap_or_default()),
        )
        .await;
        // An error means that the writer has already exited.
        drop(closed_rx.await);
    }

    async fn submit(&self, op: WriteOp, id: u64, callback: WriteCallback) {
        let job = Job { op, id, callback };
        if let Err(mpsc::error::SendError(job)) = self.jobs.send(job).await {
            job.fail(
                &self
                    .shared
                    .failure()
                    .unwrap_or_else(|| Failure::new("the WAL is closed")),
            );
        }
    }
}

fn run_thread(meter: Option<&FsyncMeter>, mut writer: WalWriter, mut queue: mpsc::Receiver<Job>) {
    let mut batch = Vec::new();
    while queue.blocking_recv_many(&mut batch, limits::MAX_WAL_QUEUE) > 0 {
        meter.inspect(|meter| meter.begin());
        loop {
            match writer.run(&mut batch) {
                RunOutcome::Completed => break,
                RunOutcome::Closed => return,
                RunOutcome::DiskFull => {
                    meter.inspect(|meter| meter.record_wait_for_space());
                    std::thread::sleep(DISK_FULL_RETRY_INTERVAL);
                    drain_queue(&mut batch, &mut queue);
                }
            }
        }
        meter.inspect(|meter| meter.end());
    }
    writer.close();
}

/// Moves queued jobs into `batch`, so that the writer sees a close request, which ends the wait for
/// free space.
fn drain_queue(batch: &mut Vec<Job>, queue: &mut mpsc::Receiver<Job>) {
    while batch.len() < 2 * limits::MAX_WAL_QUEUE
        && let Ok(job) = queue.try_recv()
    {
        batch.push(job);
    }
}

/// How often the simulated writer rechecks the latency of a slow or hung disk.
const LATENCY_POLL_INTERVAL: Duration = Duration::from_millis(25);

async fn run_task(
    env: Arc<dyn Env>,
    max_sync_us: u64,
    disk: Arc<dyn WalDisk>,
    meter: Option<Arc<FsyncMeter>>,
    mut writer: WalWriter,
    mut queue: mpsc::Receiver<Job>,
) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, limits::MAX_WAL_QUEUE).await > 0 {
        let meter = meter.as_deref().inspect(|meter| meter.begin());
        let micros = env.random_u64() % (max_sync_us + 1);
        env.sleep(Duration::from_micros(micros)).await;
        let mut waited = Duration::ZERO;
        while let Some(remaining) = disk
            .latency()
            .checked_sub(waited)
            .filter(|remaining| !remaining.is_zero())
        {
            let step = remaining.min(LATENCY_POLL_INTERVAL);
            env.sleep(step).await;
            waited += step;
        }
        loop {
            match writer.run(&mut batch) {
                RunOutcome::Completed => break,
                RunOutcome::Closed => return,
                RunOutcome::DiskFull => {
                    meter.inspect(|meter| meter.record_wait_for_space());
                    env.sleep(DISK_FULL_RETRY_INTERVAL).await;
                    drain_queue(&mut batch, &mut queue);
                }
            }
        }
        meter.inspect(|meter| meter.end());
    }
    writer.close();
}

impl From<WalError> for std::io::Error {
    fn from(e: WalError) -> Self {
        match e {
            WalError::Io { ref source, .. } => Self::new(source.kind(), e.to_string()),
            other => Self::other(other),
        }
    }
}
