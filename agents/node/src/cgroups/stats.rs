//! Reads resource usage from the cgroup file system, as cAdvisor does. Supports cgroup v1, v2 and
//! hybrid hosts.
//!
//! The kernel's counters cover all processes of a cgroup, including those that have exited.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use procfs::FromRead as _;
use procfs::net::{DeviceStatus, InterfaceDeviceStatus};

use crate::host::meminfo::Meminfo;
use crate::host::mountinfo;
use crate::host::mountinfo::Mount;

/// Cumulative CPU time and current memory usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResourceUsage {
    pub(crate) cpu_ns: u64,
    pub(crate) memory_bytes: u64,
    /// Memory usage without the inactive file cache, which the kernel can reclaim at once.
    pub(crate) working_set_bytes: u64,
    /// Anonymous memory.
    pub(crate) rss_bytes: u64,
}

/// How often and for how long a cgroup was throttled because it had used up its CFS quota.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CpuThrottling {
    pub(crate) periods: u64,
    pub(crate) throttled_periods: u64,
    pub(crate) throttled_ns: u64,
}

/// Traffic counters of a network interface.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct InterfaceStats {
    pub(crate) device: String,
    /// Bytes, packets, errors and dropped packets. `sent` has the same order.
    pub(crate) received: [u64; 4],
    pub(crate) sent: [u64; 4],
}

/// The I/O of a cgroup on one block device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskIo {
    pub(crate) reads: u64,
    pub(crate) writes: u64,
    pub(crate) read_bytes: u64,
    pub(crate) written_bytes: u64,
}

/// The mounted cgroup hierarchies.
pub(crate) struct CgroupMounts {
    mounts: Vec<Mount>,
}

fn read_text(path: &Path) -> Option<String> {
    std::fs::read_to_string(path).ok()
}

fn read_number(path: &Path) -> Option<u64> {
    read_text(path)?.trim().parse().ok()
}

/// Returns the value of the line `NAME VALUE`.
fn parse_field(text: &str, name: &str) -> Option<u64> {
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '))?;
    line.split_whitespace().next()?.parse().ok()
}

impl CgroupMounts {
    /// Finds the cgroup mounts of this host.
    pub(crate) fn discover() -> Self {
        let mut mounts = mountinfo::read()
            .inspect_err(|error| tracing::warn!(%error, "cannot find the cgroup mounts"))
            .unwrap_or_default();
        mounts.retain(|mount| mount.fs_type.starts_with("cgroup"));
        Self { mounts }
    }

    /// Returns the cgroup's directory in the hierarchy that has this controller, and whether that
    /// hierarchy is cgroup v1.
    pub(super) fn cgroup_dir(&self, controller: &str, cgroup: &Path) -> Option<(PathBuf, bool)> {
        let v1_mount = self.mounts.iter().find(|m| {
            m.fs_type == "cgroup" && m.options.split(',').any(|token| token == controller)
        });
        let mount = v1_mount.or_else(|| self.mounts.iter().find(|m| m.fs_type == "cgroup2"))?;
        Some((
            mount
                .mount_point
                .join(cgroup.strip_prefix("/").unwrap_or(cgroup)),
            v1_mount.is_some(),
        ))
    }

    /// Returns the usage of a cgroup and its descendants, or `None` if the kernel does not report
    /// it.
    pub(crate) fn usage(&self, cgroup: &Path) -> Option<ResourceUsage> {
        let (dir, is_v1) = self.cgroup_dir("cpuacct", cgroup)?;
        let cpu_ns = if is_v1 {
            read_number(&dir.join("cpuacct.usage"))?
        } else {
            parse_field(&read_text(&dir.join("cpu.stat"))?, "usage_usec")?.saturating_mul(1_000)
        };
        let (dir, is_v1) = self.cgroup_dir("memory", cgroup)?;
        let stat = read_text(&dir.join("memory.stat")).unwrap_or_default();
        let (memory_bytes, inactive_file, rss) = if is_v1 {
            (
                read_number(&dir.join("memory.usage_in_bytes"))?,
                parse_field(&stat, "total_inactive_file"),
                parse_field(&stat, "total_rss"),
            )
        } else if let Some(bytes) = read_number(&dir.join("memory.current")) {
            (
                bytes,
                parse_field(&stat, "inactive_file"),
                parse_field(&stat, "anon"),
            )
        } else {
            // The root cgroup in v2 has no `memory.current`, so use the memory of the whole host.
            let meminfo = Meminfo::read();
            let bytes = |name| meminfo.bytes(name);
            (
                bytes("MemTotal")?.saturating_sub(bytes("MemFree")?),
                bytes("Inactive(file)"),
                bytes("AnonPages"),
            )
        };
        Some(ResourceUsage {
            cpu_ns,
            memory_bytes,
            working_set_bytes: memory_bytes.saturating_sub(inactive_file.unwrap_or(0)),
            rss_bytes: rss.unwrap_or(0),
        })
    }

