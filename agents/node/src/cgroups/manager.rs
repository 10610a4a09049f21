//! Sets the resource limits of pod and QoS class cgroups, and removes them (the kubelet's pod
//! container manager).

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;
use parking_lot::Mutex;
use procfs::process::Process;

use super::driver::{CgroupDriver, driver_path, pod_cgroup, pod_cgroup_by_uid};
use crate::host::mountinfo;
use crate::pod_spec::resources::{
    CPU_PERIOD_US, PodLimits, QosClass, huge_pages, page_size_name, pod_resources,
};

/// Converts cgroup v1 `cpu.shares` to cgroup v2 `cpu.weight`, as container runtimes do.
fn shares_to_weight(shares: i64) -> i64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9_999 / 262_142
}

/// A cgroup file name, its desired value, and the equivalent systemd property (empty if there is
/// none).
type Setting<'a> = (&'a str, String, String);

/// Sets properties on a systemd slice.
type SetSliceProperties<'a> = &'a dyn Fn(&str, &[&str]);

/// Reads and writes cgroup files in all mounted hierarchies.
struct CgroupManager<'a> {
    mounts: Vec<String>,
    /// Set with the systemd driver. On every reload systemd overwrites the cgroup files with the
    /// slice's properties, or with defaults where none are set.
    systemd: Option<SetSliceProperties<'a>>,
}

fn systemctl_set_property(slice: &str, properties: &[&str]) {
    match std::process::Command::new("systemctl")
        .args(["set-property", "--runtime", slice])
        .args(properties)
        .output()
    {
        Ok(output) if output.status.success() => {}
        outcome => tracing::warn!(
            slice,
            ?outcome,
            "cannot set the limits of a slice in systemd; the next systemd reload will reset them"
        ),
    }
}

fn read_value(dir: &Path, file: &str) -> Option<String> {
    std::fs::read_to_string(dir.join(file))
        .ok()
        .map(|text| text.trim().to_owned())
}

