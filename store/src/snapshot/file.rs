//! Verifies and inspects a snapshot file on disk.

use std::fs::File;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use kontiki_base::ids::Revision;
use kontiki_proto::etcd::mvccpb::KeyValue;
use prost::Message as _;
use sha2::{Digest as _, Sha256};

use super::bbolt::{Db, ReadAt};
use super::schema::{self, bucket, meta};
use super::{OnProgress, Progress, SnapshotError, io_error};

/// Size of the SHA-256 at the end of a snapshot.
pub const HASH_BYTES: u64 = 32;

const READ_BLOCK_BYTES: usize = 1 << 20;

/// A snapshot file, with the layout that its length implies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotFile {
    pub path: PathBuf,
    /// Size of the bbolt database, without the hash.
    pub db_bytes: u64,
    /// Whether a hash follows the database. A file copied from an etcd data directory has none.
    pub has_hash: bool,
}

impl SnapshotFile {
    /// Determines the layout of the file at `path` from its length.
    ///
    /// # Errors
    /// Fails if the file is inaccessible or its length is not valid for a snapshot.
    pub fn open(path: &Path) -> Result<Self, SnapshotError> {
        let metadata = std::fs::metadata(path).map_err(io_error("read", path))?;
        Self::with_size(path, metadata.len())
    }

    pub(super) fn with_size(path: &Path, bytes: u64) -> Result<Self, SnapshotError> {
        let (db_bytes, has_hash) = match bytes % 512 {
            _ if bytes == 0 => {
                return Err(SnapshotError::Damaged {
                    path: path.to_owned(),
                    reason: "the file is empty".into(),
                });
            }
            0 => (bytes, false),
            HASH_BYTES => (bytes - HASH_BYTES, true),
            _ => {
                let reason = format!(
                    "invalid snapshot size ({bytes} bytes): the file is truncated or is not a \
                     snapshot"
                );
                return Err(SnapshotError::Damaged {
                    path: path.to_owned(),
                    reason,
                });
            }
        };
        Ok(Self {
            path: path.to_owned(),
            db_bytes,
            has_hash,
        })
    }

    /// Reads the whole file and verifies its hash.
    ///
    /// # Errors
    /// Fails if the hash is missing or does not match.
    pub fn verify_hash(&self, progress: OnProgress<'_>) -> Result<(), SnapshotError> {
        let file = File::open(&self.path).map_err(io_error("read", &self.path))?;
        self.verify_hash_of(&file, progress)
    }

    /// Like [`Self::verify_hash`], with the contents from `file`.
    pub(super) fn verify_hash_of(
        &self,
        file: &dyn ReadAt,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        let damaged = |reason: &str| SnapshotError::Damaged {
            path: self.path.clone(),
            reason: reason.into(),
        };
        if !self.has_hash {
            return Err(damaged(
                "cannot verify the snapshot because it has no trailing hash; pass \
                 --skip-hash-check to use it anyway",
            ));
        }
        let mut hasher = Sha256::new();
        let mut block = vec![0; READ_BLOCK_BYTES];
        let mut done = 0;
        while done < self.db_bytes {
            let len = (self.db_bytes - done).min(READ_BLOCK_BYTES as u64) as usize;
            file.read_at(&mut block[..len], done)
                .map_err(io_error("read", &self.path))?;
            hasher.update(&block[..len]);
            done += len as u64;
            progress(Progress {
                phase: "checking",
                done,
                total: self.db_bytes,
            });
        }
        let mut expected = [0; HASH_BYTES as usize];
        file.read_at(&mut expected, done)
            .map_err(io_error("read", &self.path))?;
        if hasher.finalize()[..] == expected {
            return Ok(());
        }
        Err(damaged(
            "snapshot hash mismatch: the file is corrupt; use another snapshot",
        ))
    }

    /// Opens the bbolt database in the file.
    ///
    /// # Errors
    /// Fails if the file holds no valid database.
    pub fn open_db(&self) -> Result<Db, SnapshotError> {
        Ok(Db::open(&self.path, self.db_bytes)?)
    }
}

/// A summary of a snapshot, as `etcdctl snapshot status` reports it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotStatus {
    /// CRC-32C of all bucket names, keys and values.
    pub hash: u32,
    /// The revision of the last write.
    pub revision: Revision,
    /// The compact revision, or 0 if the history was never compacted.
    pub compact: Revision,
    /// Number of records in all buckets.
    pub total_keys: u64,
    /// Size of the database in bytes.
    pub total_size: u64,
    /// The etcd storage version of the file.
    pub version: String,
}

/// Reads a whole snapshot and summarizes it.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn status(
    file: &SnapshotFile,
    progress: OnProgress<'_>,
) -> Result<SnapshotStatus, SnapshotError> {
    let db = file.open_db()?;
    let mut status = SnapshotStatus {
        hash: 0,
        revision: Revision::ZERO,
        compact: Revision::ZERO,
        total_keys: 0,
        total_size: db.size(),
        version: schema::STORAGE_VERSION.into(),
    };
    let mut done = 0;
    for bucket in db.buckets()? {
        let is_key = bucket.name == bucket::KEY;
        let is_meta = bucket.name == bucket::META;
        status.hash = crc32c::crc32c_append(status.hash, &bucket.name);
        let mut cursor = db.cursor(&bucket)?;
        while let Some((key, value)) = cursor.next()? {
            status.hash = crc32c::crc32c_append(status.hash, &key);
            status.hash = crc32c::crc32c_append(status.hash, &value);
            status.total_keys += 1;
            if is_key && let Some((stamp, _)) = schema::parse_revision_key(&key) {
                status.revision = stamp.main;
            }
            if is_meta && (key == meta::SCHEDULED_COMPACT || key == meta::FINISHED_COMPACT) {
                status.compact = schema::parse_revision(&value)
                    .unwrap_or_default()
                    .max(status.compact);
            }
            if is_meta && key == meta::STORAGE_VERSION {
                status.version = String::from_utf8_lossy(&value).into_owned();
            }
            done += (key.len() + value.len()) as u64;
            progress(Progress {
                phase: "reading",
                done: done.min(file.db_bytes),
                total: file.db_bytes,
            });
        }
    }
    Ok(status)
}

/// Returns the latest value of `key`, or `None` if it is absent or deleted. Reads all versions,
/// because the file is ordered by revision.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn latest_value(file: &SnapshotFile, key: &[u8]) -> Result<Option<Bytes>, SnapshotError> {
    let db = file.open_db()?;
    let mut last = None;
    for bucket in db
        .buckets()?
        .iter()
        .filter(|bucket| bucket.name == bucket::KEY)
    {
        let mut cursor = db.cursor(bucket)?;
        while let Some((stamp, record)) = cursor.next()? {
            let kv = KeyValue::decode(record).map_err(|e| SnapshotError::Record {
                bucket: bucket::KEY,
                reason: e.to_string(),
            })?;
            if kv.key == key {
                last = schema::parse_revision_key(&stamp)
                    .is_some_and(|(_, deleted)| !deleted)
                    .then_some(kv.value);
            }
        }
    }
    Ok(last)
}
