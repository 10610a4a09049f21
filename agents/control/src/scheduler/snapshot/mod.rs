//! The scheduler cache, updated incrementally: nodes with their requested resources, bound pods,
//! and assumed pods.
//!
//! An assumed pod is one that the scheduler is binding but has not yet observed as bound. An
//! assumption never expires. It ends when the pod is observed as bound or deleted, or when the
//! binding has definitely failed. A pod that waits for its volumes or devices is assumed too, with
//! a `Reservation`.
//!
//! - `nodes`, `topology`, `images`: the nodes, with indexes of their labels and images.
//! - `pods`: the assigned pods, and what they use on their nodes.
//! - `classes`: the number of pods with the same labels on each node, for affinity and spreading.
//! - `node_match`: tolerations and node affinity, with results that similar pods share.
//! - `cpu_memory`: amounts of CPU and memory.
//! - `slab`: the containers of these tables.

mod classes;
mod cpu_memory;
mod images;
pub(super) mod node_match;
mod nodes;
mod pods;
mod slab;
mod topology;

use std::collections::BTreeMap;
use std::sync::Arc;

pub(super) use classes::{ClassIndex, ClassPods};
pub(super) use cpu_memory::{CPU_MEMORY, CpuMemory, cpu_memory};
use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::invariant::{self, Invariant};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, check};
pub use nodes::NodeInfo;
use nodes::NodeTable;
pub(super) use nodes::Utilization;
pub use pods::AssignedPod;
use pods::PodTable;
pub(super) use pods::{Footprint, Reservation};
pub(super) use slab::Id;
pub(super) use topology::TopologyKey;

use super::devices::DeviceInventory;
use super::storage::StorageCache;
use crate::cluster_state::ServiceIndex;
use crate::meta;
use crate::packed::PackedPod;
use node_match::NodeMatchCache;

/// The scheduler's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    nodes: NodeTable,
    pods: PodTable,
    pub(super) classes: ClassIndex,
    /// The number of assigned pods with each priority.
    counts_by_priority: BTreeMap<i32, usize>,
    /// Pending pods with a nominated node, and that node.
    nominated: BTreeMap<ObjectKey, (Arc<Pod>, String)>,
    /// The PVs of all reservations, each with the PVC that it was chosen for and the number of its
    /// reservations. Pods that share a PVC reserve the same PV.
    assumed_pvs: BTreeMap<String, (ObjectKey, usize)>,
    /// PVCs, PVs and StorageClasses.
    pub storage: StorageCache,
    /// Devices and ResourceClaims.
    pub devices: DeviceInventory,
    /// The selectors of Services, whose pods are spread by default.
    pub services: ServiceIndex,
    pub(super) node_matches: NodeMatchCache,
    /// Where the next search for feasible nodes starts.
    pub(super) next_start: usize,
}

impl Snapshot {
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds or updates a node.
    pub fn upsert_node(&mut self, node: Arc<Node>) {
        self.nodes.upsert(node);
    }

    /// Removes a node. Its pods stay accounted for until they are removed too.
    pub fn remove_node(&mut self, name: &str) {
        self.nodes.remove(name);
    }

    /// Adds or updates a pod. The observed state replaces any assumption, except that an assumed
    /// pod that is still unbound stays assumed.
    pub fn upsert_pod(&mut self, pod: Arc<Pod>) {
        self.upsert_packed(pod.clone(), pod.into());
    }

    /// Like [`Self::upsert_pod`], but shares the packed form that the cluster state already holds.
    pub fn upsert_packed(&mut self, pod: Arc<Pod>, packed: PackedPod) {
        let key = meta::key(&pod.metadata);
        let node = meta::node_name(&pod);
        if node.is_empty() {
            let is_replaced = self
                .assigned_pod(&key)
                .is_some_and(|p| meta::uid(&p.pod.metadata) != meta::uid(&pod.metadata));
            if is_replaced {
                self.remove_pod(&key);
            }
            self.update_nomination(key, pod);
            return;
        }
        self.remove_pod(&key);
        if !meta::is_terminal(&pod) {
            self.assign(AssignedPod::new(&pod, packed, false), node);
        }
    }

