//! The nodes of the snapshot, and the resources that their pods use.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{ContainerImage, Node, Taint};
use kontiki_base::check;
use kontiki_base::invariant::Invariant;
use kontiki_machinery::hash::Fnv64;

use super::cpu_memory::{CpuMemory, cpu_memory};
use super::images::ImageIndex;
use super::pods::{Footprint, PodTable};
use super::slab::{Id, Slab};
use super::topology::{NodeDomains, TopologyIndex, TopologyKey};
use crate::meta;
use crate::resources::{Resources, allocatable};

/// A node's CPU and memory, and how much of them its pods request.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::scheduler) struct Utilization {
    pub(in crate::scheduler) allocatable: CpuMemory,
    pub(in crate::scheduler) requested: CpuMemory,
    /// The requests with the scoring defaults.
    pub(in crate::scheduler) scoring_requests: CpuMemory,
}

/// A node and the resources that its pods use.
#[derive(Clone, Debug, Default)]
pub struct NodeInfo {
    /// The node, or `None` while only its pods are known.
    pub node: Option<Arc<Node>>,
    pub allocatable: Resources,
    /// The sum of the requests of the node's pods.
    requested: Resources,
    max_pods: i64,
    domains: NodeDomains,
    pub(in crate::scheduler) name: Arc<str>,
    pub(in crate::scheduler) id: Id,
    /// Changes with the node's labels and taints. It is never 0, and no two nodes share a value.
    pub(in crate::scheduler) generation: u64,
    /// Whether the node is cordoned or suspected.
    pub(in crate::scheduler) is_cordoned: bool,
    pub(in crate::scheduler) utilization: Utilization,
    /// The node's pods, sorted by namespace and name.
    pub(super) pods: Vec<Id>,
    /// Those of `pods` that use host ports, in the same order.
    pub(super) pods_with_ports: Vec<Id>,
}

impl NodeInfo {
    /// Returns the unrequested amount of a resource. Each pod uses one of the `pods` resource.
    pub fn free(&self, name: &str) -> i64 {
        self.allocatable.get(name).saturating_sub(self.used(name))
    }

    /// Returns the requested amount of a resource.
    pub fn used(&self, name: &str) -> i64 {
        if name == "pods" {
            self.pod_count()
        } else {
            self.requested.get(name)
        }
    }

    fn pod_count(&self) -> i64 {
        i64::try_from(self.pods.len()).unwrap_or(i64::MAX)
    }

    pub(in crate::scheduler) fn has_max_pods(&self) -> bool {
        self.pod_count() >= self.max_pods
    }

    /// Returns the number of the node's topology domain, or `None` if the node lacks the label.
    pub(in crate::scheduler) fn domain(&self, key: TopologyKey) -> Option<usize> {
        self.domains.get(key)
    }

    pub(super) fn add_requests(&mut self, footprint: &Footprint) {
        self.requested.add(&footprint.requests);
        self.update_utilization(footprint, i64::saturating_add);
    }

    /// Subtracts the requests of a pod that is no longer in `self.pods`.
    pub(super) fn subtract_requests(&mut self, footprint: &Footprint, table: &PodTable) {
        let is_saturated = self.requested.iter().any(|(_, sum)| sum == i64::MAX)
            || self.utilization.scoring_requests.contains(&i64::MAX);
        if is_saturated {
            // Such a sum has lost the requests of the other pods.
            let recounted = self.recount(table);
            self.requested = recounted.requested;
            self.utilization = recounted.utilization;
        } else {
            self.requested.subtract(&footprint.requests);
            self.update_utilization(footprint, i64::saturating_sub);
        }
        if self.pods.is_empty() {
            self.check_requests(table);
        }
    }

    /// Returns a node that has only this one's utilization and requests, summed from scratch.
    fn recount(&self, table: &PodTable) -> Self {
        let mut sums = Self::default();
        sums.utilization.allocatable = self.utilization.allocatable;
        for id in &self.pods {
            sums.add_requests(&table[*id].footprint);
        }
        sums
    }

    /// Compares the sums with the requests of each of the node's pods.
    pub(super) fn check_requests(&self, table: &PodTable) {
        let mut recounted = self.recount(table);
        recounted.requested.subtract(&self.requested);
        check!(
            Invariant::NodeAccounting,
            recounted.requested == Resources::default()
                && recounted.utilization.scoring_requests == self.utilization.scoring_requests,
            "the pods of node {} do not add up to {:?} and {:?}",
            self.name,
            self.requested,
            self.utilization
        );
    }

    fn update_utilization(&mut self, footprint: &Footprint, combine: fn(i64, i64) -> i64) {
        self.utilization.requested = cpu_memory(&self.requested);
        let sums = self.utilization.scoring_requests.iter_mut();
        for (sum, amount) in sums.zip(footprint.scoring_requests) {
            *sum = combine(*sum, amount);
        }
    }

