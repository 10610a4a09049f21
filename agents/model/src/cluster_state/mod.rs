//! The cluster state that controllers read: the informer caches, the owner graph and node
//! heartbeats.
//!
//! [`ClusterState::apply`] applies a watch event and returns the resulting [`Delta`]s.

mod custom_scales;
mod delta;
mod device_taints;
mod graph;
mod heartbeats;
pub mod job_pods;
mod pods;
mod released_pod_cidrs;
mod returned_nodes;
mod schedule_changes;
mod service_index;
mod volume_index;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

pub use custom_scales::{
    CustomScales, SCALE_READING_TTL, ScaleReading, ScaleSource, ScaleUnreadable,
};
pub use delta::{Delta, OldNew};
pub use device_taints::{ClaimEviction, DeviceTaintIndex};
pub use graph::{GraphEntry, ObjectId, OwnerGraph};
pub use job_pods::DeletedJobPods;
use k8s_openapi::Metadata;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
    ReplicationController, ResourceQuota, Service, ServiceAccount, Taint,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice,
};
use k8s_openapi::api::storage::v1::{
    CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment, VolumeAttributesClass,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::Uid;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
pub use pods::Pods;
pub use released_pod_cidrs::ReleasedPodCidrs;
pub use returned_nodes::ReturnedNodes;
pub use schedule_changes::ScheduleChanges;
pub use service_index::{SERVICE_NAME_LABEL, ServiceIndex};
pub use volume_index::{VolumeIndex, attributes_classes, pvcs_of_pod};

use crate::decoded_size::Excess;
use crate::failover::Revocations;
use crate::kind::{CachePolicy, Kind};
use crate::meta;
use crate::store::Store;

/// A node's heartbeat status as of the last tick.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeLiveness {
    /// Time since the last heartbeat, or `None` if there has been none since this process started.
    pub heartbeat_age_ms: Option<u64>,
    /// How long this process has been the leader. A node cannot count as unresponsive for longer
    /// than the leader has been listening.
    pub since_leader_ms: u64,
}

impl NodeLiveness {
    /// Returns a lower bound on how long the node has sent no heartbeat.
    pub fn unresponsive_ms(&self) -> u64 {
        self.heartbeat_age_ms
            .map_or(self.since_leader_ms, |age| age.min(self.since_leader_ms))
    }
}

/// Controller configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// PEM bundle for the [`ROOT_CA_NAME`](crate::kind::ROOT_CA_NAME) ConfigMaps. If empty, they
    /// are not written.
    pub root_ca_pem: String,
    /// A node that sends no heartbeat for this long is [suspected](crate::suspicion).
    pub node_suspicion_period: Duration,
    /// A node that sends no heartbeat for this long is marked unreachable.
    pub node_grace_period: Duration,
    /// The grace period for a node that has not reported since it registered.
    pub node_startup_grace_period: Duration,
    /// A pod whose node does not exist is deleted after this long.
    pub missing_node_quarantine: Duration,
    /// Terminal pods beyond this number are deleted, oldest first.
    pub terminated_pod_gc_threshold: usize,
    /// The cluster is the copy of a backup, whose simulated nodes have no data.
    pub is_sandbox: bool,
    pub network: crate::cluster_network::ClusterNetwork,
    pub load_balancer: crate::load_balancer::LoadBalancerSettings,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            root_ca_pem: String::new(),
            node_suspicion_period: Duration::from_secs(6),
            node_grace_period: Duration::from_secs(50),
            node_startup_grace_period: Duration::from_secs(60),
            missing_node_quarantine: Duration::from_secs(40),
            terminated_pod_gc_threshold: 12_500,
            is_sandbox: false,
            network: Default::default(),
            load_balancer: Default::default(),
        }
    }
}

