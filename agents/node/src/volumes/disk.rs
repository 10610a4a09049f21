//! Work with files, away from the executor's threads: a disk or a mount of the network may take its time.

use std::io;

/// Runs it on a thread that may wait.
pub(super) async fn blocking<T, E>(work: impl FnOnce() -> Result<T, E> + Send + 'static) -> Result<T, E>
where
    T: Send + 'static,
    E: From<io::Error> + Send + 'static,
{
    tokio::task::spawn_blocking(work).await.unwrap_or_else(|e| Err(E::from(io::Error::other(e))))
}
