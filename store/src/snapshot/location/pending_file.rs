//! Writes a snapshot file from async code, which never waits for the file system itself.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::file::PartialFile;
use super::thread::{self, DropOnThread};
use crate::snapshot::{SnapshotError, io_error};

const BUFFER_BYTES: usize = 1 << 20;
/// The file is fsynced in steps of this size, so that no single call takes long on a slow disk.
const SYNC_BYTES: usize = 64 << 20;
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a canceled save waits until its partial file is deleted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(5);

/// A [`PartialFile`] that is accessed, and dropped, only on other threads.
pub(in crate::snapshot) struct PendingFile {
    path: PathBuf,
    /// `None` during a call, and after one that was given up.
    file: Option<DropOnThread<PartialFile>>,
    buffer: Vec<u8>,
    unsynced_bytes: usize,
}

impl PendingFile {
    pub(super) async fn create(path: &Path) -> Result<Self, SnapshotError> {
        let reserved = tokio::time::timeout(CALL_TIMEOUT, DropOnThread::reserve()).await;
        let mut pending = Self {
            path: path.to_owned(),
            file: Some(reserved.map_err(|_| SnapshotError::Timeout(CALL_TIMEOUT))?),
            buffer: Vec::new(),
            unsynced_bytes: 0,
        };
        let path = path.to_owned();
        let create = move |file: &mut Option<_>| {
            *file = Some(PartialFile::create(&path)?);
            Ok(())
        };
        pending.call(CALL_TIMEOUT, create).await?;
        Ok(pending)
    }

    async fn call(
        &mut self,
        timeout: Duration,
        work: impl FnOnce(&mut Option<PartialFile>) -> Result<(), SnapshotError> + Send + 'static,
    ) -> Result<(), SnapshotError> {
        let mut file = self.file.take().ok_or(SnapshotError::Stopped)?;
        let call = thread::run(move || (work(&mut file.value), file));
        let (outcome, file) = tokio::time::timeout(timeout, call)
            .await
            .map_err(|_| SnapshotError::Timeout(timeout))?
            .map_err(io_error("write", &self.path))?;
        self.file = Some(file);
        outcome
    }

    pub(super) async fn write(&mut self, bytes: &[u8]) -> Result<(), SnapshotError> {
        self.buffer.extend_from_slice(bytes);
        if self.buffer.len() < BUFFER_BYTES {
            return Ok(());
        }
        let buffer = std::mem::take(&mut self.buffer);
        let unsynced_bytes = self.unsynced_bytes + buffer.len();
        self.unsynced_bytes = unsynced_bytes % SYNC_BYTES;
        let write = move |file: &mut Option<PartialFile>| {
            let file = file.as_mut().ok_or(SnapshotError::Stopped)?;
            file.write(&buffer)?;
            if unsynced_bytes >= SYNC_BYTES {
                file.sync()?;
            }
            Ok(())
        };
        self.call(CALL_TIMEOUT, write).await
    }

    pub(super) async fn commit(mut self) -> Result<(), SnapshotError> {
        let buffer = std::mem::take(&mut self.buffer);
        let commit = move |file: &mut Option<PartialFile>| {
            let mut file = file.take().ok_or(SnapshotError::Stopped)?;
            file.write(&buffer)?;
            file.commit()
        };
        self.call(CALL_TIMEOUT, commit).await
    }

    pub(super) async fn abort(mut self) {
        let delete = |file: &mut Option<PartialFile>| {
            *file = None;
            Ok(())
        };
        if let Err(error) = self.call(ABORT_TIMEOUT, delete).await {
            tracing::warn!(file = %self.path.display(), %error, "a partial snapshot may remain");
        }
    }
}
