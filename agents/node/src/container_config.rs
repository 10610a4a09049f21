//! From a pod's specification to what the runtime wants: sandbox and container configurations. Pure.

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_control::names::DOMAIN;
use kontiki_control::quantity;
use kontiki_proto::cri as wire;

use super::dns::dns;
use super::env::{ConfigProblem, expand};
use super::lifecycle::{container_hash, containers, grace_seconds, init_containers, is_sidecar, resources, spec};
use super::placement::{NodeSide, Placement};
use super::runtime::label;
use super::security;

/// The kernel takes no longer name for a machine.
const HOSTNAME_MAX: usize = 64;

fn text(value: Option<&String>) -> String {
    value.cloned().unwrap_or_default()
}

/// Labels that tie a sandbox or container to its pod.
fn pod_labels(pod: &Pod) -> HashMap<String, String> {
    let meta = &pod.metadata;
    HashMap::from([
        (label::POD_NAME.to_owned(), text(meta.name.as_ref())),
        (label::POD_NAMESPACE.to_owned(), text(meta.namespace.as_ref())),
        (label::POD_UID.to_owned(), text(meta.uid.as_ref())),
    ])
}

/// Where a pod's logs are, below the directory of all logs.
pub fn log_directory(log_dir: &Path, pod: &Pod) -> std::path::PathBuf {
    let meta = &pod.metadata;
    log_dir.join(super::logs::directory(&text(meta.namespace.as_ref()), &text(meta.name.as_ref()), &text(meta.uid.as_ref())))
}

fn port_mappings(pod: &Pod) -> Vec<wire::PortMapping> {
    let all = init_containers(pod).iter().filter(|c| is_sidecar(c)).chain(containers(pod));
    let ports = all.flat_map(|c| c.ports.iter().flatten()).filter(|p| p.host_port.is_some_and(|port| port > 0));
    if spec(pod).host_network == Some(true) {
        return Vec::new();
    }
    let protocol = |word: Option<&str>| match word {
        Some("UDP") => wire::Protocol::Udp,
        Some("SCTP") => wire::Protocol::Sctp,
        _ => wire::Protocol::Tcp,
    };
    let mapping = ports.map(|p| wire::PortMapping {
        protocol: protocol(p.protocol.as_deref()).into(),
        container_port: p.container_port,
        host_port: p.host_port.unwrap_or(0),
        host_ip: text(p.host_ip.as_ref()),
    });
    mapping.collect()
}

/// The short host name inside the pod.
pub fn hostname(pod: &Pod) -> String {
    let spec = spec(pod);
    if let Some(name) = &spec.hostname_override {
        return name.clone();
    }
    let name = spec.hostname.clone().or_else(|| pod.metadata.name.clone()).unwrap_or_default();
    name.chars().take(63).collect::<String>().trim_end_matches(['-', '.']).to_owned()
}

/// The pod's name in the cluster's DNS, if it has a subdomain.
pub fn full_hostname(pod: &Pod) -> Option<String> {
    let subdomain = spec(pod).subdomain.as_deref().filter(|sub| !sub.is_empty() && spec(pod).hostname_override.is_none())?;
    Some(format!("{}.{subdomain}.{}.svc.{DOMAIN}", hostname(pod), text(pod.metadata.namespace.as_ref())))
}

/// What the kernel says that the machine is called.
fn kernel_hostname(pod: &Pod) -> Result<String, ConfigProblem> {
    let full = full_hostname(pod).filter(|_| spec(pod).set_hostname_as_fqdn == Some(true));
    let name = full.unwrap_or_else(|| hostname(pod));
    if name.len() > HOSTNAME_MAX {
        let length = name.len();
        return Err(ConfigProblem(format!("the host name {name} is too long: {length} characters, and the kernel takes {HOSTNAME_MAX}")));
    }
    Ok(name)
}

