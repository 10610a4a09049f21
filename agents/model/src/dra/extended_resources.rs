//! Extended resources that are backed by DRA: a container requests the devices of a DeviceClass
//! under a resource name, and the scheduler generates one ResourceClaim for its pod.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    ContainerExtendedResourceRequest, Pod, PodExtendedResourceClaimStatus,
};
use k8s_openapi::api::resource::v1::{DeviceClass, ResourceClaim};
use kontiki_base::object::ObjectKey;
use kontiki_machinery::quota::IMPLICIT_RESOURCE_PREFIX;

use crate::meta;
use crate::store::Store;

/// Has the value `true` on the ResourceClaim that was generated for a pod's extended resources.
pub const CLAIM_ANNOTATION: &str = "resource.kubernetes.io/extended-resource-claim";

/// Returns the class's `spec.extendedResourceName`.
pub fn explicit_name(class: &DeviceClass) -> Option<&str> {
    class.spec.as_ref()?.extended_resource_name.as_deref()
}

/// Returns the DeviceClass that provides a resource. If several classes have that
/// `extendedResourceName`, the newest wins, and then the first by name.
pub fn class_for<'a>(
    classes: &'a Store<DeviceClass>,
    resource: &str,
) -> Option<&'a Arc<DeviceClass>> {
    if !resource.contains('/') {
        return None;
    }
    if let Some(name) = resource.strip_prefix(IMPLICIT_RESOURCE_PREFIX) {
        return classes.get(&ObjectKey::new("", name));
    }
    classes
        .all()
        .filter(|class| explicit_name(class) == Some(resource))
        .min_by_key(|class| Reverse(class.metadata.creation_timestamp.as_ref().map(meta::millis)))
}

/// Returns whether a claim is marked as generated for the extended resources of its owner.
pub fn is_generated(claim: &ResourceClaim) -> bool {
    meta::annotation(&claim.metadata, CLAIM_ANNOTATION) == Some("true")
}

/// Returns the claim for a pod's extended resources: the one that the pod's status names, or else
/// the oldest that was generated for the pod.
pub fn claim_of<'a>(claims: &'a Store<ResourceClaim>, pod: &Pod) -> Option<&'a Arc<ResourceClaim>> {
    let recorded = claim_status(pod).map(|status| status.resource_claim_name.as_str());
    claims
        .owned_by(&meta::uid(&pod.metadata))
        .filter(|claim| is_generated(claim) && claim.metadata.namespace == pod.metadata.namespace)
        .min_by_key(|claim| {
            let created = claim.metadata.creation_timestamp.as_ref().map(meta::millis);
            (recorded != Some(meta::name(&claim.metadata)), created)
        })
}

/// Returns the pod's `status.extendedResourceClaimStatus`.
pub fn claim_status(pod: &Pod) -> Option<&PodExtendedResourceClaimStatus> {
    pod.status.as_ref()?.extended_resource_claim_status.as_ref()
}

/// Returns which requests of the generated claim provide which resource to which container.
pub fn request_mappings(pod: &Pod) -> &[ContainerExtendedResourceRequest] {
    claim_status(pod).map_or(&[], |status| &status.request_mappings)
}
