//! Translates a pod spec into CRI sandbox and container configurations. The functions of this
//! module are pure, and its submodules resolve their inputs.
//!
//! - [`mod@env`], `env_file`: environment variables
//! - [`security`], `userns`: security contexts and user namespaces
//! - [`resolv_conf`]: the pod's DNS configuration
//! - [`settings`]: the pod's cgroup, runtime handler and user namespace range
//! - [`error`]: the cause of a `CreateContainerConfigError`

pub mod env;
pub(crate) mod env_file;
pub mod error;
pub mod resolv_conf;
pub mod security;
pub mod settings;
pub(crate) mod userns;

use std::collections::{BTreeMap, HashMap};
use std::path::Path;

use error::ContainerConfigError;
use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_model::quantity;
use kontiki_proto::cri as wire;
use resolv_conf::pod_dns_config;
use settings::PodSettings;

use super::lifecycle::admission::normalize_sysctl;
use super::lifecycle::{container_hash, grace_period_seconds};
use crate::context::NodeSettings;
use crate::logs::log_directory;
use crate::pod_spec::expansion::expand;
use crate::pod_spec::{containers, init_containers, is_sidecar, resources, spec};
use crate::runtime::label;

/// The kernel's limit for the length of a hostname.
const MAX_HOSTNAME_LEN: usize = 64;

fn string_or_empty(value: Option<&String>) -> String {
    value.cloned().unwrap_or_default()
}

/// Returns the labels that associate a sandbox or container with its pod.
fn pod_labels(pod: &Pod) -> HashMap<String, String> {
    let meta = &pod.metadata;
    HashMap::from([
        (
            label::POD_NAME.to_owned(),
            string_or_empty(meta.name.as_ref()),
        ),
        (
            label::POD_NAMESPACE.to_owned(),
            string_or_empty(meta.namespace.as_ref()),
        ),
        (
            label::POD_UID.to_owned(),
            string_or_empty(meta.uid.as_ref()),
        ),
    ])
}

fn port_mappings(pod: &Pod) -> Vec<wire::PortMapping> {
    let long_running = init_containers(pod)
        .iter()
        .filter(|c| is_sidecar(c))
        .chain(containers(pod));
    let ports = long_running
        .flat_map(|c| c.ports.iter().flatten())
        .filter(|p| p.host_port.is_some_and(|port| port > 0));
    if spec(pod).host_network == Some(true) {
        return Vec::new();
    }
    let protocol = |name: Option<&str>| match name {
        Some("UDP") => wire::Protocol::Udp,
        Some("SCTP") => wire::Protocol::Sctp,
        _ => wire::Protocol::Tcp,
    };
    let mapping = ports.map(|p| wire::PortMapping {
        protocol: protocol(p.protocol.as_deref()).into(),
        container_port: p.container_port,
        host_port: p.host_port.unwrap_or(0),
        host_ip: string_or_empty(p.host_ip.as_ref()),
    });
    mapping.collect()
}

/// Returns the short hostname of a pod.
pub fn hostname(pod: &Pod) -> String {
    let spec = spec(pod);
    let name = spec
        .hostname_override
        .clone()
        .or_else(|| spec.hostname.clone())
        .filter(|name| !name.is_empty())
        .or_else(|| pod.metadata.name.clone())
        .unwrap_or_default();
    name.chars()
        .take(63)
        .collect::<String>()
        .trim_end_matches(['-', '.'])
        .to_owned()
}

/// Returns the pod's fully qualified name in cluster DNS, if it has a subdomain.
pub fn pod_fqdn(pod: &Pod, cluster_domain: &str) -> Option<String> {
    let subdomain = spec(pod)
        .subdomain
        .as_deref()
        .filter(|sub| !sub.is_empty() && spec(pod).hostname_override.is_none())?;
    Some(format!(
        "{}.{subdomain}.{}.svc.{cluster_domain}",
        hostname(pod),
        string_or_empty(pod.metadata.namespace.as_ref())
    ))
}

