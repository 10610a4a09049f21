//! Whether the node takes a pod. The scheduler has looked at the same things, but not everybody asks it: a pod may name its node itself,
//! and two schedulers may each give away the last core. Reasons and messages are the kubelet's.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_control::schedule::filter::{matches_affinity, untolerated};
use kontiki_control::schedule::resources::{Resources, requests};
use kontiki_control::schedule::snapshot::HostPort;

use super::memory::Verdict;
use super::spec;

/// Kernel parameters that a pod can set without harm to its node: they belong to its namespaces, and cannot use up what others need.
const SAFE_SYSCTLS: [&str; 12] = [
    "kernel.shm_rmid_forced",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.ipv4.ip_unprivileged_port_start",
    "net.ipv4.ping_group_range",
    "net.ipv4.tcp_fin_timeout",
    "net.ipv4.tcp_keepalive_intvl",
    "net.ipv4.tcp_keepalive_probes",
    "net.ipv4.tcp_keepalive_time",
    "net.ipv4.tcp_rmem",
    "net.ipv4.tcp_syncookies",
    "net.ipv4.tcp_wmem",
];

/// What a node has, and who has it already.
#[derive(Clone, Debug, Default)]
pub struct Room {
    /// What it can give to pods.
    pub allocatable: Resources,
    /// The other pods that it has taken and that have not ended.
    pub others: Vec<Arc<Pod>>,
}

fn refused(reason: impl Into<String>, message: impl std::fmt::Display) -> Verdict {
    Verdict { reason: reason.into(), message: format!("Pod was rejected: {message}") }
}

/// A resource that is short: its name, and the sentence about it.
fn shortage(pod: &Pod, room: &Room) -> Option<(String, String)> {
    let mut used = Resources::default();
    for other in &room.others {
        used.add(&requests(other));
    }
    let pods = i64::try_from(room.others.len()).unwrap_or(i64::MAX);
    let wanted = requests(pod);
    // What the node does not know it does not judge: others may have added it to the Node object.
    let known = wanted.iter().filter(|(name, amount)| *amount > 0 && *name != "pods" && room.allocatable.iter().any(|(n, _)| n == *name));
    let all = std::iter::once(("pods", 1, pods)).chain(known.map(|(name, amount)| (name, amount, used.get(name))));
    all.into_iter().find_map(|(name, wanted, used)| {
        let capacity = room.allocatable.get(name);
        let sentence = || format!("Node didn't have enough resource: {name}, requested: {wanted}, used: {used}, capacity: {capacity}");
        (used.saturating_add(wanted) > capacity).then(|| (name.to_owned(), sentence()))
    })
}

/// Why the node has no place for a pod: resources, host ports.
pub fn no_room(pod: &Pod, room: &Room) -> Option<Verdict> {
    if let Some((name, sentence)) = shortage(pod, room) {
        return Some(refused(format!("OutOf{name}"), sentence));
    }
    let ports = HostPort::of(pod);
    let taken = |port: &HostPort| room.others.iter().any(|other| HostPort::of(other).iter().any(|t| t.clashes(port)));
    let why = "Predicate NodePorts failed: node(s) didn't have free ports for the requested pod ports";
    ports.iter().any(taken).then(|| refused("NodePorts", why))
}

/// Why a pod that runs cannot have the resources that its specification now wants: reason and message of `PodResizePending`.
pub fn no_room_to_grow(pod: &Pod, room: &Room) -> Option<(&'static str, String)> {
    let wanted = requests(pod);
    for (name, wanted) in ["memory", "cpu"].map(|name| (name, wanted.get(name))) {
        let capacity = room.allocatable.get(name);
        if wanted > capacity {
            return Some(("Infeasible", format!("Node didn't have enough capacity: {name}, requested: {wanted}, capacity: {capacity}")));
        }
    }
    shortage(pod, room).map(|(_, sentence)| ("Deferred", sentence))
}

/// Why the pod's kernel parameters are not set. `allowed` are those that the node's owner allows beside the safe ones; a `*` at the end
/// stands for all that begin so.
pub fn forbidden_sysctl(pod: &Pod, allowed: &[String]) -> Option<Verdict> {
    let spec = spec(pod);
    let sysctls = spec.security_context.as_ref().and_then(|s| s.sysctls.as_ref()).into_iter().flatten();
    // Both forms are one name to the kernel.
    let plain = |name: &str| name.replace('/', ".");
    sysctls.map(|s| plain(&s.name)).find_map(|name| {
        let listed = |pattern: &String| match pattern.strip_suffix('*') {
            Some(start) => name.starts_with(&plain(start)),
            None => name == plain(pattern),
        };
        let ipc = ["kernel.shm", "kernel.msg", "kernel.sem", "fs.mqueue."].iter().any(|start| name.starts_with(start));
        let why = if !SAFE_SYSCTLS.contains(&name.as_str()) && !allowed.iter().any(listed) {
            "not allowlisted"
        } else if name.starts_with("net.") && spec.host_network == Some(true) {
            "not allowed with host net enabled"
        } else if ipc && spec.host_ipc == Some(true) {
            "not allowed with host ipc enabled"
        } else {
            return None;
        };
        Some(refused("SysctlForbidden", format!("forbidden sysctl: {name:?} {why}")))
    })
}

/// Whether nobody has bound the pod: it named its node itself, and its node has to look at what the scheduler would have.
pub fn came_by_itself(pod: &Pod) -> bool {
    let conditions = pod.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default();
    !conditions.iter().any(|c| c.type_ == "PodScheduled" && c.status == "True")
}

