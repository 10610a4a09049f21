//! The cgroups of a testbed node. A node is one subtree in every hierarchy, so it can be frozen,
//! killed and removed as a whole.
//!
//! Freezing and killing use the cgroup v2 tree, also on hybrid hosts. The runtime creates the same
//! path in the v1 hierarchies, where only empty directories are left to remove.

use std::path::{Path, PathBuf};
use std::time::Duration;

use kontiki_node::host::mountinfo;
use procfs::process::Process;

use super::exec::{TestbedError, with_path};
use super::plan::NodePlan;

/// Returns the mount point of the cgroup v2 hierarchy.
pub(super) fn unified_mount() -> Option<PathBuf> {
    mount_points("cgroup2").into_iter().next()
}

/// Returns the mount points of all file systems of this type.
fn mount_points(fs_type: &str) -> Vec<PathBuf> {
    let mounts = mountinfo::read().unwrap_or_default();
    mounts
        .into_iter()
        .filter(|mount| mount.fs_type == fs_type)
        .map(|mount| mount.mount_point)
        .collect()
}

/// Returns whether `path` itself is a mount point.
pub(super) fn is_mount_point(path: &str) -> bool {
    mountinfo::read().is_ok_and(|mounts| {
        mounts
            .iter()
            .any(|mount| mount.mount_point == Path::new(path))
    })
}

/// Returns the node's directory in the cgroup v2 tree.
fn unified_dir(node: &NodePlan) -> Result<PathBuf, TestbedError> {
    Ok(unified_mount()
        .ok_or(TestbedError::NoCgroup)?
        .join(&node.cgroup))
}

/// Creates the cgroup for the node's system processes, and returns the path of its `cgroup.procs`.
pub(super) fn create(node: &NodePlan) -> Result<PathBuf, TestbedError> {
    let dir = unified_dir(node)?.join("sys");
    with_path(&dir, std::fs::create_dir_all(&dir))?;
    Ok(dir.join("cgroup.procs"))
}

/// Returns whether a process is in the node's system cgroup. A PID from a file may since have been
/// reused by an unrelated process.
pub(super) fn contains_pid(node: &NodePlan, pid: u32) -> bool {
    let cgroups = Process::new(pid.cast_signed()).and_then(|process| process.cgroups());
    let expected = format!("/{}/sys", node.cgroup);
    cgroups
        .into_iter()
        .flatten()
        .any(|cgroup| cgroup.pathname == expected)
}

/// Freezes or thaws all processes of the node.
pub(super) fn freeze(node: &NodePlan, frozen: bool) -> Result<(), TestbedError> {
    let file = unified_dir(node)?.join("cgroup.freeze");
    with_path(&file, std::fs::write(&file, if frozen { "1" } else { "0" }))
}

/// Returns whether all processes of the node are frozen.
pub(super) fn is_frozen(node: &NodePlan) -> Result<bool, TestbedError> {
    let file = unified_dir(node)?.join("cgroup.events");
    Ok(with_path(&file, std::fs::read_to_string(&file))?.contains("frozen 1"))
}

/// Kills every process of the node and removes its cgroups from all hierarchies. Succeeds if they
/// do not exist.
pub(super) fn destroy(node: &NodePlan) -> Result<(), TestbedError> {
    let dir = unified_dir(node)?;
    if dir.exists() {
        // A frozen process dies too, without running again.
        let kill = dir.join("cgroup.kill");
        with_path(&kill, std::fs::write(&kill, "1"))?;
        wait_until_empty(&dir)?;
    }
    let mut leftover = None;
    for mount in mount_points("cgroup")
        .into_iter()
        .chain(mount_points("cgroup2"))
    {
        let dir = mount.join(&node.cgroup);
        if dir.exists() && !remove_tree(&dir) {
            leftover = Some(dir);
        }
    }
    leftover.map_or(Ok(()), |dir| {
        Err(TestbedError::Leftover(dir.display().to_string()))
    })
}

fn wait_until_empty(dir: &Path) -> Result<(), TestbedError> {
    for _ in 0..1_000 {
        let events = std::fs::read_to_string(dir.join("cgroup.events")).unwrap_or_default();
        if !events.contains("populated 1") {
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    Err(TestbedError::Leftover(format!(
        "processes in {}",
        dir.display()
    )))
}

/// Removes a cgroup tree and returns whether it is gone. Retries, because a cgroup stays busy for a
/// moment after its last process exits.
fn remove_tree(dir: &Path) -> bool {
    for _ in 0..50 {
        remove_children_first(dir);
        if !dir.exists() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    false
}

fn remove_children_first(dir: &Path) {
    let Ok(entries) = std::fs::read_dir(dir) else {
        return;
    };
    for entry in entries
        .flatten()
        .filter(|e| e.file_type().is_ok_and(|t| t.is_dir()))
    {
        remove_children_first(&entry.path());
    }
    // The caller retries cgroups that are still busy.
    let _ = std::fs::remove_dir(dir);
}

/// Returns the indices of the nodes with this prefix that have a cgroup.
pub(super) fn node_indices(prefix: &str) -> Vec<usize> {
    let Some(mount) = unified_mount() else {
        return Vec::new();
    };
    let entries = std::fs::read_dir(mount).into_iter().flatten().flatten();
    entries
        .filter_map(|e| {
            e.file_name()
                .to_str()?
                .strip_prefix(prefix)?
                .strip_prefix("-n")?
                .parse()
                .ok()
        })
        .collect()
}
