//! Where a pod stands among the kernel's control groups, as the runtime wants it named.
//!
//! With the driver `cgroupfs` a group is a path of directories; with `systemd` it is a slice, whose name says where it stands:
//! `kubepods-burstable-podUID.slice` is in `kubepods-burstable.slice`, which is in `kubepods.slice`. A runtime takes one form only.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;

use super::lifecycle::resources::{CPU_PERIOD, PodLimits, Qos};

/// Who makes the groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CgroupDriver {
    /// The runtime, as directories.
    Cgroupfs,
    /// systemd, as slices.
    Systemd,
}

impl std::str::FromStr for CgroupDriver {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "cgroupfs" => Ok(Self::Cgroupfs),
            "systemd" => Ok(Self::Systemd),
            _ => Err(format!("{text:?} is neither cgroupfs nor systemd")),
        }
    }
}

/// The groups of pods of the three classes, below the agent's root.
fn class(qos: Qos) -> Option<&'static str> {
    match qos {
        Qos::Guaranteed => None,
        Qos::Burstable => Some("burstable"),
        Qos::BestEffort => Some("besteffort"),
    }
}

fn group(root: &str, driver: CgroupDriver, qos: Qos, uid: &str) -> String {
    let pod = format!("pod{uid}");
    let parts = root.split('/').filter(|part| !part.is_empty()).chain(class(qos)).chain([pod.as_str()]);
    match driver {
        CgroupDriver::Cgroupfs => parts.map(|part| format!("/{part}")).collect(),
        CgroupDriver::Systemd => {
            let (mut path, mut name) = (String::new(), String::new());
            for part in parts {
                // A dash in a slice's name is a step down.
                name = format!("{name}{}{}", if name.is_empty() { "" } else { "-" }, part.replace('-', "_"));
                path.push_str(&format!("/{name}.slice"));
            }
            path
        }
    }
}

/// The group of a pod: `/kubepods/burstable/podUID`, or `/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-podUID.slice`.
pub fn pod_group(root: &str, driver: CgroupDriver, pod: &Pod) -> String {
    group(root, driver, Qos::of(pod), pod.metadata.uid.as_deref().unwrap_or_default())
}

/// What `cpu.shares` of version 1 are in version 2, as runtimes convert them.
fn weight(shares: i64) -> i64 {
    1 + (shares.clamp(2, 262_144) - 2) * 9_999 / 262_142
}

/// Writes those of the files that a hierarchy has. A kernel that refuses a value leaves the pod with its containers' own limits.
fn write(dir: &Path, files: &[(&str, String)]) {
    for (name, value) in files.iter().filter(|(name, _)| dir.join(name).exists()) {
        if let Err(error) = std::fs::write(dir.join(name), value) {
            tracing::info!(%error, dir = %dir.display(), file = name, %value, "a pod's control group is not limited");
        }
    }
}

fn set(mounts: &[String], group: &str, limits: PodLimits) {
    let or = |value: i64, none: &str| if value > 0 { value.to_string() } else { none.to_owned() };
    let files = [
        ("cpu.shares", limits.cpu_shares.to_string()),
        ("cpu.cfs_period_us", CPU_PERIOD.to_string()),
        ("cpu.cfs_quota_us", or(limits.cpu_quota, "-1")),
        ("memory.limit_in_bytes", or(limits.memory_bytes, "-1")),
        ("cpu.weight", weight(limits.cpu_shares).to_string()),
        ("cpu.max", format!("{} {CPU_PERIOD}", or(limits.cpu_quota, "max"))),
        ("memory.max", or(limits.memory_bytes, "max")),
    ];
    for mount in mounts {
        write(&Path::new(mount).join(group.trim_start_matches('/')), &files);
    }
}

