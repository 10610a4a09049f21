//! Statuses of the `apps` kinds, ReplicationControllers, HorizontalPodAutoscalers and PodDisruptionBudgets.

use serde_json::Value;

use super::{count, non_negative};
use crate::field::Errors;
use crate::validate::part::Part;

/// A ReplicaSet or a ReplicationController.
pub fn replica_set(new: &Value, _old: &Value, e: &mut Errors) {
    replicas(&Part::of(new, "status"), &["fullyLabeledReplicas"], e);
}

/// A Deployment.
pub fn deployment(new: &Value, old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    replicas(&status, &["updatedReplicas"], e);
    non_negative(&status, &["unavailableReplicas"], e);
    collision_count(&status, old, e);
}

/// A StatefulSet.
pub fn stateful_set(new: &Value, old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    replicas(&status, &["currentReplicas", "updatedReplicas"], e);
    collision_count(&status, old, e);
}

/// A DaemonSet.
pub fn daemon_set(new: &Value, old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    non_negative(&status, &["currentNumberScheduled", "desiredNumberScheduled", "updatedNumberScheduled", "observedGeneration"], e);
    non_negative(&status, &["numberMisscheduled", "numberReady", "numberAvailable", "numberUnavailable"], e);
    collision_count(&status, old, e);
}

/// A HorizontalPodAutoscaler.
pub fn autoscaler(new: &Value, _old: &Value, e: &mut Errors) {
    non_negative(&Part::of(new, "status"), &["currentReplicas", "desiredReplicas"], e);
}

/// A PodDisruptionBudget.
pub fn disruption_budget(new: &Value, _old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    super::cluster::standard_conditions(&status.get("conditions"), e);
    non_negative(&status, &["disruptionsAllowed", "currentHealthy", "desiredHealthy", "expectedPods"], e);
}

/// Checks the counters that all replicated kinds have. `subsets` are the kind's other counters that cannot exceed `replicas`.
fn replicas(status: &Part<'_>, subsets: &[&str], e: &mut Errors) {
    non_negative(status, &["replicas", "terminatingReplicas", "observedGeneration"], e);
    for field in subsets.iter().chain(&["readyReplicas", "availableReplicas"]) {
        non_negative(status, &[field], e);
        if count(status, field) > count(status, "replicas") {
            e.invalid(&status.path.child(field), count(status, field), "cannot be greater than status.replicas");
        }
    }
    let available = count(status, "availableReplicas");
    if available > count(status, "readyReplicas") {
        e.invalid(&status.path.child("availableReplicas"), available, "cannot be greater than readyReplicas");
    }
}

/// The collision count is part of the template hash: lowering it would make the controller create a name that has collided before.
fn collision_count(status: &Part<'_>, old: &Value, e: &mut Errors) {
    non_negative(status, &["collisionCount"], e);
    let collisions = count(status, "collisionCount");
    if collisions < count(&Part::of(old, "status"), "collisionCount") {
        e.invalid(&status.path.child("collisionCount"), collisions, "cannot be decremented");
    }
}
