//! The control plane's side of [fenced failover](crate::failover): revokes the lease of a pod on a
//! lost node, waits until the node must have stopped the pod, and force-deletes it.
//!
//! The pod's volumes are then detached and its controller replaces it, as after any deletion.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::mutant;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::pod_replacement::Reachability;
use crate::controllers::pods::{conditions_with, force_delete, status_patch};
use crate::failover::{self, FAILED_OVER, FailoverLease};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};

/// `min_interval` limits the write rate when a node that is considered lost keeps taking its lease
/// back.
pub const CONTROLLER: Controller = Controller {
    name: "failover-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(200),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Pod(pair) => {
            let is_relevant = |pod: &Pod| {
                FailoverLease::from_pod(pod).is_some()
                    || (failover::requested_duration(pod).is_err()
                        && pair.changed(failover::requested_duration))
            };
            pair.new
                .iter()
                .filter(|pod| is_relevant(pod))
                .for_each(|pod| enqueue.object(&pod.metadata));
        }
        Delta::Node(pair) if pair.changed(Reachability::of_node) => {
            let pods = pair
                .new
                .iter()
                .flat_map(|node| state.pods_on_node(meta::name(&node.metadata)));
            pods.filter(|pod| FailoverLease::from_pod(pod).is_some())
                .for_each(|pod| enqueue.object(&pod.metadata));
        }
        Delta::Tick { .. } => state
            .revocations
            .pods()
            .for_each(|pod| enqueue.key(pod.clone())),
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pods
        .matching(|pod| pod.has_finalizer_or_extra_condition)
        .filter(|pod| FailoverLease::from_pod(pod).is_some())
        .for_each(|pod| enqueue.object(&pod.metadata));
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pod) = input.state.pods.get(input.key) else {
        return plan;
    };
    let Some(lease) = FailoverLease::from_pod(pod) else {
        plan.actions.extend(
            failover::requested_duration(pod)
                .err()
                .map(|error| warning_event(pod, "InvalidFailover", error.to_string())),
        );
        return plan;
    };
    if failover::has_failed_over(pod) {
        if pod.metadata.deletion_grace_period_seconds != Some(0) {
            plan.push(force_delete(pod, Vec::new()));
        }
        return plan;
    }
    // A terminal pod is only a record, and stays until it is deleted.
    if Reachability::of_pod(pod, input.state) != Reachability::Lost
        || (meta::is_terminal(pod) && !meta::is_deleting(&pod.metadata))
    {
        return plan;
    }
    let node = meta::node_name(pod);
    if lease.held {
        plan.push(status_patch(
            pod,
            json!({
                "conditions": FailoverLease { held: false, ..lease }.pod_conditions(pod, input.now),
            }),
        ));
        let message = format!(
            "Node {node} is lost and the pod's failover lease is revoked. Unless the node comes \
             back, the pod will be deleted in {} s",
            lease.fencing_delay().as_secs()
        );
        plan.push(warning_event(pod, "LeaseRevoked", message));
    // Mutant M40: fails the pod over before its lease has expired.
    } else if mutant!(
        "M40",
        input.state.revocations.age(input.key) >= lease.fencing_delay(),
        true
    ) {
        let message = format!(
            "Node {node} is lost and the pod's failover lease of {} s has expired",
            lease.duration.as_secs()
        );
        let conditions = conditions_with(pod, "DisruptionTarget", FAILED_OVER, &message, input.now);
        let phase = if meta::is_terminal(pod) {
            meta::phase(pod)
        } else {
            "Failed"
        };
        plan.push(status_patch(
            pod,
            json!({ "phase": phase, "conditions": conditions }),
        ));
        plan.push(warning_event(pod, FAILED_OVER, message));
    }
    plan
}

fn warning_event(pod: &Pod, reason: &'static str, message: String) -> Action {
    Action::event(
        Kind::Pod,
        &pod.metadata,
        EventType::Warning,
        reason,
        message,
    )
}
