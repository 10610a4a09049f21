//! Builds the status and conditions of an HPA from a decision.

use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition as Condition,
    HorizontalPodAutoscalerStatus as Status,
};
use kontiki_base::env::WallMs;

use super::behavior::ScaleConstraint;
use super::decide::Decision;
use super::replicas::Failure;
use crate::meta;
use crate::plural::counted;

/// The condition that distinguishes a workload scaled to zero by its HPA from one scaled to zero by
/// a user.
const SCALED_TO_ZERO: &str = "ScaledToZero";

/// Returns whether something other than the HPA scaled the workload to zero. The HPA then leaves it
/// at zero.
pub fn is_scaling_disabled(status: &Status, current: i32) -> bool {
    current == 0
        && !status
            .conditions
            .iter()
            .flatten()
            .any(|c| c.type_ == SCALED_TO_ZERO && c.status == "True")
}

/// Returns whether the status changed in more than metric values and messages, which can be written
/// later.
pub fn needs_immediate_write(old: &Status, new: &Status) -> bool {
    let summary = |s: &Status| {
        let conditions: Vec<bool> = s
            .conditions
            .iter()
            .flatten()
            .map(|c| c.status == "True")
            .collect();
        (
            s.observed_generation,
            s.current_replicas.unwrap_or(0),
            s.desired_replicas,
            conditions,
        )
    };
    summary(old) != summary(new)
}

/// Returns the status after a decision. `scale_failure` is why the scale subresource could not be
/// read or updated.
pub fn compute_status(
    hpa: &HorizontalPodAutoscaler,
    old: &Status,
    decision: &Decision,
    scale_failure: Option<&Failure>,
    now: WallMs,
) -> Status {
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let observed_generation = hpa.metadata.generation;
    let has_zero_condition = conditions.iter().any(|c| c.type_ == SCALED_TO_ZERO);
    let mut update = |type_: &str, is_true: bool, reason: &str, message: &str| {
        set_condition(&mut conditions, type_, is_true, (reason, message), now)
            .observed_generation = observed_generation;
    };
    if let Some(failure) = scale_failure {
        update("AbleToScale", false, &failure.reason, &failure.message);
        return Status {
            conditions: Some(conditions),
            observed_generation,
            ..old.clone()
        };
    }
    let is_rescale = decision.desired != decision.current;
    let is_stabilization = |constraint: &&ScaleConstraint| {
        matches!(
            constraint,
            ScaleConstraint::ScaleUpStabilized | ScaleConstraint::ScaleDownStabilized
        )
    };
    match decision.holds.iter().find(is_stabilization) {
        _ if is_rescale => update(
            "AbleToScale",
            true,
            "SucceededRescale",
            &format!(
                "the target was scaled to {}",
                counted(decision.desired, "replica")
            ),
        ),
        Some(constraint) => update(
            "AbleToScale",
            true,
            &format!("{constraint:?}"),
            constraint.message(),
        ),
        None if decision.wanted.is_none() => update(
            "AbleToScale",
            true,
            "SucceededGetScale",
            "the target's scale is readable",
        ),
        None => update(
            "AbleToScale",
            true,
            "ReadyForNewScale",
            "the replica count needs no change",
        ),
    }
    match decision
        .first_failure()
        .filter(|_| decision.wanted.is_none())
    {
        Some(failure) => update("ScalingActive", false, &failure.reason, &failure.message),
        None => update(
            "ScalingActive",
            true,
            "ValidMetricFound",
            &format!(
                "the replica count was calculated from {}",
                decision.deciding_metric()
            ),
        ),
    }
    match decision
        .holds
        .iter()
        .find(|constraint| !is_stabilization(constraint))
    {
        Some(constraint) => update(
            "ScalingLimited",
            true,
            &format!("{constraint:?}"),
            constraint.message(),
        ),
        None => update(
            "ScalingLimited",
            false,
            "DesiredWithinRange",
            "the desired replica count is within the replica bounds and scaling policies",
        ),
    }
    if is_rescale && decision.desired == 0 {
        update(
            SCALED_TO_ZERO,
            true,
            SCALED_TO_ZERO,
            "all metrics recommend zero replicas",
        );
    } else if has_zero_condition && decision.desired > 0 {
        update(
            SCALED_TO_ZERO,
            false,
            "NotScaledToZero",
            "the target has at least one replica",
        );
    }
    // Emit an entry for every metric, even a failing one, because kubectl matches them to the spec
    // by index.
    let metrics = decision.readings.iter().map(|reading| {
        reading
            .as_ref()
            .map(|r| r.status.clone())
            .unwrap_or_default()
    });
    Status {
        conditions: Some(conditions),
        current_metrics: decision
            .readings
            .iter()
            .any(Result::is_ok)
            .then(|| metrics.collect()),
        current_replicas: Some(decision.current),
        desired_replicas: decision.desired,
        last_scale_time: if is_rescale {
            Some(meta::time(now))
        } else {
            old.last_scale_time.clone()
        },
        observed_generation,
    }
}

fn set_condition<'a>(
    conditions: &'a mut Vec<Condition>,
    type_: &str,
    is_true: bool,
    (reason, message): (&str, &str),
    now: WallMs,
) -> &'a mut Condition {
    let index = conditions
        .iter()
        .position(|c| c.type_ == type_)
        .unwrap_or_else(|| {
            conditions.push(Condition {
                type_: type_.into(),
                ..Condition::default()
            });
            conditions.len() - 1
        });
    let condition = &mut conditions[index];
    let status = if is_true { "True" } else { "False" };
    if condition.status != status {
        (condition.status, condition.last_transition_time) = (status.into(), Some(meta::time(now)));
    }
    (condition.reason, condition.message) = (Some(reason.into()), Some(message.into()));
    condition
}
