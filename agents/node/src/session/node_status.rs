//! Node status: the Node object that the agent registers, with its capacity, conditions and
//! resource usage.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{NodeSpec, Taint};
use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::local_storage;
use kontiki_model::attachment;
use kontiki_model::cloud_provider::{PROVIDED_NODE_IP_ANNOTATION, UNINITIALIZED_TAINT};
use kontiki_model::network_conditions::{PACKET_RULES_REFUSED, POD_NETWORK_PROBLEM};
use kontiki_model::resources::{Resources, format_amount};
use kontiki_proto::node as pb;
use kontiki_proto::tunnel;
use serde_json::{Value, json};

use crate::config::{NodeConfig, Registration};
use crate::context::TunnelState;
use crate::eviction::policy::{PressureCondition, Signal};
use crate::host::meminfo::Meminfo;
use crate::pod_spec::resources::{PodLimits, cpu_shares};
use crate::runtime::{Readiness, RuntimeError, RuntimeFeatures, wire};
use crate::time::to_time;
use crate::volumes::local_volumes_dir;

pub(crate) const KUBELET_VERSION: &str = concat!("v1.37.0+kontiki-", env!("CARGO_PKG_VERSION"));
/// Default pod capacity of a node.
const DEFAULT_MAX_PODS: u32 = 110;
/// Default capacity of a simulated node.
const HOLLOW_CPU_MILLI: i64 = 8_000;
const HOLLOW_MEMORY_BYTES: i64 = 32 << 30;
const HOLLOW_DISK_BYTES: i64 = 100 << 30;

/// The files that may hold the system UUID, in cAdvisor's order: DMI, the device tree of a POWER
/// host and of its guests, and the fallback for machines with neither.
const SYSTEM_UUID_FILES: [&str; 4] = [
    "sys/class/dmi/id/product_uuid",
    "proc/device-tree/system-id",
    "proc/device-tree/vm,uuid",
    "etc/machine-id",
];

/// The host's capacity and system information.
#[derive(Clone, Debug, Default)]
pub struct MachineInfo {
    pub cpu_milli: i64,
    pub memory_bytes: i64,
    /// Maximum number of pods.
    pub pods: u32,
    /// Size of the file system that holds logs and volumes.
    pub disk_bytes: i64,
    /// Total bytes of huge pages, by page size in bytes.
    pub huge_pages: BTreeMap<i64, i64>,
    /// Resources that are not allocatable: system reservations and hard eviction thresholds.
    reserved: Resources,
    kernel: String,
    os_image: String,
    machine_id: String,
    system_uuid: String,
    boot_id: String,
}

impl MachineInfo {
    /// Inspects the host. A configured capacity overrides the detected one.
    pub fn detect(config: &NodeConfig) -> Self {
        let read_file = |path: &str| {
            std::fs::read_to_string(path)
                .map(|t| t.trim().to_owned())
                .unwrap_or_default()
        };
        if config.runtime.is_simulated() {
            // Nothing is read from the host, so that a simulation behaves the same everywhere.
            let (cpu_milli, memory_bytes, pods) = config.capacity.map_or(
                (HOLLOW_CPU_MILLI, HOLLOW_MEMORY_BYTES, DEFAULT_MAX_PODS),
                |c| (c.cpu_milli, c.memory_bytes, c.pods),
            );
            let machine_id = format!("hollow-{}", config.name);
            let kernel = "hollow".into();
            let os_image = "hollow".into();
            return Self {
                cpu_milli,
                memory_bytes,
                pods: config.policy.max_pods.unwrap_or(pods),
                disk_bytes: HOLLOW_DISK_BYTES,
                kernel,
                os_image,
                system_uuid: machine_id.clone(),
                machine_id,
                ..Self::default()
            };
        }
        let mut machine = Self {
            pods: DEFAULT_MAX_PODS,
            disk_bytes: disk_capacity(&config.root_dir()),
            huge_pages: read_huge_pages(Path::new("/sys/kernel/mm/hugepages")),
            kernel: read_file("/proc/sys/kernel/osrelease"),
            os_image: parse_os_image(&read_file("/etc/os-release")),
            machine_id: read_file("/etc/machine-id"),
            system_uuid: read_system_uuid(Path::new("/")),
            boot_id: read_file("/proc/sys/kernel/random/boot_id"),
            ..Self::default()
        };
        if let Some(capacity) = config.capacity {
            (machine.cpu_milli, machine.memory_bytes, machine.pods) =
                (capacity.cpu_milli, capacity.memory_bytes, capacity.pods);
        } else {
            // The agent's own CPU affinity and quota do not apply to pods.
            let cpus =
                count_cpus(&read_file("/sys/devices/system/cpu/online")).unwrap_or_else(|| {
                    std::thread::available_parallelism().map_or(1, std::num::NonZero::get)
                });
            machine.cpu_milli = i64::try_from(cpus).unwrap_or(1) * 1_000;
            let total = Meminfo::read().bytes("MemTotal");
            machine.memory_bytes = total.map_or(1 << 30, u64::cast_signed);
        }
        machine.pods = config.policy.max_pods.unwrap_or(machine.pods);
        // Reserve the hard eviction thresholds, so that pods within their requests cannot trigger
        // eviction.
        for (signal, total) in [
            (Signal::MemoryAvailable, machine.memory_bytes),
            (Signal::NodeFsAvailable, machine.disk_bytes),
        ] {
            machine.reserved.set(
                signal.resource(),
                config
                    .policy
                    .eviction
                    .hard
                    .0
                    .get(&signal)
                    .map_or(0, |amount| amount.resolve(total)),
            );
        }
        machine.reserved.add(&config.policy.system_reserved);
        machine
    }
}

