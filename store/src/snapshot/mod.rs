//! Snapshot files in etcd's format: creating, saving, inspecting and restoring them.
//!
//! - [`bbolt`]: the file format.
//! - [`schema`]: etcd's buckets and records.
//! - [`catalog`]: the snapshots at a backup location, in the order of their revisions.
//! - [`changes`]: the change logs beside snapshots, for a restore to any second.
//! - [`entries`]: reads the live keys of a file, so that they can be converted.
//! - [`export`]: writes the store's state as the file that `Maintenance.Snapshot` streams.
//! - [`file`](mod@file): verifies and inspects a file on disk.
//! - [`fetch`]: downloads and saves the snapshot of a running member.
//! - [`generate`](mod@generate): creates a data directory with synthetic keys, for benchmarks of
//!   large stores.
//! - [`header`]: the revision and the cluster of a snapshot.
//! - [`location`]: where snapshots are stored, in local files or S3 objects.
//! - [`name`]: the names of scheduled snapshots.
//! - [`offline`]: saves a snapshot from the data directory of a stopped member.
//! - [`restore`]: creates the data directory of a new cluster's member from a file.
//! - [`scheduled`]: the backups that a server takes, prunes and verifies.

mod auth_buckets;
pub mod bbolt;
pub mod catalog;
pub mod changes;
pub mod entries;
pub mod export;
pub mod fetch;
pub mod file;
pub mod generate;
pub mod header;
pub mod location;
pub mod name;
pub mod offline;
pub mod restore;
pub mod scheduled;
pub mod schema;

use std::path::{Path, PathBuf};
use std::time::Duration;

pub use bbolt::BoltError;
use kontiki_base::env::Env;
use kontiki_mvcc::ViewError;

use crate::engine::EngineError;
use crate::raft::task::with_timeout;
use crate::wal::WalError;

/// An error from creating, saving, reading or restoring a snapshot.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The bbolt file cannot be read or written.
    #[error(transparent)]
    Bolt(#[from] BoltError),
    /// A file system operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The operation, as a verb for the error message.
        action: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    /// The file is corrupt or is not a snapshot.
    #[error("{path}: {reason}")]
    Damaged { path: PathBuf, reason: String },
    /// A record in a bbolt bucket is invalid.
    #[error("invalid record in bucket {bucket}: {reason}")]
    Record {
        bucket: &'static str,
        reason: String,
    },
    /// The request is invalid or cannot be carried out. Nothing was changed.
    #[error("{0}")]
    Refused(String),
    /// An S3 request failed.
    #[error("cannot {action} {location}: {reason}")]
    Bucket {
        /// The operation, as a verb for the error message.
        action: &'static str,
        /// The `s3://` URL.
        location: String,
        /// The cause, with advice if there is any.
        reason: String,
    },
    /// A directory or a bucket hangs.
    #[error("the location did not respond within {} s", .0.as_secs())]
    Timeout(Duration),
    /// The caller canceled the operation.
    #[error("interrupted before completion; nothing was changed")]
    Stopped,
    /// No endpoint returned a snapshot.
    #[error("cannot get a snapshot from any endpoint: {causes}")]
    Unavailable {
        causes: String,
        /// Whether a member has refused because it has no quorum.
        lacks_quorum: bool,
    },
    /// The store's state could not be read.
    #[error(transparent)]
    View(#[from] ViewError),
    /// The storage engine failed.
    #[error(transparent)]
    Engine(#[from] EngineError),
    /// The WAL failed.
    #[error(transparent)]
    Log(#[from] WalError),
}

fn io_error<'p>(
    action: &'static str,
    path: &'p Path,
) -> impl FnOnce(std::io::Error) -> SnapshotError + 'p {
    move |source| SnapshotError::Io {
        action,
        path: path.to_owned(),
        source,
    }
}

/// How long a server waits for a request to its backup location that carries little data.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Gives up on a location that has not completed `request` in time.
async fn within<T>(
    env: &dyn Env,
    timeout: Duration,
    request: impl Future<Output = Result<T, SnapshotError>>,
) -> Result<T, SnapshotError> {
    let outcome = with_timeout(env, timeout, Box::pin(request)).await;
    outcome.unwrap_or(Err(SnapshotError::Timeout(timeout)))
}

/// The progress of a long-running operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The current phase, as a label for a progress bar.
    pub phase: &'static str,
    /// The amount of work done in this phase.
    pub done: u64,
    /// The total amount of work in this phase, or 0 if it is unknown.
    pub total: u64,
}

/// A progress callback. It is called often and must be cheap.
pub type OnProgress<'a> = &'a (dyn Fn(Progress) + Send + Sync);
