//! Removes the node's pods from the runtime, and their cgroups and logs from the host.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use futures::future::try_join_all;

use crate::cgroups::{self, CgroupDriver};
use crate::host::command::run;
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint, mountinfo};
use crate::runtime::PodRuntime;
use crate::{logs, volumes};

/// Time between SIGTERM and SIGKILL. A node that was drained has only DaemonSet pods left.
const STOP_GRACE_PERIOD: Duration = Duration::from_secs(10);

pub(super) async fn remove_from_runtime(
    runtime: &dyn PodRuntime,
    root_dir: &RootDir,
) -> Result<()> {
    let containers = runtime.list_containers(None).await?;
    let stops = containers
        .iter()
        .map(|c| runtime.stop_container(&c.id, STOP_GRACE_PERIOD));
    try_join_all(Vec::from_iter(stops))
        .await
        .context("cannot stop a container")?;
    for sandbox in runtime.list_sandboxes(None).await? {
        let remove = async {
            runtime.stop_sandbox(&sandbox.id).await?;
            runtime.remove_sandbox(&sandbox.id).await
        };
        remove
            .await
            .with_context(|| format!("cannot remove pod sandbox {}", sandbox.id))?;
    }
    for pod_dir in blocking::with_path(&root_dir.join("pods"), checkpoint::list).await? {
        let uid = pod_dir.file_name().unwrap_or_default().to_string_lossy();
        volumes::image::unmount(runtime, root_dir, &uid)
            .await
            .with_context(|| format!("cannot release the image volumes of pod {uid}"))?;
    }
    Ok(())
}

/// Returns the directories of a cgroup and of its descendants in all hierarchies, parents first.
fn cgroup_dirs(cgroup: &Path) -> io::Result<Vec<PathBuf>> {
    let mounts = mountinfo::read()?.into_iter();
    let mut dirs: Vec<PathBuf> = mounts
        .filter(|mount| mount.fs_type.starts_with("cgroup"))
        .map(|mount| {
            mount
                .mount_point
                .join(cgroup.strip_prefix("/").unwrap_or(cgroup))
        })
        .filter(|dir| dir.is_dir())
        .collect();
    let mut next = 0;
    while let Some(dir) = dirs.get(next) {
        let children = checkpoint::list(dir)?;
        dirs.extend(children.into_iter().filter(|child| child.is_dir()));
        next += 1;
    }
    Ok(dirs)
}

fn check_no_processes(dirs: &[PathBuf]) -> Result<()> {
    for dir in dirs {
        // A cgroup that has disappeared in the meantime has no processes.
        let pids = std::fs::read_to_string(dir.join("cgroup.procs")).unwrap_or_default();
        ensure!(
            pids.is_empty(),
            "processes are still running in {}: start the container runtime so that it can stop \
             them, or reboot, and run this command again",
            dir.display()
        );
    }
    Ok(())
}

/// Removes the parent cgroup of all pods under the names of both drivers.
pub(super) async fn remove_cgroups(parent: &str) -> Result<()> {
    for driver in [CgroupDriver::Systemd, CgroupDriver::Cgroupfs] {
        let cgroup = cgroups::driver_path(parent, driver);
        // The root cgroup belongs to the host.
        let Some((_, name)) = cgroup.rsplit_once('/') else {
            continue;
        };
        let dirs = blocking::with_path(cgroup.as_ref(), |cgroup| {
            let dirs = cgroup_dirs(cgroup)?;
            check_no_processes(&dirs).map(|()| dirs)
        });
        let dirs = dirs.await?;
        if driver == CgroupDriver::Systemd && !dirs.is_empty() {
            // systemd would recreate the cgroups of slices that are still active.
            run("systemctl", &["stop", name], "").await?;
            let prefix = name.trim_end_matches(".slice").to_owned();
            blocking::run(move || remove_drop_ins(&prefix)).await?;
        }
        for dir in dirs.iter().rev() {
            match tokio::fs::remove_dir(dir).await {
                Err(e) if e.kind() == io::ErrorKind::NotFound => {}
                result => result.with_context(|| format!("cannot remove {}", dir.display()))?,
            }
        }
    }
    Ok(())
}

/// Removes the limits of the slice `PREFIX.slice` and of the slices in it.
fn remove_drop_ins(prefix: &str) -> io::Result<()> {
    for dir in checkpoint::list(cgroups::SYSTEMD_DROP_IN_DIR.as_ref())? {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let rest = name
            .strip_prefix(prefix)
            .and_then(|rest| rest.strip_suffix(".slice.d"));
        if rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('-')) {
            std::fs::remove_dir_all(&dir)?;
        }
    }
    Ok(())
}

/// Removes the directories `NAMESPACE_POD_UID` and the symlinks to their files.
pub(super) fn remove_logs(log_dir: &Path) -> io::Result<()> {
    for dir in checkpoint::list(log_dir)? {
        let name = dir.file_name().unwrap_or_default().to_string_lossy();
        let is_uid = |uid: &str| uid.len() >= 32 && !uid.contains('.');
        if matches!(name.split('_').collect::<Vec<_>>()[..], [_, _, uid] if is_uid(uid)) {
            std::fs::remove_dir_all(&dir)?;
        }
    }
    logs::remove_dangling_symlinks(log_dir)?;
    for dir in [log_dir.to_owned(), logs::symlink_dir(log_dir)] {
        // A directory that holds other files, or is a mount point, stays.
        let _ = std::fs::remove_dir(dir);
    }
    Ok(())
}