/// Gives a class of pods the weight of all of its pods together: beside it stand pods of the best class, one by one.
fn balance(mounts: &[String], class: &str, least: bool) {
    // Whoever reads the weights writes their sum before the next one reads.
    static ONE_BY_ONE: Mutex<()> = Mutex::new(());
    let _mine = ONE_BY_ONE.lock().unwrap_or_else(PoisonError::into_inner);
    for dir in mounts.iter().map(|mount| Path::new(mount).join(class.trim_start_matches('/'))) {
        for (file, bounds) in [("cpu.shares", (2, 262_144)), ("cpu.weight", (1, 10_000))] {
            let pods = std::fs::read_dir(&dir).into_iter().flatten().flatten().map(|e| e.path().join(file));
            let weights = pods.filter_map(|path| std::fs::read_to_string(path).ok()?.trim().parse::<i64>().ok());
            let sum = if least { bounds.0 } else { weights.sum::<i64>().clamp(bounds.0, bounds.1) };
            write(&dir, &[(file, sum.to_string())]);
        }
    }
}

/// Work on the kernel's files, which may keep it waiting: with many pods they are many.
pub(crate) async fn aside<T: Default + Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_default()
}

/// Takes a pod's common limits away for a moment: the kernel lets no container have more than its pod, nor a pod less than a container.
pub async fn lift(root: &str, driver: CgroupDriver, pod: &Pod) {
    let (group, limits) = (pod_group(root, driver, pod), PodLimits { cpu_quota: 0, memory_bytes: 0, ..PodLimits::of(pod) });
    aside(move || set(&hierarchies(), &group, limits)).await;
}

/// Limits what the containers of a pod use together, and settles what it gets when processors are short. The runtime has made the group.
pub async fn limit(root: &str, driver: CgroupDriver, pod: &Pod) {
    let (qos, group, limits) = (Qos::of(pod), pod_group(root, driver, pod), PodLimits::of(pod));
    let work = move || {
        let mounts = hierarchies();
        set(&mounts, &group, limits);
        if qos != Qos::Guaranteed
            && let Some((class, _)) = group.rsplit_once('/')
        {
            balance(&mounts, class, qos == Qos::BestEffort);
        }
    };
    aside(work).await;
}

/// How many process ids a pod has taken.
pub(crate) fn pids(root: &str, driver: CgroupDriver, pod: &Pod) -> i64 {
    let group = pod_group(root, driver, pod);
    let read = |mount: &String| std::fs::read_to_string(format!("{mount}{group}/pids.current")).ok()?.trim().parse().ok();
    hierarchies().iter().find_map(read).unwrap_or(0)
}

/// So long systemd may take to stop a slice that is empty.
const SYSTEMD_TIMEOUT: Duration = Duration::from_secs(10);

/// Removes what the runtime leaves behind of a pod's group. The pod's class is not asked for: its object may be gone.
pub async fn remove(root: &str, driver: CgroupDriver, uid: &str, env: &Arc<dyn Env>) {
    for qos in [Qos::Guaranteed, Qos::Burstable, Qos::BestEffort] {
        let group = group(root, driver, qos, uid);
        if driver == CgroupDriver::Systemd
            && let Some(slice) = group.rsplit('/').next()
            && exists(group.clone()).await
        {
            // A unit that is still known to systemd would be made again with its next reload.
            let stopped = tokio::process::Command::new("systemctl").args(["stop", slice]).kill_on_drop(true).output();
            let done = tokio::select! {
                outcome = stopped => outcome.is_ok_and(|out| out.status.success()),
                () = env.sleep(SYSTEMD_TIMEOUT) => false,
            };
            if !done {
                tracing::info!(%slice, "systemd did not stop the slice of a pod that is gone");
            }
        }
        aside(move || leave(&hierarchies(), &group, qos)).await;
    }
}

/// The mount points of all hierarchies.
fn hierarchies() -> Vec<String> {
    let info = std::fs::read_to_string("/proc/self/mountinfo").unwrap_or_default();
    let is_cgroup = |line: &&str| line.split_once(" - ").is_some_and(|(_, tail)| tail.starts_with("cgroup"));
    info.lines().filter(is_cgroup).filter_map(|line| line.split(' ').nth(4)).map(str::to_owned).collect()
}

