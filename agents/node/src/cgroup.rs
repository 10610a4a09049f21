//! Where a pod stands among the kernel's control groups, as the runtime wants it named.
//!
//! With the driver `cgroupfs` a group is a path of directories; with `systemd` it is a slice, whose name says where it stands:
//! `kubepods-burstable-podUID.slice` is in `kubepods-burstable.slice`, which is in `kubepods.slice`. A runtime takes one form only.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Env;

use super::lifecycle::resources::{CPU_PERIOD, PodLimits, Qos, huge_pages, page_size, pod_resources};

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
    path(&format!("{root}/{}/pod{uid}", class(qos).unwrap_or_default()), driver)
}

/// A path of names, as the driver has it.
fn path(names: &str, driver: CgroupDriver) -> String {
    let parts = names.split('/').filter(|part| !part.is_empty());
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

/// A file of a group, what it is to say, and the same as a property of systemd.
type Setting<'a> = (&'a str, String, String);

/// Is given a slice and its properties.
type Tell<'a> = &'a dyn Fn(&str, &[&str]);

/// The hierarchies of a machine, and who else writes their files.
struct Tree<'a> {
    mounts: Vec<String>,
    /// systemd writes what it was told at each of its reloads, and defaults for the rest.
    systemd: Option<Tell<'a>>,
}

fn tell_systemd(slice: &str, properties: &[&str]) {
    match std::process::Command::new("systemctl").args(["set-property", "--runtime", slice]).args(properties).output() {
        Ok(told) if told.status.success() => {}
        outcome => tracing::warn!(slice, ?outcome, "systemd has not taken the limits of a slice: they end with its next reload"),
    }
}

fn read(dir: &Path, file: &str) -> Option<String> {
    std::fs::read_to_string(dir.join(file)).ok().map(|text| text.trim().to_owned())
}

impl Tree<'_> {
    fn of(driver: CgroupDriver) -> Self {
        Self { mounts: hierarchies(), systemd: (driver == CgroupDriver::Systemd).then_some(&tell_systemd) }
    }

    fn dirs(&self, group: &str) -> impl Iterator<Item = PathBuf> {
        self.mounts.iter().map(move |mount| Path::new(mount).join(group.trim_start_matches('/')))
    }

    /// Writes those of the files that a hierarchy has. A value that the kernel refuses does not keep the others from being written.
    fn write(&self, group: &str, settings: &[Setting<'_>]) -> io::Result<()> {
        let all = self.dirs(group).flat_map(|dir| settings.iter().map(move |setting| (dir.clone(), setting)));
        let due: Vec<_> = all.filter(|(dir, (file, value, _))| read(dir, file).is_some_and(|now| now != *value)).collect();
        let properties: Vec<&str> = due.iter().map(|(_, (.., property))| property.as_str()).filter(|p| !p.is_empty()).collect();
        if let Some((tell, slice)) = self.systemd.zip(group.rsplit('/').next()).filter(|_| !properties.is_empty()) {
            tell(slice, &properties);
        }
        let mut result = Ok(());
        for (dir, (file, value, _)) in due {
            let path = dir.join(file);
            if let Err(error) = std::fs::write(&path, value) {
                result = Err(io::Error::new(error.kind(), format!("cannot write {value} to {}: {error}", path.display())));
            }
        }
        result
    }

    /// Limits huge pages, given as pairs of page size and limit. systemd has no property for them, and leaves their files alone.
    fn set_huge_pages(&self, group: &str, pages: &[(i64, i64)]) -> io::Result<()> {
        pages.iter().try_for_each(|(size, bytes)| {
            let files = ["limit_in_bytes", "max"].map(|suffix| format!("hugetlb.{}.{suffix}", page_size(*size)));
            self.write(group, &files.each_ref().map(|file| (file.as_str(), bytes.to_string(), String::new())))
        })
    }

    fn set(&self, group: &str, PodLimits { cpu_shares, cpu_quota, memory_bytes }: PodLimits) -> io::Result<()> {
        let or = |value: i64, none: &str| if value > 0 { value.to_string() } else { none.to_owned() };
        // In whole percent, and never below a container's.
        let quota =
            if cpu_quota > 0 { format!("CPUQuota={}%", (cpu_quota * 100 + CPU_PERIOD - 1) / CPU_PERIOD) } else { "CPUQuota=".into() };
        let settings = [
            ("cpu.shares", cpu_shares.to_string(), format!("CPUShares={cpu_shares}")),
            ("cpu.cfs_quota_us", or(cpu_quota, "-1"), quota.clone()),
            ("memory.limit_in_bytes", or(memory_bytes, "-1"), format!("MemoryLimit={}", or(memory_bytes, "infinity"))),
            ("cpu.weight", weight(cpu_shares).to_string(), format!("CPUWeight={}", weight(cpu_shares))),
            ("cpu.max", format!("{} {CPU_PERIOD}", or(cpu_quota, "max")), quota),
            ("memory.max", or(memory_bytes, "max"), format!("MemoryMax={}", or(memory_bytes, "infinity"))),
        ];
        self.write(group, &settings)
    }

    /// Gives a class of pods the weight of all of its pods together: beside it stand pods of the best class, one by one.
    fn balance(&self, class: &str, least: bool) {
        // Whoever reads the weights writes their sum before the next one reads.
        static ONE_BY_ONE: Mutex<()> = Mutex::new(());
        let _mine = ONE_BY_ONE.lock().unwrap_or_else(PoisonError::into_inner);
        let sums = [("cpu.shares", "CPUShares", 2, 262_144), ("cpu.weight", "CPUWeight", 1, 10_000)].map(|(file, property, low, high)| {
            let pods = self.dirs(class).flat_map(|dir| std::fs::read_dir(dir).into_iter().flatten().flatten());
            let weights = pods.filter_map(|pod| read(&pod.path(), file)?.parse::<i64>().ok());
            let sum = if least { low } else { weights.sum::<i64>().clamp(low, high) };
            (file, sum.to_string(), format!("{property}={sum}"))
        });
        if let Err(error) = self.write(class, &sums) {
            tracing::info!(%error, "cannot set the CPU weight of a QoS class");
        }
    }

    /// Removes a group's directory from every hierarchy. Busy ones are left: the next clean-up of the node finds them. The pod's class loses
    /// the pod's weight.
    fn leave(&self, group: &str, qos: Qos) {
        for dir in self.dirs(group) {
            let children = std::fs::read_dir(&dir).into_iter().flatten().flatten().filter(|e| e.path().is_dir());
            for child in children {
                let _ = std::fs::remove_dir(child.path());
            }
            let _ = std::fs::remove_dir(&dir);
        }
        if qos == Qos::Burstable
            && let Some((class, _)) = group.rsplit_once('/')
        {
            self.balance(class, false);
        }
    }

    /// The memory that a group uses and cannot give back at once.
    fn working_set(&self, group: &str) -> Option<i64> {
        let versions = [("memory.current", "inactive_file "), ("memory.usage_in_bytes", "total_inactive_file ")];
        self.dirs(group).find_map(|dir| {
            let (used, idle) = versions.iter().find_map(|(file, idle)| Some((read(&dir, file)?.parse::<i64>().ok()?, idle)))?;
            let idle = read(&dir, "memory.stat")?.lines().find_map(|line| line.strip_prefix(idle)?.parse::<i64>().ok())?;
            Some((used - idle).max(0))
        })
    }
}