impl CgroupManager<'_> {
    fn new(driver: CgroupDriver) -> Self {
        Self {
            mounts: cgroup_mounts(),
            systemd: (driver == CgroupDriver::Systemd).then_some(&systemctl_set_property),
        }
    }

    fn dirs(&self, cgroup: &str) -> impl Iterator<Item = PathBuf> {
        self.mounts
            .iter()
            .map(move |mount| Path::new(mount).join(cgroup.trim_start_matches('/')))
    }

    /// Writes the settings whose files exist in a hierarchy. If the kernel rejects one value, the
    /// others are still written.
    fn write(&self, cgroup: &str, settings: &[Setting<'_>]) -> io::Result<()> {
        let candidates = self
            .dirs(cgroup)
            .flat_map(|dir| settings.iter().map(move |setting| (dir.clone(), setting)));
        let changed: Vec<_> = candidates
            .filter(|(dir, (file, value, _))| {
                read_value(dir, file).is_some_and(|current| current != *value)
            })
            .collect();
        let properties: Vec<&str> = changed
            .iter()
            .map(|(_, (.., property))| property.as_str())
            .filter(|p| !p.is_empty())
            .collect();
        if let Some((set_properties, slice)) = self
            .systemd
            .zip(cgroup.rsplit('/').next())
            .filter(|_| !properties.is_empty())
        {
            set_properties(slice, &properties);
        }
        let mut result = Ok(());
        for (dir, (file, value, _)) in changed {
            let path = dir.join(file);
            if let Err(error) = std::fs::write(&path, value) {
                result = Err(io::Error::new(
                    error.kind(),
                    format!("cannot write {value} to {}: {error}", path.display()),
                ));
            }
        }
        result
    }

    /// Limits huge pages, given as pairs of page size and limit. systemd has no property for them,
    /// and leaves their files alone.
    fn set_huge_pages(&self, cgroup: &str, pages: &[(i64, i64)]) -> io::Result<()> {
        pages.iter().try_for_each(|(size, bytes)| {
            let files = ["limit_in_bytes", "max"]
                .map(|suffix| format!("hugetlb.{}.{suffix}", page_size_name(*size)));
            self.write(
                cgroup,
                &files
                    .each_ref()
                    .map(|file| (file.as_str(), bytes.to_string(), String::new())),
            )
        })
    }

    fn set_pid_limit(&self, cgroup: &str, limit: u32) -> io::Result<()> {
        if !self.dirs(cgroup).any(|dir| dir.join("pids.max").exists()) {
            return Err(io::Error::other(format!("{cgroup} has no pids controller")));
        }
        self.write(
            cgroup,
            &[("pids.max", limit.to_string(), format!("TasksMax={limit}"))],
        )
    }

    fn set_limits(
        &self,
        cgroup: &str,
        PodLimits {
            cpu_shares,
            cpu_quota,
            memory_bytes,
        }: PodLimits,
    ) -> io::Result<()> {
        let limit_or = |value: i64, unlimited: &str| {
            if value > 0 {
                value.to_string()
            } else {
                unlimited.to_owned()
            }
        };
        // Rounded up to a whole percent, so that it is never below a container's quota.
        let quota = if cpu_quota > 0 {
            format!(
                "CPUQuota={}%",
                (cpu_quota * 100 + CPU_PERIOD_US - 1) / CPU_PERIOD_US
            )
        } else {
            "CPUQuota=".into()
        };
        let settings = [
            (
                "cpu.shares",
                cpu_shares.to_string(),
                format!("CPUShares={cpu_shares}"),
            ),
            ("cpu.cfs_quota_us", limit_or(cpu_quota, "-1"), quota.clone()),
            (
                "memory.limit_in_bytes",
                limit_or(memory_bytes, "-1"),
                format!("MemoryLimit={}", limit_or(memory_bytes, "infinity")),
            ),
            (
                "cpu.weight",
                shares_to_weight(cpu_shares).to_string(),
                format!("CPUWeight={}", shares_to_weight(cpu_shares)),
            ),
            (
                "cpu.max",
                format!("{} {CPU_PERIOD_US}", limit_or(cpu_quota, "max")),
                quota,
            ),
            (
                "memory.max",
                limit_or(memory_bytes, "max"),
                format!("MemoryMax={}", limit_or(memory_bytes, "infinity")),
            ),
        ];
        self.write(cgroup, &settings)
    }

    /// Sets the CPU weight of a QoS class to the sum of its pods' weights, because it competes with
    /// each Guaranteed pod individually. With `use_minimum`, sets the lowest weight instead.
    fn update_qos_weight(&self, qos_cgroup: &str, use_minimum: bool) {
        // Makes reading the weights and writing their sum atomic.
        static UPDATE_LOCK: Mutex<()> = Mutex::new(());
        let _guard = UPDATE_LOCK.lock();
        let sums = [
            ("cpu.shares", "CPUShares", 2, 262_144),
            ("cpu.weight", "CPUWeight", 1, 10_000),
        ]
        .map(|(file, property, min, max)| {
            let pods = self
                .dirs(qos_cgroup)
                .flat_map(|dir| std::fs::read_dir(dir).into_iter().flatten().flatten());
            let weights = pods.filter_map(|pod| read_value(&pod.path(), file)?.parse::<i64>().ok());
            let sum = if use_minimum {
                min
            } else {
                weights.sum::<i64>().clamp(min, max)
            };
            (file, sum.to_string(), format!("{property}={sum}"))
        });
        if let Err(error) = self.write(qos_cgroup, &sums) {
            tracing::info!(%error, "cannot set the CPU weight of a QoS class");
        }
    }

    /// Removes a pod's cgroup from every hierarchy and subtracts its weight from its QoS class.
    /// Busy cgroups are left for the node's next clean-up.
    fn remove_pod(&self, cgroup: &str, qos: QosClass) {
        for dir in self.dirs(cgroup) {
            let children = std::fs::read_dir(&dir)
                .into_iter()
                .flatten()
                .flatten()
                .filter(|e| e.path().is_dir());
            for child in children {
                let _ = std::fs::remove_dir(child.path());
            }
            let _ = std::fs::remove_dir(&dir);
        }
        if qos == QosClass::Burstable
            && let Some((qos_cgroup, _)) = cgroup.rsplit_once('/')
        {
            self.update_qos_weight(qos_cgroup, false);
        }
    }

    /// Returns a cgroup's memory working set in bytes: its usage minus inactive file pages.
    fn working_set(&self, cgroup: &str) -> Option<i64> {
        let versions = [
            ("memory.current", "inactive_file "),
            ("memory.usage_in_bytes", "total_inactive_file "),
        ];
        self.dirs(cgroup).find_map(|dir| {
            let (usage, inactive_file) = versions.iter().find_map(|(file, inactive_file)| {
                Some((read_value(&dir, file)?.parse::<i64>().ok()?, inactive_file))
            })?;
            let inactive_file = read_value(&dir, "memory.stat")?
                .lines()
                .find_map(|line| line.strip_prefix(inactive_file)?.parse::<i64>().ok())?;
            Some((usage - inactive_file).max(0))
        })
    }
}