/// Returns the hostname to set in the pod's UTS namespace.
fn kernel_hostname(pod: &Pod, cluster_domain: &str) -> Result<String, ContainerConfigError> {
    let fqdn =
        pod_fqdn(pod, cluster_domain).filter(|_| spec(pod).set_hostname_as_fqdn == Some(true));
    let name = fqdn.unwrap_or_else(|| hostname(pod));
    if name.len() > MAX_HOSTNAME_LEN {
        let length = name.len();
        return Err(ContainerConfigError(format!(
            "hostname {name} is too long: it has {length} characters, and the kernel's limit is \
             {MAX_HOSTNAME_LEN}"
        )));
    }
    Ok(name)
}

/// Returns the pod's totals without its overhead. A runtime such as Kata sizes its VM by them.
pub(crate) fn sandbox_resources(pod: &Pod) -> wire::LinuxContainerResources {
    let mut pod = pod.clone();
    pod.spec.get_or_insert_default().overhead = None;
    let totals = resources::pod_resources(&pod);
    wire::LinuxContainerResources {
        cpu_period: resources::CPU_PERIOD_US,
        cpu_quota: resources::cpu_quota(resources::limit_of(Some(&totals), "cpu")),
        cpu_shares: resources::cpu_shares(resources::request_of(Some(&totals), "cpu")),
        memory_limit_in_bytes: resources::limit_of(Some(&totals), "memory"),
        ..Default::default()
    }
}

pub(crate) fn sandbox_overhead(pod: &Pod) -> Option<wire::LinuxContainerResources> {
    let overhead = pod.spec.as_ref()?.overhead.as_ref()?;
    let amount = |name: &str| overhead.get(name).map_or("", |q| q.0.as_str());
    let cpu = quantity::parse_milli(amount("cpu")).unwrap_or(0);
    Some(wire::LinuxContainerResources {
        cpu_period: resources::CPU_PERIOD_US,
        cpu_quota: resources::cpu_quota(cpu),
        cpu_shares: resources::cpu_shares(cpu),
        memory_limit_in_bytes: quantity::parse_units(amount("memory")).unwrap_or(0),
        ..Default::default()
    })
}

/// Builds the CRI sandbox configuration of a pod.
///
/// # Errors
/// Fails if the pod's hostname is too long.
pub fn build_sandbox_config(
    pod: &Pod,
    attempt: u32,
    log_dir: &Path,
    node: &NodeSettings,
    settings: &PodSettings,
) -> Result<wire::PodSandboxConfig, ContainerConfigError> {
    let meta = &pod.metadata;
    let spec = spec(pod);
    let sysctls = spec
        .security_context
        .as_ref()
        .and_then(|s| s.sysctls.as_ref())
        .into_iter()
        .flatten();
    let mut annotations: HashMap<String, String> = meta
        .annotations
        .iter()
        .flatten()
        .map(|(k, v)| (k.clone(), v.clone()))
        .collect();
    annotations.insert(
        label::TERMINATION_GRACE_PERIOD.to_owned(),
        grace_period_seconds(pod).to_string(),
    );
    annotations.extend(
        settings
            .userns_base
            .map(|userns_base| (label::USERNS_BASE.to_owned(), userns_base.to_string())),
    );
    Ok(wire::PodSandboxConfig {
        metadata: Some(wire::PodSandboxMetadata {
            name: string_or_empty(meta.name.as_ref()),
            uid: string_or_empty(meta.uid.as_ref()),
            namespace: string_or_empty(meta.namespace.as_ref()),
            attempt,
        }),
        hostname: if spec.host_network == Some(true) {
            String::new()
        } else {
            kernel_hostname(pod, &node.cluster_domain)?
        },
        log_directory: log_directory(log_dir, pod).to_string_lossy().into_owned(),
        dns_config: pod_dns_config(
            pod,
            (&node.cluster_dns, &node.cluster_domain),
            &node.resolv_conf.latest(),
        ),
        port_mappings: port_mappings(pod),
        labels: meta
            .labels
            .clone()
            .into_iter()
            .flatten()
            .chain(pod_labels(pod))
            .collect(),
        annotations,
        linux: Some(wire::LinuxPodSandboxConfig {
            cgroup_parent: settings.cgroup.clone(),
            sysctls: sysctls
                .map(|s| (normalize_sysctl(&s.name), s.value.clone()))
                .collect(),
            security_context: Some(security::sandbox_security_context(
                pod,
                settings.userns_base,
            )),
            overhead: sandbox_overhead(pod),
            resources: Some(sandbox_resources(pod)),
        }),
    })
}

