//! The storage under a server's data directory: a plain directory, an ext4 image that can lose
//! power, or the fault-injecting FUSE file system.
//!
//! - `faulty_fs`: the FUSE file system that injects disk faults.
//! - `filler`: keeps a file system full.

pub(crate) mod faulty_fs;
pub(crate) mod filler;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use faulty_fs::FaultyFs;
use kontiki_experiment::fault::Unsynced;
use kontiki_local::host::tool::{self, ToolError};

use super::system::native;
use super::system::run_scope::RunScope;
use crate::plan::{self, PlanRng};

/// The size of an ext4 image. The file is sparse, so unused space takes no disk space.
const IMAGE_BYTES: u64 = 4 << 30;

/// The name of the sentinel file that must survive a power loss.
const SYNCED_SENTINEL: &str = "sentinel-synced";

/// A mounted disk.
#[derive(Clone)]
pub(crate) enum Disk {
    /// A directory on the host's disk.
    Plain { path: PathBuf },
    /// An ext4 image, loop-mounted.
    Ext4 {
        /// The mount point.
        path: PathBuf,
        image: PathBuf,
        /// The helper binary that shuts the file system down.
        fsdown: PathBuf,
    },
    /// The fault-injecting FUSE file system.
    Fuse(Arc<FaultyFs>),
}

/// Two files that prove a power loss: one that was fsynced and one that was not.
#[derive(Clone, Debug)]
pub(crate) struct Sentinels {
    synced: PathBuf,
    unsynced: PathBuf,
}

impl Disk {
    /// Creates and mounts the disk of one server.
    ///
    /// # Errors
    /// Fails if this kind of disk cannot be created on this machine.
    pub(crate) fn create(
        scope: &RunScope,
        name: &str,
        kind: plan::Disk,
    ) -> Result<Self, ToolError> {
        Self::create_at(scope, name, kind, scope.dir.join(format!("disk-{name}")))
    }

    /// Like [`Self::create`], at a given mount point within the run's directory.
    pub(crate) fn create_at(
        scope: &RunScope,
        name: &str,
        kind: plan::Disk,
        mount_point: PathBuf,
    ) -> Result<Self, ToolError> {
        tool::with_path(&mount_point, std::fs::create_dir_all(&mount_point))?;
        match kind {
            plan::Disk::Auto | plan::Disk::Plain => Ok(Self::Plain { path: mount_point }),
            plan::Disk::Fuse => {
                let disk = Self::Fuse(Arc::new(tool::with_path(
                    &mount_point,
                    FaultyFs::mount(&mount_point),
                )?));
                disk.write_synced_sentinel()?;
                Ok(disk)
            }
            plan::Disk::Ext4 => {
                let fsdown = scope.dir.join("fsdown");
                if !fsdown.exists() {
                    native::build_fsdown(&scope.dir)?;
                }
                let image = scope.dir.join(format!("{name}.img"));
                let file = tool::with_path(&image, std::fs::File::create(&image))?;
                tool::with_path(&image, file.set_len(IMAGE_BYTES))?;
                let path = image.display().to_string();
                // Initialize inode tables lazily. Otherwise creating the image takes seconds.
                let options = "lazy_itable_init=1,lazy_journal_init=1,nodiscard";
                tool::run(&["mkfs.ext4", "-q", "-F", "-m", "0", "-E", options, &path])?;
                let disk = Self::Ext4 {
                    path: mount_point,
                    image,
                    fsdown,
                };
                disk.mount()?;
                disk.write_synced_sentinel()?;
                Ok(disk)
            }
        }
    }

    /// Returns the mount point.
    pub(crate) fn path(&self) -> &Path {
        match self {
            Self::Plain { path: mount_point }
            | Self::Ext4 {
                path: mount_point, ..
            } => mount_point,
            Self::Fuse(fs) => fs.path(),
        }
    }

    /// Returns the FUSE file system, or `None` for other kinds of disk.
    pub(crate) fn faulty_fs(&self) -> Option<&Arc<FaultyFs>> {
        if let Self::Fuse(fs) = self {
            Some(fs)
        } else {
            None
        }
    }