/// Returns the cgroup v2 settings for every container: an OOM kill terminates the whole container,
/// and swap is disabled.
pub(crate) fn unified_settings() -> Vec<(String, String)> {
    let cgroups = Process::myself().and_then(|agent| agent.cgroups());
    // A host with cgroup v2 can have named v1 hierarchies too, each with a line of its own.
    let unified = cgroups.into_iter().flatten().find(|c| c.hierarchy == 0);
    let path = unified.map(|cgroup| cgroup.pathname).unwrap_or_default();
    supported_unified_settings(&Path::new("/sys/fs/cgroup").join(path.trim_start_matches('/')))
}

/// Returns the settings whose files exist in the nearest cgroup with a memory controller, from the
/// agent's own upwards. The runtime rejects files that the kernel does not support.
fn supported_unified_settings(agent_cgroup: &Path) -> Vec<(String, String)> {
    let nearest = agent_cgroup
        .ancestors()
        .find(|dir| dir.join("memory.max").exists());
    // The root cgroup has no such files, but it lists the controllers that the runtime can enable.
    let has_controller = agent_cgroup
        .ancestors()
        .filter_map(|dir| read_value(dir, "cgroup.controllers"))
        .any(|names| names.split(' ').any(|name| name == "memory"));
    let settings = [("memory.oom.group", "1"), ("memory.swap.max", "0")].into_iter();
    settings
        .filter(|(file, _)| match nearest {
            Some(dir) => dir.join(file).exists(),
            None => has_controller && *file == "memory.oom.group",
        })
        .map(|(file, value)| (file.into(), value.into()))
        .collect()
}

/// Runs `work` on the blocking thread pool. Access to kernel files can block, and a node with many
/// pods has many of them.
pub(crate) async fn run_blocking<T: Default + Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_default()
}

