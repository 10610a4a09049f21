//! The writes that reserve, release and delete ResourceClaims.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    AllocationResult, ResourceClaim, ResourceClaimConsumerReference as Consumer,
};
use serde_json::{Value, json};

pub use crate::dra::claims::{
    allocation, claim_key, claim_keys, consumers, is_needed, is_reserved_for, needed_claims,
    pod_claims,
};
use crate::kind::Kind;
use crate::plan::{Action, PatchType, Precondition};
use crate::{finalizers, meta};

/// The finalizer that protects a claim while it is allocated.
pub const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// On a claim generated from a template: the name of the entry in the pod's `spec.resourceClaims`.
pub const POD_CLAIM_NAME_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// Maximum number of pods that can share a claim (`status.reservedFor`).
pub const MAX_CONSUMERS: usize = 256;

/// Returns whether no container of the pod is running or will ever run.
pub fn is_pod_done(pod: &Pod) -> bool {
    meta::is_terminal(pod) || meta::is_deleting(&pod.metadata) && meta::node_name(pod).is_empty()
}

fn patch_claim_status(
    claim: &ResourceClaim,
    mut patch: Value,
    preconditions: Vec<Precondition>,
) -> Action {
    for (field, value) in meta::optimistic_lock(&claim.metadata)
        .as_object()
        .into_iter()
        .flatten()
    {
        patch["metadata"][field] = value.clone();
    }
    Action::Patch {
        kind: Kind::ResourceClaim,
        key: meta::key(&claim.metadata),
        patch_type: PatchType::Merge,
        patch,
        subresource: "status",
        preconditions,
    }
}

/// Adds the pod to `status.reservedFor`. For an unallocated claim, the same write sets `devices` as
/// the allocation and adds the finalizer.
pub fn reserve(claim: &ResourceClaim, pod: &Pod, devices: Option<&AllocationResult>) -> Action {
    let consumer = Consumer {
        api_group: None,
        resource: "pods".into(),
        name: meta::name(&pod.metadata).into(),
        uid: meta::uid(&pod.metadata).0,
    };
    let mut patch = json!({"status": {"reservedFor": ([consumers(claim), &[consumer]].concat())}});
    if let Some(devices) = devices {
        patch["status"]["allocation"] = meta::to_json(devices);
        let other_finalizers = claim
            .metadata
            .finalizers
            .iter()
            .flatten()
            .map(String::as_str)
            .filter(|name| *name != FINALIZER);
        patch["metadata"]["finalizers"] = other_finalizers.chain([FINALIZER]).collect();
    }
    patch_claim_status(claim, patch, Vec::new())
}

/// Sets `status.reservedFor` to `remaining`. If no consumer remains and a scheduler allocated the
/// claim (it has the finalizer), also deallocates it.
pub fn retain_consumers(
    claim: &ResourceClaim,
    remaining: &[&Consumer],
    preconditions: Vec<Precondition>,
) -> Action {
    let status = match remaining {
        [] if finalizers::contains(&claim.metadata, FINALIZER) => {
            json!({"reservedFor": null, "allocation": null, "devices": null})
        }
        [] => json!({"reservedFor": null}),
        _ => json!({"reservedFor": remaining}),
    };
    patch_claim_status(claim, json!({"status": status}), preconditions)
}

/// Removes the allocation of a claim that has no consumers.
pub fn deallocate(claim: &ResourceClaim) -> Action {
    let patch = json!({"status": {"allocation": null, "devices": null}});
    patch_claim_status(claim, patch, Vec::new())
}

/// Deletes a claim, provided that it has not changed since it was read.
pub fn delete(claim: &ResourceClaim) -> Action {
    Action::Delete {
        kind: Kind::ResourceClaim,
        key: meta::key(&claim.metadata),
        uid: meta::uid(&claim.metadata),
        expected_revision: Some(meta::revision(&claim.metadata)),
        grace_period_seconds: None,
        propagation: None,
        preconditions: Vec::new(),
    }
}
