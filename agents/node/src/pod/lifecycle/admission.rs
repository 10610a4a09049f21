//! Kubelet pod admission: decides whether this node accepts a pod.
//!
//! The scheduler makes the same checks, but a pod can bypass it by setting `nodeName`, and two
//! schedulers can both allocate the last free CPU. Rejection reasons and messages match the
//! kubelet's.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_model::dra::extended_resources::request_mappings;
use kontiki_model::host_port::HostPort;
use kontiki_model::node_affinity::matches_node_affinity;
use kontiki_model::resources::{Resources, requests};
use kontiki_model::taint::untolerated_taint;

use super::pod_state::PodFailure;
use crate::pod_spec::spec;

/// Sysctls that any pod may set. They are namespaced and cannot exhaust resources that other pods
/// need.
const SAFE_SYSCTLS: [&str; 14] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_notsent_lowat",
    "net.ipv4.tcp_slow_start_after_idle",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// The node's allocatable resources and the pods that already use them.
#[derive(Clone, Debug, Default)]
pub struct NodeAllocation {
    pub allocatable: Resources,
    /// The other admitted pods that have not terminated.
    pub other_pods: Vec<Arc<Pod>>,
}

fn rejection(reason: impl Into<String>, message: impl std::fmt::Display) -> PodFailure {
    PodFailure {
        reason: reason.into(),
        message: format!("Pod was rejected: {message}"),
    }
}

/// A resource of which the node has too little for a pod.
pub(super) struct Shortage {
    pub(super) name: String,
    pub(super) missing: i64,
    message: String,
}

pub(super) fn shortages(pod: &Pod, allocation: &NodeAllocation) -> Vec<Shortage> {
    let mut used = Resources::default();
    for other in &allocation.other_pods {
        used.add(&requests(other));
    }
    let pod_count = i64::try_from(allocation.other_pods.len()).unwrap_or(i64::MAX);
    let requested = requests(pod);
    // Skip resources that the agent does not know: another component may have added them to the
    // Node object.
    let known = requested.iter().filter(|(name, amount)| {
        *amount > 0 && *name != "pods" && allocation.allocatable.iter().any(|(n, _)| n == *name)
    });
    // A device plugin that was replaced by a DRA driver leaves its resource behind with capacity 0.
    let mappings = request_mappings(pod);
    let known = known.filter(|(name, _)| {
        mappings
            .iter()
            .all(|from_dra| from_dra.resource_name != *name)
    });
    let demands = std::iter::once(("pods", 1, pod_count))
        .chain(known.map(|(name, amount)| (name, amount, used.get(name))));
    let shortages = demands.filter_map(|(name, requested, used)| {
        let capacity = allocation.allocatable.get(name);
        let message = || {
            format!(
                "Node didn't have enough resource: {name}, requested: \
            {requested}, used: {used}, capacity: {capacity}"
            )
        };
        let missing = used.saturating_add(requested).saturating_sub(capacity);
        (missing > 0).then(|| Shortage {
            name: name.to_owned(),
            missing,
            message: message(),
        })
    });
    shortages.collect()
}

/// Returns a rejection if the node has too few free resources for the pod, or if one of its host
/// ports is in use.
pub fn check_fit(pod: &Pod, allocation: &NodeAllocation) -> Option<PodFailure> {
    if let Some(Shortage { name, message, .. }) = shortages(pod, allocation).first() {
        return Some(rejection(format!("OutOf{name}"), message));
    }
    check_host_ports(pod, allocation)
}

/// Returns a rejection if one of the pod's host ports is in use.
pub fn check_host_ports(pod: &Pod, allocation: &NodeAllocation) -> Option<PodFailure> {
    let ports = HostPort::from_pod(pod);
    let is_in_use = |port: &HostPort| {
        allocation.other_pods.iter().any(|other| {
            HostPort::from_pod(other)
                .iter()
                .any(|t| t.conflicts_with(port))
        })
    };
    let ports_message =
        "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    ports
        .iter()
        .any(is_in_use)
        .then(|| rejection("NodePorts", ports_message))
}

/// Returns the reason and message for `PodResizePending` if the resources in the spec of a running
/// pod do not fit on the node.
pub fn check_resize_fit(pod: &Pod, allocation: &NodeAllocation) -> Option<(&'static str, String)> {
    let requested = requests(pod);
    for (name, requested) in ["memory", "cpu"].map(|name| (name, requested.get(name))) {
        let capacity = allocation.allocatable.get(name);
        if requested > capacity {
            return Some((
                "Infeasible",
                format!(
                    "Node didn't have enough capacity: {name}, requested: {requested}, capacity: \
                     {capacity}"
                ),
            ));
        }
    }
    let shortage = shortages(pod, allocation).into_iter().next()?;
    Some(("Deferred", shortage.message))
}

