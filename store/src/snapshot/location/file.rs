//! Stores snapshots as local files. A file gets its final name only when it is complete and
//! fsynced.

use std::fs::TryLockError;
use std::io::{BufWriter, ErrorKind, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use crate::snapshot::name::is_snapshot_name;
use crate::snapshot::{SnapshotError, io_error};
use crate::wal::disk::sync_dir;

/// A file that is being written as `NAME.part`. It is deleted on drop unless it was committed.
pub(in crate::snapshot) struct PartialFile {
    final_path: PathBuf,
    temp_path: PathBuf,
    out: BufWriter<std::fs::File>,
    finished: bool,
}

impl PartialFile {
    pub(in crate::snapshot) fn create(final_path: &Path) -> Result<Self, SnapshotError> {
        let mut temp_name = final_path.file_name().unwrap_or_default().to_owned();
        // Servers that share a directory choose the same name in the same second, and on a network
        // file system they may not see each other's locks. Such a name is never tried again.
        let must_be_new = temp_name.to_str().is_some_and(is_snapshot_name);
        temp_name.push(".part");
        let temp_path = final_path.with_file_name(temp_name);
        let in_use = || {
            SnapshotError::Refused(format!(
                "{} is being written by another process; if none runs, delete it",
                temp_path.display()
            ))
        };
        let file = std::fs::File::options()
            .create(true)
            .create_new(must_be_new)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&temp_path)
            .map_err(|error| match error.kind() {
                ErrorKind::AlreadyExists => in_use(),
                _ => io_error("create", &temp_path)(error),
            })?;
        // Two processes that save to the same file would interleave their data. Some network file
        // systems have no locks.
        if matches!(file.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(in_use());
        }
        file.set_len(0).map_err(io_error("truncate", &temp_path))?;
        Ok(Self {
            final_path: final_path.to_owned(),
            temp_path,
            out: BufWriter::with_capacity(1 << 20, file),
            finished: false,
        })
    }

    pub(in crate::snapshot) fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.out
            .write_all(bytes)
            .map_err(io_error("write", &self.temp_path))
    }

    pub(super) fn sync(&mut self) -> Result<(), SnapshotError> {
        self.out
            .flush()
            .map_err(io_error("write", &self.temp_path))?;
        self.out
            .get_ref()
            .sync_all()
            .map_err(io_error("sync", &self.temp_path))
    }

    pub(in crate::snapshot) fn commit(mut self) -> Result<(), SnapshotError> {
        self.sync()?;
        std::fs::rename(&self.temp_path, &self.final_path)
            .map_err(io_error("rename the finished file to", &self.final_path))?;
        self.finished = true;
        let parent = self
            .final_path
            .parent()
            .filter(|p| !p.as_os_str().is_empty())
            .unwrap_or(Path::new("."));
        sync_dir(parent).map_err(io_error("sync", parent))
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if !self.finished
            && let Err(error) = std::fs::remove_file(&self.temp_path)
        {
            tracing::warn!(
                file = %self.temp_path.display(),
                %error,
                "cannot remove a partial snapshot file"
            );
        }
    }
}

/// Creates a temporary file that only its owner can read, because it holds the store's secrets.
pub(in crate::snapshot) fn create_private(path: &Path) -> Result<std::fs::File, SnapshotError> {
    std::fs::File::options()
        .create(true)
        .truncate(true)
        .write(true)
        .mode(0o600)
        .open(path)
        .map_err(io_error("create", path))
}

/// Returns the names in `dir` that match `filter`.
pub(super) fn list_dir(dir: &Path, filter: fn(&str) -> bool) -> Result<Vec<String>, SnapshotError> {
    let entries = std::fs::read_dir(dir)
        .and_then(Iterator::collect::<std::io::Result<Vec<_>>>)
        .map_err(io_error("read", dir))?;
    Ok(entries
        .into_iter()
        .filter_map(|entry| entry.file_name().into_string().ok())
        .filter(|name| filter(name))
        .collect())
}
