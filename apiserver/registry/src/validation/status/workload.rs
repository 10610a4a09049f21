//! Status validation for the `apps` kinds, ReplicationControllers, HorizontalPodAutoscalers and
//! PodDisruptionBudgets.

use kontiki_tree::Value;

use super::{counter_value, validate_non_negative};
use crate::field::Errors;
use crate::validation::field_value::FieldValue;

/// Validates the status of a ReplicaSet or a ReplicationController.
pub fn validate_replica_set_status(new: &Value, _old: &Value, errors: &mut Errors) {
    validate_replica_counters(
        &FieldValue::from_field(new, "status"),
        &["fullyLabeledReplicas"],
        errors,
    );
}

pub fn validate_deployment_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    validate_replica_counters(&status, &["updatedReplicas"], errors);
    validate_non_negative(&status, &["unavailableReplicas"], errors);
    validate_collision_count(&status, old, errors);
}

pub fn validate_stateful_set_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    validate_replica_counters(&status, &["currentReplicas", "updatedReplicas"], errors);
    validate_collision_count(&status, old, errors);
}

pub fn validate_daemon_set_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    validate_non_negative(
        &status,
        &[
            "currentNumberScheduled",
            "desiredNumberScheduled",
            "updatedNumberScheduled",
            "observedGeneration",
        ],
        errors,
    );
    validate_non_negative(
        &status,
        &[
            "numberMisscheduled",
            "numberReady",
            "numberAvailable",
            "numberUnavailable",
        ],
        errors,
    );
    validate_collision_count(&status, old, errors);
}

pub fn validate_hpa_status(new: &Value, _old: &Value, errors: &mut Errors) {
    validate_non_negative(
        &FieldValue::from_field(new, "status"),
        &["currentReplicas", "desiredReplicas"],
        errors,
    );
}

pub fn validate_pdb_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    super::cluster::validate_conditions(&status.get("conditions"), errors);
    validate_non_negative(
        &status,
        &[
            "disruptionsAllowed",
            "currentHealthy",
            "desiredHealthy",
            "expectedPods",
        ],
        errors,
    );
}

/// Checks the counters that all replicated kinds have. `subsets` are the kind's other counters that
/// cannot exceed `replicas`.
fn validate_replica_counters(status: &FieldValue<'_>, subsets: &[&str], errors: &mut Errors) {
    validate_non_negative(
        status,
        &["replicas", "terminatingReplicas", "observedGeneration"],
        errors,
    );
    for field in subsets
        .iter()
        .chain(&["readyReplicas", "availableReplicas"])
    {
        validate_non_negative(status, &[field], errors);
        if counter_value(status, field) > counter_value(status, "replicas") {
            errors.invalid(
                &status.path.child(field),
                counter_value(status, field),
                "cannot be greater than status.replicas",
            );
        }
    }
    let available = counter_value(status, "availableReplicas");
    if available > counter_value(status, "readyReplicas") {
        errors.invalid(
            &status.path.child("availableReplicas"),
            available,
            "cannot be greater than readyReplicas",
        );
    }
}

/// The collision count is part of the template hash: lowering it would make the controller create a
/// name that has collided before.
fn validate_collision_count(status: &FieldValue<'_>, old: &Value, errors: &mut Errors) {
    validate_non_negative(status, &["collisionCount"], errors);
    let collisions = counter_value(status, "collisionCount");
    if collisions < counter_value(&FieldValue::from_field(old, "status"), "collisionCount") {
        errors.invalid(
            &status.path.child("collisionCount"),
            collisions,
            "cannot be decremented",
        );
    }
}
