//! Tears down a pod's volumes and removes its directory from the node.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::future::{join, join_all};
use nix::errno::Errno;
use nix::mount::{MntFlags, MsFlags, mount, umount2};

use super::csi;
use super::paths::{DEVICES_DIR, links_dir};
use crate::host::paths::{RootDir, pod_dir};
use crate::host::{blocking, mountinfo};

/// One volume whose storage hangs must not keep later mounts from being noticed.
const UNMOUNT_TIMEOUT: Duration = Duration::from_secs(30);

/// Removes a pod's directory with all its volumes. Succeeds if it does not exist.
///
/// # Errors
/// Returns file system errors, and fails if a mount remains. Data behind a mount does not belong to
/// the pod and is never deleted with it.
pub async fn remove(root_dir: &RootDir, uid: &str) -> io::Result<()> {
    tear_down(root_dir, uid, vec![PathBuf::new()]).await
}

/// Removes only the pod's volumes.
///
/// # Errors
/// Same as [`remove`].
pub async fn release(root_dir: &RootDir, uid: &str) -> io::Result<()> {
    tear_down(
        root_dir,
        uid,
        vec!["volumes".into(), DEVICES_DIR.into(), links_dir(root_dir)],
    )
    .await
}

/// Unmounts all persistent CSI volumes without their drivers, whose pods may have stopped. The
/// records stay, as after a reboot, so a pod that starts again gets its volumes back.
///
/// # Errors
/// Returns the first failure. All other volumes have still been unmounted.
pub(crate) async fn unmount_csi_volumes(root_dir: &RootDir) -> io::Result<()> {
    let mut dirs = csi::mount_dirs(root_dir).await?;
    let mounted = blocking::run(move || {
        let mounts = mountinfo::read()?;
        let parents = BTreeSet::from_iter(mounts.iter().flat_map(|m| m.mount_point.ancestors()));
        // The mount table contains only canonical paths.
        dirs.retain(|dir| dir.canonicalize().is_ok_and(|dir| parents.contains(&*dir)));
        io::Result::Ok(dirs)
    });
    let dirs = mounted.await?;
    let tasks = Vec::from_iter(
        dirs.iter()
            .map(|dir| blocking::change_volume(dir, unmount_below)),
    );
    let all = join(join_all(tasks), csi::suspend_expansion(root_dir));
    let (unmounted, suspended) = tokio::time::timeout(UNMOUNT_TIMEOUT, all).await?;
    unmounted.into_iter().chain([suspended]).collect()
}

async fn tear_down(root_dir: &RootDir, uid: &str, subdirs: Vec<PathBuf>) -> io::Result<()> {
    if uid.is_empty() {
        // An empty UID would select the directory of all pods.
        return Ok(());
    }
    let dir = pod_dir(root_dir, uid);
    csi::unpublish(root_dir, &dir).await?;
    blocking::change_volume(&dir, move |dir| {
        unmount_below(dir)?;
        subdirs
            .iter()
            .try_for_each(|subdir| match std::fs::remove_dir_all(dir.join(subdir)) {
                Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
                _ => Ok(()),
            })
    })
    .await
}

/// Unmounts everything below a directory, innermost first. These mounts may be bind mounts of host
/// directories with submounts, and the originals must stay mounted.
pub(crate) fn unmount_below(dir: &Path) -> io::Result<()> {
    // The mount table contains only canonical paths.
    let dir = match dir.canonicalize() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        dir => dir?,
    };
    let mut previous_count = usize::MAX;
    loop {
        let mounts = mountinfo::read()?
            .into_iter()
            .map(|mount| mount.mount_point);
        let points: Vec<PathBuf> = mounts.filter(|point| point.starts_with(&dir)).collect();
        let Some(last) = points.last() else {
            return Ok(());
        };
        if points.len() >= previous_count {
            return Err(io::Error::new(
                io::ErrorKind::ResourceBusy,
                format!("{} is still mounted", last.display()),
            ));
        }
        previous_count = points.len();
        // Unmount each path once per round: a mount can hide another one, whose own submounts
        // become reachable only in the next round.
        let unique_points: BTreeSet<PathBuf> = points.into_iter().collect();
        for mount_point in &unique_points {
            // Ignore errors: a path that is still hidden is not a mount point yet.
            let _ = mount(
                None::<&str>,
                mount_point,
                None::<&str>,
                MsFlags::MS_PRIVATE,
                None::<&str>,
            );
        }
        for mount_point in unique_points.iter().rev() {
            match umount2(
                mount_point,
                MntFlags::MNT_DETACH | MntFlags::UMOUNT_NOFOLLOW,
            ) {
                Ok(()) | Err(Errno::EINVAL | Errno::ENOENT) => {}
                Err(e) => {
                    return Err(io::Error::new(
                        io::Error::from(e).kind(),
                        format!("{}: {e}", mount_point.display()),
                    ));
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Unmounts when dropped.
    struct MountGuard(PathBuf);

    impl MountGuard {
        fn new(source: &Path, point: &Path, flags: MsFlags) -> Self {
            mount(Some(source), point, Some("tmpfs"), flags, None::<&str>).unwrap();
            Self(point.to_owned())
        }
    }

    impl Drop for MountGuard {
        fn drop(&mut self) {
            // Shared propagation can stack further mounts on this one.
            while umount2(&self.0, MntFlags::MNT_DETACH).is_ok() {}
        }
    }

    #[tokio::test]
    async fn remove_leaves_host_mounts_and_their_data_intact() {
        if !nix::unistd::geteuid().is_root() {
            kontiki_skip::skip("only root can mount");
            return;
        }
        let dir = tempfile::Builder::new()
            .prefix("with space")
            .tempdir()
            .unwrap();
        let host_tree = dir.path().join("theirs");
        let volume = dir.path().join("pods/u/volumes/x/v 1");
        std::fs::create_dir_all(host_tree.join("disk")).unwrap();
        std::fs::create_dir_all(&volume).unwrap();
        // A host directory with shared propagation, as systemd sets it up, and a disk mounted
        // inside it.
        let _host_tree = MountGuard::new(&host_tree, &host_tree, MsFlags::MS_BIND);
        mount(
            None::<&str>,
            &host_tree,
            None::<&str>,
            MsFlags::MS_SHARED,
            None::<&str>,
        )
        .unwrap();
        let _disk = MountGuard::new(
            Path::new("tmpfs"),
            &host_tree.join("disk"),
            MsFlags::empty(),
        );
        std::fs::write(host_tree.join("disk/data"), "1").unwrap();
        // Mount twice, so that the second mount hides the first.
        for _ in 0..2 {
            mount(
                Some(&host_tree),
                &volume,
                None::<&str>,
                MsFlags::MS_BIND | MsFlags::MS_REC,
                None::<&str>,
            )
            .unwrap();
        }
        let root_dir = RootDir::new(None, dir.path());
        remove(&root_dir, "").await.unwrap();
        assert!(volume.join("disk/data").exists());
        remove(&root_dir, "u").await.unwrap();
        assert!(!dir.path().join("pods/u").exists());
        assert!(
            host_tree.join("disk/data").exists(),
            "the host's mount stays mounted"
        );
        remove(&root_dir, "u").await.unwrap();
    }
}