impl MachineInfo {
    /// Returns the limits for the parent cgroup of all pods. `reserved` is the system reservation.
    /// Eviction thresholds are not subtracted, so that eviction happens before the limit is
    /// reached.
    pub fn root_cgroup_limits(&self, reserved: &Resources) -> PodLimits {
        let unavailable = self.huge_pages.values().sum::<i64>() + reserved.get("memory");
        let memory_bytes = if reserved.get("memory") > 0 {
            ((self.memory_bytes - unavailable) >> 20).max(1) << 20
        } else {
            0
        };
        PodLimits {
            cpu_shares: cpu_shares(self.cpu_milli - reserved.get("cpu")),
            cpu_quota: 0,
            memory_bytes,
        }
    }

    /// Returns the node's allocatable resources. Memory that is preallocated as huge pages does not
    /// count as `memory`.
    pub fn allocatable(&self) -> Resources {
        let mut resources = Resources::default();
        let huge_page_bytes: i64 = self.huge_pages.values().sum();
        let base = [
            ("cpu", self.cpu_milli),
            ("memory", self.memory_bytes - huge_page_bytes),
            ("pods", i64::from(self.pods)),
        ];
        for (name, amount) in base
            .into_iter()
            .chain([("ephemeral-storage", self.disk_bytes)])
        {
            resources.set(name, amount.saturating_sub(self.reserved.get(name)).max(0));
        }
        for (size, bytes) in &self.huge_pages {
            resources.set(&format!("hugepages-{}", format_binary_si(*size)), *bytes);
        }
        resources
    }
}

/// Formats a byte count with a binary suffix, such as `2Mi` or `1Gi`.
fn format_binary_si(bytes: i64) -> String {
    let (unit, shift) = [("Gi", 30), ("Mi", 20), ("Ki", 10)]
        .into_iter()
        .find(|(_, shift)| bytes >> shift > 0)
        .unwrap_or(("", 0));
    format!("{}{unit}", bytes >> shift)
}

/// Returns the size in bytes of the file system that contains `dir`.
fn disk_capacity(dir: &Path) -> i64 {
    let stat = nix::sys::statvfs::statvfs(dir).or_else(|_| nix::sys::statvfs::statvfs("/"));
    stat.map_or(0, |s| {
        i64::try_from(s.blocks().saturating_mul(s.fragment_size())).unwrap_or(i64::MAX)
    })
}

/// Reads the total bytes of huge pages by page size. Each size has a directory such as
/// `hugepages-2048kB`.
fn read_huge_pages(dir: &Path) -> BTreeMap<i64, i64> {
    let sizes = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let pages = sizes.filter_map(|entry| {
        let size: i64 = entry
            .file_name()
            .to_str()?
            .strip_prefix("hugepages-")?
            .strip_suffix("kB")?
            .parse()
            .ok()?;
        let count: i64 = std::fs::read_to_string(entry.path().join("nr_hugepages"))
            .ok()?
            .trim()
            .parse()
            .ok()?;
        Some((size << 10, (size << 10).saturating_mul(count)))
    });
    pages.collect()
}

/// Returns the UUID by which the hypervisor or the cloud provider knows the machine.
fn read_system_uuid(root: &Path) -> String {
    let read = |file: &str| std::fs::read_to_string(root.join(file)).ok();
    let text = SYSTEM_UUID_FILES.into_iter().find_map(read);
    let text = text.unwrap_or_default();
    text.trim_end_matches('\0').trim().to_owned()
}

