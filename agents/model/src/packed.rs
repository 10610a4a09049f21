//! Compact storage for cached pods: the raw JSON, plus a summary of the fields that scans over all
//! pods need. The summaries of a workload's pods share one [`PodClass`].

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::{Revision, Uid};

use crate::lazy::{LazyObject, SharedJson};
use crate::pending::{is_pending, is_unschedulable, priority};
use crate::{meta, selector};

/// The conditions that every running pod has.
const STANDARD_CONDITIONS: [&str; 5] = [
    "PodScheduled",
    "PodReadyToStartContainers",
    "Initialized",
    "ContainersReady",
    "Ready",
];

/// The fields by which selectors and owners find a pod.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct PodClass {
    pub namespace: Box<str>,
    /// UID of the controlling owner.
    pub controller_uid: Option<Uid>,
    labels: Box<[(Box<str>, Box<str>)]>,
}

impl PodClass {
    pub fn from_pod(pod: &Pod) -> Self {
        let labels = pod.metadata.labels.iter().flatten();
        let labels: Vec<_> = labels
            .map(|(key, value)| (key[..].into(), value[..].into()))
            .collect();
        Self {
            namespace: meta::namespace(&pod.metadata).into(),
            controller_uid: meta::controller_uid(&pod.metadata),
            labels: labels.into(),
        }
    }

    pub fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().map(|(key, value)| (&**key, &**value))
    }

    pub fn label(&self, key: &str) -> Option<&str> {
        self.labels()
            .find(|(name, _)| *name == key)
            .map(|(_, value)| value)
    }

    /// Returns whether the pod's labels match the selector.
    pub fn matches(&self, selector: &LabelSelector) -> bool {
        selector::matches_with(selector, |key| self.label(key))
    }
}

/// The fields of a pod that are available without unpacking it. Dereferences to its class.
#[derive(Debug)]
pub struct PodSummary {
    pub class: Arc<PodClass>,
    /// The revision of the last write to the pod.
    pub revision: Revision,
    pub priority: i32,
    /// `status.startTime` in milliseconds since the Unix epoch. `i64::MAX` if the pod has not
    /// started, so that it sorts as the youngest.
    pub start_time_ms: i64,
    /// `creationTimestamp` in milliseconds since the Unix epoch.
    pub creation_time_ms: i64,
    /// The `Ready` condition is True.
    pub ready: bool,
    /// The pod is waiting for Kontiki's scheduler.
    pub pending: bool,
    /// The pod's scheduler, built in or not, has found no node for it.
    pub unschedulable: bool,
    /// The pod has a `deletionTimestamp`.
    pub deleting: bool,
    /// The phase is `Succeeded` or `Failed`.
    pub terminal: bool,
    /// The pod has a PVC volume or a generic ephemeral volume.
    pub has_pvcs: bool,
    /// The pod has `spec.resourceClaims`.
    pub has_resource_claims: bool,
    /// The pod has a finalizer, or a condition beyond those that every running pod has.
    pub has_finalizer_or_extra_condition: bool,
}

impl PodSummary {
    pub fn from_pod(pod: &Pod) -> Self {
        Self::with_class(pod, PodClass::from_pod(pod).into())
    }

    fn with_class(pod: &Pod, class: Arc<PodClass>) -> Self {
        let mut volumes = pod
            .spec
            .iter()
            .flat_map(|spec| spec.volumes.iter().flatten());
        let mut conditions = pod
            .status
            .iter()
            .flat_map(|status| status.conditions.iter().flatten());
        let created = pod.metadata.creation_timestamp.as_ref();
        Self {
            class,
            revision: meta::revision(&pod.metadata),
            priority: priority(pod),
            start_time_ms: pod
                .status
                .as_ref()
                .and_then(|s| s.start_time.as_ref())
                .map_or(i64::MAX, meta::millis),
            creation_time_ms: created.map_or(0, meta::millis),
            ready: meta::is_pod_ready(pod),
            pending: is_pending(pod),
            unschedulable: is_unschedulable(pod),
            deleting: meta::is_deleting(&pod.metadata),
            terminal: meta::is_terminal(pod),
            has_pvcs: volumes.any(|volume| {
                volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some()
            }),
            has_resource_claims: pod
                .spec
                .as_ref()
                .and_then(|spec| spec.resource_claims.as_ref())
                .is_some_and(|claims| !claims.is_empty()),
            has_finalizer_or_extra_condition: pod.metadata.finalizers.is_some()
                || conditions
                    .any(|condition| !STANDARD_CONDITIONS.contains(&condition.type_.as_str())),
        }
    }
}

impl Deref for PodSummary {
    type Target = PodClass;

    fn deref(&self) -> &PodClass {
        &self.class
    }
}

/// A pod stored as JSON. Dereferencing it to a `Pod` unpacks it.
#[derive(Clone)]
pub struct PackedPod {
    /// Readable without unpacking the pod.
    pub summary: Arc<PodSummary>,
    object: LazyObject<Pod>,
}

impl PackedPod {
    /// Creates a pod that is unpacked at first. `pod` must be the decoded form of `json`, and have
    /// this class.
    pub(crate) fn new(pod: Arc<Pod>, class: Arc<PodClass>, json: Bytes) -> Self {
        Self {
            summary: Arc::new(PodSummary::with_class(&pod, class)),
            object: LazyObject::new(pod, json),
        }
    }

    /// Returns a copy that does not keep the decoded struct in memory.
    #[must_use]
    pub fn to_packed(&self) -> Self {
        let mut copy = self.clone();
        copy.pack_if_idle();
        copy
    }

    /// Returns the full pod, decoding it if necessary.
    pub fn unpack(&self) -> &Arc<Pod> {
        self.object.unpack()
    }

    /// Returns the JSON as the API server sent it.
    pub fn json(&self) -> Bytes {
        self.object.json()
    }

    /// Returns whether the decoded struct is currently in memory.
    pub fn is_unpacked(&self) -> bool {
        self.object.is_unpacked()
    }

    pub(crate) const fn decoded_bytes(&self) -> usize {
        self.object.decoded_bytes()
    }

    pub(crate) fn unpacked_bytes(&self) -> usize {
        self.object.unpacked_bytes()
    }

    pub(crate) fn share_json(&mut self, json: SharedJson) {
        self.object.share_json(json);
    }

    /// Drops the decoded struct, unless the pod was accessed since the last call.
    pub fn pack_if_idle(&mut self) {
        self.object.pack_if_idle();
    }
}

impl From<Arc<Pod>> for PackedPod {
    fn from(pod: Arc<Pod>) -> Self {
        Self {
            summary: Arc::new(PodSummary::from_pod(&pod)),
            object: LazyObject::pinned(pod, &[]),
        }
    }
}

impl std::fmt::Debug for PackedPod {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.object.fmt(f)
    }
}

impl Deref for PackedPod {
    type Target = Pod;

    fn deref(&self) -> &Pod {
        self.unpack()
    }
}
