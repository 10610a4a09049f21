//! The references between pods and ResourceClaims: claim names, allocation and reservation.

use k8s_openapi::api::core::v1::{Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim,
    ResourceClaimConsumerReference as Consumer,
};
use kontiki_base::object::ObjectKey;

use super::extended_resources;
use crate::meta;

/// Returns the pod's `spec.resourceClaims`.
pub fn pod_claims(pod: &Pod) -> &[PodResourceClaim] {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.resource_claims.as_deref())
        .unwrap_or_default()
}

/// Returns false if the pod's status says that no ResourceClaim is generated for this template.
pub fn is_needed(pod: &Pod, pod_claim: &PodResourceClaim) -> bool {
    let mut statuses = pod
        .status
        .iter()
        .flat_map(|s| s.resource_claim_statuses.iter().flatten());
    pod_claim.resource_claim_name.is_some()
        || !statuses.any(|s| s.name == pod_claim.name && s.resource_claim_name.is_none())
}

/// Returns the entries of the pod's `spec.resourceClaims` that need a ResourceClaim.
pub fn needed_claims(pod: &Pod) -> impl Iterator<Item = &PodResourceClaim> {
    pod_claims(pod).iter().filter(|claim| is_needed(pod, claim))
}

/// Returns the key of the ResourceClaim that `pod_claim` refers to, or `None` if it has not been
/// created from its template yet.
pub fn claim_key(pod: &Pod, pod_claim: &PodResourceClaim) -> Option<ObjectKey> {
    let generated = || {
        pod.status
            .as_ref()?
            .resource_claim_statuses
            .as_ref()?
            .iter()
            .find(|generated| generated.name == pod_claim.name)?
            .resource_claim_name
            .as_ref()
    };
    Some(ObjectKey::new(
        meta::namespace(&pod.metadata),
        pod_claim.resource_claim_name.as_ref().or_else(generated)?,
    ))
}

/// Returns the keys of all the pod's claims whose names are known, including the one for its
/// extended resources.
pub fn claim_keys(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    let extended = extended_resources::claim_status(pod)
        .map(|status| ObjectKey::new(meta::namespace(&pod.metadata), &status.resource_claim_name));
    pod_claims(pod)
        .iter()
        .filter_map(|pod_claim| claim_key(pod, pod_claim))
        .chain(extended)
}

/// Returns the claim's `status.allocation`.
pub fn allocation(claim: &ResourceClaim) -> Option<&AllocationResult> {
    claim.status.as_ref()?.allocation.as_ref()
}

/// Returns the claim's `status.reservedFor`.
pub fn consumers(claim: &ResourceClaim) -> &[Consumer] {
    claim
        .status
        .as_ref()
        .and_then(|status| status.reserved_for.as_deref())
        .unwrap_or_default()
}

/// Returns whether the pod is one of the claim's consumers.
pub fn is_reserved_for(claim: &ResourceClaim, pod: &Pod) -> bool {
    consumers(claim)
        .iter()
        .any(|consumer| Some(&consumer.uid) == pod.metadata.uid.as_ref())
}

/// Returns the devices in the claim's allocation.
pub fn allocated_devices(claim: &ResourceClaim) -> &[DeviceRequestAllocationResult] {
    allocation(claim)
        .and_then(|allocation| allocation.devices.as_ref()?.results.as_deref())
        .unwrap_or_default()
}