/// Changes cgroups on a thread that may block.
async fn configure(
    driver: CgroupDriver,
    change: impl FnOnce(&CgroupManager<'_>) -> io::Result<()> + Send + 'static,
) -> io::Result<()> {
    tokio::task::spawn_blocking(move || change(&CgroupManager::new(driver)))
        .await
        .map_err(io::Error::other)?
}

/// Temporarily removes a pod's CPU and memory limits for a resize. The kernel rejects a container
/// limit above the pod's, and a pod limit below a container's.
///
/// # Errors
/// Fails if the kernel rejects a value.
pub async fn lift_pod_limits(root: &str, driver: CgroupDriver, pod: &Pod) -> io::Result<()> {
    let cgroup = pod_cgroup(root, driver, pod);
    let limits = PodLimits {
        cpu_quota: 0,
        memory_bytes: 0,
        ..PodLimits::of(pod)
    };
    configure(driver, move |manager| manager.set_limits(&cgroup, limits)).await
}

/// Sets the limits and CPU weight of a pod's cgroup, which the runtime has already created.
///
/// # Errors
/// Fails if the kernel rejects a value.
pub async fn set_pod_limits(root: &str, driver: CgroupDriver, pod: &Pod) -> io::Result<()> {
    let qos = QosClass::of(pod);
    let cgroup = pod_cgroup(root, driver, pod);
    let limits = PodLimits::of(pod);
    let pages: Vec<(i64, i64)> = huge_pages(Some(&pod_resources(pod))).collect();
    configure(driver, move |manager| {
        let result = manager
            .set_limits(&cgroup, limits)
            .and(manager.set_huge_pages(&cgroup, &pages));
        if qos != QosClass::Guaranteed
            && let Some((qos_cgroup, _)) = cgroup.rsplit_once('/')
        {
            manager.update_qos_weight(qos_cgroup, qos == QosClass::BestEffort);
        }
        result
    })
    .await
}

/// Limits the number of processes and threads in a pod's cgroup.
pub(crate) async fn set_pod_pid_limit(
    root: &str,
    driver: CgroupDriver,
    pod: &Pod,
    limit: u32,
) -> io::Result<()> {
    let cgroup = pod_cgroup(root, driver, pod);
    configure(driver, move |manager| manager.set_pid_limit(&cgroup, limit)).await
}

/// Sets the limits of the parent cgroup of all pods, which exists once the first pod does. Does
/// nothing if `root` is the top of the hierarchy.
///
/// # Errors
/// Fails if the kernel rejects a value.
pub async fn set_root_limits(
    root: &str,
    driver: CgroupDriver,
    limits: PodLimits,
) -> io::Result<()> {
    let cgroup = driver_path(root, driver);
    if cgroup.is_empty() {
        return Ok(());
    }
    configure(driver, move |manager| manager.set_limits(&cgroup, limits)).await
}

/// Returns the memory working set of all pods in bytes.
pub(crate) fn working_set(root: &str, driver: CgroupDriver) -> Option<i64> {
    Some(driver_path(root, driver))
        .filter(|cgroup| !cgroup.is_empty())
        .and_then(|cgroup| CgroupManager::new(driver).working_set(&cgroup))
}

/// Returns the memory working set of a pod in bytes. Unlike the sum of its containers, it includes
/// the tmpfs files that exited containers wrote.
pub(crate) fn pod_working_set(root: &str, driver: CgroupDriver, pod: &Pod) -> Option<i64> {
    CgroupManager::new(driver).working_set(&pod_cgroup(root, driver, pod))
}

/// Returns the number of PIDs that a pod uses.
pub(crate) fn pod_pid_count(root: &str, driver: CgroupDriver, pod: &Pod) -> i64 {
    let cgroup = pod_cgroup(root, driver, pod);
    let read_pids = |mount: &String| {
        std::fs::read_to_string(format!("{mount}{cgroup}/pids.current"))
            .ok()?
            .trim()
            .parse()
            .ok()
    };
    cgroup_mounts().iter().find_map(read_pids).unwrap_or(0)
}

/// Directory in which systemd stores properties set by `systemctl set-property --runtime`.
pub(crate) const SYSTEMD_DROP_IN_DIR: &str = "/run/systemd/system.control";

/// Time that systemd may take to stop an empty slice.
const SLICE_STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes the pod cgroup that the runtime leaves behind. Tries every QoS class, because the Pod
/// object may no longer exist.
pub async fn remove_pod_cgroup(root: &str, driver: CgroupDriver, uid: &str, env: &Arc<dyn Env>) {
    for qos in [
        QosClass::Guaranteed,
        QosClass::Burstable,
        QosClass::BestEffort,
    ] {
        let cgroup = pod_cgroup_by_uid(root, driver, qos, uid);
        if driver == CgroupDriver::Systemd
            && let Some(slice) = cgroup.rsplit('/').next()
            && cgroup_exists(cgroup.clone()).await
        {
            // systemd would recreate the cgroup on its next reload if the unit were still active.
            let stop = tokio::process::Command::new("systemctl")
                .args(["stop", slice])
                .kill_on_drop(true)
                .output();
            let succeeded = tokio::select! {
                outcome = stop => outcome.is_ok_and(|out| out.status.success()),
                () = env.sleep(SLICE_STOP_TIMEOUT) => false,
            };
            if !succeeded {
                tracing::info!(%slice, "cannot stop the systemd slice of a deleted pod");
            }
            // `systemctl revert` would do the same, but would also reload all of systemd.
            let _ = tokio::fs::remove_dir_all(format!("{SYSTEMD_DROP_IN_DIR}/{slice}.d")).await;
        }
        run_blocking(move || CgroupManager::new(driver).remove_pod(&cgroup, qos)).await;
    }
}

/// Returns the mount points of all cgroup hierarchies.
fn cgroup_mounts() -> Vec<String> {
    let mounts = mountinfo::read().unwrap_or_default().into_iter();
    mounts
        .filter(|mount| mount.fs_type.starts_with("cgroup"))
        .map(|mount| mount.mount_point.display().to_string())
        .collect()
}

async fn cgroup_exists(cgroup: String) -> bool {
    run_blocking(move || {
        cgroup_mounts().iter().any(|mount| {
            Path::new(mount)
                .join(cgroup.trim_start_matches('/'))
                .exists()
        })
    })
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn qos_weight_is_the_sum_of_pod_weights() {
        let root = tempfile::tempdir().unwrap();
        let dir = |path: &str| {
            let dir = root.path().join(path);
            std::fs::create_dir_all(&dir).unwrap();
            ["cpu.shares", "cpu.cfs_quota_us"]
                .iter()
                .for_each(|file| std::fs::write(dir.join(file), "1024").unwrap());
            dir
        };
        let read = |dir: &Path, file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
        let qos_cgroup = dir("k/burstable");
        let a = dir("k/burstable/poda");
        let b = dir("k/burstable/podb");
        let manager = CgroupManager {
            mounts: vec![root.path().display().to_string()],
            systemd: None,
        };
        manager
            .set_limits(
                "/k/burstable/poda",
                PodLimits {
                    cpu_shares: 2_048,
                    cpu_quota: 0,
                    memory_bytes: 0,
                },
            )
            .unwrap();
        manager
            .set_limits(
                "/k/burstable/podb",
                PodLimits {
                    cpu_shares: 102,
                    cpu_quota: 20_000,
                    memory_bytes: 1,
                },
            )
            .unwrap();
        assert_eq!(
            [
                read(&a, "cpu.shares"),
                read(&a, "cpu.cfs_quota_us"),
                read(&b, "cpu.cfs_quota_us")
            ],
            ["2048", "-1", "20000"]
        );
        assert!(
            !b.join("memory.limit_in_bytes").exists(),
            "files that the hierarchy lacks must not be created"
        );
        manager.update_qos_weight("/k/burstable", false);
        assert_eq!(read(&qos_cgroup, "cpu.shares"), "2150");
        std::fs::remove_dir_all(&a).unwrap();
        manager.remove_pod("/k/burstable/poda", QosClass::Burstable);
        assert_eq!(
            read(&qos_cgroup, "cpu.shares"),
            "102",
            "a removed pod must not count"
        );
        manager.update_qos_weight("/k/burstable", true);
        assert_eq!(read(&qos_cgroup, "cpu.shares"), "2");
    }

    /// Creates a fake cgroup v2 directory with the defaults of a new systemd slice.
    fn create_slice(root: &Path, cgroup: &str) -> PathBuf {
        let dir = root.join(cgroup);
        std::fs::create_dir_all(&dir).unwrap();
        let files = [
            ("cpu.weight", "100"),
            ("cpu.max", "max 100000"),
            ("memory.max", "max"),
            ("memory.oom.group", "0"),
            ("memory.current", "900"),
        ];
        for (file, value) in files
            .into_iter()
            .chain([("memory.stat", "active_file 7\ninactive_file 200")])
        {
            std::fs::write(dir.join(file), format!("{value}\n")).unwrap();
        }
        dir
    }

    #[test]
    fn changed_limits_are_set_as_systemd_properties() {
        let root = tempfile::tempdir().unwrap();
        let calls = std::cell::RefCell::new(Vec::new());
        let set_properties = |slice: &str, properties: &[&str]| {
            calls
                .borrow_mut()
                .push(format!("{slice} {}", properties.join(" ")))
        };
        let manager = CgroupManager {
            mounts: vec![root.path().display().to_string()],
            systemd: Some(&set_properties),
        };
        let _ = create_slice(root.path(), "k.slice");
        let pod = create_slice(root.path(), "k.slice/k-a.slice");
        for _ in 0..2 {
            manager
                .set_limits(
                    "/k.slice/k-a.slice",
                    PodLimits {
                        cpu_shares: 102,
                        cpu_quota: 12_500,
                        memory_bytes: 4_096,
                    },
                )
                .unwrap();
            manager.update_qos_weight("/k.slice", false);
        }
        assert_eq!(read_value(&pod, "cpu.max").unwrap(), "12500 100000");
        manager
            .set_limits(
                "/k.slice/k-a.slice",
                PodLimits {
                    cpu_shares: 102,
                    cpu_quota: 0,
                    memory_bytes: 0,
                },
            )
            .unwrap();
        let expected = [
            "k-a.slice CPUWeight=4 CPUQuota=13% MemoryMax=4096",
            "k.slice CPUWeight=4",
            "k-a.slice CPUQuota= MemoryMax=infinity",
        ];
        assert_eq!(*calls.borrow(), expected);
    }

    #[test]
    fn pod_cgroup_limits_huge_pages() {
        let root = tempfile::tempdir().unwrap();
        let pod = create_slice(root.path(), "pod");
        std::fs::write(pod.join("hugetlb.2MB.max"), "max").unwrap();
        let manager = CgroupManager {
            mounts: vec![root.path().display().to_string()],
            systemd: None,
        };
        manager
            .set_huge_pages("/pod", &[(2 << 20, 4 << 20)])
            .unwrap();
        assert_eq!(read_value(&pod, "hugetlb.2MB.max").unwrap(), "4194304");
    }

    #[test]
    fn cgroup_v2_uses_only_existing_files() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(
            supported_unified_settings(&create_slice(root.path(), "k")),
            [("memory.oom.group".to_owned(), "1".to_owned())]
        );
        assert!(supported_unified_settings(root.path()).is_empty());
        let manager = CgroupManager {
            mounts: vec![root.path().display().to_string()],
            systemd: None,
        };
        assert_eq!(
            [manager.working_set("/k"), manager.working_set("/none")],
            [Some(700), None]
        );
    }

    #[test]
    fn oom_group_is_set_although_the_agent_has_no_memory_controller() {
        let root = tempfile::tempdir().unwrap();
        let agent = root.path().join("node/agent");
        let expected = [("memory.oom.group".to_owned(), "1".to_owned())];
        std::fs::write(root.path().join("cgroup.controllers"), "cpu memory").unwrap();
        assert_eq!(supported_unified_settings(&agent), expected);
        let node = create_slice(root.path(), "node");
        std::fs::write(node.join("memory.swap.max"), "max").unwrap();
        assert_eq!(supported_unified_settings(&agent).len(), 2);
    }

    #[test]
    fn pid_limit_is_set_or_fails() {
        let root = tempfile::tempdir().unwrap();
        let pod = create_slice(root.path(), "pod");
        let manager = CgroupManager {
            mounts: vec![root.path().display().to_string()],
            systemd: Some(&|_, properties| assert_eq!(properties, ["TasksMax=64"])),
        };
        assert!(manager.set_pid_limit("/pod", 64).is_err());
        std::fs::write(pod.join("pids.max"), "max").unwrap();
        manager.set_pid_limit("/pod", 64).unwrap();
        assert_eq!(read_value(&pod, "pids.max").unwrap(), "64");
    }
}