    /// Finds a container's cgroup directory, and whether it is cgroup v1. The runtime creates it in
    /// the pod's cgroup, with the container ID in its name.
    pub(super) fn container_cgroup_dir(
        &self,
        controller: &str,
        pod_cgroup: &Path,
        id: &str,
    ) -> Option<(PathBuf, bool)> {
        let (dir, is_v1) = self.cgroup_dir(controller, pod_cgroup)?;
        let entries = std::fs::read_dir(dir).ok()?.flatten();
        let found = entries.into_iter().find(|entry| {
            let name = entry.file_name();
            // CRI-O's monitor process has a cgroup with the same ID.
            name.to_string_lossy().contains(id) && !name.to_string_lossy().contains("conmon")
        })?;
        Some((found.path(), is_v1))
    }

    /// Returns a container's CPU throttling counters.
    pub(crate) fn throttling(&self, pod_cgroup: &Path, id: &str) -> Option<CpuThrottling> {
        let (dir, is_v1) = self.container_cgroup_dir("cpu", pod_cgroup, id)?;
        let stat = read_text(&dir.join("cpu.stat"))?;
        let throttled_ns = if is_v1 {
            parse_field(&stat, "throttled_time")?
        } else {
            parse_field(&stat, "throttled_usec")?.saturating_mul(1_000)
        };
        Some(CpuThrottling {
            periods: parse_field(&stat, "nr_periods")?,
            throttled_periods: parse_field(&stat, "nr_throttled")?,
            throttled_ns,
        })
    }

    /// Returns the size of a container's page cache.
    pub(crate) fn cache_bytes(&self, pod_cgroup: &Path, id: &str) -> Option<u64> {
        let (dir, is_v1) = self.container_cgroup_dir("memory", pod_cgroup, id)?;
        let stat = read_text(&dir.join("memory.stat"))?;
        parse_field(&stat, if is_v1 { "total_cache" } else { "file" })
    }

    /// Returns a container's I/O by device, such as `/dev/sda`.
    pub(crate) fn disk_io(&self, pod_cgroup: &Path, id: &str) -> Vec<(String, DiskIo)> {
        let Some((dir, is_v1)) = self.container_cgroup_dir("blkio", pod_cgroup, id) else {
            return Vec::new();
        };
        let read = |file: &str| read_text(&dir.join(file)).unwrap_or_default();
        let by_number = if is_v1 {
            parse_blkio(
                &read("blkio.throttle.io_serviced"),
                &read("blkio.throttle.io_service_bytes"),
            )
        } else {
            parse_io_stat(&read("io.stat"))
        };
        let device_name = |number: &str| {
            let uevent = read_text(&Path::new("/sys/dev/block").join(number).join("uevent"))?;
            let name = uevent
                .lines()
                .find_map(|line| line.strip_prefix("DEVNAME="))?;
            Some(format!("/dev/{name}"))
        };
        let with_name =
            |(number, io): (String, DiskIo)| (device_name(&number).unwrap_or(number), io);
        by_number.into_iter().map(with_name).collect()
    }

    /// Returns the traffic counters of a container's network namespace, without `lo`.
    pub(crate) fn network_stats(&self, pod_cgroup: &Path, id: &str) -> Vec<InterfaceStats> {
        let procs = self
            .container_cgroup_dir("cpu", pod_cgroup, id)
            .and_then(|(dir, _)| read_text(&dir.join("cgroup.procs")));
        let table = procs.and_then(|pids| {
            InterfaceDeviceStatus::from_file(format!("/proc/{}/net/dev", pids.lines().next()?)).ok()
        });
        let devices = table.into_iter().flat_map(|table| table.0.into_values());
        let to_stats = |d: DeviceStatus| InterfaceStats {
            device: d.name,
            received: [d.recv_bytes, d.recv_packets, d.recv_errs, d.recv_drop],
            sent: [d.sent_bytes, d.sent_packets, d.sent_errs, d.sent_drop],
        };
        let mut stats = Vec::from_iter(devices.filter(|d| d.name != "lo").map(to_stats));
        stats.sort_by(|a, b| a.device.cmp(&b.device));
        stats
    }
}

/// Parses cgroup v2's `io.stat`, whose lines are `MAJOR:MINOR rbytes=1 wbytes=2 rios=3 wios=4 ...`.
fn parse_io_stat(text: &str) -> BTreeMap<String, DiskIo> {
    let parse_line = |line: &str| {
        let (device, fields) = line.split_once(' ')?;
        let field = |name: &str| {
            let mut fields = fields.split(' ');
            fields.find_map(|field| field.strip_prefix(name)?.parse().ok())
        };
        let io = DiskIo {
            reads: field("rios=")?,
            writes: field("wios=")?,
            read_bytes: field("rbytes=")?,
            written_bytes: field("wbytes=")?,
        };
        Some((device.to_owned(), io))
    };
    text.lines().filter_map(parse_line).collect()
}

