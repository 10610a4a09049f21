//! The storage engine of the Raft state machine, the counterpart of etcd's bbolt backend.
//!
//! An [`Engine`] stores the records of every [`Space`] and commits batches atomically. It is a
//! cache of a prefix of the Raft log: a crash may lose the latest commits, but the engine then
//! recovers exactly the state after some log position, which [`Engine::applied`] reports. All later
//! entries are replayed from the WAL.
//!
//! - [`rocks`]: the RocksDB engine, which runs with RocksDB's own WAL disabled.
//! - [`sim`]: an in-memory engine for simulations, which loses unflushed commits in a crash.
//! - [`bulk_load`]: loads a complete state into a new RocksDB database.
//! - [`inspect`]: opens a RocksDB database read-only.
//! - [`space`]: the quota and the free disk space reserve.
//! - `suite`: conformance tests that run against both engines.

pub mod applied_mark;
pub(crate) mod apply_cache;
pub mod bulk_load;
pub mod inspect;
pub mod rocks;
pub mod sim;
pub mod space;
#[cfg(test)]
mod suite;

use std::path::{Path, PathBuf};

pub use applied_mark::AppliedMark;
use kontiki_base::ids::{LogPos, Revision};
use kontiki_mvcc::{Batch, Space, View, ViewError};

/// Keys in [`Space::Sys`] that start with this byte are reserved for the engine. The state machine
/// must not write them.
pub const RESERVED_KEY_PREFIX: u8 = 0;

/// A storage engine error. Every variant stops the member.
#[derive(Debug, thiserror::Error)]
pub enum EngineError {
    /// The operating system or the storage library returned an error.
    #[error("storage engine: cannot {operation} {path}: {reason}")]
    Io {
        path: PathBuf,
        /// A verb phrase that completes "cannot … `path`".
        operation: &'static str,
        reason: String,
    },
    /// The disk is full. No data is lost, because the WAL still holds the entries that could not be
    /// written.
    #[error("storage engine: cannot {operation} {path}: the disk is full")]
    DiskFull {
        path: PathBuf,
        operation: &'static str,
    },
    /// The file system quota of the member's user is exceeded. No data is lost, because the WAL
    /// still holds the entries that could not be written.
    #[error(
        "storage engine: cannot {operation} {path}: disk quota exceeded; raise the quota or free \
         space within it, then restart the member"
    )]
    QuotaExceeded {
        path: PathBuf,
        operation: &'static str,
    },
    /// The stored data is invalid.
    #[error("storage engine at {path} is corrupt: {reason}")]
    Corrupt { path: PathBuf, reason: String },
    /// The state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// A batch wrote a key that is reserved for the engine.
    #[error("a batch writes the reserved key {key:?} of {space:?}")]
    ReservedKey { space: Space, key: Vec<u8> },
}

impl From<EngineError> for std::io::Error {
    fn from(error: EngineError) -> Self {
        match error {
            EngineError::DiskFull { .. } => {
                Self::new(std::io::ErrorKind::StorageFull, error.to_string())
            }
            other => Self::other(other),
        }
    }
}

/// A point-in-time view of the state. Later commits do not affect it.
pub type BoxView = Box<dyn View + Send>;

/// Storage for the records of the state machine.
///
/// Only one thread calls `commit`; any thread may call the other methods. No method has a default
/// implementation, because a wrapping engine would silently inherit the default and never call the
/// engine that it wraps.
pub trait Engine: Send + Sync + 'static {
    /// Returns a snapshot of the latest committed state. Holding it does not block commits, but
    /// pins disk space.
    fn snapshot(&self) -> BoxView;

    /// Like [`Engine::snapshot`], but a read that would need disk I/O returns an error. For callers
    /// that must not block.
    fn cached_snapshot(&self) -> BoxView;

    /// Atomically makes the batch and the applied position visible to readers. They become durable
    /// only with a later flush. If the disk is full, waits for free space.
    ///
    /// The position must not decrease.
    fn commit(&self, batch: Batch, applied: AppliedMark) -> Result<(), EngineError>;

    /// Returns the mark of the latest commit, or the default mark if the engine is empty.
    fn applied(&self) -> AppliedMark;

    /// Returns the mark of a commit that is known to survive a crash. The WAL may be purged up to
    /// it. The mark also advances without calls to [`Engine::flush`], because the engine flushes in
    /// the background.
    fn flushed(&self) -> AppliedMark;

    /// Makes all commits durable. Blocks.
    fn flush(&self) -> Result<LogPos, EngineError>;

    /// Writes a durable copy of the latest committed state as plain files into `dir`, which must
    /// not exist, and returns the mark of that state. Blocks.
    fn checkpoint(&self, dir: &Path) -> Result<AppliedMark, EngineError>;

    /// Atomically and durably replaces the whole state with the checkpoint in `dir`. Consumes
    /// `dir`, even on failure. Existing snapshots stay valid. Blocks.
    fn replace_from(&self, dir: &Path) -> Result<AppliedMark, EngineError>;

    /// Returns the approximate size on disk, in bytes.
    fn size(&self) -> u64;

    /// Returns approximately how many bytes of [`Engine::size`] hold live data.
    fn size_in_use(&self) -> u64;

    /// Returns the bytes held in memory: cached blocks and unflushed writes.
    fn memory_usage(&self) -> u64;

    /// Frees the memory that [`Engine::memory_usage`] reports. Blocks.
    fn release_memory(&self) -> Result<(), EngineError>;

    /// Returns whether a commit is waiting because the disk is full.
    fn is_waiting_for_space(&self) -> bool;

    /// Signals that the member is stopping. Current and future writes fail instead of waiting for
    /// free space.
    fn begin_shutdown(&self);

    /// Reports that the committed state is MVCC-compacted at `before` and was
    /// [swept](kontiki_mvcc::sweep) up to that revision.
    ///
    /// The engine may then drop the [records that the sweep leaves to
    /// it](kontiki_mvcc::ObsoleteFilter), but only once a crash can no longer restore an older
    /// state. The records must stay visible in snapshots that were taken before this call.
    fn mark_compacted(&self, before: Revision);

    /// Frees the space of compacted history where that is cheap. The rest is freed when the engine
    /// rewrites its files. Blocks.
    fn drop_compacted_files(&self) -> Result<(), EngineError>;

    /// Frees the space of all deleted records and compacted history. This is expensive. Blocks.
    fn reclaim_space(&self) -> Result<(), EngineError>;
}
