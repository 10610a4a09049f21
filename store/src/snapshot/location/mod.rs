//! Snapshot locations: local files, or objects in an S3-compatible bucket. Both have the same
//! interface, so that saving and pruning are implemented once.

pub(super) mod file;
pub mod s3;
mod s3_error;

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use self::file::PartialFile;
use self::s3::{S3Location, S3Options, Upload};
use super::{OnProgress, SnapshotError, io_error};
use crate::raft::task::run_blocking;

const S3_SCHEME: &str = "s3://";

/// A local file or directory, or an S3 object or key prefix.
#[derive(Clone, Debug)]
pub enum SnapshotLocation {
    Local(PathBuf),
    S3(S3Location),
}

impl SnapshotLocation {
    /// Parses a location given by the operator: a path, or `s3://bucket/name`.
    ///
    /// # Errors
    /// [`SnapshotError::Refused`] for another URL scheme, missing credentials or an invalid object
    /// name.
    pub fn new(name: &Path, s3: &S3Options) -> Result<Self, SnapshotError> {
        match name.to_str() {
            Some(url) if url.starts_with(S3_SCHEME) => {
                Ok(Self::S3(S3Location::new(url, &url[S3_SCHEME.len()..], s3)?))
            }
            Some(url) if url.contains("://") => Err(SnapshotError::Refused(format!(
                "{url}: unsupported URL scheme; use a file path or s3://bucket/name"
            ))),
            _ => Ok(Self::Local(name.to_owned())),
        }
    }

    /// Returns the location of `name` in this directory.
    pub fn join(&self, name: &str) -> Self {
        match self {
            Self::Local(dir) => Self::Local(dir.join(name)),
            Self::S3(prefix) => Self::S3(prefix.join(name)),
        }
    }

    /// Returns whether this is certainly a directory. Makes no S3 request.
    pub fn is_dir(&self) -> bool {
        match self {
            // A directory that does not exist yet is recognized by its trailing slash.
            Self::Local(path) => {
                path.is_dir() || path.as_os_str().as_encoded_bytes().ends_with(b"/")
            }
            Self::S3(prefix) => prefix.is_dir(),
        }
    }

    /// Creates the directory and its parents. Does nothing for S3.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn create_dir(&self) -> Result<(), SnapshotError> {
        match self {
            Self::Local(dir) => std::fs::create_dir_all(dir).map_err(io_error("create", dir)),
            Self::S3(_) => Ok(()),
        }
    }

    /// Returns the sorted names in this directory that match `filter`.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub async fn list(&self, filter: fn(&str) -> bool) -> Result<Vec<String>, SnapshotError> {
        let mut names = match self {
            Self::Local(dir) => file::list_dir(dir, filter)?,
            Self::S3(prefix) => prefix.list(filter).await?,
        };
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the sorted names of the directories in this one, which need not exist.
    pub(super) async fn list_dirs(&self) -> Result<Vec<String>, SnapshotError> {
        let mut names = match self {
            Self::Local(dir) => list_if_present(dir).await?,
            Self::S3(prefix) => prefix.list_dirs().await?,
        };
        names.sort_unstable();
        Ok(names)
    }

    /// Returns the sorted names after `start` in this directory, which need not exist.
    pub(super) async fn list_after(
        &self,
        start: Option<&str>,
    ) -> Result<Vec<String>, SnapshotError> {
        let mut names = match self {
            Self::Local(dir) => list_if_present(dir).await?,
            Self::S3(prefix) => prefix.list_after(start).await?,
        };
        names.retain(|name| Some(name.as_str()) > start);
        names.sort_unstable();
        Ok(names)
    }

    /// Deletes this directory with its files. Another process may be doing the same.
    pub(super) async fn remove_dir(&self) -> Result<(), SnapshotError> {
        match self {
            Self::Local(dir) => {
                let remove =
                    |dir: &Path| std::fs::remove_dir_all(dir).map_err(io_error("remove", dir));
                unless_missing(on_blocking_thread(dir, remove).await)
            }
            Self::S3(prefix) => prefix.remove_dir().await,
        }
    }

    /// Writes a file of a few megabytes. It appears only when it is complete and durable.
    pub(super) async fn write_small(&self, contents: Bytes) -> Result<(), SnapshotError> {
        match self {
            Self::Local(path) => {
                let write = move |path: &Path| {
                    let mut file = PartialFile::create(path)?;
                    file.write(&contents)?;
                    file.commit()
                };
                on_blocking_thread(path, write).await
            }
            Self::S3(object) => object.put(contents).await,
        }
    }

    /// Reads a file into memory.
    pub(super) async fn read_small(&self) -> Result<Bytes, SnapshotError> {
        match self {
            Self::Local(path) => {
                let read = |path: &Path| std::fs::read(path).map_err(io_error("read", path));
                Ok(on_blocking_thread(path, read).await?.into())
            }
            Self::S3(object) => object.get().await,
        }
    }

    /// Deletes the snapshot at this location.
    ///
    /// # Errors
    /// Fails if the file or object cannot be deleted.
    pub async fn remove(&self) -> Result<(), SnapshotError> {
        match self {
            Self::Local(file) => std::fs::remove_file(file).map_err(io_error("remove", file)),
            Self::S3(object) => object.remove().await,
        }
    }

    /// Writes a small file at this location in the way that a snapshot is written, and deletes it.
    ///
    /// # Errors
    /// Fails if either step fails.
    pub async fn probe(&self) -> Result<(), SnapshotError> {
        let contents = Bytes::from_static(b"Kontiki checks that it can save snapshots here.\n");
        let mut pending = self.begin_write(contents.len() as u64).await?;
        if let Err(error) = pending.write(contents).await {
            pending.abort().await;
            return Err(error);
        }
        pending.commit().await?;
        self.remove().await
    }

    /// Starts writing a snapshot of approximately `bytes` bytes.
    pub(super) async fn begin_write(&self, bytes: u64) -> Result<PendingSnapshot, SnapshotError> {
        Ok(match self {
            Self::Local(file) => PendingSnapshot::File(PartialFile::create(file)?),
            Self::S3(object) => PendingSnapshot::Object(object.start_upload(bytes).await?),
        })
    }

    /// Returns the snapshot as a local file. An S3 object is downloaded to the path `copy`, which
    /// is deleted when the result is dropped.
    ///
    /// # Errors
    /// Fails if the download fails. The partial copy is deleted.
    pub async fn fetch_local(
        &self,
        copy: PathBuf,
        progress: OnProgress<'_>,
    ) -> Result<LocalSnapshot, SnapshotError> {
        match self {
            Self::Local(file) => Ok(LocalSnapshot {
                path: file.clone(),
                is_temporary: false,
            }),
            Self::S3(object) => {
                let copy = LocalSnapshot::temporary(copy)?;
                object.download(&copy.path, progress).await?;
                Ok(copy)
            }
        }
    }
}

