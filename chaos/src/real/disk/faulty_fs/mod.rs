//! An in-memory FUSE file system that injects disk faults, served by the harness process.
//!
//! It tracks two versions of everything: the current content and the durable content. `fsync` of a
//! file makes its data durable, and `fsync` of a directory makes its entries durable, which is
//! exactly what POSIX guarantees. A power loss reverts everything to the durable version.
//!
//! The file system can also fail `fsync`, acknowledge `fsync` without persisting, run out of space,
//! be slow, or stall. The harness enables each fault separately, and a counter records how often
//! the fault was triggered.

mod deleted;
mod fuse;
mod inodes;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use fuser::{BackgroundSession, FopenFlags, MountOption, SessionACL};
use inodes::InodeTable;
use kontiki_experiment::fault::Unsynced;
use parking_lot::{Condvar, Mutex};

use crate::plan::PlanRng;

/// Number of threads that serve FUSE requests. One thread sleeping in a slow `fsync` must not block
/// other requests.
const WORKER_THREADS: usize = 8;

/// The disk faults that are currently enabled.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DiskFaults {
    /// `fsync` fails with EIO and discards the unsynced data, as Linux does.
    pub(crate) fsync_eio: bool,
    /// `fsync` reports success but persists nothing.
    pub(crate) lying_fsync: bool,
    /// Writes that grow a file fail with ENOSPC.
    pub(crate) full: bool,
    /// Every `fsync` takes this much longer.
    pub(crate) fsync_delay: Duration,
    /// Writes and `fsync` block until this is cleared.
    pub(crate) stall: bool,
    /// With `stall`, looking up and listing files blocks too, as on a hard NFS mount.
    pub(crate) stall_lookups: bool,
    /// Every write takes this much longer.
    pub(crate) write_delay: Duration,
}

/// How often each fault was triggered.
#[derive(Debug, Default)]
pub(crate) struct FaultCounters {
    /// `fsync` calls that failed.
    pub(crate) fsync_eio: AtomicU64,
    /// `fsync` calls that reported success without persisting anything.
    pub(crate) lying_fsync: AtomicU64,
    /// Writes that failed with ENOSPC.
    pub(crate) full: AtomicU64,
    /// Writes and `fsync` calls that were delayed.
    pub(crate) slow: AtomicU64,
    /// Requests that blocked in a stall.
    pub(crate) stalled: AtomicU64,
}

/// The state shared by the file system's threads.
pub(super) struct Shared {
    inodes: Arc<Mutex<InodeTable>>,
    faults: Mutex<DiskFaults>,
    /// Wakes stalled requests when the faults change.
    faults_changed: Condvar,
    counters: FaultCounters,
}

/// A mounted fault-injecting file system.
pub(crate) struct FaultyFs {
    shared: Arc<Shared>,
    mount_point: PathBuf,
    session: Mutex<Option<BackgroundSession>>,
}

impl FaultyFs {
    /// Mounts an empty file system.
    ///
    /// # Errors
    /// Fails if `/dev/fuse` is missing or not accessible.
    pub(crate) fn mount(mount_point: &Path) -> std::io::Result<Self> {
        let inodes = Arc::new(Mutex::new(InodeTable::new()));
        Self::mount_inodes(mount_point, inodes, FopenFlags::FOPEN_DIRECT_IO)
    }

    /// Like [`Self::mount`], but reads go through the page cache, which etcd's `mmap` needs. They
    /// then see neither a stall nor a power loss.
    pub(crate) fn mount_cached(mount_point: &Path) -> std::io::Result<Self> {
        let inodes = Arc::new(Mutex::new(InodeTable::new()));
        Self::mount_inodes(mount_point, inodes, FopenFlags::empty())
    }

    /// Mounts the same files again, with faults of their own, like another client of a file server.
    ///
    /// # Errors
    /// Fails if `/dev/fuse` is missing or not accessible.
    pub(crate) fn mount_again(&self, mount_point: &Path) -> std::io::Result<Self> {
        Self::mount_inodes(
            mount_point,
            self.shared.inodes.clone(),
            FopenFlags::FOPEN_DIRECT_IO,
        )
    }