    pub fn remove_pod(&mut self, key: &ObjectKey) {
        self.nominated.remove(key);
        let Some(id) = self.pods.id(key) else {
            return;
        };
        let old = self.pods.remove(id);
        for (pv, _) in old.reservation.iter().flat_map(|r| &r.pvs) {
            if let Some((_, count)) = self.assumed_pvs.get_mut(pv) {
                *count -= 1;
                if *count == 0 {
                    self.assumed_pvs.remove(pv);
                }
            }
        }
        self.classes.remove_pod(&old.class, old.node);
        let priority = old.pod.summary.priority;
        if let Some(count) = self.counts_by_priority.get_mut(&priority) {
            *count -= 1;
            if *count == 0 {
                self.counts_by_priority.remove(&priority);
            }
        }
        let info = &mut self.nodes[old.node];
        info.pods.retain(|other| *other != id);
        info.pods_with_ports.retain(|other| *other != id);
        info.subtract_requests(&old.footprint, &self.pods);
        self.nodes.remove_if_unused(old.node);
    }

    /// Assumes that the pod is bound to a node, so that it counts there from now on.
    pub fn assume(&mut self, pod: Arc<Pod>, node: &str) {
        self.remove_pod(&meta::key(&pod.metadata));
        self.assign(AssignedPod::new(&pod, pod.clone().into(), true), node);
    }

    /// Like [`Self::assume`], for a pod that must wait for its volumes or devices.
    pub(super) fn reserve(&mut self, pod: Arc<Pod>, node: &str, reservation: Reservation) {
        self.remove_pod(&meta::key(&pod.metadata));
        let mut assigned = AssignedPod::new(&pod, pod.clone().into(), true);
        assigned.reservation = Some(Box::new(reservation));
        self.assign(assigned, node);
    }

    pub(super) fn reservation(&self, pod: &Pod) -> Option<(&NodeInfo, &Reservation)> {
        let assigned = self.assigned_pod(&meta::key(&pod.metadata))?;
        let reservation = assigned.reservation.as_deref()?;
        (assigned.pod.metadata.uid == pod.metadata.uid)
            .then(|| (&self.nodes[assigned.node], reservation))
    }

    /// Returns the PVC for which a reservation has chosen this PV.
    pub(super) fn assumed_pvc(&self, pv: &str) -> Option<&ObjectKey> {
        self.assumed_pvs.get(pv).map(|(pvc, _)| pvc)
    }

    /// Returns the node on which the pod waits for its volumes or devices.
    pub fn reserved_node(&self, key: &ObjectKey) -> Option<&str> {
        let assigned = self.assigned_pod(key)?;
        assigned
            .reservation
            .as_ref()
            .map(|_| self.node_of(assigned))
    }

    /// Drops the pod's reservation, if it has one, and returns its node.
    pub fn unreserve(&mut self, key: &ObjectKey) -> Option<String> {
        let node = self.reserved_node(key)?.to_owned();
        self.remove_pod(key);
        Some(node)
    }

    /// Drops an assumption after the binding has definitely failed. A pod that was observed as
    /// bound in the meantime stays.
    pub fn forget(&mut self, key: &ObjectKey, uid: &Uid) {
        if self
            .assigned_pod(key)
            .is_some_and(|p| p.assumed && meta::uid(&p.pod.metadata) == *uid)
        {
            self.remove_pod(key);
        }
    }

    /// Records or clears the nominated node of a pending pod.
    fn update_nomination(&mut self, key: ObjectKey, pod: Arc<Pod>) {
        let node = pod
            .status
            .as_ref()
            .and_then(|s| s.nominated_node_name.clone())
            .filter(|node| !node.is_empty());
        match node.filter(|_| meta::is_active(&pod) && self.pods.id(&key).is_none()) {
            Some(node) => self.nominated.insert(key, (pod, node)),
            None => self.nominated.remove(&key),
        };
    }

    /// Returns the pending pods that have a nominated node, each with that node.
    pub fn nominated_pods(&self) -> impl Iterator<Item = &(Arc<Pod>, String)> {
        self.nominated.values()
    }

    /// Packs the pods that have not been accessed since the last call.
    pub fn pack_idle_pods(&mut self) {
        self.pods.pack_idle();
        if invariant::is_auditing() {
            self.audit();
        }
    }

