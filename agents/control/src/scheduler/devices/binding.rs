//! Binding conditions: some devices must be attached or prepared after their allocation. The pod
//! is bound once the driver has reported that in the claim's `status.devices`.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::resource::v1::{
    AllocationResult, DeviceRequestAllocationResult, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kontiki_base::env::WallMs;

use crate::dra::claims::{allocated_devices, allocation};
use crate::meta;

/// The default of kube-scheduler's `bindingTimeout`.
const TIMEOUT_MINUTES: i64 = 10;

/// Why a claim must be allocated again.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum BindingError {
    #[error("device {device} has the failure condition {condition}: {message}")]
    Failed {
        device: String,
        condition: String,
        message: String,
    },
    #[error("its devices have not met their binding conditions in {TIMEOUT_MINUTES} minutes")]
    TimedOut,
}

fn true_condition<'a>(
    claim: &'a ResourceClaim,
    result: &DeviceRequestAllocationResult,
    name: &str,
) -> Option<&'a Condition> {
    let mut statuses = claim.status.as_ref()?.devices.iter().flatten();
    let status = statuses.find(|status| {
        status.driver == result.driver
            && status.pool == result.pool
            && status.device == result.device
            && status.share_id == result.share_id
    })?;
    let mut conditions = status.conditions.iter().flatten();
    conditions.find(|condition| condition.type_ == name && condition.status == "True")
}

/// Returns whether a device of the claim's actual or assumed allocation lacks a binding condition.
pub(super) fn is_pending(claim: &ResourceClaim, allocation: Option<&AllocationResult>) -> bool {
    let results = allocation.and_then(|allocation| allocation.devices.as_ref()?.results.as_ref());
    results.into_iter().flatten().any(|result| {
        let mut required = result.binding_conditions.iter().flatten();
        required.any(|name| true_condition(claim, result, name).is_none())
    })
}

pub(super) fn reported_failure(claim: &ResourceClaim) -> Option<BindingError> {
    allocated_devices(claim).iter().find_map(|result| {
        let mut names = result.binding_failure_conditions.iter().flatten();
        let condition = names.find_map(|name| true_condition(claim, result, name))?;
        Some(BindingError::Failed {
            device: result.device.clone(),
            condition: condition.type_.clone(),
            message: condition.message.clone(),
        })
    })
}

/// Returns why the pod must stop waiting for the claim's devices. If the allocation has no
/// timestamp, the timeout counts from the creation of the pod.
pub(super) fn error(claim: &ResourceClaim, pod: &Pod, now: WallMs) -> Option<BindingError> {
    reported_failure(claim).or_else(|| {
        let allocated_at = allocation(claim)?.allocation_timestamp.as_ref();
        let since = allocated_at.or(pod.metadata.creation_timestamp.as_ref())?;
        let is_late = now.0 - meta::millis(since) >= TIMEOUT_MINUTES * 60_000;
        (is_late && is_pending(claim, allocation(claim))).then_some(BindingError::TimedOut)
    })
}
