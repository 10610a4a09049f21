//! Temporary directories for the real files that simulated members write, such as snapshots in
//! transit.
//!
//! Each directory is locked for the duration of its run. A killed process cannot remove its own
//! directories, so the next process removes every directory that is not locked.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::Path;
use std::sync::Once;

use tempfile::TempDir;

const DIR_PREFIX: &str = "kontiki-sim-";

/// The temporary directory of one run, which is removed on drop.
pub struct ScratchDir {
    dir: TempDir,
    _lock: File,
}

impl ScratchDir {
    /// Creates a directory under the system's temporary directory. The first call in a process also
    /// removes abandoned ones.
    ///
    /// # Errors
    /// Fails if the directory cannot be created.
    pub fn new() -> io::Result<Self> {
        static CLEANUP: Once = Once::new();
        let parent = std::env::temp_dir();
        CLEANUP.call_once(|| remove_abandoned(&parent));
        Self::create_in(&parent)
    }

    fn create_in(parent: &Path) -> io::Result<Self> {
        loop {
            let dir = tempfile::Builder::new()
                .prefix(DIR_PREFIX)
                .tempdir_in(parent)?;
            let lock = match File::open(dir.path()) {
                // Another process's clean-up removed the directory before it could be locked.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            match lock.try_lock() {
                // Another process's clean-up is about to remove the directory.
                Err(TryLockError::WouldBlock) => continue,
                locked => locked?,
            }
            if dir.path().exists() {
                return Ok(Self { dir, _lock: lock });
            }
        }
    }

    pub fn path(&self) -> &Path {
        self.dir.path()
    }
}

/// Removes the scratch directories that are not locked. A directory that cannot be opened belongs
/// to another user and is skipped.
fn remove_abandoned(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        let has_prefix = entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(DIR_PREFIX));
        if has_prefix && File::open(entry.path()).is_ok_and(|dir| dir.try_lock().is_ok()) {
            drop(fs::remove_dir_all(entry.path()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cleanup_removes_only_abandoned_directories() {
        let parent = tempfile::tempdir().unwrap();
        let abandoned = parent.path().join("kontiki-sim-1-0");
        fs::create_dir_all(abandoned.join("m0")).unwrap();
        let other = parent.path().join("somebody-elses");
        fs::create_dir(&other).unwrap();
        let used = ScratchDir::create_in(parent.path()).unwrap();
        remove_abandoned(parent.path());
        assert!(!abandoned.exists() && other.exists() && used.path().exists());
        let path = used.path().to_owned();
        drop(used);
        assert!(!path.exists());
    }
}
