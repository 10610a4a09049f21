//! Scale-down: a node is removable if none of its pods blocks the drain and all of them fit on
//! other nodes.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Volume};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::object::ObjectKey;

use super::simulator::{ClusterSimulator, justifies_node};
use crate::{meta, selector};

const SCALE_DOWN_DISABLED_ANNOTATION: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
const SAFE_TO_EVICT_ANNOTATION: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
const SAFE_TO_EVICT_VOLUMES_ANNOTATION: &str =
    "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// Why a node cannot be removed.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unremovable {
    #[error("the node has the scale-down-disabled annotation")]
    Disabled,
    #[error("the node has the data of PV {0}")]
    LocalVolume(String),
    #[error("PodDisruptionBudget {0} allows no disruption")]
    Pdb(ObjectKey),
    #[error("pod {pod} {reason}")]
    BlockingPod {
        pod: ObjectKey,
        reason: &'static str,
    },
    #[error("pod {0} fits no other node")]
    NoDestination(ObjectKey),
}

/// Returns the requested fraction of the node's CPU or memory, whichever is higher.
pub(super) fn node_utilization(cluster: &ClusterSimulator, node: &str) -> f64 {
    let Some(info) = cluster.snapshot.node(node) else {
        return 0.0;
    };
    ["cpu", "memory"]
        .map(|resource| info.used(resource) as f64 / info.allocatable.get(resource).max(1) as f64)
        .into_iter()
        .fold(0.0, f64::max)
}

/// Returns the pods that must be rescheduled if the node is removed.
pub(super) fn pods_to_move(cluster: &ClusterSimulator, node: &str) -> Vec<Arc<Pod>> {
    cluster
        .pods_on(node)
        .into_iter()
        .filter(|pod| justifies_node(pod) && !meta::is_deleting(&pod.metadata))
        .collect()
}

fn matching_pdbs<'a>(
    cluster: &'a ClusterSimulator,
    pod: &'a Pod,
) -> impl Iterator<Item = &'a Arc<PodDisruptionBudget>> {
    cluster
        .pdbs
        .in_namespace(meta::namespace(&pod.metadata))
        .filter(|pdb| {
            pdb.spec
                .as_ref()
                .and_then(|spec| spec.selector.as_ref())
                .is_some_and(|s| selector::matches(s, pod.metadata.labels.as_ref()))
        })
}

/// Fails if a PDB currently forbids evicting one of the node's pods.
pub(super) fn check_pdbs(cluster: &ClusterSimulator, node: &str) -> Result<(), Unremovable> {
    for pod in pods_to_move(cluster, node) {
        if let Some(pdb) = matching_pdbs(cluster, &pod).find(|b| {
            b.status
                .as_ref()
                .and_then(|s| s.disruptions_allowed)
                .unwrap_or(0)
                < 1
        }) {
            return Err(Unremovable::Pdb(meta::key(&pdb.metadata)));
        }
    }
    Ok(())
}

/// Returns why a pod blocks the removal of its node, or `None` if it may be evicted.
fn blocking_reason(cluster: &ClusterSimulator, pod: &Pod) -> Option<&'static str> {
    let is_safe_to_evict = |v: &Volume| {
        meta::annotation(&pod.metadata, SAFE_TO_EVICT_VOLUMES_ANNOTATION)
            .is_some_and(|names| names.split(',').any(|n| n.trim() == v.name))
    };
    let is_local = |v: &Volume| {
        v.host_path.is_some()
            || v.empty_dir
                .as_ref()
                .is_some_and(|dir| dir.medium.as_deref() != Some("Memory"))
    };
    match meta::annotation(&pod.metadata, SAFE_TO_EVICT_ANNOTATION) {
        Some("true") => None,
        Some("false") => Some("is not safe-to-evict"),
        _ if meta::controller_of(&pod.metadata).is_none() => Some("has no controller"),
        _ if pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten())
            .any(|v| is_local(v) && !is_safe_to_evict(v)) =>
        {
            Some("has local storage")
        }
        _ if meta::namespace(&pod.metadata) == "kube-system"
            && matching_pdbs(cluster, pod).next().is_none() =>
        {
            Some("has no PodDisruptionBudget")
        }
        _ => None,
    }
}

/// Removes the node from the simulation and moves each of its pods to the first of `candidates`
/// that it fits. Returns the destination nodes.
///
/// Fails with the reason if the node cannot be removed, and then leaves the simulation unchanged.
pub(super) fn simulate_node_removal(
    cluster: &mut ClusterSimulator,
    node: &Arc<Node>,
    candidates: &[String],
) -> Result<Vec<String>, Unremovable> {
    let name = meta::name(&node.metadata);
    if meta::annotation(&node.metadata, SCALE_DOWN_DISABLED_ANNOTATION) == Some("true") {
        return Err(Unremovable::Disabled);
    }
    if let Some(pv) = cluster.local_volume_on(name) {
        return Err(Unremovable::LocalVolume(pv.clone()));
    }
    let all_pods = cluster.pods_on(name);
    let movable_pods = pods_to_move(cluster, name);
    if let Some((pod, reason)) = movable_pods
        .iter()
        .find_map(|pod| Some((pod, blocking_reason(cluster, pod)?)))
    {
        return Err(Unremovable::BlockingPod {
            pod: meta::key(&pod.metadata),
            reason,
        });
    }
    cluster.remove_node(name);
    let mut destinations = Vec::new();
    for pod in movable_pods {
        let mut unbound = Pod::clone(&pod);
        unbound.spec.get_or_insert_default().node_name = None;
        let Some(index) = cluster.schedule_pod(&Arc::new(unbound), candidates) else {
            cluster.snapshot.upsert_node(node.clone());
            all_pods
                .into_iter()
                .for_each(|pod| cluster.snapshot.assume(pod, name));
            return Err(Unremovable::NoDestination(meta::key(&pod.metadata)));
        };
        destinations.push(candidates[index].clone());
    }
    Ok(destinations)
}
