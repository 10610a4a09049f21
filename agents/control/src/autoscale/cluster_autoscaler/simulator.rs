//! Scheduling simulation: a copy of the cluster in which nodes are added or removed and pods are
//! placed.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::env::WallMs;
use kontiki_base::local_storage;

use crate::node_affinity::matches_node_affinity;
use crate::pending::is_unschedulable;
use crate::resources::requests;
use crate::scheduler::filter::PreparedPod;
use crate::scheduler::{self, NamespaceLabels, Snapshot};
use crate::store::Store;
use crate::taint::untolerated_taint;
use crate::{ClusterState, Kind, finalizers, meta};

/// Pods with a lower priority are expendable: they neither trigger a scale-up nor block a
/// scale-down.
const EXPENDABLE_PRIORITY_CUTOFF: i32 = -10;

/// Returns whether a pod can trigger a scale-up or keep a node from being removed.
pub(super) fn justifies_node(pod: &Pod) -> bool {
    !is_daemon_or_mirror_pod(pod) && scheduler::priority(pod) >= EXPENDABLE_PRIORITY_CUTOFF
}

pub(super) fn is_daemon_or_mirror_pod(pod: &Pod) -> bool {
    meta::controller_of(&pod.metadata).is_some_and(|owner| {
        [Kind::DaemonSet.name(), Kind::Node.name()].contains(&owner.kind.as_str())
    })
}

/// Returns whether a scheduler has marked a pod unschedulable and is not preempting other pods
/// for it. A spare exists only on a suspicion, which does not justify a new machine.
pub fn needs_scale_up(pod: &Pod) -> bool {
    is_unschedulable(pod)
        && crate::suspicion::spare_for(pod).is_none()
        && justifies_node(pod)
        && pod
            .status
            .as_ref()
            .and_then(|status| status.nominated_node_name.as_deref())
            .is_none_or(str::is_empty)
}

/// Places preemptors on their nominated nodes, so that the capacity is not offered to other pods.
fn assume_nominated_pods(snapshot: &mut Snapshot) {
    let nominated: Vec<_> = snapshot.nominated_pods().cloned().collect();
    for (pod, name) in nominated {
        let node = snapshot.node(&name).and_then(|info| info.node.as_deref());
        if justifies_node(&pod) && node.is_some_and(|node| untolerated_taint(&pod, node).is_none())
        {
            snapshot.assume(pod, &name);
        }
    }
}

/// The input of one autoscaler iteration. It owns its data, so informers keep running during the
/// simulation.
#[derive(Debug)]
pub struct ClusterSimulator {
    pub(super) snapshot: Snapshot,
    pub(super) pdbs: Store<PodDisruptionBudget>,
    /// Pods that need a scale-up, largest requests first, with pods of the same controller
    /// adjacent.
    pub(super) pending: Vec<Arc<Pod>>,
    pub(super) now: WallMs,
    /// A local PV with data for each value of [`local_storage::NODE_LABEL`].
    local_volumes: BTreeMap<String, String>,
    namespaces: NamespaceLabels,
    /// One template pod per DaemonSet.
    daemon_set_pods: Vec<Pod>,
    simulated_node_count: usize,
}

impl ClusterSimulator {
    /// Creates a simulator from a copy of the scheduler's snapshot.
    pub fn new(state: &ClusterState, mut snapshot: Snapshot, now: WallMs) -> Self {
        assume_nominated_pods(&mut snapshot);
        let is_unscheduled = |pod: &&Arc<Pod>| {
            needs_scale_up(pod) && snapshot.assigned_pod(&meta::key(&pod.metadata)).is_none()
        };
        let mut pending: Vec<Arc<Pod>> = state
            .pods
            .matching(|pod| pod.unschedulable)
            .filter(is_unscheduled)
            .cloned()
            .collect();
        pending.sort_by_cached_key(|pod| {
            let requested = requests(pod);
            (
                Reverse((requested.get("cpu"), requested.get("memory"))),
                meta::controller_uid(&pod.metadata),
            )
        });
        let local_volumes = state.pvs.all().filter_map(|pv| {
            let node = meta::label(&pv.metadata, local_storage::NODE_LABEL)?;
            finalizers::contains(&pv.metadata, local_storage::DATA_FINALIZER)
                .then(|| (node.to_owned(), meta::name(&pv.metadata).to_owned()))
        });
        let namespaces = state.namespaces.all().map(|ns| {
            (
                meta::name(&ns.metadata).into(),
                ns.metadata.labels.clone().unwrap_or_default(),
            )
        });
        let daemon_set_pods = state.daemon_sets.all().map(|daemon_set| {
            let template = daemon_set.spec.template.clone();
            let mut metadata = template.metadata.unwrap_or_default();
            metadata
                .namespace
                .clone_from(&daemon_set.metadata.namespace);
            Pod {
                metadata,
                spec: template.spec,
                status: None,
            }
        });
        Self {
            snapshot,
            pdbs: state.pdbs.clone(),
            pending,
            now,
            namespaces: namespaces.collect(),
            daemon_set_pods: daemon_set_pods.collect(),
            local_volumes: local_volumes.collect(),
            simulated_node_count: 0,
        }
    }