/// Returns a container's cgroup resources. Pod-level limits apply where the container has none.
pub fn linux_resources(
    pod: &Pod,
    container: &Container,
    node: &NodeSettings,
) -> wire::LinuxContainerResources {
    let pod_level = spec(pod).resources.as_ref();
    let limit =
        |name: &str| resources::effective_limit(container.resources.as_ref(), pod_level, name);
    let has_cpu_request = container
        .resources
        .as_ref()
        .and_then(|r| r.requests.as_ref())
        .is_some_and(|requests| requests.contains_key("cpu"));
    let mut requested: BTreeMap<i64, i64> = resources::huge_pages(pod_level).collect();
    requested.extend(resources::huge_pages(container.resources.as_ref()));
    let pages = node.huge_page_sizes.iter().map(|size| wire::HugepageLimit {
        page_size: resources::page_size_name(*size),
        // Page sizes that were not requested get a limit of zero.
        limit: requested
            .get(size)
            .and_then(|bytes| u64::try_from(*bytes).ok())
            .unwrap_or(0),
    });
    wire::LinuxContainerResources {
        cpu_period: resources::CPU_PERIOD_US,
        cpu_quota: resources::cpu_quota(limit("cpu")),
        cpu_shares: resources::cpu_shares(if has_cpu_request {
            resources::request(container, "cpu")
        } else {
            limit("cpu")
        }),
        memory_limit_in_bytes: limit("memory"),
        oom_score_adj: resources::oom_score_adj(pod, container, node.memory_bytes),
        hugepage_limits: pages.collect(),
        unified: node.unified.iter().cloned().collect(),
        ..Default::default()
    }
}

/// Verifies that a container with `runAsNonRoot` will not run as root.
///
/// # Errors
/// Fails with the kubelet's message if the user is root or cannot be verified.
pub fn verify_run_as_non_root(
    pod: &Pod,
    container: &Container,
    image: &wire::Image,
) -> Result<(), ContainerConfigError> {
    let container_context = container.security_context.as_ref();
    let pod_context = spec(pod).security_context.as_ref();
    let run_as_non_root = container_context
        .and_then(|s| s.run_as_non_root)
        .or_else(|| pod_context.and_then(|s| s.run_as_non_root))
        == Some(true);
    let user = container_context
        .and_then(|s| s.run_as_user)
        .or_else(|| pod_context.and_then(|s| s.run_as_user));
    if !run_as_non_root {
        return Ok(());
    }
    match (
        user,
        image.uid.as_ref().map(|u| u.value),
        image.username.as_str(),
    ) {
        (Some(0), ..) => Err(ContainerConfigError(
            "container's runAsUser breaks non-root policy".into(),
        )),
        (Some(_), ..) => Ok(()),
        // A runtime that truncates the ID to 32 bits could run the container as root.
        (None, Some(uid), _) if uid > i64::from(i32::MAX) => Err(ContainerConfigError(format!(
            "container has runAsNonRoot and its image's user ID {uid} is out of range"
        ))),
        (None, Some(uid), _) if uid > 0 => Ok(()),
        (None, None, name) if !matches!(name, "" | "root") => Err(ContainerConfigError(format!(
            "container has runAsNonRoot and image has non-numeric user ({name}), cannot verify \
             user is non-root"
        ))),
        _ => Err(ContainerConfigError(
            "container has runAsNonRoot and image will run as root".into(),
        )),
    }
}

/// Inputs to a container's configuration that the agent resolves before it creates the container.
#[derive(Clone, Debug, Default)]
pub struct RunContainerOptions {
    /// Environment variables, in order.
    pub env: Vec<(String, String)>,
    pub mounts: Vec<wire::Mount>,
    /// Host file that is mounted for the termination message; empty if there is none.
    pub termination_message_file: String,
    pub image: wire::Image,
}

