//! The pods that are bound to a node or assumed on it.
//!
//! This is the scheduler's largest table, so a pod holds only its name. Everything that replicas
//! have in common is stored once.

use std::collections::BTreeMap;
use std::ops::Index;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::check;
use kontiki_base::env::MonoTime;
use kontiki_base::invariant::Invariant;
use kontiki_base::object::ObjectKey;

use super::cpu_memory::{CpuMemory, cpu_memory};
use super::slab::{Id, Interner, Slab};
use crate::host_port::HostPort;
use crate::meta;
use crate::packed::PackedPod;
use crate::resources::{Resources, requests_for_scoring, reserved_requests};
use crate::scheduler::affinity_class::AffinityClass;

/// What a pod uses on its node.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::scheduler) struct Footprint {
    /// The requests that the pod reserves on the node.
    pub(in crate::scheduler) requests: Resources,
    /// The requests with the scoring defaults.
    pub(super) scoring_requests: CpuMemory,
    pub(in crate::scheduler) ports: Vec<HostPort>,
}

/// The state of an assumed pod that cannot be bound until its volumes and devices are ready.
#[derive(Clone, Debug)]
pub(in crate::scheduler) struct Reservation {
    /// The name of each existing PV that was chosen, and its PVC.
    pub(in crate::scheduler) pvs: Vec<(String, ObjectKey)>,
    /// The last time that a provisioner refused the node before this reservation.
    pub(in crate::scheduler) last_refusal: Option<u64>,
    /// Set when the pod starts to wait.
    pub(in crate::scheduler) deadline: Option<MonoTime>,
}

/// A pod that is bound to a node or assumed on it.
#[derive(Clone, Debug)]
pub struct AssignedPod {
    pub pod: PackedPod,
    /// Whether the pod is assumed and not yet observed as bound.
    pub assumed: bool,
    pub(super) reservation: Option<Box<Reservation>>,
    name: Arc<str>,
    /// Set when the pod is added to the snapshot.
    pub(super) node: Id,
    pub(in crate::scheduler) class: Arc<AffinityClass>,
    pub(in crate::scheduler) footprint: Arc<Footprint>,
}

impl AssignedPod {
    pub(super) fn new(pod: &Pod, packed: PackedPod, assumed: bool) -> Self {
        Self {
            pod: packed,
            assumed,
            reservation: None,
            name: meta::name(&pod.metadata).into(),
            node: Id::MAX,
            class: Arc::new(AffinityClass::of(pod)),
            footprint: Arc::new(Footprint {
                requests: reserved_requests(pod),
                scoring_requests: cpu_memory(&requests_for_scoring(pod)),
                ports: HostPort::from_pod(pod),
            }),
        }
    }

    /// Returns the pod's namespace and name without unpacking it.
    pub fn key(&self) -> ObjectKey {
        ObjectKey::new(&*self.class.namespace, &*self.name)
    }

    pub(in crate::scheduler) fn namespace_and_name(&self) -> (&str, &str) {
        (&self.class.namespace, &self.name)
    }
}

/// The assigned pods, by ID and by key.
#[derive(Clone, Debug, Default)]
pub(super) struct PodTable {
    pods: Slab<AssignedPod>,
    /// By namespace, then by name.
    ids: BTreeMap<Box<str>, BTreeMap<Arc<str>, Id>>,
    footprints: Interner<Footprint>,
}

impl PodTable {
    /// Adds a pod whose key is not in the table.
    pub(super) fn insert(&mut self, mut pod: AssignedPod) -> Id {
        let footprint = self.footprints.acquire(pod.footprint);
        pod.footprint = self.footprints.entries[footprint].key.clone();
        let replaced = self
            .ids
            .entry(pod.class.namespace.clone())
            .or_default()
            .insert(pod.name.clone(), self.pods.next_id());
        check!(
            Invariant::NodeAccounting,
            replaced.is_none(),
            "pod {} is counted twice",
            pod.key()
        );
        self.pods.insert(pod)
    }

    pub(super) fn remove(&mut self, id: Id) -> AssignedPod {
        let pod = self.pods.remove(id);
        if let Some(footprint) = self.footprints.id(&pod.footprint) {
            self.footprints.release(footprint);
        }
        if let Some(names) = self.ids.get_mut(&pod.class.namespace) {
            names.remove(&pod.name);
            if names.is_empty() {
                self.ids.remove(&pod.class.namespace);
            }
        }
        pod
    }

    pub(super) fn id(&self, key: &ObjectKey) -> Option<Id> {
        let names = self.ids.get(key.namespace.as_str())?;
        names.get(key.name.as_str()).copied()
    }

    /// Adds a pod to a list that is sorted by namespace and name.
    pub(super) fn insert_sorted(&self, list: &mut Vec<Id>, id: Id) {
        let key = self.pods[id].namespace_and_name();
        let position = list.partition_point(|other| self.pods[*other].namespace_and_name() < key);
        list.insert(position, id);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &AssignedPod> {
        let ids = self.ids.values().flat_map(BTreeMap::values);
        ids.map(|id| &self.pods[*id])
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &AssignedPod> {
        let names = self.ids.get(namespace).into_iter();
        names.flat_map(BTreeMap::values).map(|id| &self.pods[*id])
    }

    pub(super) fn pack_idle(&mut self) {
        self.pods
            .values_mut()
            .for_each(|assigned| assigned.pod.pack_if_idle());
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.ids.is_empty() && self.pods.id_bound() == 0 && self.footprints.len() == 0
    }
}

impl Index<Id> for PodTable {
    type Output = AssignedPod;

    fn index(&self, id: Id) -> &AssignedPod {
        &self.pods[id]
    }
}
