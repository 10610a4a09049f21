//! The directories of the host over which every node mounts its own, because programs expect them
//! at fixed paths.
//!
//! They must exist on the host. Those that a testbed created are removed with the last node, unless
//! something else uses them. Removing them earlier would detach the mounts of other clusters'
//! nodes, so each node holds a shared lock on [`CACHE_DIR`].

use std::fs::{File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use kontiki_cluster::host::file_lock;

/// The cache of containerd's CNI library.
pub(super) const CACHE_DIR: &str = "/var/lib/cni";
pub(crate) const KUBELET_DIR: &str = "/var/lib/kubelet";
pub(super) const CNI_CONF_DIR: &str = "/etc/cni/net.d";
pub(super) const CNI_BIN_DIR: &str = "/opt/cni/bin";
/// The other directories, each after its parent.
const OTHER_DIRS: [&str; 6] = [
    KUBELET_DIR,
    "/etc/cni",
    CNI_CONF_DIR,
    "/opt",
    "/opt/cni",
    CNI_BIN_DIR,
];
/// The file that marks one of [`OTHER_DIRS`] as created by a testbed.
const MARKER: &str = ".kontiki-up";

fn create_marked(dir: &Path) -> io::Result<()> {
    match std::fs::create_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.and_then(|()| std::fs::write(dir.join(MARKER), "")),
    }
}

fn remove_marked(dir: &Path) -> io::Result<()> {
    match std::fs::remove_file(dir.join(MARKER)) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.and_then(|()| remove_if_unused(dir)),
    }
}

/// Another process can remove [`CACHE_DIR`] between an open and a lock, and a third can create it
/// again. The lock then protects nothing.
fn is_current(locked: &File) -> bool {
    let both = std::fs::metadata(CACHE_DIR)
        .ok()
        .zip(locked.metadata().ok());
    both.is_some_and(|(current, locked)| current.ino() == locked.ino())
}

/// Creates the directories and takes the shared lock. The lock is held while the file is open, in
/// this process or in a child that inherited it.
pub(super) fn acquire() -> io::Result<File> {
    loop {
        std::fs::create_dir_all(CACHE_DIR)?;
        let file = match File::open(CACHE_DIR) {
            // Another process has just removed it.
            Err(e) if e.kind() == io::ErrorKind::NotFound => continue,
            file => file?,
        };
        file_lock::wait_for(|| file.try_lock_shared())?;
        if is_current(&file) {
            OTHER_DIRS
                .iter()
                .try_for_each(|dir| create_marked(dir.as_ref()))?;
            return Ok(file);
        }
    }
}

/// Removes the directories unless they are locked. Succeeds if they do not exist.
pub(super) fn release() -> io::Result<()> {
    match File::open(CACHE_DIR) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(()),
        file => release_opened(&file?),
    }
}

pub(super) fn release_opened(file: &File) -> io::Result<()> {
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(()),
        Err(TryLockError::Error(e)) => return Err(e),
        Ok(()) if !is_current(file) => return Ok(()),
        Ok(()) => {}
    }
    OTHER_DIRS
        .iter()
        .rev()
        .try_for_each(|dir| remove_marked(dir.as_ref()))?;
    remove_if_unused(CACHE_DIR.as_ref())
}

fn remove_if_unused(dir: &Path) -> io::Result<()> {
    match std::fs::remove_dir(dir) {
        // Leave the directory if other software uses it.
        Err(e)
            if matches!(
                e.kind(),
                io::ErrorKind::DirectoryNotEmpty
                    | io::ErrorKind::ResourceBusy
                    | io::ErrorKind::NotFound
            ) =>
        {
            Ok(())
        }
        other => other,
    }
}
