//! The WAL's files under `--unsafe-no-fsync`.
//!
//! This is a type of its own, so that [`FsDisk`](super::FsDisk) has no way to skip an fsync. The
//! format is the same, and either type opens the other's files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::disk::{UNFINISHED_SUFFIX, WalDisk, WalFile, list_finished_files};

/// A [`WalDisk`] of sparse files in the page cache. Its writes survive a crash of the process, but
/// not one of the host.
pub(crate) struct UnsyncedDisk {
    dir: PathBuf,
}

impl UnsyncedDisk {
    /// Opens `dir`, and creates it if it is missing.
    pub(crate) fn open(dir: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
        })
    }
}

impl WalDisk for UnsyncedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        list_finished_files(&self.dir)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<()> {
        let unfinished = format!("{name}{UNFINISHED_SUFFIX}");
        File::create(self.dir.join(&unfinished))?.set_len(len)?;
        self.rename(&unfinished, name)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn WalFile>> {
        let path = self.dir.join(name);
        let file = File::options().read(true).write(true).open(path)?;
        Ok(Arc::new(UnsyncedFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))
    }

    fn latency(&self) -> Duration {
        Duration::ZERO
    }
}

struct UnsyncedFile(File);

impl WalFile for UnsyncedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        self.0.read_exact_at(buf, offset)
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn sync(&self) -> io::Result<()> {
        Ok(())
    }
}
