//! Snapshot locations: local files, or objects in an S3-compatible bucket. Both have the same
//! interface, so that saving and pruning are implemented once.
//!
//! A directory can be a mount that hangs, so the async methods access it only on other threads.

pub(super) mod file;
mod object_reader;
mod pending_file;
pub mod s3;
mod s3_error;
pub(super) mod thread;

use std::fmt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use self::file::PartialFile;
use self::object_reader::ObjectReader;
use self::pending_file::PendingFile;
use self::s3::{S3Location, S3Options, Upload};
use super::bbolt::ReadAt;
use super::file::SnapshotFile;
use super::name::is_snapshot_name;
use super::{OnProgress, SnapshotError, io_error};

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

    /// Returns the directory and the name, if this is the location of a scheduled snapshot.
    pub fn split_snapshot(&self) -> Option<(Self, String)> {
        let (dir, name) = match self {
            Self::Local(path) => {
                let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty());
                let dir = dir.unwrap_or(Path::new("."));
                (Self::Local(dir.into()), path.file_name()?.to_str()?)
            }
            Self::S3(object) => object.split().map(|(dir, name)| (Self::S3(dir), name))?,
        };
        is_snapshot_name(name).then(|| (dir, name.into()))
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
    pub async fn create_dir(&self) -> Result<(), SnapshotError> {
        match self {
            Self::Local(dir) => {
                let create =
                    |dir: &Path| std::fs::create_dir_all(dir).map_err(io_error("create", dir));
                on_thread(dir, create).await
            }
            Self::S3(_) => Ok(()),
        }
    }

    /// Checks cheaply that this directory responds. It need not exist. No request is retried.
    pub(super) async fn ping(&self) -> Result<(), SnapshotError> {
        match self {
            Self::Local(dir) => {
                // A network file system can answer a listing from its cache, but not `statvfs`.
                let ping = |dir: &Path| {
                    let stat = nix::sys::statvfs::statvfs(dir);
                    stat.map_err(|errno| io_error("access", dir)(errno.into()))?;
                    file::list_dir(dir, |_| false).map(drop)
                };
                unless_missing(on_thread(dir, ping).await)
            }
            Self::S3(prefix) => prefix.ping().await,
        }
    }

    /// Calls `read` on another thread with the snapshot at this location, without making a copy of
    /// it. An S3 object is requested in blocks of `block_bytes`. Returns `None` if the snapshot
    /// does not exist, or has been moved to an archive.
    pub(super) async fn inspect<T: Send + 'static>(
        &self,
        block_bytes: u64,
        read: impl FnOnce(SnapshotFile, Box<dyn ReadAt>) -> Result<T, SnapshotError> + Send + 'static,
    ) -> Result<Option<T>, SnapshotError> {
        match self {
            Self::Local(path) => {
                let open = |path: &Path| {
                    let file = std::fs::File::open(path).map_err(io_error("read", path))?;
                    let bytes = file.metadata().map_err(io_error("read", path))?.len();
                    read(SnapshotFile::with_size(path, bytes)?, Box::new(file)).map(Some)
                };
                unless_missing(on_thread(path, open).await)
            }
            Self::S3(object) => {
                let Some(bytes) = object.readable_size().await? else {
                    return Ok(None);
                };
                let reader = Box::new(ObjectReader::new(object.clone(), bytes, block_bytes));
                let open = move |url: &Path| read(SnapshotFile::with_size(url, bytes)?, reader);
                on_thread(Path::new(&self.to_string()), open)
                    .await
                    .map(Some)
            }
        }
    }

    /// Returns the sorted names in this directory that match `filter`.
    ///
    /// # Errors
    /// Fails if the directory cannot be listed.
    pub async fn list(&self, filter: fn(&str) -> bool) -> Result<Vec<String>, SnapshotError> {
        let mut names = match self {
            Self::Local(dir) => on_thread(dir, move |dir| file::list_dir(dir, filter)).await?,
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
                unless_missing(on_thread(dir, remove).await)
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
                on_thread(path, write).await
            }
            Self::S3(object) => object.put(contents).await,
        }
    }

    /// Reads a file into memory.
    pub(super) async fn read_small(&self) -> Result<Bytes, SnapshotError> {
        match self {
            Self::Local(path) => {
                let read = |path: &Path| std::fs::read(path).map_err(io_error("read", path));
                Ok(on_thread(path, read).await?.into())
            }
            Self::S3(object) => object.get().await,
        }
    }

    /// Deletes the snapshot at this location. Another process may be doing the same.
    ///
    /// # Errors
    /// Fails if the file or object cannot be deleted.
    pub async fn remove(&self) -> Result<(), SnapshotError> {
        match self {
            Self::Local(file) => {
                let remove =
                    |file: &Path| std::fs::remove_file(file).map_err(io_error("remove", file));
                unless_missing(on_thread(file, remove).await)
            }
            Self::S3(object) => object.remove().await,
        }
    }

    /// Checks that this directory can be created and listed, and that the file `name` can be
    /// written in it like a snapshot, and deleted. Leaves nothing behind.
    ///
    /// # Errors
    /// Fails if any step fails.
    pub async fn probe(&self, name: &str) -> Result<(), SnapshotError> {
        let probe = async {
            self.create_dir().await?;
            self.list(|_| false).await?;
            self.join(name).write_and_remove().await
        };
        let Self::Local(dir) = self else {
            return probe.await;
        };
        let count_missing =
            |dir: &Path| Ok(dir.ancestors().take_while(|dir| !dir.exists()).count());
        let new_dirs = on_thread(dir, count_missing).await?;
        let probed = probe.await;
        let remove_new = move |dir: &Path| {
            for dir in dir.ancestors().take(new_dirs) {
                // This fails, as intended, if the directory was never created or is now in use.
                let _ = std::fs::remove_dir(dir);
            }
            probed
        };
        on_thread(dir, remove_new).await
    }

    async fn write_and_remove(&self) -> Result<(), SnapshotError> {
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
            Self::Local(file) => PendingSnapshot::File(PendingFile::create(file).await?),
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
    unless_missing(on_thread(dir, |dir| file::list_dir(dir, |_| true)).await)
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

pub(super) async fn on_thread<T: Send + 'static>(
    path: &Path,
    work: impl FnOnce(&Path) -> Result<T, SnapshotError> + Send + 'static,
) -> Result<T, SnapshotError> {
    let owned = path.to_owned();
    thread::run(move || work(&owned))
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
    File(PendingFile),
    Object(Upload),
}

impl PendingSnapshot {
    /// Appends bytes. Waits while too much earlier data is still in flight.
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), SnapshotError> {
        match self {
            Self::File(file) => file.write(&bytes).await,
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
            Self::File(file) => file.commit().await,
            Self::Object(upload) => upload.commit().await,
        }
    }

    /// Discards the partial snapshot.
    pub(super) async fn abort(self) {
        match self {
            Self::File(file) => file.abort().await,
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
