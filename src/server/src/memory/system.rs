//! Reads the memory usage and limit of this process from the kernel, and turns huge pages off.

use std::path::Path;

/// Disables transparent huge pages for this process and its children.
///
/// They double the memory usage of a new server, and are never returned in part.
pub fn disable_huge_pages() {
    // A failure only costs memory.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// Returns the anonymous resident memory. File-backed pages, such as the binary's, are excluded
/// because the kernel can reclaim them.
pub(super) fn used_bytes() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kilobytes = status.lines().find_map(|line| {
        line.strip_prefix("RssAnon:")?
            .split_whitespace()
            .next()?
            .parse::<u64>()
            .ok()
    });
    kilobytes.unwrap_or(0) << 10
}

/// Returns the smallest of the host's memory and the limits of this process's cgroups, or
/// `u64::MAX` if none is known.
pub(super) fn limit_bytes() -> u64 {
    limit_from_files(|path| std::fs::read_to_string(path).unwrap_or_default())
}

fn limit_from_files(read: impl Fn(&Path) -> String) -> u64 {
    let kilobytes = read("/proc/meminfo".as_ref())
        .split_whitespace()
        .nth(1)
        .and_then(|total| total.parse::<u64>().ok());
    let mut min_limit = kilobytes.map_or(u64::MAX, |total| total << 10);
    for line in read("/proc/self/cgroup".as_ref()).lines() {
        let (root, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let files = Path::new(group.trim_start_matches('/'))
            .ancestors()
            .map(|group| Path::new(root).join(group).join(file));
        min_limit = files
            .filter_map(|file| read(&file).trim().parse().ok())
            .fold(min_limit, u64::min);
    }
    min_limit
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_is_minimum_of_host_memory_and_cgroups() {
        let limit_for = |groups: &str| {
            limit_from_files(|path| match path.to_str().unwrap() {
                "/proc/meminfo" => "MemTotal:  8 kB\nMemFree: 1 kB".into(),
                "/proc/self/cgroup" => groups.into(),
                "/sys/fs/cgroup/a/memory.max" => "512\n".into(),
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "256\n".into(),
                _ => "max\n".into(),
            })
        };
        assert_eq!(
            [
                limit_for("0::/a/b"),
                limit_for("0::/c"),
                limit_for("4:memory:/c\n1:cpu:/a")
            ],
            [512, 8_192, 256]
        );
    }
}
