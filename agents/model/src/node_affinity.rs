//! Matches a pod's node selector and required node affinity against a node, like Kubernetes'
//! `component-helpers/nodeaffinity`.

use k8s_openapi::api::core::v1::{Node, Pod};

use crate::selector;

/// Returns whether a node satisfies the pod's node selector and its required node affinity.
pub fn matches_node_affinity(pod: &Pod, node: &Node) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let selected = spec.node_selector.as_ref().is_none_or(|node_selector| {
        selector::contains_all(node.metadata.labels.as_ref(), node_selector)
    });
    let affinity = spec
        .affinity
        .as_ref()
        .and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| {
        a.required_during_scheduling_ignored_during_execution
            .as_ref()
    });
    selected && required.is_none_or(|s| selector::matches_node_selector(s, node))
}
