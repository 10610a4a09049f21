//! The time of the change that an update of an EndpointSlice reflects. Service proxies measure
//! their network programming latency from it.
//!
//! Upstream's `TriggerTimeTracker` remembers what it has seen of each pod. Here the existing slices
//! hold that knowledge, so it survives a change of leader.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::env::WallMs;

use super::backends::address;
use crate::meta;

/// Returns the Service's creation time if it has no slices yet, and otherwise the earliest change
/// of a pod's readiness that the slices do not show. Other changes have no known time.
pub(super) fn last_change_trigger_time<'a>(
    service: &Service,
    pods: &[&Arc<Pod>],
    family: &str,
    slices: impl Iterator<Item = &'a EndpointSlice>,
) -> Option<WallMs> {
    let mut slices = slices.peekable();
    if slices.peek().is_none() {
        let created = service.metadata.creation_timestamp.as_ref()?;
        return Some(WallMs(meta::millis(created)));
    }
    let published: BTreeMap<&str, bool> = slices
        .flat_map(|slice| slice.endpoints.iter().flatten())
        .filter_map(|endpoint| {
            let uid = endpoint.target_ref.as_ref()?.uid.as_deref()?;
            Some((uid, endpoint.conditions.as_ref()?.serving?))
        })
        .collect();
    pods.iter()
        .filter(|pod| address(pod, family == "IPv6").is_some())
        .filter(|pod| {
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            published.get(uid) != Some(&meta::is_pod_ready(pod))
        })
        .filter_map(|pod| {
            meta::pod_condition(pod, "Ready")?
                .last_transition_time
                .as_ref()
        })
        .map(|time| WallMs(meta::millis(time)))
        .min()
}