/// Returns a sysctl's name with dots as separators. The first `.` or `/` is the separator, and the
/// other character stands for a dot within a component, as in the interface name `eth0.7`.
pub fn normalize_sysctl(name: &str) -> String {
    if name.matches(['.', '/']).next() != Some("/") {
        return name.to_owned();
    }
    Vec::from_iter(name.split('/').map(|part| part.replace('.', "/"))).join(".")
}

/// Returns a rejection if the pod sets a forbidden sysctl.
///
/// `allowed` lists the sysctls that the administrator permits in addition to the safe ones. A
/// trailing `*` matches any suffix.
pub fn check_sysctls(pod: &Pod, allowed: &[String]) -> Option<PodFailure> {
    let spec = spec(pod);
    let sysctls = spec
        .security_context
        .as_ref()
        .and_then(|s| s.sysctls.as_ref())
        .into_iter()
        .flatten();
    sysctls.map(|s| normalize_sysctl(&s.name)).find_map(|name| {
        let matches_pattern = |pattern: &String| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(&normalize_sysctl(prefix)),
            None => name == normalize_sysctl(pattern),
        };
        let is_ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."]
            .iter()
            .any(|prefix| name.starts_with(prefix));
        let detail =
            if !SAFE_SYSCTLS.contains(&name.as_str()) && !allowed.iter().any(matches_pattern) {
                "not allowlisted"
            } else if name.starts_with("net.") && spec.host_network == Some(true) {
                "not allowed with host net enabled"
            } else if is_ipc && spec.host_ipc == Some(true) {
                "not allowed with host ipc enabled"
            } else {
                return None;
            };
        Some(rejection(
            "SysctlForbidden",
            format!("forbidden sysctl: {name:?} {detail}"),
        ))
    })
}

/// Returns whether the pod set `nodeName` itself instead of being bound. The node must then make
/// the scheduler's checks.
pub fn has_bypassed_scheduler(pod: &Pod) -> bool {
    let conditions = pod
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or_default();
    !conditions
        .iter()
        .any(|c| c.type_ == "PodScheduled" && c.status == "True")
}

/// Returns a rejection if a pod that bypassed the scheduler does not match the node's labels or
/// does not tolerate its taints.
pub fn check_affinity_and_taints(pod: &Pod, node: &Node) -> Option<PodFailure> {
    if !matches_node_affinity(pod, node) {
        return Some(rejection(
            "NodeAffinity",
            "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector",
        ));
    }
    // A pod may deliberately name a node that accepts no new pods. Check only `NoExecute` taints,
    // which also evict running pods.
    let mut no_execute_node = node.clone();
    if let Some(taints) = no_execute_node
        .spec
        .as_mut()
        .and_then(|s| s.taints.as_mut())
    {
        taints.retain(|t| t.effect == "NoExecute");
    }
    let message =
        "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
    untolerated_taint(pod, &no_execute_node).map(|_| rejection("TaintToleration", message))
}