async fn list_if_present(dir: &Path) -> Result<Vec<String>, SnapshotError> {
    unless_missing(on_blocking_thread(dir, |dir| file::list_dir(dir, |_| true)).await)
}

/// Treats a path that does not exist as an empty directory.
fn unless_missing<T: Default>(outcome: Result<T, SnapshotError>) -> Result<T, SnapshotError> {
    match outcome {
        Err(SnapshotError::Io { source, .. }) if source.kind() == std::io::ErrorKind::NotFound => {
            Ok(T::default())
        }
        outcome => outcome,
    }
}

async fn on_blocking_thread<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, SnapshotError> {
    let owned = path.to_owned();
    // A simulation has one thread, and must stay deterministic.
    let is_simulated = kontiki_proto::process::current().is_some();
    run_blocking(is_simulated, move || work(&owned))
        .await
        .map_err(io_error("access", path))?
}

impl fmt::Display for SnapshotLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Local(path) => path.display().fmt(f),
            Self::S3(location) => location.fmt(f),
        }
    }
}

/// A snapshot that is being written. Existing data at its location is unchanged until
/// [`PendingSnapshot::commit`].
pub(super) enum PendingSnapshot {
    File(PartialFile),
    Object(Upload),
}

impl PendingSnapshot {
    /// Appends bytes. Waits while too much earlier data is still in flight.
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), SnapshotError> {
        match self {
            Self::File(file) => file.write(&bytes),
            Self::Object(upload) => upload.write(bytes).await,
        }
    }

    /// Waits for the data in flight, so that little work remains for [`PendingSnapshot::commit`],
    /// which must not be interrupted.
    pub(super) async fn flush(&mut self) -> Result<(), SnapshotError> {
        match self {
            Self::File(_) => Ok(()),
            Self::Object(upload) => upload.flush().await,
        }
    }

    /// Makes the snapshot durable and then publishes it under its final name.
    pub(super) async fn commit(self) -> Result<(), SnapshotError> {
        match self {
            Self::File(file) => file.commit(),
            Self::Object(upload) => upload.commit().await,
        }
    }

    /// Discards the partial snapshot.
    pub(super) async fn abort(self) {
        match self {
            // Dropping the file deletes it.
            Self::File(_) => {}
            Self::Object(upload) => upload.abort().await,
        }
    }
}

/// A snapshot that is available as a local file, which may be a temporary copy.
#[derive(Debug)]
pub struct LocalSnapshot {
    path: PathBuf,
    is_temporary: bool,
}

impl LocalSnapshot {
    /// Reserves `path` for a temporary copy, which is deleted on drop. Creates the parent directory
    /// if needed.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn temporary(path: PathBuf) -> Result<Self, SnapshotError> {
        let dir = path.parent().unwrap_or(Path::new("."));
        std::fs::create_dir_all(dir).map_err(io_error("create", dir))?;
        Ok(Self {
            path,
            is_temporary: true,
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for LocalSnapshot {
    fn drop(&mut self) {
        if self.is_temporary
            && self.path.exists()
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            tracing::warn!(
                file = %self.path.display(),
                %error,
                "cannot remove the temporary copy of a snapshot"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trailing_slash_marks_a_directory_that_does_not_exist_yet() {
        let is_dir = |name: &str| {
            SnapshotLocation::new(Path::new(name), &S3Options::default())
                .unwrap()
                .is_dir()
        };
        assert!(is_dir("/nowhere/backups/") && is_dir("/") && !is_dir("/nowhere/backup.db"));
    }
}