/// What every container gets where groups are of version 2: it dies as a whole when memory runs out, and does not swap.
pub(crate) fn unified() -> Vec<(String, String)> {
    let own = std::fs::read_to_string("/proc/self/cgroup").unwrap_or_default();
    unified_beside(&Path::new("/sys/fs/cgroup").join(own.trim().strip_prefix("0::/").unwrap_or("none")))
}

/// A runtime refuses a file that the kernel does not have: the agent's own group shows which it has.
fn unified_beside(own: &Path) -> Vec<(String, String)> {
    let all = [("memory.oom.group", "1"), ("memory.swap.max", "0")].into_iter();
    all.filter(|(file, _)| own.join(file).exists()).map(|(file, value)| (file.into(), value.into())).collect()
}

/// Work on the kernel's files, which may keep it waiting: with many pods they are many.
pub(crate) async fn aside<T: Default + Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.unwrap_or_default()
}

/// Changes cgroups on a thread that may block.
async fn configure(driver: CgroupDriver, change: impl FnOnce(&Tree<'_>) -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(move || change(&Tree::of(driver))).await.map_err(io::Error::other)?
}

/// Takes a pod's common limits away for a moment: the kernel lets no container have more than its pod, nor a pod less than a container.
///
/// # Errors
/// The kernel refuses a value.
pub async fn lift(root: &str, driver: CgroupDriver, pod: &Pod) -> io::Result<()> {
    let group = pod_group(root, driver, pod);
    let limits = PodLimits { cpu_quota: 0, memory_bytes: 0, ..PodLimits::of(pod) };
    configure(driver, move |tree| tree.set(&group, limits)).await
}

/// Limits what the containers of a pod use together, and settles what it gets when processors are short. The runtime has made the group.
///
/// # Errors
/// The kernel refuses a value.
pub async fn limit(root: &str, driver: CgroupDriver, pod: &Pod) -> io::Result<()> {
    let qos = Qos::of(pod);
    let group = pod_group(root, driver, pod);
    let limits = PodLimits::of(pod);
    let pages: Vec<(i64, i64)> = huge_pages(Some(&pod_resources(pod))).collect();
    configure(driver, move |tree| {
        let result = tree.set(&group, limits).and(tree.set_huge_pages(&group, &pages));
        if qos != Qos::Guaranteed
            && let Some((class, _)) = group.rsplit_once('/')
        {
            tree.balance(class, qos == Qos::BestEffort);
        }
        result
    })
    .await
}

/// Limits what all pods use together, once there is one. Pods that stand at the top of the hierarchies have no group to limit.
///
/// # Errors
/// The kernel refuses a value.
pub async fn confine(root: &str, driver: CgroupDriver, limits: PodLimits) -> io::Result<()> {
    let group = path(root, driver);
    if group.is_empty() {
        return Ok(());
    }
    configure(driver, move |tree| tree.set(&group, limits)).await
}

/// The memory that all pods use together.
pub(crate) fn working_set(root: &str, driver: CgroupDriver) -> Option<i64> {
    Some(path(root, driver)).filter(|group| !group.is_empty()).and_then(|group| Tree::of(driver).working_set(&group))
}

/// How many process ids a pod has taken.
pub(crate) fn pids(root: &str, driver: CgroupDriver, pod: &Pod) -> i64 {
    let group = pod_group(root, driver, pod);
    let read = |mount: &String| std::fs::read_to_string(format!("{mount}{group}/pids.current")).ok()?.trim().parse().ok();
    hierarchies().iter().find_map(read).unwrap_or(0)
}

/// Where systemd keeps the properties that it was told.
const PROPERTIES: &str = "/run/systemd/system.control";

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
            // `systemctl revert` would do this, and reload all of systemd.
            let _ = tokio::fs::remove_dir_all(format!("{PROPERTIES}/{slice}.d")).await;
        }
        aside(move || Tree::of(driver).leave(&group, qos)).await;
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
        let tree = Tree { mounts: vec![root.path().display().to_string()], systemd: None };
        tree.set("/k/burstable/poda", PodLimits { cpu_shares: 2_048, cpu_quota: 0, memory_bytes: 0 }).unwrap();
        tree.set("/k/burstable/podb", PodLimits { cpu_shares: 102, cpu_quota: 20_000, memory_bytes: 1 }).unwrap();
        assert_eq!([read(&a, "cpu.shares"), read(&a, "cpu.cfs_quota_us"), read(&b, "cpu.cfs_quota_us")], ["2048", "-1", "20000"]);
        assert!(!b.join("memory.limit_in_bytes").exists(), "what the hierarchy has not is not made");
        tree.balance("/k/burstable", false);
        assert_eq!(read(&class, "cpu.shares"), "2150");
        std::fs::remove_dir_all(&a).unwrap();
        tree.leave("/k/burstable/poda", Qos::Burstable);
        assert_eq!(read(&class, "cpu.shares"), "102", "who is gone has no weight");
        tree.balance("/k/burstable", true);
        assert_eq!(read(&class, "cpu.shares"), "2");
    }

    /// A group of version 2, as systemd has just made it.
    fn slice(root: &Path, group: &str) -> PathBuf {
        let dir = root.join(group);
        std::fs::create_dir_all(&dir).unwrap();
        let files =
            [("cpu.weight", "100"), ("cpu.max", "max 100000"), ("memory.max", "max"), ("memory.oom.group", "0"), ("memory.current", "900")];
        for (file, value) in files.into_iter().chain([("memory.stat", "active_file 7\ninactive_file 200")]) {
            std::fs::write(dir.join(file), format!("{value}\n")).unwrap();
        }
        dir
    }

    #[test]
    fn systemd_is_told_what_changes_since_its_reloads_undo_the_rest() {
        let (root, told) = (tempfile::tempdir().unwrap(), std::cell::RefCell::new(Vec::new()));
        let tell = |slice: &str, properties: &[&str]| told.borrow_mut().push(format!("{slice} {}", properties.join(" ")));
        let tree = Tree { mounts: vec![root.path().display().to_string()], systemd: Some(&tell) };
        let (_, pod) = (slice(root.path(), "k.slice"), slice(root.path(), "k.slice/k-a.slice"));
        for _ in 0..2 {
            tree.set("/k.slice/k-a.slice", PodLimits { cpu_shares: 102, cpu_quota: 12_500, memory_bytes: 4_096 }).unwrap();
            tree.balance("/k.slice", false);
        }
        assert_eq!(read(&pod, "cpu.max").unwrap(), "12500 100000");
        tree.set("/k.slice/k-a.slice", PodLimits { cpu_shares: 102, cpu_quota: 0, memory_bytes: 0 }).unwrap();
        let expected =
            ["k-a.slice CPUWeight=4 CPUQuota=13% MemoryMax=4096", "k.slice CPUWeight=4", "k-a.slice CPUQuota= MemoryMax=infinity"];
        assert_eq!(*told.borrow(), expected);
    }

    #[test]
    fn pod_cgroup_limits_huge_pages() {
        let root = tempfile::tempdir().unwrap();
        let pod = slice(root.path(), "pod");
        std::fs::write(pod.join("hugetlb.2MB.max"), "max").unwrap();
        let tree = Tree { mounts: vec![root.path().display().to_string()], systemd: None };
        tree.set_huge_pages("/pod", &[(2 << 20, 4 << 20)]).unwrap();
        assert_eq!(read(&pod, "hugetlb.2MB.max").unwrap(), "4194304");
    }

    #[test]
    fn version_2_is_asked_for_what_it_has() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(unified_beside(&slice(root.path(), "k")), [("memory.oom.group".to_owned(), "1".to_owned())]);
        assert!(unified_beside(root.path()).is_empty());
        let tree = Tree { mounts: vec![root.path().display().to_string()], systemd: None };
        assert_eq!([tree.working_set("/k"), tree.working_set("/none")], [Some(700), None]);
    }
}
