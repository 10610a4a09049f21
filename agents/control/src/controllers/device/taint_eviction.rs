//! The device taint eviction controller (Kubernetes `pkg/controller/devicetainteviction`): deletes
//! a pod when a device that it uses has a `NoExecute` taint that its claim no longer tolerates.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::pods::{conditions_with, status_patch};
use crate::dra::claims::{claim_keys, consumers, is_reserved_for};
use crate::dra::taints::EVICTION_REASON;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

pub const CONTROLLER: Controller = Controller {
    name: "device-taint-eviction-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

/// Precedes the pod's name in the key that reports a cancelled eviction. The state alone does not
/// show that an eviction was pending.
const CANCELLED_PREFIX: &str = "cancelled/";

/// Returns whether a pod may be running. Other pods are not evicted.
fn is_evictable(pod: &Pod) -> bool {
    meta::is_active(pod) && !meta::node_name(pod).is_empty()
}

/// Returns the pods that a taint on one of the claim's devices would evict.
pub(super) fn evictable_pods<'a>(state: &'a ClusterState, key: &ObjectKey) -> Vec<&'a Arc<Pod>> {
    let Some(claim) = state.resource_claims.get(key) else {
        return Vec::new();
    };
    consumers(claim)
        .iter()
        .filter_map(|consumer| {
            let pod_key = ObjectKey::new(&key.namespace, &consumer.name);
            state.pods.get(&pod_key)
        })
        .filter(|pod| is_evictable(pod) && is_reserved_for(claim, pod))
        .filter(|pod| claim_keys(pod).any(|used| used == *key))
        .collect()
}

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let taints = &state.device_taints;
    match delta {
        Delta::ClaimEviction {
            claim,
            is_cancelled,
            ..
        } => {
            let prefix = if *is_cancelled { CANCELLED_PREFIX } else { "" };
            for pod in evictable_pods(state, claim) {
                let name = format!("{prefix}{}", meta::name(&pod.metadata));
                enqueue.key(ObjectKey::new(&claim.namespace, name));
            }
        }
        Delta::ResourceClaim(OldNew {
            new: Some(claim), ..
        }) => {
            let key = meta::key(&claim.metadata);
            if taints.eviction_of_claim(&key).is_some() {
                enqueue_pods(state, &key, enqueue);
            }
        }
        Delta::Pod(OldNew { new: Some(pod), .. }) => {
            let mut evictions = taints.evictions_of(pod, &state.resource_claims);
            if evictions.next().is_some() && is_evictable(pod) {
                enqueue.object(&pod.metadata);
            }
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    for (claim, _) in state.device_taints.tainted_claims() {
        enqueue_pods(state, claim, enqueue);
    }
}

fn enqueue_pods(state: &ClusterState, claim: &ObjectKey, enqueue: &mut Enqueue<'_>) {
    for pod in evictable_pods(state, claim) {
        enqueue.object(&pod.metadata);
    }
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let cancelled_pod = input.key.name.strip_prefix(CANCELLED_PREFIX);
    let name = cancelled_pod.unwrap_or(&input.key.name);
    let key = ObjectKey::new(&input.key.namespace, name);
    let Some(pod) = state.pods.get(&key).filter(|pod| is_evictable(pod)) else {
        return plan;
    };
    let evict_at = state
        .device_taints
        .evictions_of(pod, &state.resource_claims)
        .map(|eviction| eviction.time(input.now))
        .min();
    match (evict_at, cancelled_pod) {
        (None, Some(_)) => plan.push(event(pod, "Cancelling deletion")),
        // Another claim of the pod is still tainted, which the pod's own key handles.
        (Some(_), Some(_)) | (None, None) => {}
        (Some(evict_at), None) if evict_at > input.now => {
            plan.requeue_after(Duration::from_millis(evict_at.0.abs_diff(input.now.0)));
        }
        (Some(_), None) => {
            let message = "Device Taint manager: deleting due to NoExecute taint";
            let conditions =
                conditions_with(pod, "DisruptionTarget", EVICTION_REASON, message, input.now);
            plan.push(status_patch(pod, json!({ "conditions": conditions })));
            plan.push(event(pod, "Marking for deletion"));
            plan.push(Action::Delete {
                kind: Kind::Pod,
                key,
                uid: meta::uid(&pod.metadata),
                expected_revision: None,
                grace_period_seconds: None,
                propagation: None,
                preconditions: Vec::new(),
            });
        }
    }
    plan
}

fn event(pod: &Pod, message: &str) -> Action {
    let reason = "DeviceTaintManagerEviction";
    Action::event(Kind::Pod, &pod.metadata, EventType::Normal, reason, message)
}
