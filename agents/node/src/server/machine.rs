//! What control groups use, as the kernel counts it: everything in them, also what has ended. Version 1, version 2, or both at once.

use std::path::{Path, PathBuf};

use crate::mountinfo::{self, Mount};

/// CPU time since the group was made, and memory now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Used {
    pub(super) cpu_ns: u64,
    pub(super) memory_bytes: u64,
    /// Without what the kernel could drop at once.
    pub(super) working_set_bytes: u64,
    /// Anonymous memory.
    pub(super) rss_bytes: u64,
}

/// How often a group was held back because its CPU quota was used up.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Throttling {
    pub(super) periods: u64,
    pub(super) throttled: u64,
    pub(super) throttled_ns: u64,
}

/// Traffic of a network device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Traffic {
    pub(super) device: String,
    /// Bytes, packets, errors, dropped.
    pub(super) received: [u64; 4],
    pub(super) sent: [u64; 4],
}

/// The hierarchies of control groups that are mounted.
pub(super) struct Groups {
    mounts: Vec<Mount>,
}

fn text(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn number(path: &Path) -> Option<u64> {
    text(path)?.trim().parse().ok()
}

/// The value in the line `NAME VALUE`, or `NAME: VALUE kB`.
fn field(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix([' ', ':']))?;
    line.split_whitespace().next()?.parse().ok()
}

impl Groups {
    /// Those of this machine.
    pub(super) fn mounted() -> Self {
        let mut mounts = mountinfo::read().inspect_err(|error| tracing::warn!(%error, "cannot find the cgroup mounts")).unwrap_or_default();
        mounts.retain(|mount| mount.kind.starts_with("cgroup"));
        Self { mounts }
    }

    /// The group's directory in the hierarchy that has this controller, and whether that is version 1.
    fn find(&self, controller: &str, group: &Path) -> Option<(PathBuf, bool)> {
        let old = self.mounts.iter().find(|m| m.kind == "cgroup" && m.options.split(',').any(|word| word == controller));
        let mount = old.or_else(|| self.mounts.iter().find(|m| m.kind == "cgroup2"))?;
        Some((mount.point.join(group.strip_prefix("/").unwrap_or(group)), old.is_some()))
    }

    /// Usage of a group and everything below it. `None` if the kernel does not tell.
    pub(super) fn used(&self, group: &Path) -> Option<Used> {
        let (dir, old) = self.find("cpuacct", group)?;
        let cpu_ns = if old {
            number(&dir.join("cpuacct.usage"))?
        } else {
            field(&text(&dir.join("cpu.stat"))?, "usage_usec")?.saturating_mul(1_000)
        };
        let (dir, old) = self.find("memory", group)?;
        let stat = text(&dir.join("memory.stat")).unwrap_or_default();
        let (memory_bytes, cached, rss) = if old {
            (number(&dir.join("memory.usage_in_bytes"))?, field(&stat, "total_inactive_file"), field(&stat, "total_rss"))
        } else if let Some(bytes) = number(&dir.join("memory.current")) {
            (bytes, field(&stat, "inactive_file"), field(&stat, "anon"))
        } else {
            // The root of version 2 has no such file: it is the machine.
            let machine = text(Path::new("/proc/meminfo"))?;
            let bytes = |name: &str| field(&machine, name).map(|kib| kib.saturating_mul(1_024));
            (bytes("MemTotal")?.saturating_sub(bytes("MemFree")?), bytes("Inactive(file)"), bytes("AnonPages"))
        };
        Some(Used {
            cpu_ns,
            memory_bytes,
            working_set_bytes: memory_bytes.saturating_sub(cached.unwrap_or(0)),
            rss_bytes: rss.unwrap_or(0),
        })
    }

    /// The group of a container: the runtime makes it in that of the pod, and its name has the container's id in it.
    fn container(&self, controller: &str, pod: &Path, id: &str) -> Option<(PathBuf, bool)> {
        let (dir, old) = self.find(controller, pod)?;
        let entries = std::fs::read_dir(dir).ok()?.flatten();
        let found = entries.into_iter().find(|entry| entry.file_name().to_string_lossy().contains(id))?;
        Some((found.path(), old))
    }

