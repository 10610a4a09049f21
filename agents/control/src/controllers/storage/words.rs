//! What claims, volumes and classes say of themselves, and how that is written, in Kubernetes' own words.

use k8s_openapi::api::core::v1::{CSIPersistentVolumeSource, ObjectReference, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Guard, PatchType, Regarding};
use crate::quantity;
use crate::world::World;

/// Annotation of a claim: both sides have been told that they belong together.
pub const BIND_COMPLETED: &str = "pv.kubernetes.io/bind-completed";
/// Annotation of claims and volumes: a controller has chosen the other side, not a user.
pub const BOUND_BY_CONTROLLER: &str = "pv.kubernetes.io/bound-by-controller";
/// Annotation of a volume: who has made it.
pub const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Annotation of a claim: the node of the first pod that uses it.
pub const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
/// Annotations of a claim: who is to make its volume. Drivers look at the one or the other.
pub const STORAGE_PROVISIONER: [&str; 2] = ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];
/// Annotation of a class: claims that name none get it.
const DEFAULT_CLASS: &str = "storageclass.kubernetes.io/is-default-class";
/// What named the class before there was a field for it.
const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// The class of a claim; empty for none.
pub fn class_of(claim: &PersistentVolumeClaim) -> &str {
    let field = claim.spec.as_ref().and_then(|s| s.storage_class_name.as_deref());
    meta::annotation(&claim.metadata, OLD_CLASS).or(field).unwrap_or_default()
}

/// The class of a volume; empty for none.
pub fn class_of_volume(volume: &PersistentVolume) -> &str {
    let field = volume.spec.as_ref().and_then(|s| s.storage_class_name.as_deref());
    meta::annotation(&volume.metadata, OLD_CLASS).or(field).unwrap_or_default()
}

/// The class that claims get that name none: the newest.
pub fn default_class(world: &World) -> Option<&str> {
    let is_default = |class: &&std::sync::Arc<StorageClass>| meta::annotation(&class.metadata, DEFAULT_CLASS) == Some("true");
    let newest =
        world.storage_classes.all().filter(is_default).max_by_key(|class| class.metadata.creation_timestamp.as_ref().map(meta::millis));
    newest.map(|class| meta::name(&class.metadata))
}

/// Whether claims of the class wait for a pod that uses them.
pub fn waits_for_consumer(class: &StorageClass) -> bool {
    class.volume_binding_mode.as_deref() == Some("WaitForFirstConsumer")
}

/// How many bytes a claim asks for.
pub fn asked(claim: &PersistentVolumeClaim) -> i64 {
    let requests = claim.spec.as_ref().and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    requests.and_then(|q| quantity::units(&q.0)).unwrap_or(0)
}

/// How many bytes a volume has.
pub fn size(volume: &PersistentVolume) -> i64 {
    let capacity = volume.spec.as_ref().and_then(|s| s.capacity.as_ref()?.get("storage"));
    capacity.and_then(|q| quantity::units(&q.0)).unwrap_or(0)
}

/// What a volume is to its driver, if it has one.
pub fn csi(volume: &PersistentVolume) -> Option<&CSIPersistentVolumeSource> {
    volume.spec.as_ref()?.csi.as_ref()
}

/// Whether a volume is a device, and no file system.
pub fn is_block(volume: &PersistentVolume) -> bool {
    volume.spec.as_ref().is_some_and(|s| s.volume_mode.as_deref() == Some("Block"))
}

/// The volume that a claim names; empty for none.
pub fn volume_name(claim: &PersistentVolumeClaim) -> &str {
    claim.spec.as_ref().and_then(|s| s.volume_name.as_deref()).unwrap_or_default()
}

/// The claim that a volume names.
pub fn reference(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref()
}

/// The name of a claim in a volume's reference.
pub fn claim_key(reference: &ObjectReference) -> ObjectKey {
    ObjectKey::new(reference.namespace.clone().unwrap_or_default(), reference.name.clone().unwrap_or_default())
}

/// Whether a volume is meant for this claim and no other.
pub fn is_for(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    reference(volume).is_some_and(|reference| {
        let uid = reference.uid.as_deref().unwrap_or_default();
        claim_key(reference) == meta::key(&claim.metadata) && (uid.is_empty() || Some(uid) == claim.metadata.uid.as_deref())
    })
}

/// Whether claim and volume have found each other.
pub fn is_bound(claim: &PersistentVolumeClaim) -> bool {
    !volume_name(claim).is_empty() && meta::annotation(&claim.metadata, BIND_COMPLETED).is_some()
}

/// Tells of a claim or a volume.
pub fn tell(kind: Kind, about: &ObjectMeta, event_type: EventType, reason: &'static str, message: impl Into<String>) -> Action {
    let regarding = Regarding { kind, key: meta::key(about), uid: meta::uid(about) };
    Action::Event { regarding, event_type, reason, message: message.into() }
}

/// Changes an object that nobody else has changed since.
pub fn change(kind: Kind, object: &ObjectMeta, mut patch: Value, guards: Vec<Guard>) -> Action {
    patch["metadata"]["uid"] = json!(object.uid);
    patch["metadata"]["resourceVersion"] = json!(object.resource_version);
    Action::Patch { kind, key: meta::key(object), patch_type: PatchType::Merge, patch, subresource: "", guards }
}

/// Writes the status of an object, whichever version of it is there by now.
pub fn status(kind: Kind, object: &ObjectMeta, status: Value, guards: Vec<Guard>) -> Action {
    let patch = json!({ "metadata": { "uid": object.uid }, "status": status });
    Action::Patch { kind, key: meta::key(object), patch_type: PatchType::Merge, patch, subresource: "status", guards }
}

/// The phase of a volume, unless it says so already.
pub fn phase(volume: &PersistentVolume, phase: &str, why: Option<&str>, now: WallMs, guards: Vec<Guard>) -> Option<Action> {
    if volume.status.as_ref().and_then(|s| s.phase.as_deref()) == Some(phase) {
        return None;
    }
    let new = json!({ "phase": phase, "message": why, "lastPhaseTransitionTime": meta::rfc3339(now) });
    Some(status(Kind::PersistentVolume, &volume.metadata, new, guards))
}