async fn exists(group: String) -> bool {
    aside(move || hierarchies().iter().any(|mount| Path::new(mount).join(group.trim_start_matches('/')).exists())).await
}

/// Removes a group's directory from every hierarchy. Busy ones are left: the next clean-up of the node finds them. The pod's class loses the
/// pod's weight.
fn leave(mounts: &[String], group: &str, qos: Qos) {
    for mount in mounts {
        let dir = Path::new(mount).join(group.trim_start_matches('/'));
        let children = std::fs::read_dir(&dir).into_iter().flatten().flatten().filter(|e| e.path().is_dir());
        for child in children {
            let _ = std::fs::remove_dir(child.path());
        }
        let _ = std::fs::remove_dir(&dir);
    }
    if qos == Qos::Burstable
        && let Some((class, _)) = group.rsplit_once('/')
    {
        balance(mounts, class, false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_named_as_their_driver_wants() {
        let pod = |resources: &str| -> Pod {
            let text = format!(r#"{{"metadata":{{"uid":"1-2"}},"spec":{{"containers":[{{"name":"a","resources":{resources}}}]}}}}"#);
            serde_json::from_str(&text).unwrap()
        };
        let some = pod(r#"{"requests":{"cpu":"1"}}"#);
        let slices = "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-pod1_2.slice";
        assert_eq!(pod_group("/kubepods", CgroupDriver::Systemd, &some), slices);
        assert_eq!(pod_group("/kubepods", CgroupDriver::Cgroupfs, &some), "/kubepods/burstable/pod1-2");
        let all = pod(r#"{"limits":{"cpu":"1","memory":"1Gi"}}"#);
        assert_eq!(pod_group("/a-b/kubepods", CgroupDriver::Systemd, &all), "/a_b.slice/a_b-kubepods.slice/a_b-kubepods-pod1_2.slice");
        assert_eq!(pod_group("/a-b/kubepods", CgroupDriver::Cgroupfs, &pod("{}")), "/a-b/kubepods/besteffort/pod1-2");
    }

    #[test]
    fn pods_weigh_what_they_ask_for() {
        let root = tempfile::tempdir().unwrap();
        let dir = |path: &str| {
            let dir = root.path().join(path);
            std::fs::create_dir_all(&dir).unwrap();
            ["cpu.shares", "cpu.cfs_quota_us"].iter().for_each(|file| std::fs::write(dir.join(file), "1024").unwrap());
            dir
        };
        let read = |dir: &Path, file: &str| std::fs::read_to_string(dir.join(file)).unwrap();
        let (class, a, b) = (dir("k/burstable"), dir("k/burstable/poda"), dir("k/burstable/podb"));
        let mounts = [root.path().to_string_lossy().into_owned()];
        set(&mounts, "/k/burstable/poda", PodLimits { cpu_shares: 2_048, cpu_quota: 0, memory_bytes: 0 });
        set(&mounts, "/k/burstable/podb", PodLimits { cpu_shares: 102, cpu_quota: 20_000, memory_bytes: 1 });
        assert_eq!([read(&a, "cpu.shares"), read(&a, "cpu.cfs_quota_us"), read(&b, "cpu.cfs_quota_us")], ["2048", "-1", "20000"]);
        assert!(!b.join("memory.limit_in_bytes").exists(), "what the hierarchy has not is not made");
        balance(&mounts, "/k/burstable", false);
        assert_eq!(read(&class, "cpu.shares"), "2150");
        std::fs::remove_dir_all(&a).unwrap();
        leave(&mounts, "/k/burstable/poda", Qos::Burstable);
        assert_eq!(read(&class, "cpu.shares"), "102", "who is gone has no weight");
        balance(&mounts, "/k/burstable", true);
        assert_eq!(read(&class, "cpu.shares"), "2");
    }
}