    fn set_allocatable(&mut self, allocatable: Resources) {
        self.max_pods = allocatable.get("pods");
        self.utilization.allocatable = cpu_memory(&allocatable);
        self.allocatable = allocatable;
    }
}

fn taints(node: &Node) -> Option<&[Taint]> {
    node.spec.as_ref()?.taints.as_deref()
}

fn images(node: &Node) -> Option<&[ContainerImage]> {
    node.status.as_ref()?.images.as_deref()
}

/// Hashes a node's name. The second round scatters names that differ only at the end.
fn search_rank(name: &str) -> u64 {
    let hash = Fnv64::new().chain(name).finish();
    Fnv64::new().chain(hash.to_le_bytes()).finish()
}

/// The nodes that exist, and those that are known only from their pods.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeTable {
    infos: Slab<NodeInfo>,
    ids: BTreeMap<Arc<str>, Id>,
    /// The nodes that exist, sorted by name.
    pub(super) sorted: Vec<Id>,
    /// The same nodes, sorted by [`search_rank`]. A search of a large cluster examines only a range
    /// of them, which must not be a single zone or node pool.
    pub(super) search_order: Vec<(u64, Id)>,
    pub(super) topology: TopologyIndex,
    pub(super) images: ImageIndex,
    last_generation: u64,
}

impl NodeTable {
    pub(super) fn upsert(&mut self, node: Arc<Node>) {
        let name = meta::name(&node.metadata);
        let id = self.id_or_insert(name);
        if let Err(position) = self.position(name) {
            self.sorted.insert(position, id);
            self.search_order
                .insert(self.search_position(name), (search_rank(name), id));
        }
        let info = &mut self.infos[id];
        let old = info.node.as_deref();
        if old.is_none_or(|old| images(old) != images(&node)) {
            old.inspect(|old| self.images.remove(id, old));
            self.images.add(id, &node);
        }
        let is_unchanged = |old: &Node| {
            old.metadata.labels == node.metadata.labels && taints(old) == taints(&node)
        };
        if !old.is_some_and(is_unchanged) {
            self.topology.remove(std::mem::take(&mut info.domains));
            info.domains = self.topology.add(&node);
            self.last_generation += 1;
            info.generation = self.last_generation;
        }
        info.is_cordoned = node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true)
            || crate::suspicion::is_suspected(&node);
        info.set_allocatable(allocatable(&node));
        info.node = Some(node);
    }

    pub(super) fn remove(&mut self, name: &str) {
        let Ok(position) = self.position(name) else {
            return;
        };
        let id = self.sorted.remove(position);
        self.search_order.remove(self.search_position(name));
        let info = &mut self.infos[id];
        if let Some(old) = info.node.take() {
            self.images.remove(id, &old);
        }
        self.topology.remove(std::mem::take(&mut info.domains));
        info.set_allocatable(Resources::default());
        self.remove_if_unused(id);
    }

    /// Removes the entry of a node that neither exists nor has pods.
    pub(super) fn remove_if_unused(&mut self, id: Id) {
        let info = &self.infos[id];
        if info.node.is_none() && info.pods.is_empty() {
            self.ids.remove(&self.infos.remove(id).name);
        }
    }

    pub(super) fn id_or_insert(&mut self, name: &str) -> Id {
        if let Some(id) = self.ids.get(name) {
            return *id;
        }
        let name: Arc<str> = name.into();
        let id = self.infos.insert(NodeInfo {
            name: name.clone(),
            id: self.infos.next_id(),
            ..NodeInfo::default()
        });
        self.ids.insert(name, id);
        id
    }

    pub(super) fn get(&self, name: &str) -> Option<&NodeInfo> {
        Some(&self.infos[*self.ids.get(name)?])
    }

    pub(super) fn id_bound(&self) -> usize {
        self.infos.id_bound()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.id_bound() == 0 && self.topology.is_empty()
    }

    fn search_position(&self, name: &str) -> usize {
        let key = (search_rank(name), name);
        self.search_order
            .partition_point(|(rank, id)| (*rank, &*self.infos[*id].name) < key)
    }

    fn position(&self, name: &str) -> Result<usize, usize> {
        self.sorted
            .binary_search_by(|id| (*self.infos[*id].name).cmp(name))
    }
}

impl Index<Id> for NodeTable {
    type Output = NodeInfo;

    fn index(&self, id: Id) -> &NodeInfo {
        &self.infos[id]
    }
}

impl IndexMut<Id> for NodeTable {
    fn index_mut(&mut self, id: Id) -> &mut NodeInfo {
        &mut self.infos[id]
    }
}