/// The sandbox of a pod.
///
/// # Errors
/// If no sandbox can be as the pod wants it.
pub fn sandbox(pod: &Pod, attempt: u32, log_dir: &Path, node: &NodeSide, at: &Placement) -> Result<wire::PodSandboxConfig, ConfigProblem> {
    let meta = &pod.metadata;
    let spec = spec(pod);
    let sysctls = spec.security_context.as_ref().and_then(|s| s.sysctls.as_ref()).into_iter().flatten();
    let mut annotations: HashMap<String, String> = meta.annotations.iter().flatten().map(|(k, v)| (k.clone(), v.clone())).collect();
    annotations.insert(label::GRACE.to_owned(), grace_seconds(pod).to_string());
    annotations.extend(at.users.map(|first| (label::FIRST_USER.to_owned(), first.to_string())));
    let overhead = spec.overhead.as_ref().map(|overhead| {
        let amount = |name: &str| overhead.get(name).map_or("", |q| q.0.as_str());
        let cpu = quantity::milli(amount("cpu")).unwrap_or(0);
        wire::LinuxContainerResources {
            cpu_period: resources::CPU_PERIOD,
            cpu_quota: resources::cpu_quota(cpu),
            cpu_shares: resources::cpu_shares(cpu),
            memory_limit_in_bytes: quantity::units(amount("memory")).unwrap_or(0),
            ..Default::default()
        }
    });
    Ok(wire::PodSandboxConfig {
        metadata: Some(wire::PodSandboxMetadata {
            name: text(meta.name.as_ref()),
            uid: text(meta.uid.as_ref()),
            namespace: text(meta.namespace.as_ref()),
            attempt,
        }),
        hostname: if spec.host_network == Some(true) { String::new() } else { kernel_hostname(pod)? },
        log_directory: log_directory(log_dir, pod).to_string_lossy().into_owned(),
        dns_config: dns(pod, &node.cluster_dns, &node.resolver),
        port_mappings: port_mappings(pod),
        labels: pod_labels(pod),
        annotations,
        linux: Some(wire::LinuxPodSandboxConfig {
            cgroup_parent: at.cgroup.clone(),
            sysctls: sysctls.map(|s| (s.name.replace('/', "."), s.value.clone())).collect(),
            security_context: Some(security::of_sandbox(pod, at.users)),
            overhead,
            ..Default::default()
        }),
    })
}

/// Limits of a container as the kernel wants them. Where it has none of its own, the pod-level limits apply.
pub fn linux_resources(pod: &Pod, c: &Container, node: &NodeSide) -> wire::LinuxContainerResources {
    let pod_level = spec(pod).resources.as_ref();
    let limit = |name: &str| resources::effective_limit(c.resources.as_ref(), pod_level, name);
    let has_cpu_request = c.resources.as_ref().and_then(|r| r.requests.as_ref()).is_some_and(|requests| requests.contains_key("cpu"));
    let mut asked: BTreeMap<i64, i64> = resources::huge_pages(pod_level).collect();
    asked.extend(resources::huge_pages(c.resources.as_ref()));
    let pages = node.huge_pages.iter().map(|size| wire::HugepageLimit {
        page_size: resources::page_size(*size),
        // What is not asked for is not given.
        limit: asked.get(size).and_then(|bytes| u64::try_from(*bytes).ok()).unwrap_or(0),
    });
    wire::LinuxContainerResources {
        cpu_period: resources::CPU_PERIOD,
        cpu_quota: resources::cpu_quota(limit("cpu")),
        cpu_shares: resources::cpu_shares(if has_cpu_request { resources::request(c, "cpu") } else { limit("cpu") }),
        memory_limit_in_bytes: limit("memory"),
        oom_score_adj: resources::oom_score_adj(pod, c, node.memory_bytes),
        hugepage_limits: pages.collect(),
        unified: node.unified.iter().cloned().collect(),
        ..Default::default()
    }
}

/// Whether the image would run as root although the pod forbids it.
///
/// # Errors
/// In the kubelet's words.
pub fn check_user(pod: &Pod, c: &Container, image: &wire::Image) -> Result<(), ConfigProblem> {
    let own = c.security_context.as_ref();
    let shared = spec(pod).security_context.as_ref();
    let must = own.and_then(|s| s.run_as_non_root).or_else(|| shared.and_then(|s| s.run_as_non_root)) == Some(true);
    let user = own.and_then(|s| s.run_as_user).or_else(|| shared.and_then(|s| s.run_as_user));
    if !must {
        return Ok(());
    }
    match (user, image.uid.as_ref().map(|u| u.value), image.username.as_str()) {
        (Some(0), ..) => Err(ConfigProblem("container's runAsUser breaks non-root policy".into())),
        (Some(_), ..) => Ok(()),
        (None, Some(uid), _) if uid > 0 => Ok(()),
        (None, None, name) if !matches!(name, "" | "root") => Err(ConfigProblem(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify user is non-root"
        ))),
        _ => Err(ConfigProblem("container has runAsNonRoot and image will run as root".into())),
    }
}

/// What a container gets beside its specification.
#[derive(Clone, Debug, Default)]
pub struct Prepared {
    /// Its variables, in order.
    pub env: Vec<(String, String)>,
    /// Its mounts.
    pub mounts: Vec<wire::Mount>,
    /// The file that is mounted as its termination message; empty: none.
    pub message_file: String,
    /// Its image.
    pub image: wire::Image,
}

