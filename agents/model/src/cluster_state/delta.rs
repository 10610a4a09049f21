//! Deltas: the old and new state of a changed object, from which controllers decide which keys to
//! enqueue.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::apps::v1::{
    ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet,
};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod,
    ReplicationController, ResourceQuota, Service, ServiceAccount,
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
use kontiki_base::object::ObjectKey;

use super::graph::{GraphEntry, ObjectId};
use crate::meta;
use crate::store::Store;

/// The old and new state of one object.
#[derive(Clone, Debug)]
pub struct OldNew<T> {
    /// `None` if the object was added.
    pub old: Option<Arc<T>>,
    /// `None` if the object was deleted.
    pub new: Option<Arc<T>>,
}

impl<T> OldNew<T> {
    /// Returns the new state or, for a deletion, the old one.
    pub fn latest(&self) -> Option<&Arc<T>> {
        self.new.as_ref().or(self.old.as_ref())
    }

    /// Splits the replacement of an object by another with the same name into a deletion and an
    /// addition. After a relist, such a replacement looks like a single update.
    pub(super) fn split_replacement(self) -> Vec<Self>
    where
        T: Metadata<Ty = ObjectMeta>,
    {
        match (&self.old, &self.new) {
            (Some(old), Some(new)) if old.metadata().uid != new.metadata().uid => {
                vec![
                    Self {
                        old: self.old,
                        new: None,
                    },
                    Self {
                        old: None,
                        new: self.new,
                    },
                ]
            }
            _ => vec![self],
        }
    }

    /// Applies the same change to another store.
    pub fn apply_to(&self, store: &mut Store<T>)
    where
        T: Metadata<Ty = ObjectMeta>,
    {
        match (&self.new, &self.old) {
            (Some(new), _) => drop(store.upsert(new.clone())),
            (None, Some(old)) => drop(store.remove(&meta::key(old.metadata()))),
            (None, None) => {}
        }
    }

    /// Returns the states that exist, the old one first.
    pub fn both(&self) -> impl Iterator<Item = &Arc<T>> {
        self.old.iter().chain(self.new.iter())
    }

    /// Returns whether `project` gives different results for the old and new state. This is always
    /// true for an addition or a deletion.
    pub fn changed<V: PartialEq>(&self, project: impl Fn(&T) -> V) -> bool {
        self.old.as_deref().map(&project) != self.new.as_deref().map(&project)
    }
}

/// A change to the cluster state.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the first variants are Kubernetes' own kinds")]
#[allow(
    clippy::large_enum_variant,
    reason = "deltas are handled one at a time and never stored"
)]
pub enum Delta {
    Namespace(OldNew<Namespace>),
    Node(OldNew<Node>),
    Pod(OldNew<Pod>),
    Service(OldNew<Service>),
    Endpoints(OldNew<Endpoints>),
    EndpointSlice(OldNew<EndpointSlice>),
    ServiceAccount(OldNew<ServiceAccount>),
    ConfigMap(OldNew<ConfigMap>),
    Deployment(OldNew<Deployment>),
    ReplicaSet(OldNew<ReplicaSet>),
    DaemonSet(OldNew<DaemonSet>),
    ControllerRevision(OldNew<ControllerRevision>),
    StatefulSet(OldNew<StatefulSet>),
    Job(OldNew<Job>),
    CronJob(OldNew<CronJob>),
    HorizontalPodAutoscaler(OldNew<HorizontalPodAutoscaler>),
    ReplicationController(OldNew<ReplicationController>),
    PersistentVolumeClaim(OldNew<PersistentVolumeClaim>),
    PersistentVolume(OldNew<PersistentVolume>),
    StorageClass(OldNew<StorageClass>),
    VolumeAttachment(OldNew<VolumeAttachment>),
    CSIDriver(OldNew<CSIDriver>),
    CSINode(OldNew<CSINode>),
    CSIStorageCapacity(OldNew<CSIStorageCapacity>),
    VolumeAttributesClass(OldNew<VolumeAttributesClass>),
    DeviceClass(OldNew<DeviceClass>),
    DeviceTaintRule(OldNew<DeviceTaintRule>),
    ResourceSlice(OldNew<ResourceSlice>),
    ResourceClaim(OldNew<ResourceClaim>),
    ResourceClaimTemplate(OldNew<ResourceClaimTemplate>),
    PodDisruptionBudget(OldNew<PodDisruptionBudget>),
    ResourceQuota(OldNew<ResourceQuota>),
    NetworkPolicy(OldNew<NetworkPolicy>),
    /// A change to the owner graph entry of an object of any kind.
    Object {
        id: ObjectId,
        /// `None` if the object was added.
        old: Option<GraphEntry>,
        /// `None` if the object was deleted.
        new: Option<GraphEntry>,
    },
    /// Whether, when or why device taints evict the pods of a ResourceClaim has changed.
    ClaimEviction {
        claim: ObjectKey,
        /// The pods no longer need to be evicted because of this claim.
        is_cancelled: bool,
        /// The DeviceTaintRules that were or are among the causes.
        rules: BTreeSet<String>,
    },
    /// A periodic tick.
    Tick {
        /// Nodes that have pods bound to them and were found not to exist in this tick.
        missing_nodes: Vec<String>,
    },
}