    /// Returns the name of a PV whose data is on the node's disk.
    pub(super) fn local_volume_on(&self, node: &str) -> Option<&String> {
        self.local_volumes
            .get(&local_storage::node_label_value(node))
    }

    pub(super) fn node_names(&self) -> Vec<String> {
        self.snapshot
            .nodes()
            .map(|(name, ..)| name.to_owned())
            .collect()
    }

    pub(super) fn pods_on(&self, node: &str) -> Vec<Arc<Pod>> {
        self.snapshot
            .node(node)
            .into_iter()
            .flat_map(|info| self.snapshot.pods_on(info))
            .map(|placed| placed.pod.unpack().clone())
            .collect()
    }

    /// Adds a node built from `template`, with the DaemonSet pods that it would run. Returns its
    /// name, which is not a valid name for a real node.
    pub(super) fn add_template_node(&mut self, template: &Node) -> String {
        self.simulated_node_count += 1;
        let name = format!("~{}", self.simulated_node_count);
        let mut node = template.clone();
        node.metadata.name = Some(name.clone());
        node.metadata
            .labels
            .get_or_insert_default()
            .insert("kubernetes.io/hostname".into(), name.clone());
        for (index, daemon) in self.daemon_set_pods.iter().enumerate() {
            if matches_node_affinity(daemon, &node) && untolerated_taint(daemon, &node).is_none() {
                let mut pod = daemon.clone();
                pod.metadata.name = Some(format!("{name}-{index}"));
                self.snapshot.assume(Arc::new(pod), &name);
            }
        }
        self.snapshot.upsert_node(Arc::new(node));
        name
    }

    /// Removes a node and its pods.
    pub(super) fn remove_node(&mut self, node: &str) {
        self.pods_on(node)
            .iter()
            .for_each(|pod| self.snapshot.remove_pod(&meta::key(&pod.metadata)));
        self.snapshot.remove_node(node);
    }

    /// Places a pod on the first of `nodes` that it fits, and returns that node's index.
    pub(super) fn schedule_pod(&mut self, pod: &Arc<Pod>, nodes: &[String]) -> Option<usize> {
        let prepared = PreparedPod::new(pod, &self.snapshot, &self.namespaces);
        let fits = |name: &String| {
            self.snapshot
                .node(name)
                .is_some_and(|info| prepared.fits(info, &self.snapshot))
        };
        let index = nodes.iter().position(fits)?;
        self.snapshot.assume(pod.clone(), &nodes[index]);
        Some(index)
    }

    /// Places `pods` on `nodes` by first fit. Returns the pods that were placed and those that were
    /// not.
    ///
    /// With `new_nodes`, nodes are created from the given template as needed, until `nodes` has the
    /// given length.
    pub(super) fn bin_pack(
        &mut self,
        pods: &[Arc<Pod>],
        nodes: &mut Vec<String>,
        new_nodes: Option<(&Node, usize)>,
    ) -> [Vec<Arc<Pod>>; 2] {
        let mut placed = Vec::new();
        let mut unplaced = Vec::new();
        for equivalent_pods in pods.chunk_by(|a, b| are_equivalent(a, b)) {
            // A node that rejected one pod also rejects the equivalent pods after it.
            let mut first_candidate = Some(0);
            for pod in equivalent_pods {
                first_candidate = first_candidate.and_then(|first_candidate| {
                    self.schedule_pod(pod, &nodes[first_candidate..])
                        .map(|offset| first_candidate + offset)
                        .or_else(|| self.schedule_on_new_node(pod, nodes, new_nodes?))
                });
                if first_candidate.is_some() {
                    &mut placed
                } else {
                    &mut unplaced
                }
                .push(pod.clone());
            }
        }
        [placed, unplaced]
    }

    /// Adds a node from `template` and places the pod on it. Removes the node again if the pod does
    /// not fit.
    fn schedule_on_new_node(
        &mut self,
        pod: &Arc<Pod>,
        nodes: &mut Vec<String>,
        (template, max_nodes): (&Node, usize),
    ) -> Option<usize> {
        let name = (nodes.len() < max_nodes).then(|| self.add_template_node(template))?;
        if self
            .schedule_pod(pod, std::slice::from_ref(&name))
            .is_none()
        {
            self.remove_node(&name);
            return None;
        }
        nodes.push(name);
        Some(nodes.len() - 1)
    }
}

/// Returns whether the filters treat two pods identically, and placing one cannot make another node
/// feasible for the other.
fn are_equivalent(a: &Pod, b: &Pod) -> bool {
    let (Some(spec_a), Some(spec_b)) = (&a.spec, &b.spec) else {
        return false;
    };
    let has_pvcs = [spec_a, spec_b]
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten())
        .any(|v| v.persistent_volume_claim.is_some() || v.ephemeral.is_some());
    meta::controller_of(&a.metadata)
        .is_some_and(|owner| Some(owner) == meta::controller_of(&b.metadata))
        && !has_pvcs
        && spec_a.resource_claims.is_none()
        && spec_a.topology_spread_constraints.is_none()
        && (&spec_a.node_selector, &spec_a.affinity, &spec_a.tolerations)
            == (&spec_b.node_selector, &spec_b.affinity, &spec_b.tolerations)
        && spec_a
            .containers
            .iter()
            .map(|c| &c.resources)
            .eq(spec_b.containers.iter().map(|c| &c.resources))
}
