//! Which pods the built-in scheduler is responsible for, and their priority.

use k8s_openapi::api::core::v1::Pod;

use crate::meta;

/// The scheduler's name in `spec.schedulerName`.
pub const SCHEDULER_NAME: &str = "default-scheduler";

/// Returns whether the pod is waiting to be scheduled by the built-in scheduler.
pub fn is_pending(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let is_ours = spec
        .scheduler_name
        .as_deref()
        .is_none_or(|name| name.is_empty() || name == SCHEDULER_NAME);
    let gated = spec
        .scheduling_gates
        .as_ref()
        .is_some_and(|g| !g.is_empty());
    is_ours && !gated && meta::node_name(pod).is_empty() && meta::is_active(pod)
}

/// Returns whether the pod's scheduler, built in or not, has found no node for it.
pub fn is_unschedulable(pod: &Pod) -> bool {
    meta::node_name(pod).is_empty()
        && meta::is_active(pod)
        && meta::pod_condition(pod, "PodScheduled")
            .is_some_and(|c| c.status == "False" && c.reason.as_deref() == Some("Unschedulable"))
}

/// Returns the pod's priority, which defaults to 0. Pods are scheduled by priority, then by how
/// long they have waited.
pub fn priority(pod: &Pod) -> i32 {
    pod.spec.as_ref().and_then(|s| s.priority).unwrap_or(0)
}