/// Counts the CPUs in a list such as `0-3,8`.
fn count_cpus(list: &str) -> Option<usize> {
    let count = |range: &str| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        Some((first.parse::<u32>().ok()?..=last.parse().ok()?).count())
    };
    list.split(',').map(count).sum()
}

fn parse_os_image(release: &str) -> String {
    let line = release.lines().find_map(|l| l.strip_prefix("PRETTY_NAME="));
    line.map_or_else(
        || "Linux".to_owned(),
        |name| name.trim_matches('"').to_owned(),
    )
}

/// Time for which the node stays ready while the runtime does not respond, as in the kubelet. A
/// runtime that restarts within this time has kept its containers running.
const RUNTIME_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// The reason of the condition `TunnelUnavailable` while servers can reach the node.
pub const TUNNEL_OPEN: &str = "TunnelOpen";

/// Reason and message of each pressure condition, when it is false and when it is true.
const PRESSURE_CONDITIONS: [(PressureCondition, [(&str, &str); 2]); 3] = [
    (
        PressureCondition::MemoryPressure,
        [
            (
                "KubeletHasSufficientMemory",
                "kubelet has sufficient memory available",
            ),
            (
                "KubeletHasInsufficientMemory",
                "kubelet has insufficient memory available",
            ),
        ],
    ),
    (
        PressureCondition::DiskPressure,
        [
            ("KubeletHasNoDiskPressure", "kubelet has no disk pressure"),
            ("KubeletHasDiskPressure", "kubelet has disk pressure"),
        ],
    ),
    (
        PressureCondition::PIDPressure,
        [
            (
                "KubeletHasSufficientPID",
                "kubelet has sufficient PID available",
            ),
            (
                "KubeletHasInsufficientPID",
                "kubelet has insufficient PID available",
            ),
        ],
    ),
];

/// The node's conditions and their last transition time.
#[derive(Clone, Debug, Default)]
pub struct NodeConditions {
    ready: Option<(bool, String, String)>,
    last_transition: WallMs,
    last_runtime_response: MonoTime,
    /// The pressure conditions that are true.
    pub pressure: BTreeSet<PressureCondition>,
    /// Whether the host is shutting down, which makes the node not ready.
    pub is_shutting_down: bool,
    /// Errors from applying nftables rules, keyed by the purpose of the rules.
    pub rule_errors: BTreeMap<String, String>,
    pub network_problem: Option<String>,
    /// `None` unless the node is behind NAT.
    pub tunnel: Option<TunnelState>,
}

impl NodeConditions {
    /// Returns whether the node can run pods.
    pub fn is_ready(&self) -> bool {
        self.ready.as_ref().is_some_and(|(status, ..)| *status)
    }

    /// Updates the `Ready` condition from the runtime's status. `now` is used for the transition
    /// time, and `mono` for the grace period.
    pub fn update(
        &mut self,
        readiness: &Result<Readiness, RuntimeError>,
        now: WallMs,
        mono: MonoTime,
    ) {
        if readiness.is_ok() {
            self.last_runtime_response = mono;
        } else if self.ready.is_some()
            && mono.since(self.last_runtime_response) < RUNTIME_GRACE_PERIOD
        {
            return;
        }
        let (is_ready, reason, message) = match readiness {
            _ if self.is_shutting_down => {
                (false, "KubeletNotReady", "node is shutting down".to_owned())
            }
            Ok(r) if r.runtime && r.network => (
                true,
                "KubeletReady",
                "kubelet is posting ready status".to_owned(),
            ),
            Ok(r) if r.runtime => (
                false,
                "KubeletNotReady",
                format!("container runtime network not ready: {}", r.message),
            ),
            Ok(r) => (
                false,
                "KubeletNotReady",
                format!("container runtime is not ready: {}", r.message),
            ),
            Err(e) => (
                false,
                "KubeletNotReady",
                format!("container runtime is down: {e}"),
            ),
        };
        if self
            .ready
            .as_ref()
            .is_none_or(|(was_ready, ..)| *was_ready != is_ready)
        {
            self.last_transition = now;
        }
        self.ready = Some((is_ready, reason.to_owned(), message));
    }