/// A watch event from an informer.
#[derive(Clone, Copy, Debug)]
pub enum Change<'a> {
    /// The object was added or modified. Holds its JSON.
    Upsert(&'a [u8]),
    /// The object was deleted.
    Remove(&'a ObjectKey),
}

/// The result of applying a [`Change`].
#[derive(Clone, Debug)]
pub struct Applied {
    pub key: ObjectKey,
    /// Empty if the object is not cached. Two deltas, a deletion and an addition, if it replaced
    /// another object with the same name. Any [`Delta::ClaimEviction`] follows those.
    pub deltas: Vec<Delta>,
}

impl Applied {
    /// Returns the previous state, if the object is a pod that was already cached.
    pub fn old_pod(&self) -> Option<&Arc<Pod>> {
        if let Some(Delta::Pod(pair)) = self.deltas.first() {
            pair.old.as_ref()
        } else {
            None
        }
    }

    /// Returns the new state, if the object is a pod that was not deleted.
    pub fn new_pod(&self) -> Option<&Arc<Pod>> {
        if let Some(Delta::Pod(pair)) = self.deltas.last() {
            pair.new.as_ref()
        } else {
            None
        }
    }
}

/// An object that cannot be decoded, or whose kind has no cache.
#[derive(Debug, thiserror::Error)]
#[error("cannot decode {kind}: {reason}")]
pub struct InvalidObject {
    pub kind: Kind,
    pub reason: String,
}

impl InvalidObject {
    fn for_kind(kind: Kind) -> impl Fn(serde_json::Error) -> Self {
        move |error| Self {
            kind,
            reason: error.to_string(),
        }
    }
}

/// Returns whether idle objects of a kind are kept as JSON. These are the kinds that are numerous
/// and large, and that no controller scans as a whole.
pub fn is_packed(kind: Kind) -> bool {
    [
        Kind::Pod,
        Kind::Deployment,
        Kind::ReplicaSet,
        Kind::Endpoints,
        Kind::EndpointSlice,
    ]
    .contains(&kind)
}

/// Applies a change to the store of its kind. The old and new states are `None` if the kind's cache
/// policy excludes the object.
fn apply_to_store<T>(
    kind: Kind,
    store: &mut Store<T>,
    change: Change<'_>,
) -> Result<(ObjectKey, Option<OldNew<T>>), InvalidObject>
where
    T: Metadata<Ty = ObjectMeta> + serde::de::DeserializeOwned + Clone,
{
    match change {
        Change::Upsert(json) => {
            let new = meta::decode_for_cache::<T>(json).map_err(InvalidObject::for_kind(kind))?;
            let key = meta::key(new.metadata());
            if matches!(kind.cache_policy(), CachePolicy::Named(name) if name != key.name) {
                return Ok((key, None));
            }
            Ok((
                key,
                Some(OldNew {
                    old: if is_packed(kind) {
                        store.upsert_packable(&new, json)
                    } else {
                        store.upsert_pinned(&new, json)
                    },
                    new: Some(new),
                }),
            ))
        }
        Change::Remove(key) => Ok((
            key.clone(),
            Some(OldNew {
                old: store.remove(key),
                new: None,
            }),
        )),
    }
}

macro_rules! cluster_state {
    ($($(#[$doc:meta])* $kind:ident $field:ident;)*) => {
        /// Everything that controllers can read.
        #[derive(Clone, Debug, Default)]
        pub struct ClusterState {
            pub settings: Settings,
            $($(#[$doc])* pub $field: Store<$kind>,)*
            pub pods: Pods,
            /// The metadata and owner references of objects of every kind.
            pub graph: OwnerGraph,
            pub custom_scales: CustomScales,
            /// Indexes from a volume to its PVs, attachments, PVCs and pods.
            pub volume_index: VolumeIndex,
            /// Indexes from a pod's labels to its Services, and from a Service to its
            /// EndpointSlices.
            pub service_index: ServiceIndex,
            /// The ResourceClaims whose pods a device taint evicts.
            pub device_taints: DeviceTaintIndex,
            /// Heartbeats by node name.
            pub liveness: BTreeMap<String, NodeLiveness>,
            /// When `liveness` was recorded.
            pub last_tick: WallMs,
            /// Whether the leader hears from no node.
            pub silence: crate::node_silence::ClusterSilence,
            pub returned_nodes: ReturnedNodes,
            /// Failover leases that the servers have revoked.
            pub revocations: Revocations,
            pub released_pod_cidrs: ReleasedPodCidrs,
            pub schedule_changes: ScheduleChanges,
            pub deleted_job_pods: DeletedJobPods,
            /// Nodes that do not exist but have pods bound to them, with the time when that was
            /// first observed.
            missing_nodes: BTreeMap<String, WallMs>,
            /// When each NoExecute taint without `timeAdded` was first observed, by node name and
            /// taint key.
            taints_seen: BTreeMap<(String, String), WallMs>,
        }

        impl ClusterState {
            /// Applies a watch event for a kind that has an informer. An object that cannot be
            /// decoded changes nothing.
            pub fn apply(
                &mut self,
                kind: Kind,
                change: Change<'_>,
            ) -> Result<Applied, InvalidObject> {
                let mut applied = match kind {
                    $(Kind::$kind => {
                        let (key, pair) = apply_to_store(kind, &mut self.$field, change)?;
                        Ok(Applied {
                            key,
                            deltas: pair
                                .into_iter()
                                .flat_map(OldNew::split_replacement)
                                .map(Delta::$kind)
                                .collect(),
                        })
                    })*
                    Kind::Pod => self.apply_pod(change),
                    _ => Err(InvalidObject {
                        kind,
                        reason: "this kind has no informer cache".into(),
                    }),
                }?;
                for delta in &applied.deltas {
                    self.volume_index.observe(delta);
                    self.service_index.observe(delta);
                    self.released_pod_cidrs.observe(delta);
                    self.returned_nodes.observe(delta);
                    self.schedule_changes.observe(delta, self.last_tick);
                    self.deleted_job_pods.observe(delta, &self.jobs);
                }
                self.pack_where_needed();
                self.update_device_taints(&mut applied.deltas);
                Ok(applied)
            }

            /// Returns the keys of all cached objects of a kind, so that a relist can detect
            /// deletions.
            pub fn keys(&self, kind: Kind) -> Vec<ObjectKey> {
                match kind {
                    $(Kind::$kind => self.$field.keys().cloned().collect(),)*
                    Kind::Pod => self.pods.keys().cloned().collect(),
                    _ => Vec::new(),
                }
            }

            /// Replaces an object's JSON buffer with `json` if their contents are equal, so that
            /// only one copy stays in memory.
            pub fn share_json(&mut self, kind: Kind, key: &ObjectKey, json: crate::SharedJson) {
                match kind {
                    $(Kind::$kind => self.$field.share_json(key, json),)*
                    Kind::Pod => self.pods.share_json(key, json),
                    _ => {}
                }
            }

            /// Packs the objects that have not been accessed since the last call.
            pub fn pack_idle(&mut self) {
                $(if is_packed(Kind::$kind) {
                    self.$field.pack_idle();
                })*
                self.pods.pack_idle();
            }

            /// Returns the approximate memory use of all decoded objects. Visits every object.
            pub fn unpacked_bytes(&self) -> usize {
                $(self.$field.unpacked_bytes() +)* self.pods.unpacked_bytes()
            }

            /// Returns the namespaces whose objects, when decoded, take `limit` bytes more than as
            /// many ordinary ones.
            pub fn oversized_namespaces(&self, limit: usize) -> Vec<String> {
                let caches = [$(&self.$field.excess,)* &self.pods.excess];
                Excess::namespaces_above(&caches, limit).collect()
            }

            /// Returns whether [`Self::pack_where_needed`] has work to do.
            pub fn needs_packing(&self) -> bool {
                $(self.$field.needs_packing() ||)* self.pods.needs_packing()
            }

            /// Packs the idle objects of the kinds of which many were unpacked recently.
            pub fn pack_where_needed(&mut self) {
                $(if self.$field.needs_packing() {
                    self.$field.pack_idle();
                })*
                if self.pods.needs_packing() {
                    self.pods.pack_idle();
                }
            }

            /// Returns the metadata of an object, if its kind has a store and that contains it.
            pub fn metadata(&self, kind: Kind, key: &ObjectKey) -> Option<&ObjectMeta> {
                match kind {
                    $(Kind::$kind => self.$field.get(key).map(|object| object.metadata()),)*
                    Kind::Pod => self.pods.get(key).map(|pod| &pod.metadata),
                    _ => None,
                }
            }

            /// Returns the number of cached objects of a kind.
            pub fn count(&self, kind: Kind) -> usize {
                match kind {
                    $(Kind::$kind => self.$field.len(),)*
                    Kind::Pod => self.pods.count(),
                    _ => 0,
                }
            }

            /// Returns whether the object with this UID is still in its store or in the owner
            /// graph.
            pub fn contains_object(&self, id: &ObjectId, uid: &Uid) -> bool {
                let is_cached = match id.kind {
                    $(Kind::$kind => self
                        .$field
                        .get(&id.key)
                        .is_some_and(|object| meta::uid(object.metadata()) == *uid),)*
                    Kind::Pod => self
                        .pods
                        .get(&id.key)
                        .is_some_and(|pod| meta::uid(&pod.metadata) == *uid),
                    _ => false,
                };
                is_cached || self.graph.get(id).is_some_and(|entry| entry.uid == *uid)
            }
        }
    };
}

cluster_state! {
    Namespace namespaces;
    Node nodes;
    Service services;
    Endpoints endpoints;
    EndpointSlice endpoint_slices;
    ServiceAccount service_accounts;
    /// Only the `kube-root-ca.crt` ConfigMaps.
    ConfigMap root_ca_config_maps;
    Deployment deployments;
    ReplicaSet replica_sets;
    DaemonSet daemon_sets;
    ControllerRevision controller_revisions;
    StatefulSet stateful_sets;
    Job jobs;
    CronJob cron_jobs;
    HorizontalPodAutoscaler hpas;
    ReplicationController replication_controllers;
    PersistentVolumeClaim pvcs;
    PersistentVolume pvs;
    StorageClass storage_classes;
    VolumeAttachment volume_attachments;
    CSIDriver csi_drivers;
    CSINode csi_nodes;
    CSIStorageCapacity storage_capacities;
    VolumeAttributesClass volume_attributes_classes;
    DeviceClass device_classes;
    DeviceTaintRule device_taint_rules;
    ResourceSlice resource_slices;
    ResourceClaim resource_claims;
    ResourceClaimTemplate resource_claim_templates;
    PodDisruptionBudget pdbs;
    ResourceQuota quotas;
    NetworkPolicy network_policies;
}

impl ClusterState {
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            ..Self::default()
        }
    }

    /// Updates the owner graph for an object of any kind. `None` means that the object was deleted.
    pub fn observe(&mut self, id: ObjectId, new: Option<GraphEntry>) -> Vec<Delta> {
        let old = match &new {
            Some(entry) => self.graph.upsert(id.clone(), entry.clone()),
            None => self.graph.remove(&id),
        };
        match (old, new) {
            // The object has replaced another one with the same name.
            (Some(old), Some(new)) if old.uid != new.uid => {
                vec![
                    Delta::Object {
                        id: id.clone(),
                        old: Some(old),
                        new: None,
                    },
                    Delta::Object {
                        id,
                        old: None,
                        new: Some(new),
                    },
                ]
            }
            (old, new) => vec![Delta::Object { id, old, new }],
        }
    }

    /// Applies `deltas` to the index of device taints, and appends the deltas that result.
    fn update_device_taints(&mut self, deltas: &mut Vec<Delta>) {
        let observe = |delta| {
            self.device_taints
                .observe(delta, &self.resource_claims, &self.device_taint_rules)
        };
        let evictions: Vec<Delta> = deltas.iter().flat_map(observe).collect();
        deltas.extend(evictions);
    }

    fn apply_pod(&mut self, change: Change<'_>) -> Result<Applied, InvalidObject> {
        let (key, pair) = match change {
            Change::Upsert(json) => {
                let new = meta::decode_for_cache::<Pod>(json)
                    .map_err(InvalidObject::for_kind(Kind::Pod))?;
                (
                    meta::key(&new.metadata),
                    OldNew {
                        old: self.pods.upsert(&new, json),
                        new: Some(new),
                    },
                )
            }
            Change::Remove(key) => (
                key.clone(),
                OldNew {
                    old: self.pods.remove(key),
                    new: None,
                },
            ),
        };
        let pairs = pair.split_replacement();
        pairs.iter().for_each(|pair| {
            self.revocations
                .observe(pair.old.as_deref(), pair.new.as_deref())
        });
        Ok(Applied {
            key,
            deltas: pairs.into_iter().map(Delta::Pod).collect(),
        })
    }

    /// Returns the pods that are bound to a node.
    pub fn pods_on_node<'a>(&'a self, node: &str) -> impl Iterator<Item = &'a Arc<Pod>> + 'a {
        self.pods
            .keys_on_node(node)
            .filter_map(|key| self.pods.get(key))
    }

    pub fn node(&self, name: &str) -> Option<&Arc<Node>> {
        self.nodes.get(&ObjectKey::new("", name))
    }

    /// Returns since when pods have been bound to this node although it does not exist. Returns
    /// `None` while the node exists.
    pub fn missing_since(&self, node: &str) -> Option<WallMs> {
        self.missing_nodes.get(node).copied()
    }

    /// Returns when a NoExecute taint was added: its `timeAdded`, or else when it was first
    /// observed. Returns `None` for an undated taint until the next tick.
    pub fn tainted_since(&self, node: &str, taint: &Taint) -> Option<WallMs> {
        let first_seen = || {
            self.taints_seen
                .get(&(node.to_owned(), taint.key.clone()))
                .copied()
        };
        taint
            .time_added
            .as_ref()
            .map(|at| WallMs(meta::millis(at)))
            .or_else(first_seen)
    }

    /// Returns whether the namespace exists and is not being deleted.
    pub fn is_namespace_active(&self, namespace: &str) -> bool {
        self.namespaces
            .get(&ObjectKey::new("", namespace))
            .is_some_and(|ns| !meta::is_deleting(&ns.metadata))
    }

    /// Records the current heartbeats, and timestamps newly missing nodes and new undated taints.
    pub fn tick(&mut self, now: WallMs, liveness: BTreeMap<String, NodeLiveness>) -> Delta {
        if let Some(node_liveness) = liveness.values().next() {
            self.revocations.tick(node_liveness.since_leader_ms);
            self.returned_nodes
                .tick(Duration::from_millis(node_liveness.since_leader_ms));
        }
        self.liveness = liveness;
        self.update_silence();
        self.last_tick = now;
        self.device_taints.tick(now);
        self.custom_scales.remove_expired(now);
        let nodes = &self.nodes;
        let exists = |node: &str| nodes.get(&ObjectKey::new("", node)).is_some();
        self.missing_nodes
            .retain(|node, _| !exists(node) && self.pods.keys_on_node(node).next().is_some());
        let missing: Vec<String> = self
            .pods
            .nodes()
            .filter(|node| !exists(node) && !self.missing_nodes.contains_key(*node))
            .cloned()
            .collect();
        self.missing_nodes
            .extend(missing.iter().map(|node| (node.clone(), now)));
        self.taints_seen = self
            .undated_taints()
            .map(|key| {
                (
                    key.clone(),
                    self.taints_seen.get(&key).copied().unwrap_or(now),
                )
            })
            .collect();
        Delta::Tick {
            missing_nodes: missing,
        }
    }

    fn undated_taints(&self) -> impl Iterator<Item = (String, String)> {
        self.nodes.all().flat_map(|node| {
            let taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
            let undated =
                taints.filter(|taint| taint.effect == "NoExecute" && taint.time_added.is_none());
            undated.map(|taint| (meta::name(&node.metadata).to_owned(), taint.key.clone()))
        })
    }
}