    pub(crate) fn can_lose_power(&self) -> bool {
        !matches!(self, Self::Plain { .. })
    }

    fn mount(&self) -> Result<(), ToolError> {
        let Self::Ext4 {
            path: mount_point,
            image,
            ..
        } = self
        else {
            return Ok(());
        };
        let image = image.display().to_string();
        let mount_point = mount_point.display().to_string();
        tool::run(&["mount", "-o", "loop,noatime", &image, &mount_point]).map(drop)
    }

    /// Writes the sentinel that must survive a power loss.
    ///
    /// It is written long before the power loss, because an fsync just before it would also persist
    /// the data of other files.
    ///
    /// # Errors
    /// Fails if the write or the fsync fails.
    pub(crate) fn write_synced_sentinel(&self) -> Result<(), ToolError> {
        let path = self.path().join(SYNCED_SENTINEL);
        let mut file = tool::with_path(&path, std::fs::File::create(&path))?;
        tool::with_path(
            &path,
            file.write_all(b"synced").and_then(|()| file.sync_all()),
        )?;
        tool::with_path(
            &path,
            std::fs::File::open(self.path()).and_then(|d| d.sync_all()),
        )
    }

    /// Writes the sentinel that must be lost. Call this just before the power loss.
    ///
    /// # Errors
    /// Fails if the write fails.
    pub(crate) fn write_unsynced_sentinel(&self, suffix: &str) -> Result<Sentinels, ToolError> {
        let synced = self.path().join(SYNCED_SENTINEL);
        let unsynced = self.path().join(format!("sentinel-{suffix}"));
        tool::with_path(&unsynced, std::fs::write(&unsynced, b"not synced"))?;
        Ok(Sentinels { synced, unsynced })
    }

    /// Cuts the power: no data that is not yet durable reaches the disk from now on. The processes
    /// that use the disk must be stopped.
    ///
    /// # Errors
    /// Fails if the disk cannot simulate a power loss.
    pub(crate) fn shut_down(&self) -> Result<(), ToolError> {
        match self {
            Self::Ext4 {
                path: mount_point,
                fsdown,
                ..
            } => tool::run(&[
                &fsdown.display().to_string(),
                &mount_point.display().to_string(),
            ])
            .map(drop),
            Self::Fuse(_) => Ok(()),
            Self::Plain { path: mount_point } => tool::with_path(
                mount_point,
                Err(std::io::Error::other(
                    "a plain directory cannot simulate a power loss",
                )),
            ),
        }
    }

    /// Restores the power, leaving the disk as a machine would find it at boot. The processes that
    /// used the disk must have exited.
    ///
    /// Returns the number of bytes lost and the number of unsynced bytes kept, if they are known.
    ///
    /// # Errors
    /// Fails if the disk cannot be remounted.
    pub(crate) fn power_on(
        &self,
        unsynced: Unsynced,
        rng: &mut PlanRng,
    ) -> Result<Option<(u64, u64)>, ToolError> {
        match self {
            Self::Plain { .. } => Ok(None),
            Self::Fuse(fs) => Ok(Some(fs.lose_power(unsynced, rng))),
            Self::Ext4 {
                path: mount_point, ..
            } => {
                tool::run(&["umount", &mount_point.display().to_string()])?;
                // Real nodes have copies of the mount, which would keep the dead file system
                // alive. Removing the mount point detaches them.
                let recreated = std::fs::remove_dir(mount_point)
                    .and_then(|()| std::fs::create_dir(mount_point));
                tool::with_path(mount_point, recreated)?;
                self.mount()?;
                Ok(None)
            }
        }
    }

    /// Removes everything on the disk except the synced sentinel and `lost+found`.
    ///
    /// # Errors
    /// Fails if an entry cannot be removed.
    pub(crate) fn wipe(&self) -> Result<(), ToolError> {
        let path = self.path();
        for entry in tool::with_path(path, std::fs::read_dir(path))?.flatten() {
            let child = entry.path();
            if entry.file_name() == SYNCED_SENTINEL || entry.file_name() == "lost+found" {
                continue;
            }
            let is_directory = entry.file_type().is_ok_and(|t| t.is_dir());
            tool::with_path(
                &child,
                if is_directory {
                    std::fs::remove_dir_all(&child)
                } else {
                    std::fs::remove_file(&child)
                },
            )?;
        }
        Ok(())
    }

