//! Decides which CSI drivers the built-in sidecars serve, and on which nodes a driver's controller
//! service is called.

use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::storage::v1::CSINodeDriver;
use kontiki_base::local_storage::CONTROLLER_NODES_ANNOTATION;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::hash::fnv64;

use super::call::StringMap;
use crate::cluster_state::ClusterState;
use crate::meta;
use crate::suspicion::is_suspected;

/// Returns the CSIDriver's controller-nodes annotation. The built-in sidecars serve only drivers
/// that have it.
pub(super) fn controller_nodes<'a>(state: &'a ClusterState, driver: &str) -> Option<&'a str> {
    meta::annotation(
        &state.csi_drivers.get(&ObjectKey::new("", driver))?.metadata,
        CONTROLLER_NODES_ANNOTATION,
    )
}

/// Returns the driver's entry in the node's CSINode, if the driver is registered there.
pub(super) fn node_registration<'a>(
    state: &'a ClusterState,
    node: &str,
    driver: &str,
) -> Option<&'a CSINodeDriver> {
    state
        .csi_nodes
        .get(&ObjectKey::new("", node))?
        .spec
        .drivers
        .iter()
        .find(|entry| entry.name == driver)
}

/// Returns the node's topology segments for a driver, or `None` if the driver is not registered or
/// the node lacks a topology label.
pub(super) fn node_topology(state: &ClusterState, node: &Node, driver: &str) -> Option<StringMap> {
    let keys = node_registration(state, meta::name(&node.metadata), driver)?
        .topology_keys
        .iter()
        .flatten();
    keys.map(|key| Some((key.clone(), meta::label(&node.metadata, key)?.to_owned())))
        .collect()
}

/// Returns the ready nodes on which the driver is registered. The order depends on the volume and
/// is stable when other nodes join or leave (rendezvous hashing). Suspected nodes come last.
pub(super) fn driver_nodes<'a>(
    state: &'a ClusterState,
    driver: &str,
    pv_name: &str,
) -> Vec<&'a Node> {
    let mut nodes: Vec<&Node> = state.nodes.all().map(AsRef::as_ref).collect();
    nodes.retain(|node| {
        meta::is_node_ready(node)
            && node_registration(state, meta::name(&node.metadata), driver).is_some()
    });
    nodes.sort_by_cached_key(|node| {
        let hash = fnv64(format!("{}/{pv_name}", meta::name(&node.metadata)).as_bytes());
        (is_suspected(node), hash)
    });
    nodes
}

/// Returns the nodes that may receive a call about a volume. The choice matters: a driver for local
/// disks on the wrong node would report success for deleting a volume that it never had.
pub(super) fn candidate_nodes(
    state: &ClusterState,
    driver: &str,
    pv_name: &str,
    is_accessible: impl Fn(&Node) -> bool,
) -> Vec<String> {
    let configured_nodes = controller_nodes(state, driver).unwrap_or_default().trim();
    let is_candidate = |node: &&Node| {
        if configured_nodes == "*" {
            is_accessible(node)
        } else {
            configured_nodes
                .split(',')
                .any(|n| n.trim() == meta::name(&node.metadata))
        }
    };
    driver_nodes(state, driver, pv_name)
        .into_iter()
        .filter(is_candidate)
        .map(|node| meta::name(&node.metadata).to_owned())
        .collect()
}
