//! Keeps a file system full, with a file that takes up its free space.

use std::io;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use nix::fcntl::{FallocateFlags, fallocate};
use tokio::sync::oneshot;

const FILE_NAME: &str = "filler";

/// More than the reserve file, which a server releases so that it can continue on a full disk.
const TOLERATED_BYTES: u64 = 128 << 20;

const REFILL_INTERVAL: Duration = Duration::from_millis(250);

/// Fills the file system of `dir` except for `keep_free` bytes, and keeps it full while `during`
/// runs. Returns the space that was free when `during` began.
///
/// # Errors
/// Fails if the file cannot be created or removed, or the file system cannot preallocate space.
pub(crate) async fn keep_full(
    dir: &Path,
    keep_free: u64,
    during: impl Future<Output = ()>,
) -> io::Result<u64> {
    let dir = dir.to_owned();
    let (filled, is_filled) = oneshot::channel();
    let (stop, stopped) = mpsc::sync_channel(0);
    let filler = tokio::task::spawn_blocking(move || {
        let result = fill_until_stopped(&dir, keep_free, filled, &stopped);
        let removed = std::fs::remove_file(dir.join(FILE_NAME));
        result.and_then(|free| removed.map(|()| free))
    });
    if is_filled.await.is_ok() {
        during.await;
    }
    drop(stop);
    filler.await?
}

/// Also takes the space that a server frees by purging a long WAL, which would end the fault.
fn fill_until_stopped(
    dir: &Path,
    keep_free: u64,
    filled: oneshot::Sender<()>,
    stopped: &mpsc::Receiver<()>,
) -> io::Result<u64> {
    fill(dir, keep_free)?;
    let free = free_bytes(dir)?;
    // This fails only if the caller was cancelled, which also ends the loop.
    let _ = filled.send(());
    while stopped.recv_timeout(REFILL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        if free_bytes(dir)? > keep_free + TOLERATED_BYTES {
            fill(dir, keep_free)?;
        }
    }
    Ok(free)
}

fn fill(dir: &Path, keep_free: u64) -> io::Result<()> {
    let file = std::fs::File::options()
        .create(true)
        .append(true)
        .open(dir.join(FILE_NAME))?;
    let end = file.metadata()?.len().cast_signed();
    let size = free_bytes(dir)?.saturating_sub(keep_free).max(1);
    match fallocate(&file, FallocateFlags::empty(), end, size.cast_signed()) {
        // The file keeps the space that it got before the disk was full.
        Ok(()) | Err(nix::errno::Errno::ENOSPC) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

fn free_bytes(dir: &Path) -> io::Result<u64> {
    let stats = nix::sys::statvfs::statvfs(dir)?;
    Ok(stats.blocks_available() * stats.fragment_size())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan;
    use crate::real::disk::Disk;
    use crate::real::system::run_scope::RunScope;

    const KEEP_FREE: u64 = 16 << 20;
    const WAL_BYTES: u64 = 2 * TOLERATED_BYTES;

    /// Deletes a large file on a full disk, and waits until the filler has grown by about as much.
    async fn free_space_and_wait_for_refill(dir: &Path) -> anyhow::Result<u64> {
        let wal = tempfile::NamedTempFile::new_in(dir)?;
        fallocate(&wal, FallocateFlags::empty(), 0, WAL_BYTES.cast_signed())?;
        let filler_bytes = || dir.join(FILE_NAME).metadata().map_or(0, |file| file.len());
        let during = async {
            let before = filler_bytes();
            drop(wal);
            while filler_bytes() < before + TOLERATED_BYTES {
                tokio::time::sleep(REFILL_INTERVAL).await;
            }
        };
        let fault = keep_full(dir, KEEP_FREE, during);
        Ok(tokio::time::timeout(Duration::from_secs(60), fault).await??)
    }

    #[tokio::test]
    async fn freed_space_is_taken_too_until_the_fault_ends() {
        if !kontiki_skip::have_root() || !["mkfs.ext4", "cc"].into_iter().all(kontiki_skip::have) {
            return;
        }
        let scope = RunScope::new(u64::from(std::process::id()).wrapping_mul(0x2f6b)).unwrap();
        let disk = match Disk::create(&scope, "t", plan::Disk::Ext4) {
            Ok(disk) => disk,
            Err(error) => {
                scope.remove(false).unwrap();
                return kontiki_skip::skip(format!("cannot mount an ext4 image: {error}"));
            }
        };
        let free = free_space_and_wait_for_refill(disk.path()).await;
        let filler_remains = disk.path().join(FILE_NAME).exists();
        scope.remove(false).unwrap();
        assert!(free.unwrap().abs_diff(KEEP_FREE) < 1 << 20);
        assert!(!filler_remains);
    }
}