/// Parses cgroup v1's counts of operations and of bytes, whose lines are `MAJOR:MINOR Read 1`.
fn parse_blkio(operations: &str, bytes: &str) -> BTreeMap<String, DiskIo> {
    let devices = operations
        .lines()
        .filter_map(|line| line.split_once(" Read "));
    let parse_device = |(device, _): (&str, &str)| {
        let field = |text, name| parse_field(text, &format!("{device} {name}"));
        let io = DiskIo {
            reads: field(operations, "Read")?,
            writes: field(operations, "Write")?,
            read_bytes: field(bytes, "Read")?,
            written_bytes: field(bytes, "Write")?,
        };
        Some((device.to_owned(), io))
    };
    devices.filter_map(parse_device).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fake_mounts(dir: &Path, hierarchies: &[(&str, &str, &str)]) -> CgroupMounts {
        let mount = |(name, fs_type, options): &(&str, &str, &str)| Mount {
            device: Default::default(),
            root: Default::default(),
            is_shared: false,
            mount_point: dir.join(name),
            fs_type: (*fs_type).to_owned(),
            options: (*options).to_owned(),
        };
        CgroupMounts {
            mounts: hierarchies.iter().map(mount).collect(),
        }
    }

    fn write_files(dir: &Path, files: &[(&str, &str)]) {
        for (name, text) in files {
            std::fs::create_dir_all(dir.join(name).parent().unwrap()).unwrap();
            std::fs::write(dir.join(name), text).unwrap();
        }
    }

    #[test]
    fn usage_is_read_from_cgroup_v1_and_v2() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        let v1_files = [
            ("cpu/node/cpuacct.usage", "7000\n"),
            (
                "cpu/node/pod1/c9/cpu.stat",
                "nr_periods 5\nnr_throttled 2\nthrottled_time 90\n",
            ),
            ("mem/node/memory.usage_in_bytes", "500"),
            (
                "mem/node/memory.stat",
                "inactive_file 1\ntotal_inactive_file 200\ntotal_rss 90\n",
            ),
        ];
        let v2_files = [
            ("all/node/cpu.stat", "usage_usec 7\nuser_usec 1\n"),
            (
                "all/node/pod1/cri-c9.scope/cpu.stat",
                "usage_usec 1\nnr_periods 5\nnr_throttled 2\nthrottled_usec 90\n",
            ),
            ("all/node/memory.current", "500"),
            ("all/node/memory.stat", "anon 90\ninactive_file 200\n"),
        ];
        write_files(dir, &v1_files);
        write_files(dir, &v2_files);
        let v1 = fake_mounts(
            dir,
            &[
                ("all", "cgroup2", "rw"),
                ("cpu", "cgroup", "rw,cpu,cpuacct"),
                ("mem", "cgroup", "rw,memory"),
            ],
        );
        let v2 = fake_mounts(dir, &[("all", "cgroup2", "rw")]);
        let usage = ResourceUsage {
            cpu_ns: 7_000,
            memory_bytes: 500,
            working_set_bytes: 300,
            rss_bytes: 90,
        };
        for (mounts, throttled_ns) in [(&v1, 90), (&v2, 90_000)] {
            assert_eq!(mounts.usage(Path::new("/node")), Some(usage));
            assert_eq!(mounts.usage(Path::new("/none")), None);
            let throttling = mounts.throttling(Path::new("/node/pod1"), "c9");
            assert_eq!(
                throttling,
                Some(CpuThrottling {
                    periods: 5,
                    throttled_periods: 2,
                    throttled_ns
                })
            );
        }
        assert!(fake_mounts(dir, &[]).usage(Path::new("/node")).is_none());
    }

    #[test]
    fn disk_io_is_parsed_for_cgroup_v1_and_v2() {
        let io = DiskIo {
            reads: 3,
            writes: 4,
            read_bytes: 100,
            written_bytes: 200,
        };
        let expected = BTreeMap::from([("8:0".to_owned(), io)]);
        assert_eq!(
            parse_io_stat("7:0 \n8:0 rbytes=100 wbytes=200 rios=3 wios=4 dbytes=0\n"),
            expected
        );
        assert_eq!(
            parse_blkio(
                "8:0 Read 3\n8:0 Write 4\nTotal 7\n",
                "8:0 Read 100\n8:0 Write 200\n"
            ),
            expected
        );
    }
}