fn annotations(pod: &Pod, c: &Container, attempt: u32, message_file: String) -> HashMap<String, String> {
    let policy = c.termination_message_policy.clone().unwrap_or_else(|| "File".to_owned());
    let mut all = HashMap::from([
        (label::HASH.to_owned(), container_hash(c)),
        (label::RESTARTS.to_owned(), attempt.to_string()),
        (label::MESSAGE_FILE.to_owned(), message_file),
        (label::MESSAGE_POLICY.to_owned(), policy),
    ]);
    // Quantities are text: they can be written.
    for (key, resources) in [(label::RESOURCES, &c.resources), (label::POD_RESOURCES, &spec(pod).resources)] {
        all.extend(serde_json::to_string(&resources.clone().unwrap_or_default()).ok().map(|text| (key.to_owned(), text)));
    }
    all
}

/// A container of a pod.
pub fn container(pod: &Pod, c: &Container, attempt: u32, node: &NodeSide, at: &Placement, prepared: Prepared) -> wire::ContainerConfig {
    let known: BTreeMap<String, String> = prepared.env.iter().cloned().collect();
    let expanded = |words: &Option<Vec<String>>| words.iter().flatten().map(|word| expand(word, &known)).collect();
    let mut labels = pod_labels(pod);
    labels.insert(label::CONTAINER_NAME.to_owned(), c.name.clone());
    let signal = c.lifecycle.as_ref().and_then(|l| cri_signal(l.stop_signal.as_deref()?));
    wire::ContainerConfig {
        metadata: Some(wire::ContainerMetadata { name: c.name.clone(), attempt }),
        image: Some(wire::ImageSpec { image: text(c.image.as_ref()), ..Default::default() }),
        command: expanded(&c.command),
        args: expanded(&c.args),
        working_dir: text(c.working_dir.as_ref()),
        envs: prepared.env.into_iter().map(|(key, value)| wire::KeyValue { key, value: value.into() }).collect(),
        mounts: prepared.mounts,
        labels,
        annotations: annotations(pod, c, attempt, prepared.message_file),
        log_path: format!("{}/{attempt}.log", c.name),
        stdin: c.stdin == Some(true),
        stdin_once: c.stdin_once == Some(true),
        tty: c.tty == Some(true),
        linux: Some(wire::LinuxContainerConfig {
            resources: Some(linux_resources(pod, c, node)),
            security_context: Some(security::of_container(pod, c, node, at, &prepared.image)),
        }),
        stop_signal: signal.map_or(0, i32::from),
        ..Default::default()
    }
}