    /// How often a container was held back.
    pub(super) fn throttling(&self, pod: &Path, id: &str) -> Option<Throttling> {
        let (dir, old) = self.container("cpu", pod, id)?;
        let stat = text(&dir.join("cpu.stat"))?;
        let throttled_ns = if old { field(&stat, "throttled_time")? } else { field(&stat, "throttled_usec")?.saturating_mul(1_000) };
        Some(Throttling { periods: field(&stat, "nr_periods")?, throttled: field(&stat, "nr_throttled")?, throttled_ns })
    }

    /// Traffic of the network that a container's processes see.
    pub(super) fn traffic(&self, pod: &Path, id: &str) -> Vec<Traffic> {
        let first = self.container("cpu", pod, id).and_then(|(dir, _)| text(&dir.join("cgroup.procs")));
        let pid = first.as_deref().and_then(|pids| pids.lines().next()).unwrap_or_default().to_owned();
        if pid.is_empty() { Vec::new() } else { traffic(&text(&Path::new("/proc").join(pid).join("net/dev")).unwrap_or_default()) }
    }
}

/// Reads a `/proc/net/dev`: two lines of headings, then `DEVICE: ` and eight numbers for each direction.
fn traffic(table: &str) -> Vec<Traffic> {
    let row = |line: &str| {
        let (device, numbers) = line.split_once(':')?;
        let numbers: Vec<u64> = numbers.split_whitespace().map_while(|word| word.parse().ok()).collect();
        let part = |at: usize| numbers.get(at..at + 4)?.try_into().ok();
        Some(Traffic { device: device.trim().to_owned(), received: part(0)?, sent: part(8)? })
    };
    table.lines().skip(2).filter_map(row).filter(|row| row.device != "lo").collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn groups(dir: &Path, kinds: &[(&str, &str, &str)]) -> Groups {
        let mount = |(name, kind, options): &(&str, &str, &str)| Mount {
            point: dir.join(name),
            kind: (*kind).to_owned(),
            options: (*options).to_owned(),
        };
        Groups { mounts: kinds.iter().map(mount).collect() }
    }

    fn write(dir: &Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            std::fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            std::fs::write(dir.join(name), text).unwrap();
        }
    }

    #[test]
    fn both_versions_are_read() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let old = [
            ("cpu/node/cpuacct.usage", "7000\n"),
            ("cpu/node/pod1/c9/cpu.stat", "nr_periods 5\nnr_throttled 2\nthrottled_time 90\n"),
            ("mem/node/memory.usage_in_bytes", "500"),
            ("mem/node/memory.stat", "inactive_file 1\ntotal_inactive_file 200\ntotal_rss 90\n"),
        ];
        let new = [
            ("all/node/cpu.stat", "usage_usec 7\nuser_usec 1\n"),
            ("all/node/pod1/cri-c9.scope/cpu.stat", "usage_usec 1\nnr_periods 5\nnr_throttled 2\nthrottled_usec 90\n"),
            ("all/node/memory.current", "500"),
            ("all/node/memory.stat", "anon 90\ninactive_file 200\n"),
        ];
        write(dir, &old);
        write(dir, &new);
        let v1 = groups(dir, &[("all", "cgroup2", "rw"), ("cpu", "cgroup", "rw,cpu,cpuacct"), ("mem", "cgroup", "rw,memory")]);
        let v2 = groups(dir, &[("all", "cgroup2", "rw")]);
        let used = Used { cpu_ns: 7_000, memory_bytes: 500, working_set_bytes: 300, rss_bytes: 90 };
        for (groups, throttled_ns) in [(&v1, 90), (&v2, 90_000)] {
            assert_eq!(groups.used(Path::new("/node")), Some(used));
            assert_eq!(groups.used(Path::new("/none")), None);
            let throttling = groups.throttling(Path::new("/node/pod1"), "c9");
            assert_eq!(throttling, Some(Throttling { periods: 5, throttled: 2, throttled_ns }));
        }
        assert!(groups(dir, &[]).used(Path::new("/node")).is_none());
    }

    #[test]
    fn traffic_is_read_by_device() {
        let table = "Inter-|   Receive  |  Transmit\n face |bytes packets|bytes\n    lo: 1 1 0 0 0 0 0 0 1 1 0 0 0 0 0 0\n\
            eth0:100 2 3 4 0 0 0 0 200 5 6 7 0 0 0 0\n";
        assert_eq!(traffic(table), [Traffic { device: "eth0".into(), received: [100, 2, 3, 4], sent: [200, 5, 6, 7] }]);
    }
}
