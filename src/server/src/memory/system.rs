//! Reads the memory usage and limit of this process from the kernel, and turns huge pages off.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_node::host::meminfo::Meminfo;
use procfs::process::{Process, Status};
use procfs::{FromRead as _, ProcessCGroup};

/// Disables transparent huge pages for this process and its children.
///
/// They double the memory usage of a new server, and are never returned in part.
pub fn disable_huge_pages() {
    // A failure only costs memory.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Returns the anonymous resident memory. File-backed pages, such as the binary's, are excluded
/// because the kernel can reclaim them.
///
/// If the file cannot be opened, this returns the last reading. A flood of connections can use up
/// the file descriptors, and zero would then lift every limit.
pub(super) fn used_bytes() -> u64 {
    static LAST_READING: AtomicU64 = AtomicU64::new(0);
    let status = Status::from_file("/proc/self/status");
    if let Some(kilobytes) = status.ok().and_then(|status| status.rssanon) {
        LAST_READING.store(kilobytes << 10, Ordering::Relaxed);
    }
    LAST_READING.load(Ordering::Relaxed)
}

/// Returns the smallest of the host's memory and the limits of this process's cgroups, or
/// `u64::MAX` if none is known.
pub(super) fn limit_bytes() -> u64 {
    let cgroups = Process::myself().and_then(|process| process.cgroups());
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    let limits = cgroups.into_iter().flatten();
    limits
        .filter_map(|cgroup| cgroup_limit(&cgroup, read))
        .chain(Meminfo::read().bytes("MemTotal"))
        .fold(u64::MAX, u64::min)
}

/// Returns the smallest memory limit of a cgroup and its ancestors.
fn cgroup_limit(cgroup: &ProcessCGroup, read: impl Fn(&Path) -> String) -> Option<u64> {
    let (root, file) = match &cgroup.controllers[..] {
        [] => ("/sys/fs/cgroup", "memory.max"),
        [name] if name == "memory" => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes"),
        _ => return None,
    };
    Path::new(cgroup.pathname.trim_start_matches('/'))
        .ancestors()
        .filter_map(|group| {
            read(&Path::new(root).join(group).join(file))
                .trim()
                .parse()
                .ok()
        })
        .min()
}

#[cfg(test)]
mod tests {
    use procfs::ProcessCGroups;

    use super::*;

    #[test]
    fn limit_is_minimum_of_host_memory_and_cgroups() {
        let read = |path: &Path| match path.to_str().unwrap() {
            "/sys/fs/cgroup/a/memory.max" => "512\n".into(),
            "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "256\n".into(),
            _ => "max\n".into(),
        };
        let cgroups = ProcessCGroups::from_read(&b"0::/a/b\n0::/c\n4:memory:/c\n1:cpu:/a"[..]);
        let limits = cgroups.unwrap().into_iter().map(|c| cgroup_limit(&c, read));
        assert_eq!(Vec::from_iter(limits), [Some(512), None, Some(256), None]);
        assert!(limit_bytes() <= Meminfo::read().bytes("MemTotal").unwrap());
    }
}