    fn to_value(&self) -> Value {
        let since = to_time(self.last_transition.0);
        let condition = |kind: &str, status: bool, reason: &str, message: &str| {
            let status = if status { "True" } else { "False" };
            json!({
                "type": kind,
                "status": status,
                "reason": reason,
                "message": message,
                "lastTransitionTime": since,
            })
        };
        let (ready, reason, message) = self.ready.clone().unwrap_or_default();
        let pressure = PRESSURE_CONDITIONS.iter().map(|(kind, variants)| {
            let is_active = self.pressure.contains(kind);
            let (reason, message) = variants[usize::from(is_active)];
            condition(&format!("{kind:?}"), is_active, reason, message)
        });
        let errors: Vec<_> = self
            .rule_errors
            .iter()
            .map(|(purpose, error)| {
                format!("cannot apply the nftables rules for {purpose}: {error}")
            })
            .collect();
        let rules = if errors.is_empty() {
            condition(
                PACKET_RULES_REFUSED,
                false,
                "NoneRefused",
                "no nftables rules were rejected",
            )
        } else {
            condition(PACKET_RULES_REFUSED, true, "NftFailed", &errors.join("; "))
        };
        let network = match &self.network_problem {
            Some(problem) => condition(POD_NETWORK_PROBLEM, true, "CheckFailed", problem),
            None => condition(
                POD_NETWORK_PROBLEM,
                false,
                "NoProblemFound",
                "no problem was found in the pod network",
            ),
        };
        let tunnel = self.tunnel.as_ref().map(|state| {
            let (is_unavailable, reason, message) = match state {
                TunnelState::Open => (false, TUNNEL_OPEN, "a tunnel to a server is open"),
                TunnelState::Connecting => {
                    (false, "Connecting", "the agent is opening its tunnels")
                }
                TunnelState::Failed(message) => (true, "TunnelFailed", message.as_str()),
            };
            condition(
                tunnel::UNAVAILABLE_CONDITION,
                is_unavailable,
                reason,
                message,
            )
        });
        // `Ready` comes last, because scripts rely on that position.
        pressure
            .chain([rules, network])
            .chain(tunnel)
            .chain([condition("Ready", ready, &reason, &message)])
            .collect()
    }

    /// Serializes the conditions for a heartbeat.
    pub fn to_json(&self) -> Vec<u8> {
        self.to_value().to_string().into_bytes()
    }
}

fn addresses(config: &NodeConfig) -> Value {
    let internal = config
        .node_ips()
        .map(|ip| json!({ "type": "InternalIP", "address": ip }));
    let external = config.policy.registration.external_ips.iter();
    internal
        .chain(external.map(|ip| json!({ "type": "ExternalIP", "address": ip })))
        .chain([json!({ "type": "Hostname", "address": config.name })])
        .collect()
}

/// Returns the taints that the Node gets when it is created.
fn initial_taints(registration: &Registration) -> Vec<Taint> {
    let mut taints = registration.taints.clone();
    if registration.has_external_cloud_provider {
        // A Node with the same taint twice is invalid.
        taints.retain(|taint| taint.key != UNINITIALIZED_TAINT || taint.effect != "NoSchedule");
        taints.push(Taint {
            key: UNINITIALIZED_TAINT.into(),
            value: Some("true".into()),
            effect: "NoSchedule".into(),
            time_added: None,
        });
    }
    taints
}

fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        other => other,
    }
}

/// Formats resources as a `ResourceList` for the Node's capacity or allocatable.
fn to_resource_list(resources: &Resources) -> Value {
    resources
        .iter()
        .map(|(name, amount)| (name.to_owned(), Value::from(format_amount(name, amount))))
        .collect()
}