/// CRI spells `SIGRTMIN+3` as `SIGRTMINPLUS3`.
fn cri_signal(name: &str) -> Option<wire::Signal> {
    wire::Signal::from_str_name(&name.replace('+', "PLUS").replace('-', "MINUS"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(json: serde_json::Value) -> Pod {
        serde_json::from_value(json).unwrap()
    }

    #[test]
    fn a_container_gets_its_limits_words_and_name() {
        let pod = pod(serde_json::json!({
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"containers": [{"name": "c", "image": "i", "command": ["a", "$(X)"],
                "resources": {"limits": {"cpu": "200m", "memory": "32Mi"}},
                "securityContext": {"capabilities": {"drop": ["ALL"]}, "allowPrivilegeEscalation": false}}]}
        }));
        let node = NodeSide { memory_bytes: 1 << 30, ..NodeSide::default() };
        let at = Placement { cgroup: "/kubepods/podu".into(), ..Placement::default() };
        let prepared = Prepared { env: vec![("X".into(), "1".into())], ..Prepared::default() };
        let config = container(&pod, &spec(&pod).containers[0], 3, &node, &at, prepared);
        assert_eq!(config.command, ["a", "1"]);
        assert_eq!(config.log_path, "c/3.log");
        let linux = config.linux.unwrap();
        let limits = linux.resources.unwrap();
        assert_eq!(
            (limits.cpu_quota, limits.cpu_shares, limits.memory_limit_in_bytes, limits.oom_score_adj),
            (20_000, 204, 32 << 20, -997)
        );
        let security = linux.security_context.unwrap();
        assert!(security.no_new_privs && security.masked_paths.contains(&"/proc/kcore".to_owned()));
        let sandbox = sandbox(&pod, 0, Path::new("/d"), &node, &at).unwrap();
        assert_eq!(sandbox.log_directory, "/d/n_p_u");
        assert_eq!(sandbox.linux.unwrap().cgroup_parent, "/kubepods/podu");
    }

    #[test]
    fn container_without_limits_inherits_the_pod_level_ones() {
        let limits = serde_json::json!({"cpu": "500m", "memory": "64Mi", "hugepages-2Mi": "4Mi"});
        let own = serde_json::json!({"requests": {"cpu": "125m"}, "limits": {"memory": "32Mi", "hugepages-2Mi": "2Mi"}});
        let containers = serde_json::json!([{"name": "plain"}, {"name": "own", "resources": own}]);
        let pod = pod(serde_json::json!({"spec": {"resources": {"limits": limits}, "containers": containers}}));
        let node = NodeSide { huge_pages: vec![2 << 20], ..NodeSide::default() };
        let of = |i: usize| {
            let r = linux_resources(&pod, &spec(&pod).containers[i], &node);
            (r.cpu_quota, r.cpu_shares, r.memory_limit_in_bytes, r.hugepage_limits[0].limit)
        };
        assert_eq!([of(0), of(1)], [(50_000, 512, 64 << 20, 4 << 20), (50_000, 128, 32 << 20, 2 << 20)]);
    }

    #[test]
    fn root_is_refused_where_the_pod_forbids_it() {
        let pod_of = |security: &str| {
            pod(serde_json::from_str(&format!(r#"{{"spec":{{"securityContext":{security},"containers":[{{"name":"c"}}]}}}}"#)).unwrap())
        };
        let image = |uid: Option<i64>, username: &str| wire::Image {
            uid: uid.map(|value| wire::Int64Value { value }),
            username: username.into(),
            ..Default::default()
        };
        let table = [
            ("{}", image(None, ""), true),
            (r#"{"runAsNonRoot":true}"#, image(None, ""), false),
            (r#"{"runAsNonRoot":true}"#, image(Some(0), ""), false),
            (r#"{"runAsNonRoot":true}"#, image(Some(7), ""), true),
            (r#"{"runAsNonRoot":true}"#, image(None, "nginx"), false),
            (r#"{"runAsNonRoot":true,"runAsUser":9}"#, image(None, ""), true),
            (r#"{"runAsNonRoot":true,"runAsUser":0}"#, image(Some(7), ""), false),
        ];
        for (security, image, fine) in table {
            let pod = pod_of(security);
            assert_eq!(check_user(&pod, &spec(&pod).containers[0], &image).is_ok(), fine, "{security} {image:?}");
        }
    }

    #[test]
    fn a_pod_has_the_name_that_it_asks_for() {
        let named = |extra: serde_json::Value| {
            let mut spec = serde_json::json!({"containers": []});
            spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
            let pod = pod(serde_json::json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec}));
            sandbox(&pod, 0, Path::new("/d"), &NodeSide::default(), &Placement::default()).map(|config| config.hostname).ok()
        };
        let table = [
            (serde_json::json!({}), Some("p")),
            (serde_json::json!({"hostname": "h", "subdomain": "s"}), Some("h")),
            (serde_json::json!({"hostname": "h", "subdomain": "s", "setHostnameAsFQDN": true}), Some("h.s.n.svc.cluster.local")),
            (serde_json::json!({"subdomain": "s".repeat(60), "setHostnameAsFQDN": true}), None),
            (serde_json::json!({"hostnameOverride": "other.example.com"}), Some("other.example.com")),
        ];
        for (extra, expected) in table {
            assert_eq!(named(extra.clone()).as_deref(), expected, "{extra}");
        }
    }

    #[test]
    fn large_pages_are_given_only_where_they_are_asked_for() {
        let pod = pod(serde_json::json!({"spec": {"containers": [{"name": "c", "resources": {"limits": {"hugepages-2Mi": "4Mi"}}}]}}));
        let node = NodeSide { huge_pages: vec![2 << 20, 1 << 30], ..NodeSide::default() };
        let limits = linux_resources(&pod, &spec(&pod).containers[0], &node).hugepage_limits;
        let limits: Vec<_> = limits.iter().map(|l| (l.page_size.as_str(), l.limit)).collect();
        assert_eq!(limits, [("2MB", 4 << 20), ("1GB", 0)]);
    }

    #[test]
    fn real_time_stop_signals_reach_the_runtime() {
        assert_eq!(cri_signal("SIGHUP"), Some(wire::Signal::Sighup));
        assert_eq!(cri_signal("SIGRTMIN+3"), Some(wire::Signal::Sigrtminplus3));
        assert_eq!(cri_signal("SIGRTMAX-1"), Some(wire::Signal::Sigrtmaxminus1));
    }
}