/// Returns a rejection if the pod requires an operating system other than Linux.
pub fn check_os(pod: &Pod) -> Option<PodFailure> {
    let os = spec(pod).os.as_ref().filter(|os| os.name != "linux")?;
    let message = format!(
        "Failed to admit pod as the OS field doesn't match node OS: {:?}, the node runs linux",
        os.name
    );
    Some(rejection("PodOSNotSupported", message))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value) -> Arc<Pod> {
        let mut spec = spec;
        spec.as_object_mut()
            .unwrap()
            .entry("containers")
            .or_insert_with(|| json!([{"name": "c"}]));
        Arc::new(serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap())
    }

    fn pod_requesting(cpu: &str, port: Option<i32>) -> Arc<Pod> {
        let ports = port.map(|p| json!([{"containerPort": 80, "hostPort": p}]));
        pod(json!({
            "containers": [{
                "name": "c",
                "ports": ports,
                "resources": { "requests": { "cpu": cpu, "example.com/x": "1" } },
            }],
        }))
    }

    fn allocation_with(other_pods: Vec<Arc<Pod>>) -> NodeAllocation {
        let mut allocatable = Resources::default();
        for (name, amount) in [("cpu", 2_000), ("memory", 1 << 30), ("pods", 3)] {
            allocatable.set(name, amount);
        }
        NodeAllocation {
            allocatable,
            other_pods,
        }
    }

    #[test]
    fn rejection_names_the_insufficient_resource() {
        let reason = |pod: &Pod, other_pods: Vec<Arc<Pod>>| {
            check_fit(pod, &allocation_with(other_pods)).map(|v| v.reason)
        };
        let one_cpu_pod = || pod_requesting("1", Some(80));
        assert_eq!(
            reason(&one_cpu_pod(), vec![]),
            None,
            "resources that the node does not know are not checked"
        );
        assert_eq!(
            reason(&pod_requesting("1", None), vec![one_cpu_pod()]),
            None
        );
        assert_eq!(
            reason(&pod_requesting("1500m", None), vec![one_cpu_pod()]).as_deref(),
            Some("OutOfcpu")
        );
        assert_eq!(
            reason(&one_cpu_pod(), vec![one_cpu_pod()]).as_deref(),
            Some("NodePorts")
        );
        let idle = || pod(json!({}));
        assert_eq!(
            reason(&idle(), vec![idle(), idle(), idle()]).as_deref(),
            Some("OutOfpods")
        );
        let message = check_fit(
            &pod_requesting("1500m", None),
            &allocation_with(vec![one_cpu_pod()]),
        )
        .unwrap()
        .message;
        assert_eq!(
            message,
            "Pod was rejected: Node didn't have enough resource: cpu, requested: 1500, used: \
             1000, capacity: 2000"
        );
    }

    #[test]
    fn extended_resource_from_dra_needs_no_capacity() {
        let mut allocation = allocation_with(Vec::new());
        allocation.allocatable.set("example.com/x", 0);
        let mut pod = Pod::clone(&pod_requesting("1", None));
        let reason = |pod: &Pod| check_fit(pod, &allocation).map(|failure| failure.reason);
        assert_eq!(reason(&pod).as_deref(), Some("OutOfexample.com/x"));
        let mapping =
            json!({"containerName": "c", "resourceName": "example.com/x", "requestName": "r"});
        let claim = json!({"resourceClaimName": "claim", "requestMappings": [mapping]});
        pod.status = serde_json::from_value(json!({"extendedResourceClaimStatus": claim})).unwrap();
        assert_eq!(reason(&pod), None);
    }

    #[test]
    fn resize_that_does_not_fit_is_deferred_or_infeasible() {
        let reason = |cpu: &str| {
            check_resize_fit(
                &pod_requesting(cpu, None),
                &allocation_with(vec![pod_requesting("1", None)]),
            )
            .map(|(reason, _)| reason)
        };
        assert_eq!(
            [reason("1"), reason("1500m"), reason("3")],
            [None, Some("Deferred"), Some("Infeasible")]
        );
    }

    #[test]
    fn sysctls_must_be_safe_or_allowlisted() {
        let reason = |name: &str, host_network: bool, allowed: &[&str]| {
            let sysctls = json!({"sysctls": [{"name": name, "value": "1"}]});
            let pod = pod(json!({"hostNetwork": host_network, "securityContext": sysctls}));
            let allowed: Vec<String> = allowed.iter().map(|&a| a.to_owned()).collect();
            check_sysctls(&pod, &allowed).map(|v| {
                v.message
                    .trim_start_matches("Pod was rejected: forbidden sysctl: ")
                    .to_owned()
            })
        };
        assert_eq!(reason("net.ipv4.tcp_syncookies", false, &[]), None);
        assert_eq!(reason("net/ipv4/tcp_syncookies", false, &[]), None);
        assert_eq!(
            reason("net.core.somaxconn", false, &[]).as_deref(),
            Some("\"net.core.somaxconn\" not allowlisted")
        );
        assert_eq!(reason("net.core.somaxconn", false, &["net.core.*"]), None);
        assert!(
            reason("net.ipv4.tcp_syncookies", true, &[])
                .is_some_and(|message| message.ends_with("host net enabled"))
        );
    }

    #[test]
    fn pod_with_node_name_is_checked_for_affinity_taints_and_os() {
        let labels = json!({"disk": "ssd"});
        let taint = |effect: &str| json!([{"key": "k", "effect": effect}]);
        let node = |taints: Value| {
            serde_json::from_value(
                json!({"metadata": {"labels": labels}, "spec": {"taints": taints}}),
            )
            .unwrap()
        };
        let reason = |spec: Value, taints: Value| {
            check_affinity_and_taints(&pod(spec), &node(taints)).map(|v| v.reason)
        };
        assert_eq!(
            reason(
                json!({"nodeSelector": {"disk": "ssd"}}),
                taint("NoSchedule")
            ),
            None
        );
        assert_eq!(
            reason(json!({"nodeSelector": {"disk": "tape"}}), json!([])).as_deref(),
            Some("NodeAffinity")
        );
        assert_eq!(
            reason(json!({}), taint("NoExecute")).as_deref(),
            Some("TaintToleration")
        );
        assert_eq!(
            check_os(&pod(json!({"os": {"name": "windows"}})))
                .unwrap()
                .reason,
            "PodOSNotSupported"
        );
    }
}