/// Builds the Node object that the agent registers.
pub fn build_node(
    config: &NodeConfig,
    machine: &MachineInfo,
    (version, features): (&wire::VersionResponse, &RuntimeFeatures),
    conditions: &NodeConditions,
    port: u16,
) -> Value {
    let mut labels = config.labels.clone();
    labels.insert("kubernetes.io/hostname".into(), config.name.clone());
    labels.insert("kubernetes.io/os".into(), "linux".into());
    labels.insert("kubernetes.io/arch".into(), architecture().into());
    let registration = &config.policy.registration;
    labels.extend(registration.labels.clone());
    // Old charts still select nodes by the deprecated names.
    for key in ["kubernetes.io/os", "kubernetes.io/arch"] {
        let value = labels[key].clone();
        labels.entry(format!("beta.{key}")).or_insert(value);
    }
    // A simulated node stores no volumes, and reports the same path everywhere.
    let volumes = if config.runtime.is_simulated() {
        PathBuf::from("/hollow/volumes")
    } else {
        local_volumes_dir(&config.data_dir)
    };
    let mut annotations = json!({
        local_storage::DIRECTORY_ANNOTATION: volumes,
        attachment::MANAGED_ATTACH_ANNOTATION: "true",
        attachment::UPSTREAM_NAMES_ANNOTATION: "true",
    });
    if config.network.is_behind_nat {
        annotations[tunnel::NODE_ANNOTATION] = "true".into();
    }
    // Like k3s, this names a detected address too: the node's certificate and routes depend on it.
    if registration.has_external_cloud_provider {
        let ips = Vec::from_iter(config.node_ips().map(|ip| ip.to_string()));
        annotations[PROVIDED_NODE_IP_ANNOTATION] = ips.join(",").into();
    }
    let allocatable = machine.allocatable();
    let mut capacity = allocatable.clone();
    capacity.set("memory", machine.memory_bytes);
    capacity.set("cpu", machine.cpu_milli);
    capacity.set("ephemeral-storage", machine.disk_bytes);
    let handlers: std::collections::BTreeSet<&String> = features
        .user_namespaces
        .union(&features.recursive_read_only)
        .collect();
    let handler = |name: &&String| {
        let mounts = features.recursive_read_only.contains(*name);
        let user_namespaces = features.user_namespaces.contains(*name);
        json!({
            "name": name,
            "features": { "recursiveReadOnlyMounts": mounts, "userNamespaces": user_namespaces },
        })
    };
    let mut status = json!({
        "capacity": to_resource_list(&capacity),
        "allocatable": to_resource_list(&allocatable),
        "conditions": conditions.to_value(),
        "runtimeHandlers": handlers.iter().map(handler).collect::<Vec<_>>(),
        "features": { "supplementalGroupsPolicy": features.strict_groups },
        "declaredFeatures": kontiki_base::node_features::DECLARED,
        "addresses": addresses(config),
        "nodeInfo": {
            "machineID": machine.machine_id,
            "systemUUID": machine.system_uuid,
            "bootID": machine.boot_id,
            "kernelVersion": machine.kernel,
            "osImage": machine.os_image,
            "containerRuntimeVersion":
                format!("{}://{}", version.runtime_name, version.runtime_version),
            "kubeletVersion": KUBELET_VERSION,
            "kubeProxyVersion": "",
            "operatingSystem": "linux",
            "architecture": architecture(),
        },
    });
    if port > 0 {
        status["daemonEndpoints"] = json!({"kubeletEndpoint": {"Port": port}});
    }
    let metadata = json!({"name": config.name, "labels": labels, "annotations": annotations});
    let spec = NodeSpec {
        taints: Some(initial_taints(registration)).filter(|taints| !taints.is_empty()),
        provider_id: registration.provider_id.clone(),
        ..NodeSpec::default()
    };
    json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": metadata,
        "spec": spec,
        "status": status,
    })
}

