//! The WAL's file system abstraction, a single directory of files, and its implementation on real
//! files.

use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use super::direct_io::{DirectFile, SharedBuffer};

/// A directory of WAL files. A crash may lose any part of the data that has not been fsynced.
pub trait WalDisk: Send + Sync + 'static {
    /// Returns the names of all files, sorted.
    fn list(&self) -> io::Result<Vec<String>>;

    /// Creates a file of `len` zero bytes. The blocks are written, not just reserved, so that a
    /// later fsync of data in the file changes no metadata. The file and its directory entry are
    /// durable on return.
    fn create(&self, name: &str, len: u64) -> io::Result<()>;

    fn open(&self, name: &str) -> io::Result<Arc<dyn WalFile>>;

    /// Renames a file atomically. The rename is durable on return.
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;

    /// Removes a file. The removal is durable on return.
    fn remove(&self, name: &str) -> io::Result<()>;

    /// Returns the extra simulated time that an fsync takes; zero for real disks. The writer polls
    /// this while it waits, so the value may change.
    fn latency(&self) -> Duration;
}

/// An open WAL file.
pub trait WalFile: Send + Sync + 'static {
    /// Returns the length in bytes.
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        Ok(self.len()? == 0)
    }

    /// Fills `buf` with the data at `offset`. Fails if the file is too short.
    fn read_at(&self, offset: u64, buf: &mut [u8]) -> io::Result<()>;

    /// Writes all of `data` at `offset`. The rest of the last 4 KiB block may be zeroed, which is
    /// harmless because a WAL is written sequentially.
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;

    /// Makes the written data durable. After an error it is unknown which data is durable, so the
    /// call must not be retried.
    fn sync(&self) -> io::Result<()>;
}

/// A [`WalDisk`] in a directory of the host's file system.
pub struct FsDisk {
    dir: PathBuf,
    buffer: SharedBuffer,
}

impl FsDisk {
    /// Opens `dir`, and creates it durably if it is missing.
    pub fn open(dir: &Path) -> io::Result<Self> {
        create_dir_durably(dir)?;
        Ok(Self {
            dir: dir.to_owned(),
            buffer: SharedBuffer::default(),
        })
    }
}

pub(super) const UNFINISHED_SUFFIX: &str = ".unfinished";

/// Returns the sorted names of the files in `dir`, and deletes those whose creation was interrupted.
pub(super) fn list_finished_files(dir: &Path) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().into_string() else {
            continue;
        };
        if name.ends_with(UNFINISHED_SUFFIX) {
            std::fs::remove_file(entry.path())?;
        } else {
            names.push(name);
        }
    }
    names.sort_unstable();
    Ok(names)
}

impl WalDisk for FsDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        list_finished_files(&self.dir)
    }

    fn create(&self, name: &str, len: u64) -> io::Result<()> {
        let unfinished = self.dir.join(format!("{name}{UNFINISHED_SUFFIX}"));
        if let Err(error) = fill_with_zeros(&unfinished, len) {
            // Remove the partial file: on a full disk, other writers need the space.
            drop(std::fs::remove_file(&unfinished));
            return Err(error);
        }
        std::fs::rename(&unfinished, self.dir.join(name))?;
        sync_dir(&self.dir)
    }

    fn open(&self, name: &str) -> io::Result<Arc<dyn WalFile>> {
        let path = self.dir.join(name);
        if let Some(file) = DirectFile::open(&path, &self.buffer)? {
            return Ok(Arc::new(file));
        }
        let file = std::fs::File::options().read(true).write(true).open(path)?;
        Ok(Arc::new(BufferedFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        std::fs::rename(self.dir.join(from), self.dir.join(to))?;
        sync_dir(&self.dir)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        std::fs::remove_file(self.dir.join(name))?;
        sync_dir(&self.dir)
    }

    fn latency(&self) -> Duration {
        Duration::ZERO
    }
}

fn fill_with_zeros(path: &Path, len: u64) -> io::Result<()> {
    let file = std::fs::File::create(path)?;
    if super::direct_io::fill_with_zeros(path, len)? {
        return file.sync_all();
    }
    let zeros = vec![0; 1 << 20];
    let mut offset = 0;
    while offset < len {
        let n = (len - offset).min(zeros.len() as u64);
        file.write_all_at(&zeros[..n as usize], offset)?;
        offset += n;
    }
    file.sync_all()
}

/// A file that is written through the page cache.
struct BufferedFile(std::fs::File);

impl WalFile for BufferedFile {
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
        self.0.sync_data()
    }
}

/// Fsyncs a directory, which makes its entries durable.
pub(crate) fn sync_dir(dir: &Path) -> io::Result<()> {
    std::fs::File::open(dir)?.sync_all()
}

/// Creates a directory and any missing parents, and makes their directory entries durable.
///
/// An existing directory may have been created just before a crash, so its entry is fsynced too, if
/// the parent is readable.
pub(crate) fn create_dir_durably(dir: &Path) -> io::Result<()> {
    create_dir_with_sync(dir, &mut sync_dir)
}

fn create_dir_with_sync(
    dir: &Path,
    sync: &mut dyn FnMut(&Path) -> io::Result<()>,
) -> io::Result<()> {
    let parent = dir
        .parent()
        .filter(|p| !p.as_os_str().is_empty())
        .unwrap_or(Path::new("."));
    if dir.is_dir() {
        return match sync(parent) {
            Err(e) if e.kind() == io::ErrorKind::PermissionDenied => Ok(()),
            other => other,
        };
    }
    create_dir_with_sync(parent, sync)?;
    // As in etcd, only the owner can read a member's data.
    match std::fs::DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
        _ => {}
    }
    sync(parent)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates `dir` and returns whether it would survive a power loss, which loses every entry
    /// whose parent was not fsynced after the entry was created.
    fn survives_power_loss(dir: &Path, root: &Path) -> bool {
        let mut durable = vec![root.to_owned()];
        let mut sync = |synced: &Path| {
            durable.extend(
                std::fs::read_dir(synced)?
                    .map(|entry| entry.map(|entry| entry.path()))
                    .collect::<io::Result<Vec<_>>>()?,
            );
            Ok(())
        };
        create_dir_with_sync(dir, &mut sync).unwrap();
        dir.ancestors()
            .take_while(|ancestor| *ancestor != root)
            .all(|ancestor| durable.iter().any(|name| name == ancestor))
    }

    #[test]
    fn created_directory_survives_power_loss() {
        let root = tempfile::tempdir().unwrap();
        assert!(
            survives_power_loss(&root.path().join("a/b/c"), root.path()),
            "three new directories"
        );
        // Another process created the directory and crashed before the fsync. The next caller
        // cannot detect that.
        let existing = root.path().join("made");
        std::fs::create_dir(&existing).unwrap();
        assert!(
            survives_power_loss(&existing, root.path()),
            "an existing directory"
        );
    }

    #[test]
    fn create_dir_tolerates_unreadable_parent_but_not_io_errors() {
        let root = tempfile::tempdir().unwrap();
        let create_failing = |kind: io::ErrorKind, dir: &Path| {
            create_dir_with_sync(dir, &mut |_| Err(kind.into())).map_err(|e| e.kind())
        };
        assert_eq!(
            create_failing(io::ErrorKind::PermissionDenied, root.path()),
            Ok(())
        );
        assert_eq!(
            create_failing(io::ErrorKind::Other, root.path()),
            Err(io::ErrorKind::Other)
        );
    }
}
