//! What the system says: how much memory this process has, and how much it may have.

use std::path::Path;

/// The allocator asks for huge pages, which double what a fresh server holds and are never given back in part. Children inherit this.
pub(crate) fn use_small_pages() {
    // A system that refuses costs memory, nothing else.
    let _ = nix::sys::prctl::set_thp_disable(true);
}

/// The allocator returns free pages to the system when it frees another one, which an idle process never does. This is one; it is never touched.
pub(super) fn return_free_pages() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(8 << 20)));
}

/// Bytes that it has and the system cannot take back, as it can the pages of the program.
pub(super) fn used() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let kilobytes = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse::<u64>().ok());
    kilobytes.unwrap_or(0) << 10
}

/// The least of the machine's and of the limits of its cgroups; `u64::MAX` if the system does not say.
pub(super) fn limit() -> u64 {
    limit_by(|path| std::fs::read_to_string(path).unwrap_or_default())
}

fn limit_by(read: impl Fn(&Path) -> String) -> u64 {
    let kilobytes = read("/proc/meminfo".as_ref()).split_whitespace().nth(1).and_then(|total| total.parse::<u64>().ok());
    let mut least = kilobytes.map_or(u64::MAX, |total| total << 10);
    for line in read("/proc/self/cgroup".as_ref()).lines() {
        let (root, file, group) = match line.splitn(3, ':').collect::<Vec<_>>()[..] {
            [_, "", group] => ("/sys/fs/cgroup", "memory.max", group),
            [_, "memory", group] => ("/sys/fs/cgroup/memory", "memory.limit_in_bytes", group),
            _ => continue,
        };
        let files = Path::new(group.trim_start_matches('/')).ancestors().map(|group| Path::new(root).join(group).join(file));
        least = files.filter_map(|file| read(&file).trim().parse().ok()).fold(least, u64::min);
    }
    least
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_of_machine_and_groups_counts() {
        let of = |groups: &str| {
            limit_by(|path| match path.to_str().unwrap() {
                "/proc/meminfo" => "MemTotal:  8 kB\nMemFree: 1 kB".into(),
                "/proc/self/cgroup" => groups.into(),
                "/sys/fs/cgroup/a/memory.max" => "512\n".into(),
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "256\n".into(),
                _ => "max\n".into(),
            })
        };
        assert_eq!([of("0::/a/b"), of("0::/c"), of("4:memory:/c\n1:cpu:/a")], [512, 8_192, 256]);
    }
}
