//! The control plane's side of [fenced failover](crate::failover): revokes the lease of a pod on a
//! silent or deleted node, waits until the node must have stopped the pod, and force-deletes it if
//! the node can be [kept from writing to its volumes](fencing).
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
use crate::controllers::storage::fencing::{self, Unfenced};
use crate::failover::{self, FAILED_OVER, FINALIZER, FailoverLease};
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::{finalizers, meta};

/// `min_interval` limits the write rate when a suspected node keeps taking its lease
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
                    || finalizers::contains(&pod.metadata, FINALIZER)
                    || (failover::requested_duration(pod).is_err()
                        && pair.changed(failover::requested_duration))
            };
            pair.new
                .iter()
                .filter(|pod| is_relevant(pod))
                .for_each(|pod| enqueue.object(&pod.metadata));
        }
        Delta::Node(pair) if pair.changed(Reachability::of_node) => {
            if let Some(node) = &pair.new {
                enqueue_leased_pods(state, meta::name(&node.metadata), enqueue);
            }
        }
        Delta::Tick { missing_nodes } => {
            for node in missing_nodes {
                enqueue_leased_pods(state, node, enqueue);
            }
            let revoked = state.revocations.pods();
            revoked.for_each(|pod| enqueue.key(pod.clone()));
        }
        _ => {}
    }
}

fn enqueue_leased_pods(state: &ClusterState, node: &str, enqueue: &mut Enqueue<'_>) {
    let pods = state.pods_on_node(node);
    pods.filter(|pod| FailoverLease::from_pod(pod).is_some())
        .for_each(|pod| enqueue.object(&pod.metadata));
}

/// Returns whether a person has given their word that the pod's node is off. Any deletion of a pod
/// without a grace period looks like a forced one, and proves nothing.
fn is_force_deleted(pod: &Pod) -> bool {
    let spec = pod.spec.as_ref();
    pod.metadata.deletion_grace_period_seconds == Some(0)
        && spec.and_then(|spec| spec.termination_grace_period_seconds) != Some(0)
}

/// Returns why the pod stays on its node even after its lease has expired.
pub(super) fn blocker(pod: &Pod, state: &ClusterState) -> Option<Unfenced> {
    fencing::check_pod(pod, state)
        .err()
        .filter(|_| !is_force_deleted(pod))
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pods
        .matching(|pod| pod.has_finalizer_or_extra_condition)
        .filter(|pod| {
            FailoverLease::from_pod(pod).is_some() || finalizers::contains(&pod.metadata, FINALIZER)
        })
        .for_each(|pod| enqueue.object(&pod.metadata));
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pod) = input.state.pods.get(input.key) else {
        return plan;
    };
    let lease = FailoverLease::from_pod(pod);
    let may_run = lease.is_some() && !meta::is_terminal(pod);
    let has_finalizer = finalizers::contains(&pod.metadata, FINALIZER);
    if has_finalizer && !may_run {
        plan.push(finalizers::remove(
            Kind::Pod,
            &pod.metadata,
            FINALIZER,
            Vec::new(),
        ));
        return plan;
    }
    let is_failing_over = match Reachability::of_pod(pod, input.state) {
        Reachability::Reachable => false,
        Reachability::Silent => is_force_deleted(pod),
        Reachability::FailingOver => true,
    };
    // Admission may refuse this patch, which must not keep the pod from failing over.
    if !has_finalizer && may_run && !is_failing_over && !meta::is_deleting(&pod.metadata) {
        plan.push(finalizers::add(Kind::Pod, &pod.metadata, FINALIZER));
        if let Some(cause) = blocker(pod, input.state) {
            let message = format!("The pod will not fail over by itself: {cause}");
            plan.push(warning_event(pod, "VolumeNotFenced", message));
        }
        return plan;
    }
    let Some(lease) = lease else {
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
    if !is_failing_over || (meta::is_terminal(pod) && !meta::is_deleting(&pod.metadata)) {
        return plan;
    }
    let node = meta::node_name(pod);
    let blocker = blocker(pod, input.state);
    if lease.held {
        plan.push(status_patch(
            pod,
            json!({
                "conditions": FailoverLease { held: false, ..lease }.pod_conditions(pod, input.now),
            }),
        ));
        let outlook = match blocker {
            Some(cause) => format!("The pod waits for the node, because {cause}"),
            None => format!(
                "Unless the node comes back, the pod will be deleted in {} s",
                lease.fencing_delay().as_secs()
            ),
        };
        let message =
            format!("Node {node} is silent and the pod's failover lease is revoked. {outlook}");
        plan.push(warning_event(pod, "LeaseRevoked", message));
    // Mutant M40: fails the pod over before its lease has expired.
    } else if blocker.is_none()
        && mutant!(
            "M40",
            input.state.revocations.age(input.key) >= lease.fencing_delay(),
            true
        )
    {
        let message = format!(
            "Node {node} is silent and the pod's failover lease of {} s has expired",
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