/// Sums container stats. Returns the cumulative CPU time in nanoseconds, and the remaining usage
/// fields for a heartbeat.
pub fn node_usage(stats: &[wire::ContainerStats]) -> (u64, pb::NodeUsage) {
    let value = |v: Option<&wire::UInt64Value>| v.map_or(0, |v| v.value);
    let total_ns = stats
        .iter()
        .filter_map(|s| s.cpu.as_ref())
        .map(|c| value(c.usage_core_nano_seconds.as_ref()))
        .sum();
    let memory_bytes = stats
        .iter()
        .filter_map(|s| s.memory.as_ref())
        .map(|m| value(m.working_set_bytes.as_ref()))
        .sum();
    let pod = |s: &wire::ContainerStats| {
        s.attributes
            .as_ref()
            .and_then(|a| a.labels.get(crate::runtime::label::POD_UID).cloned())
    };
    let pods: std::collections::BTreeSet<String> = stats.iter().filter_map(pod).collect();
    (
        total_ns,
        pb::NodeUsage {
            cpu_nano_cores: 0,
            memory_bytes,
            pods: u32::try_from(pods.len()).unwrap_or(u32::MAX),
        },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_files_are_parsed() {
        assert_eq!(
            parse_os_image("NAME=\"x\"\nPRETTY_NAME=\"Debian 12\"\n"),
            "Debian 12"
        );
        assert_eq!(parse_os_image(""), "Linux");
        assert_eq!(["0-3,8", ""].map(count_cpus), [Some(5), None]);
    }

    #[test]
    fn system_uuid_comes_from_the_firmware_if_it_has_one() {
        let root = tempfile::tempdir().unwrap();
        assert_eq!(read_system_uuid(root.path()), "");
        // Each file takes precedence over the ones before it.
        for (file, content, expected) in [
            ("etc/machine-id", "image\n", "image"),
            ("proc/device-tree/vm,uuid", "guest\0", "guest"),
            ("proc/device-tree/system-id", "IBM,02\0", "IBM,02"),
            ("sys/class/dmi/id/product_uuid", "4c4c-44\n", "4c4c-44"),
        ] {
            let path = root.path().join(file);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, content).unwrap();
            assert_eq!(read_system_uuid(root.path()), expected);
        }
    }

    #[test]
    fn root_cgroup_limits_exclude_reserved_resources() {
        let machine = MachineInfo {
            cpu_milli: 4_000,
            memory_bytes: (8 << 30) + 5,
            ..MachineInfo::default()
        };
        let mut reserved = Resources::default();
        assert_eq!(
            machine.root_cgroup_limits(&reserved),
            PodLimits {
                cpu_shares: 4_096,
                cpu_quota: 0,
                memory_bytes: 0
            }
        );
        reserved.set("cpu", 1_000);
        reserved.set("memory", 1 << 30);
        assert_eq!(
            machine.root_cgroup_limits(&reserved),
            PodLimits {
                cpu_shares: 3_072,
                cpu_quota: 0,
                memory_bytes: 7 << 30
            }
        );
    }

    #[test]
    fn huge_pages_are_counted_by_size() {
        let dir = tempfile::tempdir().unwrap();
        for (size, count) in [("hugepages-2048kB", "3\n"), ("hugepages-1048576kB", "0\n")] {
            std::fs::create_dir(dir.path().join(size)).unwrap();
            std::fs::write(dir.path().join(size).join("nr_hugepages"), count).unwrap();
        }
        let machine = MachineInfo {
            memory_bytes: 10 << 20,
            huge_pages: read_huge_pages(dir.path()),
            ..MachineInfo::default()
        };
        let allocatable = machine.allocatable();
        assert_eq!(
            [
                allocatable.get("hugepages-2Mi"),
                allocatable.get("hugepages-1Gi"),
                allocatable.get("memory")
            ],
            [6 << 20, 0, 4 << 20]
        );
    }

    #[test]
    fn resources_have_the_units_of_the_kubelet() {
        for (name, amount, expected) in [
            ("memory", 23_675_506_688, "23120612Ki"),
            ("ephemeral-storage", 100 << 30, "100Gi"),
            ("hugepages-2Mi", 6 << 20, "6Mi"),
            ("cpu", 2_000, "2"),
            ("pods", 1_024, "1024"),
        ] {
            let mut resources = Resources::default();
            resources.set(name, amount);
            assert_eq!(to_resource_list(&resources)[name], expected);
        }
    }

    #[test]
    fn rule_errors_set_a_condition() {
        let rules = |rule_errors| {
            NodeConditions {
                rule_errors,
                ..NodeConditions::default()
            }
            .to_value()[3]
                .take()
        };
        assert_eq!(rules([].into())["status"], "False");
        let refused = rules([("Services".into(), "nft: not found".into())].into());
        assert_eq!(
            [&refused["status"], &refused["message"]],
            [
                "True",
                "cannot apply the nftables rules for Services: nft: not found"
            ]
        );
    }

    #[test]
    fn ready_condition_changes_after_the_grace_period() {
        let mut conditions = NodeConditions::default();
        let at = |seconds| MonoTime(Duration::from_secs(seconds));
        let healthy = Ok(Readiness {
            runtime: true,
            network: true,
            message: String::new(),
        });
        conditions.update(&healthy, WallMs(1_000), at(1));
        conditions.update(&healthy, WallMs(9_000), at(9));
        assert_eq!(conditions.last_transition, WallMs(1_000));
        let down = Err(RuntimeError::Unreachable("x".into()));
        // A jump of the wall clock does not end the grace period.
        conditions.update(&down, WallMs(900_000), at(10));
        assert_eq!(
            (
                conditions.last_transition,
                &conditions.to_value()[5]["status"]
            ),
            (WallMs(1_000), &json!("True")),
            "the runtime may only be restarting"
        );
        conditions.update(&down, WallMs(39_000), at(39));
        assert_eq!(conditions.last_transition, WallMs(39_000));
        let list = conditions.to_value();
        assert_eq!(list[5]["status"], "False");
        assert!(list[5]["message"].as_str().unwrap().contains("down"));
    }
}