fn container_annotations(
    pod: &Pod,
    container: &Container,
    attempt: u32,
    message_file: String,
) -> HashMap<String, String> {
    let policy = container
        .termination_message_policy
        .clone()
        .unwrap_or_else(|| "File".to_owned());
    let mut result = HashMap::from([
        (label::CONTAINER_HASH.to_owned(), container_hash(container)),
        (label::RESTART_COUNT.to_owned(), attempt.to_string()),
        (label::TERMINATION_MESSAGE_FILE.to_owned(), message_file),
        (label::TERMINATION_MESSAGE_POLICY.to_owned(), policy),
    ]);
    let hook = container
        .lifecycle
        .as_ref()
        .and_then(|l| l.pre_stop.as_ref());
    let host_network = spec(pod).host_network.filter(|is_used| *is_used);
    for (key, value) in [
        (label::PRE_STOP_HANDLER, serde_json::json!(hook)),
        (label::CONTAINER_PORTS, serde_json::json!(container.ports)),
        (label::HOST_NETWORK, serde_json::json!(host_network)),
    ] {
        if !value.is_null() {
            result.insert(key.to_owned(), value.to_string());
        }
    }
    // Serialization cannot fail, because quantities are strings.
    for (key, resources) in [
        (label::RESOURCES, &container.resources),
        (label::POD_RESOURCES, &spec(pod).resources),
    ] {
        result.extend(
            serde_json::to_string(&resources.clone().unwrap_or_default())
                .ok()
                .map(|text| (key.to_owned(), text)),
        );
    }
    result
}

