//! The pod garbage collector (Kubernetes `pkg/controller/podgc`).
//!
//! It force-deletes pods that no node will ever terminate: pods whose node no longer exists, and
//! terminating pods that are unscheduled or on an out-of-service node. It completes an interrupted
//! force deletion on an unreachable node. It also deletes the oldest terminal pods when their number
//! exceeds the threshold.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::pod_replacement::Reachability;
use crate::controllers::pods::{conditions_with, delete, force_delete, status_patch};
use crate::failover::FailoverLease;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, Plan, Precondition};
use crate::suspicion::is_suspected;
use crate::taint::is_out_of_service;

const MAX_PODS_PER_PLAN: usize = 200;

pub const CONTROLLER: Controller = Controller {
    name: "pod-garbage-collector-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Pod(OldNew { new: Some(pod), .. }) => {
            if needs_force_delete(state, pod) {
                enqueue.object(&pod.metadata);
            }
            if meta::is_terminal(pod)
                && state.pods.terminated_count() > state.settings.terminated_pod_gc_threshold
            {
                enqueue.singleton();
            }
        }
        Delta::Node(pair) => {
            let Some(node) = pair.latest() else { return };
            let added_or_deleted = pair.old.is_none() || pair.new.is_none();
            if added_or_deleted || pair.new.as_ref().is_some_and(|n| is_out_of_service(n)) {
                state
                    .pods_on_node(meta::name(&node.metadata))
                    .for_each(|pod| enqueue.object(&pod.metadata));
            } else if pair.changed(Reachability::of_node) {
                state
                    .pods_on_node(meta::name(&node.metadata))
                    .filter(|pod| is_removal_overdue(pod, node))
                    .for_each(|pod| enqueue.object(&pod.metadata));
            }
        }
        Delta::Tick { missing_nodes } => {
            missing_nodes
                .iter()
                .flat_map(|node| state.pods_on_node(node))
                .for_each(|pod| enqueue.object(&pod.metadata));
        }
        _ => {}
    }
}

/// Returns whether no node will ever terminate the pod.
fn needs_force_delete(state: &ClusterState, pod: &Pod) -> bool {
    let name = meta::node_name(pod);
    match state.node(name) {
        None => !name.is_empty() || meta::is_deleting(&pod.metadata),
        Some(node) => {
            (is_out_of_service(node) && meta::is_deleting(&pod.metadata))
                || is_removal_overdue(pod, node)
        }
    }
}

/// Returns whether the pod is force-deleted but still stored, and its node cannot remove it. The API
/// server marks and removes a pod in two writes, and can fail between them.
fn is_removal_overdue(pod: &Pod, node: &Node) -> bool {
    pod.metadata.deletion_grace_period_seconds == Some(0)
        && pod.metadata.finalizers.as_ref().is_none_or(Vec::is_empty)
        && Reachability::of_node(node) != Reachability::Reachable
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    enqueue.singleton();
    let orphaned = state
        .pods
        .nodes()
        .filter(|node| state.node(node).is_none())
        .flat_map(|node| state.pods_on_node(node));
    state
        .pods
        .matching(|pod| pod.deleting)
        .chain(orphaned)
        .for_each(|pod| enqueue.object(&pod.metadata));
}

/// Reconciles one pod or, for the empty key, the number of terminal pods.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    if input.key.name.is_empty() {
        gc_terminated(input, &mut plan);
        return plan;
    }
    let Some(pod) = input.state.pods.get(input.key) else {
        return plan;
    };
    let has_finalizers = pod.metadata.finalizers.iter().flatten().next().is_some();
    let is_force_deleted = pod.metadata.deletion_grace_period_seconds == Some(0);
    if has_finalizers && is_force_deleted && meta::is_terminal(pod) {
        return plan;
    }
    let node_name = meta::node_name(pod);
    if node_name.is_empty() {
        if meta::is_deleting(&pod.metadata) {
            // No node will set a terminal phase, and a Job waits for one before it removes its
            // finalizer.
            if !meta::is_terminal(pod) {
                plan.push(status_patch(
                    pod,
                    json!({ "phase": "Failed", "observedGeneration": pod.metadata.generation }),
                ));
            }
            plan.push(force_delete(pod, Vec::new()));
        }
        return plan;
    }
    match input.state.node(node_name) {
        None => gc_orphaned(pod, node_name, input, &mut plan),
        Some(node) if is_removal_overdue(pod, node) => plan.push(force_delete(pod, Vec::new())),
        Some(node) => {
            if is_out_of_service(node)
                && (!meta::is_node_ready(node) || is_suspected(node))
                && meta::is_deleting(&pod.metadata)
            {
                mark_failed(pod, "PodGC: node is out of service", input, &mut plan);
                plan.push(force_delete(pod, Vec::new()));
            }
        }
    }
    plan
}

/// Force-deletes a pod whose node has been missing for the quarantine period.
fn gc_orphaned(pod: &Pod, node_name: &str, input: &Input<'_>, plan: &mut Plan) {
    let Some(since) = input.state.missing_since(node_name) else {
        // The quarantine starts at the next tick.
        return plan.requeue_after(Duration::from_secs(1));
    };
    let quarantine =
        i64::try_from(input.state.settings.missing_node_quarantine.as_millis()).unwrap_or(i64::MAX);
    let remaining_ms = since.0.saturating_add(quarantine) - input.now.0;
    if remaining_ms > 0 {
        return plan.requeue_after(Duration::from_millis(
            u64::try_from(remaining_ms).unwrap_or(0),
        ));
    }
    let node_absent = Precondition::Absent {
        kind: Kind::Node,
        key: ObjectKey::new("", node_name),
        uid: Uid::default(),
    };
    // Mutant M123: deleting a Node cuts the leases of its pods short.
    let has_lease = kontiki_base::mutant!("M123", FailoverLease::from_pod(pod).is_some(), false);
    // The machine may still run the pod. Either its agent or the end of the lease terminates it.
    if has_lease && !meta::is_terminal(pod) {
        if !meta::is_deleting(&pod.metadata) {
            plan.push(delete(pod, None, vec![node_absent]));
        }
        return;
    }
    mark_failed(pod, "PodGC: node no longer exists", input, plan);
    if let Some(Action::Patch { preconditions, .. }) = plan.actions.last_mut() {
        preconditions.push(node_absent.clone());
    }
    plan.push(force_delete(pod, vec![node_absent]));
}

/// Marks a non-terminal pod as Failed, with a `DisruptionTarget` condition, before it is deleted.
fn mark_failed(pod: &Pod, message: &str, input: &Input<'_>, plan: &mut Plan) {
    if meta::is_terminal(pod) {
        return;
    }
    let conditions = conditions_with(
        pod,
        "DisruptionTarget",
        "DeletionByPodGC",
        message,
        input.now,
    );
    plan.push(status_patch(
        pod,
        json!({
            "phase": "Failed",
            "observedGeneration": pod.metadata.generation,
            "conditions": conditions,
        }),
    ));
}

/// Deletes the oldest terminal pods that exceed the threshold.
fn gc_terminated(input: &Input<'_>, plan: &mut Plan) {
    let pods = &input.state.pods;
    let threshold = input.state.settings.terminated_pod_gc_threshold;
    let excess = pods.terminated_count().saturating_sub(threshold);
    plan.independent = excess > 0;
    for pod in pods.terminated().take(excess.min(MAX_PODS_PER_PLAN)) {
        plan.push(force_delete(pod, Vec::new()));
    }
    if excess > MAX_PODS_PER_PLAN {
        plan.requeue_after(Duration::from_secs(1));
    }
}
