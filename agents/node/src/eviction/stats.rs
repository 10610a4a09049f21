//! Measures the host's available memory, disk and PIDs, and each pod's usage, for eviction. Any
//! function here may block on disk I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;
use procfs::sys::kernel::{pid_max, threads_max};
use procfs::{Current as _, LoadAverage};

use super::policy::Signal;
use crate::host::meminfo::Meminfo;
use crate::host::paths::{HOSTS_FILE, RootDir, pod_dir};
use crate::logs::log_directory;
use crate::pod_spec::spec;
use crate::runtime::{label, wire};
use crate::volumes::volume_dir;

/// The available amount and the capacity of one eviction signal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SignalObservation {
    pub(crate) available: i64,
    pub(crate) capacity: i64,
}

/// A signal that cannot be read is absent and causes no eviction.
pub(crate) type SignalObservations = BTreeMap<Signal, SignalObservation>;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DiskUsage {
    pub(crate) bytes: i64,
    pub(crate) inodes: i64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct PodUsage {
    pub(crate) memory: i64,
    pub(crate) pids: i64,
    /// The usage of each container's writable layer, by container name.
    pub(crate) writable_layers: BTreeMap<String, DiskUsage>,
    /// The usage of each container's logs, by container name.
    pub(crate) logs: BTreeMap<String, DiskUsage>,
    /// The usage of each disk-backed emptyDir, by volume name.
    pub(crate) volumes: BTreeMap<String, DiskUsage>,
    /// The usage of `/etc/hosts`, to which containers can write.
    pub(crate) hosts_file: DiskUsage,
}

fn saturating_i64(value: u64) -> i64 {
    i64::try_from(value).unwrap_or(i64::MAX)
}

/// `MemAvailable` includes reclaimable page cache, so a pod is not evicted for reading many files.
/// It excludes huge pages, even unused ones.
fn observe_memory(meminfo: &Meminfo) -> Option<SignalObservation> {
    Some(SignalObservation {
        available: saturating_i64(meminfo.bytes("MemAvailable")?),
        capacity: saturating_i64(meminfo.bytes("MemTotal")?),
    })
}

fn observe_pids() -> Option<SignalObservation> {
    let capacity = i64::from(pid_max().ok()?).min(threads_max().ok()?.into());
    // `max` is the number of threads that exist.
    let threads = i64::from(LoadAverage::current().ok()?.max);
    Some(SignalObservation {
        available: capacity - threads,
        capacity,
    })
}

/// Observes all signals. `pods_memory_available` is the memory left under the shared limit of all
/// pods, if there is one.
pub(crate) fn observe_signals(
    root_dir: &Path,
    image_dir: Option<&Path>,
    pods_memory_available: Option<i64>,
) -> SignalObservations {
    let mut observations = SignalObservations::new();
    let host_memory = observe_memory(&Meminfo::read());
    observations.extend(host_memory.map(|observation| {
        (
            Signal::MemoryAvailable,
            SignalObservation {
                available: observation
                    .available
                    .min(pods_memory_available.unwrap_or(i64::MAX)),
                ..observation
            },
        )
    }));
    observations.extend(observe_pids().map(|observation| (Signal::PidAvailable, observation)));
    for (dir, bytes, inodes) in [
        (
            Some(root_dir),
            Signal::NodeFsAvailable,
            Signal::NodeFsInodesFree,
        ),
        (
            image_dir,
            Signal::ImageFsAvailable,
            Signal::ImageFsInodesFree,
        ),
    ] {
        let Some(Ok(disk)) = dir.map(nix::sys::statvfs::statvfs) else {
            continue;
        };
        let size = |blocks: u64| saturating_i64(blocks.saturating_mul(disk.fragment_size()));
        observations.insert(
            bytes,
            SignalObservation {
                available: size(disk.blocks_available()),
                capacity: size(disk.blocks()),
            },
        );
        observations.insert(
            inodes,
            SignalObservation {
                available: saturating_i64(disk.files_free()),
                capacity: saturating_i64(disk.files()),
            },
        );
    }
    // Some file systems report no inodes.
    observations.retain(|_, observation| observation.capacity > 0);
    observations
}

/// Returns whether two directories are known to be on different devices.
pub(crate) fn are_on_different_devices(a: &Path, b: &Path) -> bool {
    matches!((a.metadata(), b.metadata()), (Ok(a), Ok(b)) if a.dev() != b.dev())
}

/// Measures a directory like `du -x`: does not follow symlinks or enter other mounts, and counts
/// hard-linked files once.
fn disk_usage(dir: &Path) -> DiskUsage {
    let mut total = DiskUsage::default();
    let Ok(root) = dir.symlink_metadata() else {
        return total;
    };
    let mut dir_stack: Vec<_> = dir.read_dir().into_iter().collect();
    let mut seen_inodes = BTreeSet::new();
    while let Some(entries) = dir_stack.last_mut() {
        let Some(Ok(entry)) = entries.next() else {
            dir_stack.pop();
            continue;
        };
        let Some(metadata) = entry
            .metadata()
            .ok()
            .filter(|metadata| metadata.dev() == root.dev())
        else {
            continue;
        };
        if metadata.is_dir() {
            dir_stack.extend(entry.path().read_dir());
        } else if metadata.nlink() > 1 && !seen_inodes.insert(metadata.ino()) {
            continue;
        }
        total = DiskUsage {
            bytes: total.bytes + saturating_i64(metadata.blocks()) * 512,
            inodes: total.inodes + 1,
        };
    }
    total
}

impl PodUsage {
    /// Extracts the pod's memory and writable layer usage from the runtime's container stats.
    pub(crate) fn of(pod: &Pod, stats: &[wire::ContainerStats]) -> Self {
        let mut usage = Self::default();
        let value = |v: Option<wire::UInt64Value>| v.map_or(0, |v| saturating_i64(v.value));
        let mut pod_stats: Vec<_> = stats
            .iter()
            .filter_map(|s| Some((s, s.attributes.as_ref()?)))
            .collect();
        pod_stats.retain(|(_, attributes)| {
            attributes.labels.get(label::POD_UID) == Some(&meta::uid(&pod.metadata).0)
        });
        // Of several containers with the same name, the latest one's writable layer counts.
        pod_stats.sort_by_key(|(_, attributes)| attributes.metadata.as_ref().map(|m| m.attempt));
        for (stats, attributes) in pod_stats {
            usage.memory += value(stats.memory.and_then(|memory| memory.working_set_bytes));
            if let (Some(layer), Some(container)) = (&stats.writable_layer, &attributes.metadata) {
                usage.writable_layers.insert(
                    container.name.clone(),
                    DiskUsage {
                        bytes: value(layer.used_bytes),
                        inodes: value(layer.inodes_used),
                    },
                );
            }
        }
        usage
    }

    /// Adds the disk usage of the pod's hosts file, logs and emptyDir volumes.
    pub(crate) fn measure_logs_and_volumes(
        &mut self,
        pod: &Pod,
        root_dir: &RootDir,
        log_dir: &Path,
    ) {
        let hosts_file = pod_dir(root_dir, &meta::uid(&pod.metadata).0).join(HOSTS_FILE);
        self.hosts_file.bytes = hosts_file.metadata().map_or(0, |m| saturating_i64(m.len()));
        for container in log_directory(log_dir, pod)
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
        {
            self.logs.insert(
                container.file_name().to_string_lossy().into_owned(),
                disk_usage(&container.path()),
            );
        }
        for volume in spec(pod).volumes.iter().flatten() {
            if volume
                .empty_dir
                .as_ref()
                .is_some_and(|dir| dir.medium.as_deref().unwrap_or_default().is_empty())
            {
                self.volumes.insert(
                    volume.name.clone(),
                    disk_usage(&volume_dir(root_dir, pod, volume)),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_usage_counts_hard_links_once_and_skips_symlink_targets() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("v");
        std::fs::create_dir_all(volume.join("deep")).unwrap();
        std::fs::write(volume.join("deep/a"), vec![1; 1 << 20]).unwrap();
        std::fs::hard_link(volume.join("deep/a"), volume.join("b")).unwrap();
        std::fs::write(dir.path().join("outside"), vec![1; 4 << 20]).unwrap();
        std::os::unix::fs::symlink(dir.path(), volume.join("link")).unwrap();
        let usage = disk_usage(&volume);
        assert_eq!((usage.bytes >> 20, usage.inodes), (1, 3));
        assert_eq!(
            observe_signals(dir.path(), None, Some(7))[&Signal::MemoryAvailable].available,
            7
        );
        let observations = observe_signals(dir.path(), None, None);
        assert!(
            [
                Signal::MemoryAvailable,
                Signal::PidAvailable,
                Signal::NodeFsAvailable
            ]
            .iter()
            .all(|s| (1..=observations[s].capacity).contains(&observations[s].available))
        );
    }

    #[test]
    fn unused_huge_pages_are_not_available_memory() {
        let meminfo = "MemTotal: 8192 kB\nMemAvailable: 1024 kB\n\
            HugePages_Total: 3\nHugePages_Free: 3\nHugetlb: 6144 kB\n";
        let memory = observe_memory(&Meminfo(meminfo.into()));
        assert_eq!(memory.unwrap().available, 1 << 20);
    }
}
