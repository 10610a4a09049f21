//! Well-known annotations, accessors and patch builders for PVs, PVCs and StorageClasses.

use k8s_openapi::api::core::v1::{
    CSIPersistentVolumeSource, Node, ObjectReference, PersistentVolume, PersistentVolumeClaim,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use crate::cluster_state::ClusterState;
use crate::kind::Kind;
use crate::plan::{Action, PatchType, Precondition};
use crate::{meta, quantity, selector};

/// PVC annotation: both the PV and the PVC record the binding.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// PV and PVC annotation: the binder, not a user, chose the other side of the binding.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// PV annotation: the provisioner that created the PV.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// PVC annotation: the node that the scheduler selected for the first pod that uses the PVC.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// PVC annotations: the provisioner that must create the PV. Drivers read either the GA or the beta
/// key.
pub const STORAGE_PROVISIONER: [&str; 2] = [
    "volume.kubernetes.io/storage-provisioner",
    "volume.beta.kubernetes.io/storage-provisioner",
];
/// StorageClass annotations: PVCs that name no class get this one.
const IS_DEFAULT_CLASS: [&str; 2] = [
    "storageclass.kubernetes.io/is-default-class",
    "storageclass.beta.kubernetes.io/is-default-class",
];
/// PV and PVC annotation that predates `spec.storageClassName`.
const BETA_STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// PVC condition: the driver's controller service has expanded the volume, and the node must still
/// resize the file system.
pub const FILE_SYSTEM_RESIZE_PENDING: &str = "FileSystemResizePending";

/// The finalizer that admission adds to every PV.
pub const PV_PROTECTION_FINALIZER: &str = "kubernetes.io/pv-protection";

/// The finalizer that admission adds to every PVC.
pub const PVC_PROTECTION_FINALIZER: &str = "kubernetes.io/pvc-protection";

/// Returns the PVC's StorageClass name, or an empty string if it has none.
pub fn class_of_pvc(pvc: &PersistentVolumeClaim) -> &str {
    let field = pvc
        .spec
        .as_ref()
        .and_then(|s| s.storage_class_name.as_deref());
    meta::annotation(&pvc.metadata, BETA_STORAGE_CLASS)
        .or(field)
        .unwrap_or_default()
}

/// Returns the PV's StorageClass name, or an empty string if it has none.
pub fn class_of_pv(pv: &PersistentVolume) -> &str {
    let field = pv
        .spec
        .as_ref()
        .and_then(|s| s.storage_class_name.as_deref());
    meta::annotation(&pv.metadata, BETA_STORAGE_CLASS)
        .or(field)
        .unwrap_or_default()
}

/// Returns the name of the default StorageClass. If several are marked as default, the newest wins.
pub fn default_class(state: &ClusterState) -> Option<&str> {
    let is_default = |class: &&std::sync::Arc<StorageClass>| {
        IS_DEFAULT_CLASS
            .iter()
            .any(|key| meta::annotation(&class.metadata, key) == Some("true"))
    };
    let newest = state
        .storage_classes
        .all()
        .filter(is_default)
        .max_by_key(|&class| {
            let created = class.metadata.creation_timestamp.as_ref().map(meta::millis);
            (created, std::cmp::Reverse(meta::name(&class.metadata)))
        });
    newest.map(|class| meta::name(&class.metadata))
}

/// Returns whether the StorageClass delays binding until a pod uses the PVC
/// (`WaitForFirstConsumer`).
pub fn is_delay_binding_mode(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// Returns the storage that the PVC requests, or 0 if the request is missing or invalid.
pub fn pvc_request_bytes(pvc: &PersistentVolumeClaim) -> i64 {
    let requests = pvc
        .spec
        .as_ref()
        .and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    requests
        .and_then(|q| quantity::parse_units(&q.0))
        .unwrap_or(0)
}

/// Returns the PV's capacity, or 0 if it is missing or invalid.
pub fn pv_capacity_bytes(pv: &PersistentVolume) -> i64 {
    let capacity = pv
        .spec
        .as_ref()
        .and_then(|s| s.capacity.as_ref()?.get("storage"));
    capacity
        .and_then(|q| quantity::parse_units(&q.0))
        .unwrap_or(0)
}

pub fn csi_source(pv: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    pv.spec.as_ref()?.csi.as_ref()
}

/// Returns the provisioner that applies the reclaim policy `Delete`. For a statically provisioned
/// PV, that is its CSI driver, unless 0.2.0 has marked it `Failed`. Migrating that phase would delete
/// a disk that its owner has kept since.
pub fn deleter(pv: &PersistentVolume) -> Option<&str> {
    let phase = pv
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref());
    let source = csi_source(pv).filter(|_| phase != Some("Failed"));
    meta::annotation(&pv.metadata, PROVISIONED_BY).or_else(|| Some(&source?.driver))
}

/// Returns whether the PV is a raw block device rather than a file system.
pub fn is_block(pv: &PersistentVolume) -> bool {
    pv.spec
        .as_ref()
        .is_some_and(|s| s.volume_mode.as_deref() == Some("Block"))
}

/// Returns the PVC's `spec.volumeName`, or an empty string if it is not set.
pub fn volume_name(pvc: &PersistentVolumeClaim) -> &str {
    pvc.spec
        .as_ref()
        .and_then(|s| s.volume_name.as_deref())
        .unwrap_or_default()
}

pub fn claim_ref(pv: &PersistentVolume) -> Option<&ObjectReference> {
    pv.spec.as_ref()?.claim_ref.as_ref()
}

/// Returns the key of the PVC that a `claimRef` refers to.
pub fn claim_ref_key(reference: &ObjectReference) -> ObjectKey {
    ObjectKey::new(
        reference.namespace.clone().unwrap_or_default(),
        reference.name.clone().unwrap_or_default(),
    )
}

/// Returns whether the PV is bound or pre-bound to this PVC (upstream's `IsVolumeBoundToClaim`).
pub fn is_reserved_for(pv: &PersistentVolume, pvc: &PersistentVolumeClaim) -> bool {
    claim_ref(pv).is_some_and(|reference| {
        let uid = reference.uid.as_deref().unwrap_or_default();
        claim_ref_key(reference) == meta::key(&pvc.metadata)
            && (uid.is_empty() || Some(uid) == pvc.metadata.uid.as_deref())
    })
}

/// Returns whether the binding of the PVC is complete.
pub fn is_bound(pvc: &PersistentVolumeClaim) -> bool {
    !volume_name(pvc).is_empty() && meta::annotation(&pvc.metadata, BIND_COMPLETED).is_some()
}

/// Returns whether the PVC has the condition [`FILE_SYSTEM_RESIZE_PENDING`].
pub fn is_node_resize_pending(pvc: &PersistentVolumeClaim) -> bool {
    pvc.status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
        .any(|c| c.type_ == FILE_SYSTEM_RESIZE_PENDING && c.status == "True")
}

/// Returns the PVC status patch that records a finished expansion.
pub fn resize_finished_status(capacity: &Value) -> Value {
    json!({ "capacity": capacity, "conditions": null, "allocatedResourceStatuses": null })
}

/// Returns whether the node satisfies the PV's node affinity.
pub fn is_accessible_from(node: &Node, pv: &PersistentVolume) -> bool {
    let affinity = pv
        .spec
        .as_ref()
        .and_then(|s| s.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|required| selector::matches_node_selector(required, node))
}

/// Returns a merge patch that applies only if the object's UID and resource version are unchanged.
pub fn patch_if_unchanged(
    kind: Kind,
    object: &ObjectMeta,
    mut patch: Value,
    preconditions: Vec<Precondition>,
) -> Action {
    patch["metadata"]["uid"] = json!(object.uid);
    patch["metadata"]["resourceVersion"] = json!(object.resource_version);
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch,
        subresource: "",
        preconditions,
    }
}

/// Returns a status patch that applies to the object with this UID at any resource version.
pub fn patch_status(
    kind: Kind,
    object: &ObjectMeta,
    status: Value,
    preconditions: Vec<Precondition>,
) -> Action {
    let patch = json!({ "metadata": { "uid": object.uid }, "status": status });
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch,
        subresource: "status",
        preconditions,
    }
}

/// Returns the patch that sets the PV's phase, or `None` if the PV is already in that phase.
pub fn set_pv_phase(
    pv: &PersistentVolume,
    phase: &str,
    message: Option<&str>,
    now: WallMs,
    preconditions: Vec<Precondition>,
) -> Option<Action> {
    if pv.status.as_ref().and_then(|s| s.phase.as_deref()) == Some(phase) {
        return None;
    }
    let new_status = json!({
        "phase": phase,
        "message": message,
        "lastPhaseTransitionTime": meta::rfc3339(now),
    });
    Some(patch_status(
        Kind::PersistentVolume,
        &pv.metadata,
        new_status,
        preconditions,
    ))
}
