//! Whether a node can go: nothing on it must stay, and all of it fits elsewhere.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Volume};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;

use super::cluster::{Cluster, counts};
use crate::{meta, selector};

const DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
const SAFE: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
const SAFE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";

/// The largest share of CPU or memory that the node's pods request.
pub(super) fn utilization(cluster: &Cluster, node: &str) -> f64 {
    let Some(info) = cluster.snapshot.node(node) else { return 0.0 };
    ["cpu", "memory"].map(|what| info.taken(what) as f64 / info.allocatable.get(what).max(1) as f64).into_iter().fold(0.0, f64::max)
}

/// The pods that need another place if the node goes.
pub(super) fn tenants(cluster: &Cluster, node: &str) -> Vec<Arc<Pod>> {
    cluster.pods_on(node).into_iter().filter(|pod| counts(pod) && !meta::deleting(&pod.metadata)).collect()
}

fn budgets<'a>(cluster: &'a Cluster, pod: &'a Pod) -> impl Iterator<Item = &'a Arc<PodDisruptionBudget>> {
    cluster.budgets.in_namespace(meta::namespace(&pod.metadata)).filter(|budget| {
        budget.spec.as_ref().and_then(|spec| spec.selector.as_ref()).is_some_and(|s| selector::matches(s, pod.metadata.labels.as_ref()))
    })
}

/// The error: a budget lets a pod of the node not be evicted now.
pub(super) fn within_budgets(cluster: &Cluster, node: &str) -> Result<(), String> {
    for pod in tenants(cluster, node) {
        if let Some(budget) = budgets(cluster, &pod).find(|b| b.status.as_ref().and_then(|s| s.disruptions_allowed).unwrap_or(0) < 1) {
            return Err(format!("the budget {} allows no disruption", meta::key(&budget.metadata)));
        }
    }
    Ok(())
}

/// Why a pod must stay where it is.
fn pinned(cluster: &Cluster, pod: &Pod) -> Option<&'static str> {
    let given_up = |v: &Volume| meta::annotation(&pod.metadata, SAFE_VOLUMES).is_some_and(|all| all.split(',').any(|n| n.trim() == v.name));
    let local = |v: &Volume| v.host_path.is_some() || v.empty_dir.as_ref().is_some_and(|dir| dir.medium.as_deref() != Some("Memory"));
    match meta::annotation(&pod.metadata, SAFE) {
        Some("true") => None,
        Some("false") => Some("is not safe-to-evict"),
        _ if meta::controller_of(&pod.metadata).is_none() => Some("has no controller"),
        _ if pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten()).any(|v| local(v) && !given_up(v)) => Some("has local storage"),
        _ if meta::namespace(&pod.metadata) == "kube-system" && budgets(cluster, pod).next().is_none() => Some("has no budget"),
        _ => None,
    }
}

/// Takes the node out of the copy and moves its pods to the first of `others` that take them; says which did. The error: why it stays,
/// and then the copy is as it was.
pub(super) fn vacate(cluster: &mut Cluster, node: &Arc<Node>, others: &[String]) -> Result<Vec<String>, String> {
    let name = meta::name(&node.metadata);
    if meta::annotation(&node.metadata, DISABLED) == Some("true") {
        return Err("it is annotated scale-down-disabled".into());
    }
    let (all, tenants) = (cluster.pods_on(name), tenants(cluster, name));
    if let Some((pod, why)) = tenants.iter().find_map(|pod| Some((pod, pinned(cluster, pod)?))) {
        return Err(format!("pod {} {why}", meta::key(&pod.metadata)));
    }
    cluster.remove(name);
    let mut hosts = Vec::new();
    for pod in tenants {
        let mut unbound = Pod::clone(&pod);
        unbound.spec.get_or_insert_default().node_name = None;
        let Some(at) = cluster.place(&Arc::new(unbound), others) else {
            cluster.snapshot.upsert_node(node.clone());
            all.into_iter().for_each(|pod| cluster.snapshot.assume(pod, name));
            return Err(format!("pod {} fits no other node", meta::key(&pod.metadata)));
        };
        hosts.push(others[at].clone());
    }
    Ok(hosts)
}