    fn mount_inodes(
        mount_point: &Path,
        inodes: Arc<Mutex<InodeTable>>,
        open_flags: FopenFlags,
    ) -> std::io::Result<Self> {
        std::fs::create_dir_all(mount_point)?;
        let faults = Mutex::new(DiskFaults::default());
        let shared = Arc::new(Shared {
            inodes,
            faults,
            faults_changed: Condvar::new(),
            counters: FaultCounters::default(),
        });
        let mut config = fuser::Config::default();
        config.mount_options = vec![
            MountOption::FSName("kontiki-chaos".into()),
            MountOption::NoAtime,
        ];
        config.acl = SessionACL::All;
        config.n_threads = Some(WORKER_THREADS);
        let session = fuser::spawn_mount(
            fuse::FuseHandler {
                shared: shared.clone(),
                open_flags,
            },
            mount_point,
            &config,
        )?;
        Ok(Self {
            shared,
            mount_point: mount_point.to_path_buf(),
            session: Mutex::new(Some(session)),
        })
    }

    /// Returns the mount point.
    pub(crate) fn path(&self) -> &Path {
        &self.mount_point
    }

    /// Enables or disables faults.
    pub(crate) fn update_faults(&self, update: impl FnOnce(&mut DiskFaults)) {
        update(&mut self.shared.faults.lock());
        self.shared.faults_changed.notify_all();
    }

    pub(crate) fn counters(&self) -> &FaultCounters {
        &self.shared.counters
    }

    /// Simulates a power loss by reverting to the durable state. The processes that use the file
    /// system must be stopped or have exited.
    ///
    /// Returns the number of bytes lost and the number of unsynced bytes that survived.
    pub(crate) fn lose_power(&self, unsynced: Unsynced, rng: &mut PlanRng) -> (u64, u64) {
        self.shared.inodes.lock().lose_power(unsynced, rng)
    }

    /// Unmounts the file system, discards its content and removes the mount point.
    ///
    /// # Errors
    /// Fails if the file system is still in use.
    pub(crate) fn unmount(&self) -> std::io::Result<()> {
        self.update_faults(|s| *s = DiskFaults::default());
        let Some(session) = self.session.lock().take() else {
            return Ok(());
        };
        drop(session);
        // Copies of the mount in other mount namespaces keep the session's threads running.
        // Removing the mount point detaches them.
        std::fs::remove_dir(&self.mount_point)
    }
}

impl Shared {
    fn wait_while_stalled(&self) {
        let mut faults = self.faults.lock();
        if faults.stall {
            self.counters.stalled.fetch_add(1, Ordering::Relaxed);
            self.faults_changed.wait_while(&mut faults, |s| s.stall);
        }
    }

    fn wait_while_lookups_stall(&self) {
        if self.active_faults().stall_lookups {
            self.wait_while_stalled();
        }
    }