    /// Compares the tables with each other, without unpacking any pod.
    pub(super) fn audit(&self) {
        for (_, info, _) in self.nodes() {
            info.check_requests(&self.pods);
        }
        check!(
            Invariant::NodeAccounting,
            self.counts_by_priority.values().sum::<usize>() == self.pods.all().count(),
            "the counts by priority do not add up to the number of pods"
        );
        for key in self.nominated.keys() {
            check!(
                Invariant::NodeAccounting,
                self.pods.id(key).is_none(),
                "pod {key} is both nominated and assigned"
            );
        }
        for (pv, (_, count)) in &self.assumed_pvs {
            let reservations = self.pods.all().filter_map(|pod| pod.reservation.as_ref());
            let reserved = reservations.flat_map(|r| &r.pvs);
            check!(
                Invariant::AssumedPods,
                reserved.filter(|(name, _)| name == pv).count() == *count,
                "PV {pv} does not have {count} reservations"
            );
        }
    }

    /// Accounts for a pod on a node. The pod is new, or was removed temporarily for a simulation.
    pub(super) fn assign(&mut self, mut assigned: AssignedPod, node: &str) {
        for (pv, pvc) in assigned.reservation.iter().flat_map(|r| &r.pvs) {
            let count = self.assumed_pvs.get(pv).map_or(1, |(_, count)| count + 1);
            self.assumed_pvs.insert(pv.clone(), (pvc.clone(), count));
        }
        assigned.node = self.nodes.id_or_insert(node);
        assigned.class = self.classes.add_pod(assigned.class, assigned.node);
        *self
            .counts_by_priority
            .entry(assigned.pod.summary.priority)
            .or_default() += 1;
        let info = &mut self.nodes[assigned.node];
        info.add_requests(&assigned.footprint);
        let has_ports = !assigned.footprint.ports.is_empty();
        let id = self.pods.insert(assigned);
        self.pods.insert_sorted(&mut info.pods, id);
        if has_ports {
            self.pods.insert_sorted(&mut info.pods_with_ports, id);
        }
    }

    /// Returns the existing nodes, sorted by name.
    pub fn nodes(&self) -> impl Iterator<Item = (&str, &NodeInfo, &Arc<Node>)> {
        self.nodes
            .sorted
            .iter()
            .map(|id| &self.nodes[*id])
            .filter_map(|info| Some((&*info.name, info, info.node.as_ref()?)))
    }

    /// Returns the existing nodes in search order, rotated to begin at `start`.
    pub(super) fn nodes_from(&self, start: usize) -> impl Iterator<Item = &NodeInfo> {
        let (before, after) = self
            .nodes
            .search_order
            .split_at(start.min(self.node_count()));
        after.iter().chain(before).map(|(_, id)| &self.nodes[*id])
    }

    /// Returns the number of nodes that exist.
    pub fn node_count(&self) -> usize {
        self.nodes.sorted.len()
    }

    pub fn node(&self, name: &str) -> Option<&NodeInfo> {
        self.nodes.get(name)
    }

    pub(super) fn node_by_id(&self, id: Id) -> &NodeInfo {
        &self.nodes[id]
    }

    /// Returns a number that is greater than the ID of every node.
    pub(super) fn node_id_bound(&self) -> usize {
        self.nodes.id_bound()
    }

    /// Returns `None` if no node has the label.
    pub(super) fn topology_key(&self, label: &str) -> Option<TopologyKey> {
        self.nodes.topology.key(label)
    }

    /// Returns the size of an image on each node that has it, by node ID.
    pub(super) fn image_sizes(&self, image: &str) -> Option<&BTreeMap<Id, i64>> {
        self.nodes.images.sizes(image)
    }

    pub fn assigned_pod(&self, key: &ObjectKey) -> Option<&AssignedPod> {
        Some(&self.pods[self.pods.id(key)?])
    }

    /// Returns the name of the node that a pod is bound to or assumed on.
    pub fn node_of(&self, assigned: &AssignedPod) -> &str {
        &self.nodes[assigned.node].name
    }

    /// Returns a node's pods, sorted by namespace and name.
    pub fn pods_on<'a>(&'a self, info: &'a NodeInfo) -> impl Iterator<Item = &'a AssignedPod> {
        info.pods.iter().map(|id| &self.pods[*id])
    }

