//! Reads the checkpoints of a pod's devices and ResourceClaims.

use std::io;
use std::path::Path;

use serde::de::DeserializeOwned;

/// Returns the entries of a checkpoint, or none if it does not exist.
pub(super) async fn load<T: DeserializeOwned>(pod_dir: &Path, name: &str) -> io::Result<Vec<T>> {
    use io::ErrorKind::{InvalidData, NotADirectory, NotFound};
    let file = pod_dir.join(name);
    let bytes = match tokio::fs::read(&file).await {
        Ok(bytes) => bytes,
        Err(e) if matches!(e.kind(), NotFound | NotADirectory) => return Ok(Vec::new()),
        Err(e) => return Err(io::Error::other(format!("{}: {e}", file.display()))),
    };
    serde_json::from_slice(&bytes).map_err(|error| {
        let message = format!(
            "cannot tell which devices are in use, because {} is corrupt ({error}): delete the \
             pod with UID {}, and remove the file if it remains after the containers have stopped",
            file.display(),
            pod_dir.file_name().unwrap_or_default().to_string_lossy()
        );
        io::Error::new(InvalidData, message)
    })
}

pub(super) fn is_corrupt(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::InvalidData
}