/// Why a pod that came by itself does not belong on this node.
pub fn misplaced(pod: &Pod, node: &Node) -> Option<Verdict> {
    if !matches_affinity(pod, node) {
        return Some(refused("NodeAffinity", "Predicate NodeAffinity failed: node(s) didn't match Pod's node affinity/selector"));
    }
    // Whoever names a node may mean one that takes no new pods otherwise; from this effect even running pods flee.
    let mut fled = node.clone();
    if let Some(taints) = fled.spec.as_mut().and_then(|s| s.taints.as_mut()) {
        taints.retain(|t| t.effect == "NoExecute");
    }
    let why = "Predicate TaintToleration failed: node(s) had taints that the pod didn't tolerate";
    untolerated(pod, &fled).map(|_| refused("TaintToleration", why))
}

/// Why this node cannot run a pod of this sort at all.
pub fn not_for_linux(pod: &Pod) -> Option<Verdict> {
    let os = spec(pod).os.as_ref().filter(|os| os.name != "linux")?;
    let why = format!("Failed to admit pod as the OS field doesn't match node OS: {:?}, the node runs linux", os.name);
    Some(refused("PodOSNotSupported", why))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(spec: Value) -> Arc<Pod> {
        let mut spec = spec;
        spec.as_object_mut().unwrap().entry("containers").or_insert_with(|| json!([{"name": "c"}]));
        Arc::new(serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap())
    }

    fn asks(cpu: &str, port: Option<i32>) -> Arc<Pod> {
        let ports = port.map(|p| json!([{"containerPort": 80, "hostPort": p}]));
        pod(json!({"containers": [{"name": "c", "ports": ports, "resources": {"requests": {"cpu": cpu, "example.com/x": "1"}}}]}))
    }

    fn room(others: Vec<Arc<Pod>>) -> Room {
        let mut allocatable = Resources::default();
        for (name, amount) in [("cpu", 2_000), ("memory", 1 << 30), ("pods", 3)] {
            allocatable.set(name, amount);
        }
        Room { allocatable, others }
    }

    #[test]
    fn a_full_node_says_what_is_short() {
        let reason = |pod: &Pod, others: Vec<Arc<Pod>>| no_room(pod, &room(others)).map(|v| v.reason);
        let one = || asks("1", Some(80));
        assert_eq!(reason(&one(), vec![]), None, "what the node does not know is not its to judge");
        assert_eq!(reason(&asks("1", None), vec![one()]), None);
        assert_eq!(reason(&asks("1500m", None), vec![one()]).as_deref(), Some("OutOfcpu"));
        assert_eq!(reason(&one(), vec![one()]).as_deref(), Some("NodePorts"));
        let idle = || pod(json!({}));
        assert_eq!(reason(&idle(), vec![idle(), idle(), idle()]).as_deref(), Some("OutOfpods"));
        let message = no_room(&asks("1500m", None), &room(vec![one()])).unwrap().message;
        assert_eq!(message, "Pod was rejected: Node didn't have enough resource: cpu, requested: 1500, used: 1000, capacity: 2000");
    }

    #[test]
    fn a_resize_waits_for_room_or_is_out_of_reach() {
        let reason = |cpu: &str| no_room_to_grow(&asks(cpu, None), &room(vec![asks("1", None)])).map(|(reason, _)| reason);
        assert_eq!([reason("1"), reason("1500m"), reason("3")], [None, Some("Deferred"), Some("Infeasible")]);
    }

    #[test]
    fn kernel_parameters_are_safe_or_allowed() {
        let reason = |name: &str, host: bool, allowed: &[&str]| {
            let sysctls = json!({"sysctls": [{"name": name, "value": "1"}]});
            let pod = pod(json!({"hostNetwork": host, "securityContext": sysctls}));
            let allowed: Vec<String> = allowed.iter().map(|&a| a.to_owned()).collect();
            forbidden_sysctl(&pod, &allowed).map(|v| v.message.trim_start_matches("Pod was rejected: forbidden sysctl: ").to_owned())
        };
        assert_eq!(reason("net.ipv4.tcp_syncookies", false, &[]), None);
        assert_eq!(reason("net/ipv4/tcp_syncookies", false, &[]), None);
        assert_eq!(reason("net.core.somaxconn", false, &[]).as_deref(), Some("\"net.core.somaxconn\" not allowlisted"));
        assert_eq!(reason("net.core.somaxconn", false, &["net.core.*"]), None);
        assert!(reason("net.ipv4.tcp_syncookies", true, &[]).is_some_and(|why| why.ends_with("host net enabled")));
    }

    #[test]
    fn a_pod_that_names_its_node_is_checked_against_it() {
        let labels = json!({"disk": "ssd"});
        let taint = |effect: &str| json!([{"key": "k", "effect": effect}]);
        let node = |taints: Value| serde_json::from_value(json!({"metadata": {"labels": labels}, "spec": {"taints": taints}})).unwrap();
        let reason = |spec: Value, taints: Value| misplaced(&pod(spec), &node(taints)).map(|v| v.reason);
        assert_eq!(reason(json!({"nodeSelector": {"disk": "ssd"}}), taint("NoSchedule")), None);
        assert_eq!(reason(json!({"nodeSelector": {"disk": "tape"}}), json!([])).as_deref(), Some("NodeAffinity"));
        assert_eq!(reason(json!({}), taint("NoExecute")).as_deref(), Some("TaintToleration"));
        assert_eq!(not_for_linux(&pod(json!({"os": {"name": "windows"}}))).unwrap().reason, "PodOSNotSupported");
    }
}