    /// Returns those of a node's pods that use host ports, sorted by namespace and name.
    pub(super) fn pods_with_ports_on<'a>(
        &'a self,
        info: &'a NodeInfo,
    ) -> impl Iterator<Item = &'a AssignedPod> {
        info.pods_with_ports.iter().map(|id| &self.pods[*id])
    }

    /// Returns the assigned pods of a namespace, sorted by name.
    pub(super) fn pods_in(&self, namespace: &str) -> impl Iterator<Item = &AssignedPod> {
        self.pods.in_namespace(namespace)
    }

    /// Returns the lowest priority of any assigned pod.
    pub fn lowest_priority(&self) -> Option<i32> {
        self.counts_by_priority.keys().next().copied()
    }

    /// Returns whether the pod is assumed and not yet observed as bound.
    pub fn is_assumed(&self, key: &ObjectKey) -> bool {
        self.assigned_pod(key).is_some_and(|p| p.assumed)
    }

    /// Returns whether the pod is assumed, and no longer waits for its volumes or devices.
    pub fn is_binding(&self, key: &ObjectKey) -> bool {
        self.assigned_pod(key)
            .is_some_and(|p| p.assumed && p.reservation.is_none())
    }

    /// Returns the pods whose binding is in progress, so that the caller can check on those that
    /// are never observed as bound. This scans all assigned pods.
    pub fn assumed(&self) -> impl Iterator<Item = &AssignedPod> {
        self.pods.all().filter(|p| p.assumed)
    }

    /// Returns whether no table holds anything of a node or an assigned pod.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.nodes.is_empty() && self.pods.is_empty() && self.classes.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn pod(name: &str, uid: &str, node: Option<&str>, cpu: &str) -> Arc<Pod> {
        let container = json!({ "name": "c", "resources": { "requests": { "cpu": cpu } } });
        let owner = json!([{
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "r",
            "uid": "r",
            "controller": true,
        }]);
        let meta = json!({ "name": name, "namespace": "d", "uid": uid, "ownerReferences": owner });
        Arc::new(
            serde_json::from_value(json!({
                "metadata": meta,
                "spec": { "nodeName": node, "containers": [container] },
            }))
            .unwrap(),
        )
    }

    #[test]
    fn snapshot_totals_track_pods_and_return_to_zero() {
        let mut snapshot = Snapshot::new();
        snapshot.upsert_node(Arc::new(
            serde_json::from_value(json!({
                "metadata": { "name": "n" },
                "status": { "allocatable": { "cpu": "4", "pods": "10" } },
            }))
            .unwrap(),
        ));
        snapshot.assume(pod("a", "1", None, "1"), "n");
        assert_eq!(
            (
                snapshot.node("n").unwrap().free("cpu"),
                snapshot.node("n").unwrap().free("pods")
            ),
            (3000, 9)
        );
        // The pod is observed again while still unbound, for example after a condition update. The
        // assumption stays.
        snapshot.upsert_pod(pod("a", "1", None, "1"));
        assert!(snapshot.is_assumed(&ObjectKey::new("d", "a")));
        snapshot.upsert_pod(pod("a", "1", Some("n"), "1"));
        assert!(!snapshot.is_assumed(&ObjectKey::new("d", "a")));
        snapshot.forget(&ObjectKey::new("d", "a"), &Uid("1".into()));
        assert_eq!(
            snapshot.node("n").unwrap().free("cpu"),
            3000,
            "a pod that was seen bound is not forgotten"
        );
        // An unbound pod with the same name and another UID replaces the first pod.
        snapshot.upsert_pod(pod("a", "2", None, "1"));
        assert_eq!(snapshot.node("n").unwrap().free("cpu"), 4000);
        assert!(snapshot.classes.is_empty() && snapshot.pods.is_empty());
        snapshot.upsert_pod(pod("b", "3", Some("m"), "2"));
        assert_eq!(
            snapshot.nodes().count(),
            1,
            "a node that is known only from its pods is not a candidate"
        );
        snapshot.remove_pod(&ObjectKey::new("d", "b"));
        assert!(snapshot.node("m").is_none());
    }
}