    fn active_faults(&self) -> DiskFaults {
        *self.faults.lock()
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::process::{Command, Stdio};

    use super::*;

    /// Mounts a file system, or returns `None` if FUSE is not available.
    fn mounted() -> Option<(tempfile::TempDir, FaultyFs)> {
        let dir = tempfile::tempdir().unwrap();
        let fs = FaultyFs::mount(&dir.path().join("mnt"));
        let fs = fs
            .inspect_err(|error| {
                kontiki_skip::skip(format_args!("cannot mount a FUSE file system: {error}"))
            })
            .ok()?;
        Some((dir, fs))
    }

    fn sync_dir(path: &Path) {
        std::fs::File::open(path).unwrap().sync_all().unwrap();
    }

    #[test]
    fn power_loss_keeps_only_synced_data() {
        let Some((_dir, fs)) = mounted() else { return };
        let root = fs.path().to_path_buf();
        std::fs::create_dir(root.join("d")).unwrap();
        sync_dir(&root);
        let mut file = std::fs::File::create(root.join("d/f")).unwrap();
        file.write_all(b"synced").unwrap();
        file.sync_all().unwrap();
        sync_dir(&root.join("d"));
        file.write_all(b" and not").unwrap();
        std::fs::write(root.join("d/nameless"), b"x").unwrap();
        // The file's data is synced, but its directory entry is not.
        std::fs::File::open(root.join("d/nameless"))
            .unwrap()
            .sync_all()
            .unwrap();
        drop(file);
        let (lost, kept) = fs.lose_power(Unsynced::Drop, &mut PlanRng::new(1, "t"));
        assert_eq!((lost, kept), (8, 0));
        let mut text = String::new();
        std::fs::File::open(root.join("d/f"))
            .unwrap()
            .read_to_string(&mut text)
            .unwrap();
        assert_eq!(text, "synced");
        assert!(!root.join("d/nameless").exists());
        fs.unmount().unwrap();
    }

    #[test]
    fn fsync_eio_lying_fsync_and_disk_full_are_injected() {
        let Some((_dir, fs)) = mounted() else { return };
        let path = fs.path().join("f");
        let mut file = std::fs::File::create(&path).unwrap();
        sync_dir(fs.path());
        fs.update_faults(|s| s.fsync_eio = true);
        file.write_all(b"a").unwrap();
        assert_eq!(file.sync_all().unwrap_err().raw_os_error(), Some(5), "EIO");
        fs.update_faults(|s| {
            *s = DiskFaults {
                lying_fsync: true,
                ..DiskFaults::default()
            }
        });
        file.write_all(b"b").unwrap();
        file.sync_all().unwrap();
        fs.lose_power(Unsynced::Drop, &mut PlanRng::new(1, "t"));
        assert_eq!(std::fs::read(&path).unwrap(), b"");
        fs.update_faults(|s| {
            *s = DiskFaults {
                full: true,
                ..DiskFaults::default()
            }
        });
        assert_eq!(
            file.write_all(b"c").unwrap_err().kind(),
            std::io::ErrorKind::StorageFull
        );
        let counters = fs.counters();
        let triggered = [&counters.fsync_eio, &counters.lying_fsync, &counters.full]
            .map(|c| c.load(Ordering::Relaxed) > 0);
        assert_eq!(triggered, [true; 3]);
        drop(file);
        fs.unmount().unwrap();
    }

    #[test]
    fn unmount_detaches_copies_in_other_mount_namespaces() {
        if !kontiki_skip::have_root() {
            return;
        }
        let Some((_dir, fs)) = mounted() else { return };
        let mut other = Command::new("unshare")
            .args(["--mount", "sh", "-c", "echo; exec cat"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        other.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let has_copy = || {
            let mounts = std::fs::read_to_string(format!("/proc/{}/mounts", other.id())).unwrap();
            mounts.contains(fs.path().to_str().unwrap())
        };
        assert!(has_copy());
        fs.unmount().unwrap();
        assert!(!has_copy());
        other.wait().unwrap();
    }

    #[test]
    fn renames_are_as_durable_as_their_directory() {
        let Some((_dir, fs)) = mounted() else { return };
        let root = fs.path().to_path_buf();
        std::fs::write(root.join("old"), b"1").unwrap();
        std::fs::File::open(root.join("old"))
            .unwrap()
            .sync_all()
            .unwrap();
        sync_dir(&root);
        std::fs::rename(root.join("old"), root.join("new")).unwrap();
        fs.lose_power(Unsynced::Drop, &mut PlanRng::new(1, "t"));
        assert!(root.join("old").exists() && !root.join("new").exists());
        std::fs::rename(root.join("old"), root.join("new")).unwrap();
        sync_dir(&root);
        fs.lose_power(Unsynced::Drop, &mut PlanRng::new(1, "t"));
        assert!(!root.join("old").exists() && root.join("new").exists());
        fs.unmount().unwrap();
    }
}
