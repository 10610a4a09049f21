//! What a change was: controllers decide by it whether it concerns them.

use std::sync::Arc;

use k8s_openapi::Metadata;
use k8s_openapi::api::apps::v1::{ControllerRevision, DaemonSet, Deployment, ReplicaSet, StatefulSet};
use k8s_openapi::api::autoscaling::v2::HorizontalPodAutoscaler;
use k8s_openapi::api::batch::v1::{CronJob, Job};
use k8s_openapi::api::core::v1::{
    ConfigMap, Endpoints, Namespace, Node, PersistentVolume, PersistentVolumeClaim, Pod, ReplicationController, ResourceQuota, Service,
    ServiceAccount,
};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim, ResourceClaimTemplate, ResourceSlice};
use k8s_openapi::api::storage::v1::{CSIDriver, CSINode, CSIStorageCapacity, StorageClass, VolumeAttachment};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use super::graph::{GraphRow, ObjectId};
use crate::meta;
use crate::store::Store;

/// Old and new state of one object.
#[derive(Clone, Debug)]
pub struct Pair<T> {
    /// Before the change; `None`: it is new.
    pub old: Option<Arc<T>>,
    /// After it; `None`: it is gone.
    pub new: Option<Arc<T>>,
}

impl<T> Pair<T> {
    /// The newest state that there is.
    pub fn any(&self) -> Option<&Arc<T>> {
        self.new.as_ref().or(self.old.as_ref())
    }

    /// An object that has taken the place of another one of its name, as what it is: the end of one and the beginning of the other. Who lists
    /// again after a while sees them as one.
    pub(super) fn apart(self) -> Vec<Self>
    where
        T: Metadata<Ty = ObjectMeta>,
    {
        match (&self.old, &self.new) {
            (Some(old), Some(new)) if old.metadata().uid != new.metadata().uid => {
                vec![Self { old: self.old, new: None }, Self { old: None, new: self.new }]
            }
            _ => vec![self],
        }
    }

    /// Does the same to a store of one's own.
    pub fn repeat_in(&self, store: &mut Store<T>)
    where
        T: Metadata<Ty = ObjectMeta>,
    {
        match (&self.new, &self.old) {
            (Some(new), _) => drop(store.upsert(new.clone())),
            (None, Some(old)) => drop(store.remove(&meta::key(old.metadata()))),
            (None, None) => {}
        }
    }

    /// Both states, the old one first.
    pub fn both(&self) -> impl Iterator<Item = &Arc<T>> {
        self.old.iter().chain(self.new.iter())
    }

    /// Whether what `view` shows of the object is no longer what it was.
    pub fn changed<V: PartialEq>(&self, view: impl Fn(&T) -> V) -> bool {
        self.old.as_deref().map(&view) != self.new.as_deref().map(&view)
    }
}

/// Something has changed.
#[derive(Clone, Debug)]
#[allow(missing_docs, reason = "the first variants are Kubernetes' own kinds")]
#[allow(clippy::large_enum_variant, reason = "one at a time, and never kept")]
pub enum Seen {
    Namespace(Pair<Namespace>),
    Node(Pair<Node>),
    Pod(Pair<Pod>),
    Service(Pair<Service>),
    Endpoints(Pair<Endpoints>),
    EndpointSlice(Pair<EndpointSlice>),
    ServiceAccount(Pair<ServiceAccount>),
    ConfigMap(Pair<ConfigMap>),
    Deployment(Pair<Deployment>),
    ReplicaSet(Pair<ReplicaSet>),
    DaemonSet(Pair<DaemonSet>),
    ControllerRevision(Pair<ControllerRevision>),
    StatefulSet(Pair<StatefulSet>),
    Job(Pair<Job>),
    CronJob(Pair<CronJob>),
    HorizontalPodAutoscaler(Pair<HorizontalPodAutoscaler>),
    ReplicationController(Pair<ReplicationController>),
    PersistentVolumeClaim(Pair<PersistentVolumeClaim>),
    PersistentVolume(Pair<PersistentVolume>),
    StorageClass(Pair<StorageClass>),
    VolumeAttachment(Pair<VolumeAttachment>),
    CSIDriver(Pair<CSIDriver>),
    CSINode(Pair<CSINode>),
    CSIStorageCapacity(Pair<CSIStorageCapacity>),
    DeviceClass(Pair<DeviceClass>),
    ResourceSlice(Pair<ResourceSlice>),
    ResourceClaim(Pair<ResourceClaim>),
    ResourceClaimTemplate(Pair<ResourceClaimTemplate>),
    PodDisruptionBudget(Pair<PodDisruptionBudget>),
    ResourceQuota(Pair<ResourceQuota>),
    /// The metadata of an object of any kind.
    Object {
        /// Which.
        id: ObjectId,
        /// Before the change; `None`: it is new.
        old: Option<GraphRow>,
        /// After it; `None`: it is gone.
        new: Option<GraphRow>,
    },
    /// Time has passed.
    Tick {
        /// Nodes that pods are bound to and that do not exist, as far as that is news.
        missing: Vec<String>,
    },
}
