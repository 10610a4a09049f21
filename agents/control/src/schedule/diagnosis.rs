//! Why a pod does not run, whoever it waits for: a gate, another scheduler, room, its node, or a node that is dead.

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;

use super::devices::{Compile, Inventory};
use super::explain::{NodeSays, explain};
use super::pending::SCHEDULER;
use super::remedy::Remedy;
use super::snapshot::Snapshot;
use crate::controllers::node::outlook::outlook;
use crate::kind::Kind;
use crate::meta;
use crate::world::World;

/// What the world must hold for a diagnosis.
pub const READS: [Kind; 15] = [
    Kind::Namespace,
    Kind::Node,
    Kind::Pod,
    Kind::PersistentVolumeClaim,
    Kind::PersistentVolume,
    Kind::StorageClass,
    Kind::CSIDriver,
    Kind::CSINode,
    Kind::CSIStorageCapacity,
    Kind::DeviceClass,
    Kind::ResourceSlice,
    Kind::ResourceClaim,
    Kind::ReplicaSet,
    Kind::ReplicationController,
    Kind::Deployment,
];

/// The answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// In sentences.
    pub summary: Vec<String>,
    /// What each node says, if it is a node that the pod waits for.
    pub nodes: Vec<NodeSays>,
    /// What would place it.
    pub smallest_change: Option<Remedy>,
}

/// Why the pod does not run. `selectors`: how those of devices are read.
pub fn diagnose(pod: &Pod, world: &World, selectors: Compile, now: WallMs) -> Diagnosis {
    let (key, node) = (meta::key(&pod.metadata), meta::node_of(pod));
    let only = |summary| Diagnosis { summary, ..Diagnosis::default() };
    if meta::terminal(pod) && !meta::deleting(&pod.metadata) {
        return only(vec![format!("Pod {key} waits for nothing: its phase is {}.", meta::phase(pod))]);
    }
    let dead_node = outlook(pod, world, now);
    if !dead_node.is_empty() {
        return only(dead_node);
    }
    if meta::deleting(&pod.metadata) {
        let finalizers = pod.metadata.finalizers.iter().flatten().map(|name| format!("The finalizer {name} holds it."));
        return only([format!("Pod {key} is being deleted.")].into_iter().chain(finalizers).collect());
    }
    if !node.is_empty() {
        return only(
            [format!("Pod {key} is on node {node}; its phase is {}.", meta::phase(pod))].into_iter().chain(waiting(pod)).collect(),
        );
    }
    let mut found = placement(pod, world, selectors);
    found.summary.extend(held_up(pod));
    found
}

/// What the node says of the containers that it has not started.
fn waiting(pod: &Pod) -> impl Iterator<Item = String> {
    let statuses = pod.status.iter().flat_map(|s| s.init_container_statuses.iter().chain(&s.container_statuses).flatten());
    statuses.filter_map(|status| {
        let waiting = status.state.as_ref()?.waiting.as_ref()?;
        let why: Vec<&str> = [&waiting.reason, &waiting.message].into_iter().filter_map(Option::as_deref).collect();
        Some(format!("Container {} waits: {}", status.name, why.join(": ")))
    })
}

/// What the pod waits for beside a node that fits.
fn held_up(pod: &Pod) -> impl Iterator<Item = String> {
    let gates = pod.spec.iter().flat_map(|s| s.scheduling_gates.iter().flatten());
    let other = pod.spec.as_ref().and_then(|s| s.scheduler_name.as_deref()).filter(|name| !name.is_empty() && *name != SCHEDULER);
    let promised = pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref()).filter(|node| !node.is_empty());
    gates
        .map(|gate| format!("It is not scheduled until the gate {} is taken out of spec.schedulingGates.", gate.name))
        .chain(other.map(|name| format!("It waits for the scheduler {name}: run that, or leave spec.schedulerName out.")))
        .chain(promised.map(|node| format!("Node {node} is promised to it: it waits for preempted pods to end there, or for its volumes.")))
}

fn placement(pod: &Pod, world: &World, selectors: Compile) -> Diagnosis {
    let mut snapshot = Snapshot::new();
    world.nodes.all().for_each(|node| snapshot.upsert_node(node.clone()));
    world.pods.all().for_each(|pod| snapshot.upsert_pod(pod.clone()));
    snapshot.storage.claims = world.claims.clone();
    snapshot.storage.volumes = world.volumes.clone();
    snapshot.storage.classes = world.storage_classes.clone();
    snapshot.storage.csi_nodes = world.csi_nodes.clone();
    snapshot.devices = Inventory::of(world, selectors);
    let namespaces = world.namespaces.all().map(|ns| (meta::name(&ns.metadata).to_owned(), ns.metadata.labels.clone().unwrap_or_default()));
    let (key, told) = (meta::key(&pod.metadata), explain(pod, &snapshot, &namespaces.collect()));
    if let Some(why) = told.nowhere {
        return Diagnosis { summary: vec![format!("Pod {key} fits no node: {why}.")], ..Diagnosis::default() };
    }
    let fitting = told.nodes.iter().filter(|says| says.because.is_empty()).count();
    let summary = vec![format!("Pod {key} fits {fitting} of {} nodes.", told.nodes.len())];
    Diagnosis { summary, nodes: told.nodes, smallest_change: told.smallest_change }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn whoever_is_waited_for_is_named() {
        for (field, value, words) in [
            ("schedulingGates", json!([{ "name": "quota" }]), "the gate quota"),
            ("schedulerName", json!("batch"), "the scheduler batch"),
            ("nodeName", json!("n9"), "Node n9 does not exist"),
            ("volumes", json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }]), "\"data\" not found"),
        ] {
            let pod = serde_json::from_value(json!({ "metadata": {}, "spec": { "containers": [], field: value } })).unwrap();
            let said = diagnose(&pod, &World::default(), |_| Err(String::new()), WallMs(0)).summary.join("\n");
            assert!(said.contains(words), "{said}");
        }
    }
}
