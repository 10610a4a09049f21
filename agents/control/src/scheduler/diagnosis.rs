//! Diagnoses why a pod is not running, for `kontiki why pending`.
//!
//! The pod may be waiting for a scheduling gate, another scheduler, free capacity, its containers,
//! or an unreachable node.

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;

use super::devices::{CompileSelector, DeviceInventory};
use super::explain::{NodeVerdict, explain};
use super::remedy::Remedy;
use super::snapshot::Snapshot;
use super::storage::StorageCache;
use crate::cluster_state::ClusterState;
use crate::controllers::node::explain::explain_unreachable_node;
use crate::kind::Kind;
use crate::meta;
use crate::pending::SCHEDULER_NAME;
use crate::plural::counted;

/// The kinds that the [`ClusterState`] must contain for a diagnosis.
pub const REQUIRED_KINDS: [Kind; 17] = [
    Kind::Namespace,
    Kind::Node,
    Kind::Pod,
    Kind::PersistentVolumeClaim,
    Kind::PersistentVolume,
    Kind::StorageClass,
    Kind::CSIDriver,
    Kind::CSINode,
    Kind::CSIStorageCapacity,
    Kind::VolumeAttachment,
    Kind::DeviceClass,
    Kind::DeviceTaintRule,
    Kind::ResourceSlice,
    Kind::ResourceClaim,
    Kind::ReplicaSet,
    Kind::ReplicationController,
    Kind::Deployment,
];

/// Why a pod is not running.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnosis {
    /// The findings, as complete sentences.
    pub summary: Vec<String>,
    /// The verdict for each node, if the pod is waiting to be scheduled.
    pub nodes: Vec<NodeVerdict>,
    /// The smallest change that would make the pod fit.
    pub smallest_change: Option<Remedy>,
}

/// Explains why a pod is not running. `compile_selector` compiles CEL device selectors.
pub fn diagnose(
    pod: &Pod,
    state: &ClusterState,
    compile_selector: impl CompileSelector,
    now: WallMs,
) -> Diagnosis {
    let key = meta::key(&pod.metadata);
    let node = meta::node_name(pod);
    let with_summary = |summary| Diagnosis {
        summary,
        ..Diagnosis::default()
    };
    if meta::is_terminal(pod) && !meta::is_deleting(&pod.metadata) {
        return with_summary(vec![format!(
            "Pod {key} has already terminated: its phase is {}.",
            meta::phase(pod)
        )]);
    }
    let unreachable = explain_unreachable_node(pod, state, now);
    if !unreachable.is_empty() {
        return with_summary(unreachable);
    }
    if meta::is_deleting(&pod.metadata) {
        let finalizers = pod
            .metadata
            .finalizers
            .iter()
            .flatten()
            .map(|name| format!("The finalizer {name} blocks its deletion."));
        return with_summary(
            [format!("Pod {key} is being deleted.")]
                .into_iter()
                .chain(finalizers)
                .collect(),
        );
    }
    if !node.is_empty() {
        return with_summary(
            [format!(
                "Pod {key} is on node {node}; its phase is {}.",
                meta::phase(pod)
            )]
            .into_iter()
            .chain(waiting_containers(pod))
            .chain((meta::phase(pod) == "Pending").then(|| {
                format!(
                    "Its events say what the node is waiting for: kubectl -n {} describe pod {}",
                    key.namespace, key.name
                )
            }))
            .collect(),
        );
    }
    let mut diagnosis = diagnose_placement(pod, state, compile_selector);
    diagnosis.summary.extend(other_blockers(pod));
    diagnosis
}

/// Returns the waiting reason of each container that the node has not started.
fn waiting_containers(pod: &Pod) -> impl Iterator<Item = String> {
    let statuses = pod.status.iter().flat_map(|s| {
        s.init_container_statuses
            .iter()
            .chain(&s.container_statuses)
            .flatten()
    });
    statuses.filter_map(|status| {
        let waiting = status.state.as_ref()?.waiting.as_ref()?;
        let details: Vec<&str> = [&waiting.reason, &waiting.message]
            .into_iter()
            .filter_map(Option::as_deref)
            .collect();
        Some(format!(
            "Container {} is waiting: {}",
            status.name,
            details.join(": ")
        ))
    })
}