/// Builds the CRI configuration of a container.
pub fn build_container_config(
    pod: &Pod,
    c: &Container,
    attempt: u32,
    node: &NodeSettings,
    settings: &PodSettings,
    options: RunContainerOptions,
) -> wire::ContainerConfig {
    let env: BTreeMap<String, String> = options.env.iter().cloned().collect();
    let expanded =
        |args: &Option<Vec<String>>| args.iter().flatten().map(|arg| expand(arg, &env)).collect();
    let mut labels = pod_labels(pod);
    labels.insert(label::CONTAINER_NAME.to_owned(), c.name.clone());
    let signal = c
        .lifecycle
        .as_ref()
        .and_then(|l| cri_signal(l.stop_signal.as_deref()?));
    wire::ContainerConfig {
        metadata: Some(wire::ContainerMetadata {
            name: c.name.clone(),
            attempt,
        }),
        image: Some(wire::ImageSpec {
            image: string_or_empty(c.image.as_ref()),
            user_specified_image: string_or_empty(c.image.as_ref()),
            ..Default::default()
        }),
        command: expanded(&c.command),
        args: expanded(&c.args),
        working_dir: string_or_empty(c.working_dir.as_ref()),
        envs: options
            .env
            .into_iter()
            .map(|(key, value)| wire::KeyValue {
                key,
                value: value.into(),
            })
            .collect(),
        mounts: options.mounts,
        labels,
        annotations: container_annotations(pod, c, attempt, options.termination_message_file),
        log_path: format!("{}/{attempt}.log", c.name),
        stdin: c.stdin == Some(true),
        stdin_once: c.stdin_once == Some(true),
        tty: c.tty == Some(true),
        linux: Some(wire::LinuxContainerConfig {
            resources: Some(linux_resources(pod, c, node)),
            security_context: Some(security::container_security_context(
                pod,
                c,
                node,
                settings,
                &options.image,
            )),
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
    fn config_has_limits_expanded_command_and_log_path() {
        let pod = pod(serde_json::json!({
            "metadata": { "name": "p", "namespace": "n", "uid": "u" },
            "spec": {
                "containers": [{
                    "name": "c",
                    "image": "i",
                    "command": ["a", "$(X)"],
                    "resources": { "limits": { "cpu": "200m", "memory": "32Mi" } },
                    "securityContext": {
                        "capabilities": { "drop": ["ALL"] },
                        "allowPrivilegeEscalation": false,
                    },
                }],
            },
        }));
        let node = NodeSettings {
            memory_bytes: 1 << 30,
            ..NodeSettings::default()
        };
        let settings = PodSettings {
            cgroup: "/kubepods/podu".into(),
            ..PodSettings::default()
        };
        let options = RunContainerOptions {
            env: vec![("X".into(), "1".into())],
            ..RunContainerOptions::default()
        };
        let config = build_container_config(
            &pod,
            &spec(&pod).containers[0],
            3,
            &node,
            &settings,
            options,
        );
        assert_eq!(config.command, ["a", "1"]);
        assert_eq!(config.log_path, "c/3.log");
        let linux = config.linux.unwrap();
        let limits = linux.resources.unwrap();
        assert_eq!(
            (
                limits.cpu_quota,
                limits.cpu_shares,
                limits.memory_limit_in_bytes,
                limits.oom_score_adj
            ),
            (20_000, 204, 32 << 20, -997)
        );
        let security = linux.security_context.unwrap();
        assert!(security.no_new_privs && security.masked_paths.contains(&"/proc/kcore".to_owned()));
        let sandbox = build_sandbox_config(&pod, 0, Path::new("/d"), &node, &settings).unwrap();
        assert_eq!(sandbox.log_directory, "/d/n_p_u");
        assert_eq!(sandbox.linux.unwrap().cgroup_parent, "/kubepods/podu");
    }

    #[test]
    fn container_without_limits_inherits_the_pod_level_ones() {
        let limits = serde_json::json!({"cpu": "500m", "memory": "64Mi", "hugepages-2Mi": "4Mi"});
        let container_resources = serde_json::json!({
            "requests": { "cpu": "125m" },
            "limits": { "memory": "32Mi", "hugepages-2Mi": "2Mi" },
        });
        let containers = serde_json::json!([
            { "name": "plain" },
            { "name": "own", "resources": container_resources },
        ]);
        let pod = pod(serde_json::json!({
            "spec": { "resources": { "limits": limits }, "containers": containers },
        }));
        let node = NodeSettings {
            huge_page_sizes: vec![2 << 20],
            ..NodeSettings::default()
        };
        let limits_of = |i: usize| {
            let r = linux_resources(&pod, &spec(&pod).containers[i], &node);
            (
                r.cpu_quota,
                r.cpu_shares,
                r.memory_limit_in_bytes,
                r.hugepage_limits[0].limit,
            )
        };
        assert_eq!(
            [limits_of(0), limits_of(1)],
            [
                (50_000, 512, 64 << 20, 4 << 20),
                (50_000, 128, 32 << 20, 2 << 20)
            ]
        );
    }

    #[test]
    fn run_as_non_root_rejects_root() {
        let pod_of = |security: &str| {
            pod(serde_json::from_str(&format!(
                r#"{{"spec":{{"securityContext":{security},"containers":[{{"name":"c"}}]}}}}"#
            ))
            .unwrap())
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
            (r#"{"runAsNonRoot":true}"#, image(Some(1 << 32), ""), false),
            (r#"{"runAsNonRoot":true}"#, image(None, "nginx"), false),
            (
                r#"{"runAsNonRoot":true,"runAsUser":9}"#,
                image(None, ""),
                true,
            ),
            (
                r#"{"runAsNonRoot":true,"runAsUser":0}"#,
                image(Some(7), ""),
                false,
            ),
        ];
        for (security, image, allowed) in table {
            let pod = pod_of(security);
            assert_eq!(
                verify_run_as_non_root(&pod, &spec(&pod).containers[0], &image).is_ok(),
                allowed,
                "{security} {image:?}"
            );
        }
    }

    #[test]
    fn sandbox_hostname_follows_the_spec() {
        let hostname_of = |extra: serde_json::Value| {
            let mut spec = serde_json::json!({"containers": []});
            spec.as_object_mut()
                .unwrap()
                .extend(extra.as_object().unwrap().clone());
            let pod =
                pod(serde_json::json!({"metadata": {"name": "p", "namespace": "n"}, "spec": spec}));
            build_sandbox_config(
                &pod,
                0,
                Path::new("/d"),
                &NodeSettings {
                    cluster_domain: "cluster.local".into(),
                    ..NodeSettings::default()
                },
                &PodSettings::default(),
            )
            .map(|config| config.hostname)
            .ok()
        };
        let table = [
            (serde_json::json!({}), Some("p")),
            (serde_json::json!({"hostname": ""}), Some("p")),
            (
                serde_json::json!({"hostname": "h", "subdomain": "s"}),
                Some("h"),
            ),
            (
                serde_json::json!({"hostname": "h", "subdomain": "s", "setHostnameAsFQDN": true}),
                Some("h.s.n.svc.cluster.local"),
            ),
            (
                serde_json::json!({"subdomain": "s".repeat(60), "setHostnameAsFQDN": true}),
                None,
            ),
            (
                serde_json::json!({"hostnameOverride": "other.example.com"}),
                Some("other.example.com"),
            ),
        ];
        for (extra, expected) in table {
            assert_eq!(hostname_of(extra.clone()).as_deref(), expected, "{extra}");
        }
    }

    #[test]
    fn huge_page_limit_is_zero_unless_requested() {
        let pod = pod(serde_json::json!({
            "spec": {
                "containers": [{
                    "name": "c",
                    "resources": { "limits": { "hugepages-2Mi": "4Mi" } },
                }],
            },
        }));
        let node = NodeSettings {
            huge_page_sizes: vec![2 << 20, 1 << 30],
            ..NodeSettings::default()
        };
        let limits = linux_resources(&pod, &spec(&pod).containers[0], &node).hugepage_limits;
        let limits: Vec<_> = limits
            .iter()
            .map(|l| (l.page_size.as_str(), l.limit))
            .collect();
        assert_eq!(limits, [("2MB", 4 << 20), ("1GB", 0)]);
    }

    #[test]
    fn real_time_stop_signals_reach_the_runtime() {
        assert_eq!(cri_signal("SIGHUP"), Some(wire::Signal::Sighup));
        assert_eq!(cri_signal("SIGRTMIN+3"), Some(wire::Signal::Sigrtminplus3));
        assert_eq!(cri_signal("SIGRTMAX-1"), Some(wire::Signal::Sigrtmaxminus1));
    }

    fn sandbox_of(json: serde_json::Value) -> wire::PodSandboxConfig {
        let node = NodeSettings::default();
        let settings = PodSettings::default();
        build_sandbox_config(&pod(json), 0, Path::new("/d"), &node, &settings).unwrap()
    }

    #[test]
    fn sandbox_has_the_pod_labels_and_keeps_its_identity() {
        let labels = serde_json::json!({"app": "web", label::POD_UID: "other"});
        let sandbox = sandbox_of(serde_json::json!({"metadata": {"uid": "u", "labels": labels}}));
        assert_eq!(sandbox.labels["app"], "web");
        assert_eq!(sandbox.labels[label::POD_UID], "u");
    }

    #[test]
    fn sandbox_resources_are_the_totals_without_overhead() {
        let container = serde_json::json!({
            "name": "c",
            "resources": {"requests": {"cpu": "1"}, "limits": {"cpu": "3", "memory": "1Mi"}},
        });
        let sandbox = sandbox_of(serde_json::json!({
            "spec": {"overhead": {"cpu": "1"}, "containers": [container, container]},
        }));
        let total = sandbox.linux.unwrap().resources.unwrap();
        assert_eq!(
            [
                total.cpu_shares,
                total.cpu_quota,
                total.memory_limit_in_bytes
            ],
            [2_048, 600_000, 2 << 20]
        );
    }

    #[test]
    fn sysctl_keeps_the_dot_in_an_interface_name() {
        for name in ["net/ipv4/conf/e.7/tag", "net.ipv4.conf.e/7.tag"] {
            let context = serde_json::json!({"sysctls": [{"name": name, "value": "1"}]});
            let sandbox = sandbox_of(serde_json::json!({"spec": {"securityContext": context}}));
            let names = Vec::from_iter(sandbox.linux.unwrap().sysctls.into_keys());
            assert_eq!(names, ["net.ipv4.conf.e/7.tag"]);
        }
    }

    #[test]
    fn hostname_override_is_cut_to_63_characters() {
        let spec = serde_json::json!({"containers": [], "hostnameOverride": "a".repeat(64)});
        let pod = pod(serde_json::json!({"metadata": {}, "spec": spec}));
        assert_eq!(hostname(&pod), "a".repeat(63));
    }
}