    /// Measures how long a small write and its fsync take.
    ///
    /// Returns `None` if they take longer than `max_wait`. A thread then stays blocked until they
    /// finish.
    ///
    /// # Errors
    /// Fails if the write or the fsync fails.
    pub(crate) async fn probe(
        &self,
        env: &dyn kontiki_base::env::Env,
        max_wait: Duration,
    ) -> std::io::Result<Option<Duration>> {
        static NUMBER: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
        let path = self
            .path()
            .join(format!("probe-{}", NUMBER.fetch_add(1, Ordering::Relaxed)));
        let start = env.now_mono();
        let done = Arc::new(AtomicBool::new(false));
        let write = move || {
            let mut file = std::fs::File::create(&path)?;
            let outcome = file.write_all(b"probe").and_then(|()| file.sync_all());
            let _ = std::fs::remove_file(&path);
            done.store(true, Ordering::Relaxed);
            outcome
        };
        match tokio::time::timeout(max_wait, tokio::task::spawn_blocking(write)).await {
            Ok(joined) => joined
                .map_err(std::io::Error::other)?
                .map(|()| Some(env.now_mono().since(start))),
            Err(_) => Ok(None),
        }
    }
}

/// How the sentinels show that a power loss did not go as intended.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SentinelError {
    #[error("the unsynced sentinel survived, so the power loss did not take effect")]
    UnsyncedSurvived,
    #[error("the synced sentinel was lost, so the disk lost more than a power loss would")]
    SyncedLost,
}

impl Sentinels {
    /// Verifies that the power loss happened: the synced sentinel exists and the unsynced one does
    /// not.
    ///
    /// # Errors
    /// Fails if a sentinel is in the wrong state.
    pub(crate) fn verify(&self) -> Result<String, SentinelError> {
        let synced = std::fs::read(&self.synced).ok();
        let unsynced =
            self.unsynced.exists() && std::fs::read(&self.unsynced).is_ok_and(|b| !b.is_empty());
        let _ = std::fs::remove_file(&self.unsynced);
        match (synced.as_deref(), unsynced) {
            (Some(b"synced"), false) => {
                Ok("the synced sentinel survived and the unsynced one was lost".into())
            }
            (Some(b"synced"), true) => Err(SentinelError::UnsyncedSurvived),
            _ => Err(SentinelError::SyncedLost),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ext4_image_keeps_only_synced_data_after_power_loss() {
        if !kontiki_skip::have_root()
            || !kontiki_skip::have("mkfs.ext4")
            || !kontiki_skip::have("cc")
        {
            return;
        }
        let scope = RunScope::new(u64::from(std::process::id()).wrapping_mul(0x5bd1)).unwrap();
        let outcome = Disk::create(&scope, "t", plan::Disk::Ext4).and_then(|disk| {
            let sentinel = disk.write_unsynced_sentinel("t")?;
            disk.shut_down()?;
            disk.power_on(Unsynced::Drop, &mut PlanRng::new(1, "t"))?;
            Ok(sentinel.verify())
        });
        scope.remove(false).unwrap();
        match outcome {
            Ok(proof) => assert!(proof.is_ok(), "{proof:?}"),
            // Containers often have no loop devices.
            Err(e) => assert!(e.to_string().contains("loop"), "{e}"),
        }
    }

    #[test]
    fn plain_directory_cannot_lose_power_but_can_be_wiped() {
        let scope = RunScope::new(u64::from(std::process::id()).wrapping_mul(0x1f35)).unwrap();
        let disk = Disk::create(&scope, "t", plan::Disk::Plain).unwrap();
        assert!(!disk.can_lose_power() && disk.shut_down().is_err());
        std::fs::create_dir_all(disk.path().join("a/b")).unwrap();
        std::fs::write(disk.path().join("f"), b"x").unwrap();
        disk.wipe().unwrap();
        assert_eq!(std::fs::read_dir(disk.path()).unwrap().count(), 0);
        scope.remove(false).unwrap();
    }
}
