//! Checkpoints: small JSON files that record operations in progress, so that a restarted agent can
//! continue them.

use std::fmt::Display;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::blocking;

fn error_at(path: &Path, error: impl Display) -> io::Error {
    io::Error::other(format!("{}: {error}", path.display()))
}

/// Reads a checkpoint. Returns `None` if the file does not exist.
pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
    match std::fs::read(path) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        bytes => serde_json::from_slice(&bytes?).map_err(|e| error_at(path, e)),
    }
}

/// Writes a checkpoint atomically: a reader sees either the old or the new content, even after a
/// power loss. Only the agent's user can read it.
pub(crate) fn write(path: &Path, checkpoint: &impl Serialize) -> io::Result<()> {
    let write = || {
        std::fs::create_dir_all(path.parent().unwrap_or(path))?;
        let temp_path = path.with_extension("json~");
        let mut options = std::fs::OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let mut file = options.open(&temp_path)?;
        file.write_all(&serde_json::to_vec(checkpoint)?)?;
        file.sync_all()?;
        std::fs::rename(&temp_path, path)
    };
    write().map_err(|e| error_at(path, e))
}

/// Lists a directory. A missing directory counts as empty.
pub(crate) fn list(dir: &Path) -> io::Result<Vec<PathBuf>> {
    match std::fs::read_dir(dir) {
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
            ) =>
        {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

/// [`read`] for async callers.
pub(crate) async fn load<T: DeserializeOwned + Send + 'static>(
    path: &Path,
) -> io::Result<Option<T>> {
    blocking::with_path(path, |path| read(path)).await
}

/// [`write()`] for async callers.
pub(crate) async fn save(path: &Path, checkpoint: &(impl Serialize + Sync)) -> io::Result<()> {
    let value = serde_json::to_value(checkpoint).map_err(|e| error_at(path, e))?;
    blocking::with_path(path, move |path| write(path, &value)).await
}
