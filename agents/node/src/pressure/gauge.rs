//! Reads what is left on the machine, and what each pod uses of it. All of it may wait for a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use kontiki_control::meta;

use super::policy::Signal;
use crate::container_config::log_directory;
use crate::lifecycle::spec;
use crate::runtime::{label, wire};
use crate::volumes::volume_dir;

/// How much there is of something.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Level {
    pub(crate) available: i64,
    pub(crate) capacity: i64,
}

/// A signal that cannot be read is absent, and nobody is evicted for it.
pub(crate) type Levels = BTreeMap<Signal, Level>;

/// Room on a disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Space {
    pub(crate) bytes: i64,
    pub(crate) inodes: i64,
}

/// What a pod uses.
#[derive(Clone, Debug, Default)]
pub(crate) struct Usage {
    pub(crate) memory: i64,
    pub(crate) pids: i64,
    /// What each container has written over its image.
    pub(crate) layers: BTreeMap<String, Space>,
    /// The logs of each.
    pub(crate) logs: BTreeMap<String, Space>,
    /// Each emptyDir that lies on the disk.
    pub(crate) volumes: BTreeMap<String, Space>,
}

fn signed(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// The kernel's own estimate counts page cache that it can drop: a pod that reads much is not evicted for that.
fn memory(meminfo: &str) -> Option<Level> {
    let kib = |name| meminfo.lines().find_map(|line| line.strip_prefix(name))?.split_whitespace().next()?.parse::<i64>().ok();
    Some(Level { available: kib("MemAvailable:")? << 10, capacity: kib("MemTotal:")? << 10 })
}

fn pids() -> Option<Level> {
    let limit = |name| std::fs::read_to_string(format!("/proc/sys/kernel/{name}")).ok()?.trim().parse::<i64>().ok();
    let capacity = limit("pid_max")?.min(limit("threads-max")?);
    let load = std::fs::read_to_string("/proc/loadavg").ok()?;
    let threads: i64 = load.split_once('/')?.1.split(' ').next()?.parse().ok()?;
    Some(Level { available: capacity - threads, capacity })
}

/// What is left now. `left_to_pods`: of the memory, if they have a limit together.
pub(crate) fn levels(data_dir: &Path, image_dir: Option<&Path>, left_to_pods: Option<i64>) -> Levels {
    let mut all = Levels::new();
    let machine = memory(&std::fs::read_to_string("/proc/meminfo").unwrap_or_default());
    all.extend(machine.map(|level| (Signal::Memory, Level { available: level.available.min(left_to_pods.unwrap_or(i64::MAX)), ..level })));
    all.extend(pids().map(|level| (Signal::Pids, level)));
    for (dir, bytes, inodes) in
        [(Some(data_dir), Signal::NodeBytes, Signal::NodeInodes), (image_dir, Signal::ImageBytes, Signal::ImageInodes)]
    {
        let Some(Ok(disk)) = dir.map(nix::sys::statvfs::statvfs) else { continue };
        let size = |blocks: u64| signed(blocks.saturating_mul(disk.fragment_size()));
        all.insert(bytes, Level { available: size(disk.blocks_available()), capacity: size(disk.blocks()) });
        all.insert(inodes, Level { available: signed(disk.files_free()), capacity: signed(disk.files()) });
    }
    // Some file systems count no inodes.
    all.retain(|_, level| level.capacity > 0);
    all
}

/// Whether two directories are known to lie on different disks.
pub(crate) fn are_apart(a: &Path, b: &Path) -> bool {
    matches!((a.metadata(), b.metadata()), (Ok(a), Ok(b)) if a.dev() != b.dev())
}

/// As `du -x`: links are not followed, other mounts not entered, and a file with several names counts once.
fn space(dir: &Path) -> Space {
    let mut sum = Space::default();
    let Ok(root) = dir.symlink_metadata() else { return sum };
    let (mut open, mut linked): (Vec<_>, _) = (dir.read_dir().into_iter().collect(), BTreeSet::new());
    while let Some(entries) = open.last_mut() {
        let Some(Ok(entry)) = entries.next() else {
            open.pop();
            continue;
        };
        let Some(found) = entry.metadata().ok().filter(|found| found.dev() == root.dev()) else { continue };
        if found.is_dir() {
            open.extend(entry.path().read_dir());
        } else if found.nlink() > 1 && !linked.insert(found.ino()) {
            continue;
        }
        sum = Space { bytes: sum.bytes + signed(found.blocks()) * 512, inodes: sum.inodes + 1 };
    }
    sum
}

impl Usage {
    /// What the runtime knows.
    pub(crate) fn of(pod: &Pod, stats: &[wire::ContainerStats]) -> Self {
        let mut usage = Self::default();
        let value = |v: Option<wire::UInt64Value>| v.map_or(0, |v| signed(v.value));
        let mut own: Vec<_> = stats.iter().filter_map(|s| Some((s, s.attributes.as_ref()?))).collect();
        own.retain(|(_, about)| about.labels.get(label::POD_UID) == Some(&meta::uid(&pod.metadata).0));
        // Of the containers of one name the latest counts.
        own.sort_by_key(|(_, about)| about.metadata.as_ref().map(|m| m.attempt));
        for (stats, about) in own {
            usage.memory += value(stats.memory.and_then(|memory| memory.working_set_bytes));
            if let (Some(layer), Some(container)) = (&stats.writable_layer, &about.metadata) {
                usage.layers.insert(container.name.clone(), Space { bytes: value(layer.used_bytes), inodes: value(layer.inodes_used) });
            }
        }
        usage
    }

    /// Adds logs and volumes.
    pub(crate) fn count_files(&mut self, pod: &Pod, data_dir: &Path, log_dir: &Path) {
        for container in log_directory(log_dir, pod).read_dir().into_iter().flatten().flatten() {
            self.logs.insert(container.file_name().to_string_lossy().into_owned(), space(&container.path()));
        }
        for volume in spec(pod).volumes.iter().flatten() {
            if volume.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref().unwrap_or_default().is_empty()) {
                self.volumes.insert(volume.name.clone(), space(&volume_dir(data_dir, pod, volume)));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_counts_once_and_what_a_link_leads_to_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        std::fs::create_dir_all(volume.join("deep")).unwrap();
        std::fs::write(volume.join("deep/a"), vec![1; 1 << 20]).unwrap();
        std::fs::hard_link(volume.join("deep/a"), volume.join("b")).unwrap();
        std::fs::write(dir.path().join("outside"), vec![1; 4 << 20]).unwrap();
        std::os::unix::fs::symlink(dir.path(), volume.join("link")).unwrap();
        let found = space(&volume);
        assert_eq!((found.bytes >> 20, found.inodes), (1, 3));
        assert_eq!(levels(dir.path(), None, Some(7))[&Signal::Memory].available, 7);
        let read = levels(dir.path(), None, None);
        assert!([Signal::Memory, Signal::Pids, Signal::NodeBytes].iter().all(|s| (1..=read[s].capacity).contains(&read[s].available)));
    }
}
