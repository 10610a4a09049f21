//! Finds the cgroups of a container from its main process.

use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use procfs::{FromRead as _, ProcessCGroup, ProcessCGroups};

use crate::faults::order::Process;
use crate::host::mountinfo::{self, Mount};

/// A container's cgroup in one hierarchy.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Cgroup {
    /// The controllers of a cgroup v1 hierarchy, separated by commas. Empty for cgroup v2.
    pub(super) controllers: String,
    /// The container's own cgroup.
    pub(super) top: PathBuf,
    /// The cgroup of the main process, which may be below `top`.
    pub(super) leaf: PathBuf,
}

/// Returns the directories of those `cgroups` that are named after the container `id`.
fn locate(cgroups: ProcessCGroups, id: &str, mounts: &[Mount]) -> Vec<Cgroup> {
    let locate_one = |cgroup: ProcessCGroup| {
        let mount = mounts
            .iter()
            .find(|mount| match cgroup.controllers.first() {
                None => mount.fs_type == "cgroup2",
                Some(first) => {
                    mount.fs_type == "cgroup" && mount.options.split(',').any(|o| o == first)
                }
            })?;
        let leaf = mount
            .mount_point
            .join(cgroup.pathname.trim_start_matches('/'));
        let is_top = |dir: &&std::path::Path| {
            dir.file_name()
                .is_some_and(|name| name.to_string_lossy().contains(id))
        };
        let top = leaf.ancestors().filter(is_top).last()?.to_owned();
        Some(Cgroup {
            controllers: cgroup.controllers.join(","),
            top,
            leaf,
        })
    };
    cgroups.into_iter().filter_map(locate_one).collect()
}

pub(super) fn of(process: &Process) -> Result<Vec<Cgroup>> {
    let path = format!("/proc/{}/cgroup", process.pid);
    let cgroups =
        ProcessCGroups::from_file(&path).with_context(|| format!("cannot read {path}"))?;
    Ok(locate(cgroups, &process.id, &mountinfo::read()?))
}

/// Checks that the process belongs to its container. Its ID may have been reused, or be that of a
/// virtual machine in which the container runs.
pub(super) fn verify(process: &Process) -> Result<()> {
    ensure!(
        !of(process)?.is_empty(),
        "process {} is not in the container's cgroup",
        process.pid
    );
    Ok(())
}

/// Moves this process into the container's cgroups, with the container's OOM score.
pub(super) fn join(process: &Process) -> Result<()> {
    let score = std::fs::read(format!("/proc/{}/oom_score_adj", process.pid))?;
    std::fs::write("/proc/self/oom_score_adj", score).context("cannot set the OOM score")?;
    // In the container's freezer, the holder could not end its fault while the pod is paused.
    for cgroup in of(process)?
        .iter()
        .filter(|cgroup| cgroup.controllers != "freezer")
    {
        std::fs::write(
            cgroup.leaf.join("cgroup.procs"),
            std::process::id().to_string(),
        )
        .with_context(|| format!("cannot join {}", cgroup.leaf.display()))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_cgroups_that_are_named_after_the_container_count() {
        let mounts = mountinfo::parse(
            b"1 0 0:1 / /cg/cpu rw - cgroup cgroup rw,cpu,cpuacct\n\
              2 0 0:2 / /cg/pids rw - cgroup cgroup rw,pids\n\
              3 0 0:3 / /cg/unified rw - cgroup2 cgroup2 rw",
        );
        let text = "2:pids:/\n1:cpu,cpuacct:/pods/abc\n0::/pods.slice/cri-abc.scope/init";
        let cgroups = ProcessCGroups::from_read(text.as_bytes()).unwrap();
        let found = locate(cgroups, "abc", &mounts);
        let tops: Vec<_> = found
            .iter()
            .map(|cgroup| cgroup.top.to_str().unwrap())
            .collect();
        assert_eq!(
            tops,
            ["/cg/cpu/pods/abc", "/cg/unified/pods.slice/cri-abc.scope"]
        );
        assert_eq!(found[1].leaf, found[1].top.join("init"));
    }
}
