//! Tells nodes that are still starting from those that are ready or broken, and temporary taints
//! from those that every node of a group has.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kontiki_base::env::WallMs;

use crate::meta;

/// Returns whether a taint marks a node whose initialization has not finished.
fn is_startup_taint(key: &str) -> bool {
    matches!(
        key.split_once('/').unwrap_or_default(),
        ("startup-taint.cluster-autoscaler.kubernetes.io", _)
            | ("ignore-taint.cluster-autoscaler.kubernetes.io", _)
            | ("node.kubernetes.io", "not-ready" | "network-unavailable")
            | ("node.cloudprovider.kubernetes.io", "uninitialized")
            // The convention of Cilium and of several CSI drivers.
            | (_, "agent-not-ready")
    )
}

/// Returns whether a taint describes the state of one node, so that a new node would not keep it.
pub(super) fn is_transient_taint(key: &str) -> bool {
    is_startup_taint(key)
        || key.starts_with("node.kubernetes.io/")
        || key.contains("-taint.cluster-autoscaler.")
        || matches!(
            key,
            "node.cloudprovider.kubernetes.io/shutdown"
                | "cloud.google.com/impending-node-termination"
                | "NodeWithImpairedVolumes"
        )
}

pub(super) fn is_ready(node: &Node) -> bool {
    let mut taints = node
        .spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten());
    meta::is_node_ready(node) && !taints.any(|taint| is_startup_taint(&taint.key))
}

pub(super) fn is_unreachable(node: &Node) -> bool {
    meta::node_condition_status(node, "Ready") == "Unknown"
}

/// Returns whether a node is not ready yet. `timeout` after its registration, it counts as broken.
pub(super) fn is_starting(node: &Node, timeout: Duration, now: WallMs) -> bool {
    let created = node
        .metadata
        .creation_timestamp
        .as_ref()
        .map_or(0, meta::millis);
    let age = Duration::from_millis(now.0.saturating_sub(created).try_into().unwrap_or(0));
    age < timeout && !is_ready(node) && !is_unreachable(node)
}
