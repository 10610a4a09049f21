//! Keeps backups off the disk that lies under a share which is not mounted.
//!
//! Three things show that a share is missing: the directory does not exist, `/etc/fstab` has a mount
//! point above it that is not mounted, or it is no longer on the mount where this server has seen it.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_node::host::mountinfo;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::host::files::write_private;

/// The file in a server's data directory that holds its [`KnownMount`].
const RECORD_FILE: &str = "backup-mount.json";
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Where a backup directory was last seen.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct KnownMount {
    dir: PathBuf,
    mount_point: PathBuf,
}

/// Resolves the symbolic links in the part of `dir` that exists.
fn resolve(dir: &Path) -> Result<PathBuf> {
    let dir = std::path::absolute(dir)?;
    let resolved = dir.ancestors().find_map(|ancestor| {
        let mut path = ancestor.canonicalize().ok()?;
        path.extend(dir.strip_prefix(ancestor).ok()?);
        Some(path)
    });
    Ok(resolved.unwrap_or(dir))
}

/// Returns the mount points in the text of an fstab.
fn configured_mount_points(fstab: &str) -> impl Iterator<Item = PathBuf> {
    let entries = fstab
        .lines()
        .filter(|line| !line.trim_start().starts_with('#'));
    let fields = entries.filter_map(|line| line.split_whitespace().nth(1));
    fields.map(|field| PathBuf::from(field.replace("\\040", " ")))
}

/// Returns the mount that `dir` is on. Fails if `/etc/fstab` puts it on another one.
fn current_mount(dir: &Path) -> Result<KnownMount> {
    let fstab = match std::fs::read("/etc/fstab") {
        Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
        read => read.context("cannot read /etc/fstab")?,
    };
    let given = std::path::absolute(dir)?;
    let dir = resolve(dir)?;
    let mounts = mountinfo::read().context("cannot read the mount table")?;
    let mounted = mounts.into_iter().map(|mount| mount.mount_point);
    let mounted = mounted.filter(|point| dir.starts_with(point));
    let mount_point = mounted.max().unwrap_or_else(|| "/".into());
    for configured in configured_mount_points(&String::from_utf8_lossy(&fstab)) {
        if given.starts_with(&configured) || dir.starts_with(&configured) {
            let configured = resolve(&configured)?;
            ensure!(
                mount_point.starts_with(&configured) || !dir.starts_with(&configured),
                "{} is in /etc/fstab, but is not mounted",
                configured.display()
            );
        }
    }
    Ok(KnownMount { dir, mount_point })
}

/// Fails if `/etc/fstab` puts `dir` on a file system that is not mounted.
pub(super) fn ensure_mounted(dir: &Path) -> Result<()> {
    current_mount(dir).map(drop)
}

/// A directory in `--backup-to`. Its methods block for as long as the share hangs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupDir {
    dir: PathBuf,
    record_file: PathBuf,
}

/// Whether a [`BackupDir`] can be used.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum DirState {
    Unknown,
    Mounted,
    /// Holds the cause.
    Missing(String),
}

impl BackupDir {
    pub(crate) fn new(dir: &Path, data_dir: &Path) -> Self {
        Self {
            dir: dir.to_owned(),
            record_file: data_dir.join(RECORD_FILE),
        }
    }

    /// Fails if the directory's share is not mounted. Returns its mount if that is not on record.
    fn find_new_mount(&self) -> Result<Option<KnownMount>> {
        let current = current_mount(&self.dir)?;
        let record = match std::fs::read(&self.record_file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Some(current)),
            read => read.map_err(anyhow::Error::from),
        };
        let file = self.record_file.display();
        let known: KnownMount = record
            .and_then(|json| Ok(serde_json::from_slice(&json)?))
            .with_context(|| format!("cannot read {file}"))?;
        ensure!(
            known.dir != current.dir || current.mount_point.starts_with(&known.mount_point),
            "{} is not mounted (if it is gone for good, delete {file})",
            known.mount_point.display()
        );
        Ok((known != current).then_some(current))
    }

    fn record(&self, mount: Option<KnownMount>) -> Result<()> {
        mount.map_or(Ok(()), |mount| {
            write_private(&self.record_file, &serde_json::to_string(&mount)?)
        })
    }

    /// Fails if the directory's share is not mounted.
    pub(super) fn check(&self) -> Result<()> {
        self.find_new_mount().map(drop)
    }

    /// Creates the directory, and records its mount. Only an installation may do the former: a
    /// server cannot tell a new directory from one whose share is missing.
    pub fn create(&self) -> Result<()> {
        let mount = self.find_new_mount()?;
        std::fs::create_dir_all(&self.dir)
            .with_context(|| format!("cannot create {}", self.dir.display()))?;
        self.record(mount)
    }

    fn verify(&self) -> Result<()> {
        // This also triggers an automount. The backups report any other error themselves.
        let is_absent =
            std::fs::read_dir(&self.dir).is_err_and(|e| e.kind() == ErrorKind::NotFound);
        let mount = self.find_new_mount()?;
        if is_absent {
            bail!("the directory does not exist: mount its share, or create it");
        }
        // A server with a full disk needs its backups most.
        if let Err(error) = self.record(mount) {
            tracing::debug!("cannot record the mount of the backups; retrying: {error:#}");
        }
        Ok(())
    }

    /// Follows the directory's state on a thread, which ends after the receivers are dropped.
    pub(super) fn watch(self) -> Result<watch::Receiver<DirState>> {
        let (sender, receiver) = watch::channel(DirState::Unknown);
        let follow = move || {
            while !sender.is_closed() {
                let state = match self.verify() {
                    Ok(()) => DirState::Mounted,
                    Err(error) => DirState::Missing(format!("{error:#}")),
                };
                sender.send_if_modified(|last| std::mem::replace(last, state.clone()) != state);
                std::thread::sleep(CHECK_INTERVAL);
            }
        };
        let thread = std::thread::Builder::new().name("backup-mount".into());
        thread.spawn(follow).context("cannot start a thread")?;
        Ok(receiver)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fstab_names_its_mount_points_in_the_second_field() {
        let fstab = "# nas:/a /old nfs\n\nnas:/b\t/mnt/my\\040share nfs noauto 0 0\n";
        let points = Vec::from_iter(configured_mount_points(fstab));
        assert_eq!(points, [PathBuf::from("/mnt/my share")]);
    }

    #[test]
    fn directory_must_exist_on_the_mount_where_it_was_seen() {
        let data_dir = tempfile::tempdir().unwrap();
        let share = data_dir.path().canonicalize().unwrap().join("share");
        let backups = BackupDir::new(&share.join("backups"), data_dir.path());
        let error = || backups.verify().unwrap_err().to_string();
        assert!(error().contains("does not exist") && !share.exists());
        backups.create().unwrap();
        backups.verify().unwrap();

        let earlier = KnownMount {
            dir: backups.dir.clone(),
            mount_point: share.clone(),
        };
        backups.record(Some(earlier)).unwrap();
        assert!(error().contains("share is not mounted"));
        backups.create().unwrap_err();
        let elsewhere = BackupDir::new(&share.join("other"), data_dir.path());
        elsewhere.create().unwrap();
    }
}