/// Returns what the pod is waiting for, other than a node that fits.
fn other_blockers(pod: &Pod) -> impl Iterator<Item = String> {
    let gates = pod
        .spec
        .iter()
        .flat_map(|s| s.scheduling_gates.iter().flatten());
    let other_scheduler = pod
        .spec
        .as_ref()
        .and_then(|s| s.scheduler_name.as_deref())
        .filter(|name| !name.is_empty() && *name != SCHEDULER_NAME);
    let nominated_node = pod
        .status
        .as_ref()
        .and_then(|s| s.nominated_node_name.as_deref())
        .filter(|node| !node.is_empty());
    gates
        .map(|gate| {
            format!(
                "The pod is not scheduled until the gate {} is removed from \
            spec.schedulingGates.",
                gate.name
            )
        })
        .chain(other_scheduler.map(|name| {
            format!(
                "The pod is waiting for the scheduler {name}: \
            run that scheduler, or omit spec.schedulerName."
            )
        }))
        .chain(nominated_node.map(|node| {
            format!(
                "The pod is nominated for node {node}: it is \
            waiting for preempted pods to terminate there, or for its volumes."
            )
        }))
}

fn diagnose_placement(
    pod: &Pod,
    state: &ClusterState,
    compile_selector: impl CompileSelector,
) -> Diagnosis {
    let mut snapshot = Snapshot::new();
    state
        .nodes
        .all()
        .for_each(|node| snapshot.upsert_node(node.clone()));
    state
        .pods
        .all()
        .for_each(|pod| snapshot.upsert_pod(pod.clone()));
    snapshot.storage = StorageCache::from_state(state);
    snapshot.devices = DeviceInventory::from_state(state, compile_selector);
    let namespaces = state.namespaces.all().map(|ns| {
        (
            meta::name(&ns.metadata).to_owned(),
            ns.metadata.labels.clone().unwrap_or_default(),
        )
    });
    let key = meta::key(&pod.metadata);
    let explanation = explain(pod, &snapshot, &namespaces.collect());
    if let Some(error) = explanation.prefilter_error {
        return Diagnosis {
            summary: vec![format!("Pod {key} fits no node: {error}.")],
            ..Diagnosis::default()
        };
    }
    let fitting = explanation
        .nodes
        .iter()
        .filter(|verdict| verdict.reasons.is_empty())
        .count();
    let summary = vec![format!(
        "Pod {key} fits {fitting} of {}.",
        counted(explanation.nodes.len(), "node")
    )];
    Diagnosis {
        summary,
        nodes: explanation.nodes,
        smallest_change: explanation.smallest_change,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    type Predicate = fn(&str, &serde_json::Value) -> Result<bool, std::fmt::Error>;

    fn no_selectors(_expression: &str) -> Result<Predicate, std::fmt::Error> {
        Err(std::fmt::Error)
    }

    #[test]
    fn diagnosis_names_the_blocker() {
        for (field, value, expected) in [
            (
                "schedulingGates",
                json!([{ "name": "quota" }]),
                "the gate quota",
            ),
            ("schedulerName", json!("batch"), "the scheduler batch"),
            ("nodeName", json!("n9"), "Node n9 does not exist"),
            (
                "volumes",
                json!([{ "name": "v", "persistentVolumeClaim": { "claimName": "data" } }]),
                "\"data\" not found",
            ),
        ] {
            let pod = serde_json::from_value(
                json!({ "metadata": {}, "spec": { "containers": [], field: value } }),
            )
            .unwrap();
            let summary = diagnose(&pod, &ClusterState::default(), no_selectors, WallMs(0))
                .summary
                .join("\n");
            assert!(summary.contains(expected), "{summary}");
        }
    }

    #[test]
    fn pod_that_its_node_has_not_started_points_to_its_events() {
        let mut state = ClusterState::default();
        let node = crate::cluster_state::Change::Upsert(br#"{"metadata": {"name": "n"}}"#);
        state.apply(Kind::Node, node).unwrap();
        let pod = json!({
            "metadata": { "namespace": "shop", "name": "web" },
            "spec": { "containers": [], "nodeName": "n" },
            "status": { "phase": "Pending" },
        });
        let pod = serde_json::from_value(pod).unwrap();
        let summary = diagnose(&pod, &state, no_selectors, WallMs(0)).summary;
        assert!(
            summary[1].ends_with("kubectl -n shop describe pod web"),
            "{summary:?}"
        );
    }
}
