//! What an autoscaler's status says of a decision.

use k8s_openapi::api::autoscaling::v2::{
    HorizontalPodAutoscaler, HorizontalPodAutoscalerCondition as Condition, HorizontalPodAutoscalerStatus as Status,
};
use kontiki_base::env::WallMs;

use super::behavior::Hold;
use super::decide::Decision;
use super::replicas::Fault;
use crate::meta;

/// Tells a workload that its autoscaler has put to sleep from one that a person has stopped.
const AT_ZERO: &str = "ScaledToZero";

/// Whether somebody else has set the workload to zero: then it stays there.
pub fn is_paused(status: &Status, current: i32) -> bool {
    current == 0 && !status.conditions.iter().flatten().any(|c| c.type_ == AT_ZERO && c.status == "True")
}

/// Whether more has changed than values and wording, which can wait.
pub fn is_urgent(old: &Status, new: &Status) -> bool {
    let gist = |s: &Status| {
        let conditions: Vec<bool> = s.conditions.iter().flatten().map(|c| c.status == "True").collect();
        (s.observed_generation, s.current_replicas.unwrap_or(0), s.desired_replicas, conditions)
    };
    gist(old) != gist(new)
}

/// The status after a decision. `unable`: why the scale could not be read or written.
pub fn status(hpa: &HorizontalPodAutoscaler, old: &Status, decision: &Decision, unable: Option<&Fault>, now: WallMs) -> Status {
    let mut conditions = old.conditions.clone().unwrap_or_default();
    let observed_generation = hpa.metadata.generation;
    let slept = conditions.iter().any(|c| c.type_ == AT_ZERO);
    let mut say = |type_: &str, is: bool, reason: &str, message: &str| set(&mut conditions, type_, is, (reason, message), now);
    if let Some(fault) = unable {
        say("AbleToScale", false, &fault.reason, &fault.message);
        return Status { conditions: Some(conditions), observed_generation, ..old.clone() };
    }
    let scales = decision.desired != decision.current;
    let stabilizes = |hold: &&Hold| matches!(hold, Hold::ScaleUpStabilized | Hold::ScaleDownStabilized);
    match decision.holds.iter().find(stabilizes) {
        _ if scales => say("AbleToScale", true, "SucceededRescale", &format!("the target is set to {} replicas", decision.desired)),
        Some(hold) => say("AbleToScale", true, &format!("{hold:?}"), hold.words()),
        None => say("AbleToScale", true, "ReadyForNewScale", "no change is due"),
    }
    match decision.fault().filter(|_| decision.wanted.is_none()) {
        Some(fault) => say("ScalingActive", false, &fault.reason, &fault.message),
        None => say("ScalingActive", true, "ValidMetricFound", &format!("the replicas follow from {}", decision.metric())),
    }
    match decision.holds.iter().find(|hold| !stabilizes(hold)) {
        Some(hold) => say("ScalingLimited", true, &format!("{hold:?}"), hold.words()),
        None => say("ScalingLimited", false, "DesiredWithinRange", "neither bounds nor policies are in the way"),
    }
    if scales && decision.desired == 0 {
        say(AT_ZERO, true, AT_ZERO, "no metric asks for a pod");
    } else if slept && decision.desired > 0 {
        say(AT_ZERO, false, "NotScaledToZero", "the target has replicas");
    }
    // One for each metric, also for one that fails: kubectl goes by their places.
    let metrics = decision.readings.iter().map(|reading| reading.as_ref().map(|r| r.status.clone()).unwrap_or_default());
    Status {
        conditions: Some(conditions),
        current_metrics: decision.readings.iter().any(Result::is_ok).then(|| metrics.collect()),
        current_replicas: Some(decision.current),
        desired_replicas: decision.desired,
        last_scale_time: if scales { Some(meta::time(now)) } else { old.last_scale_time.clone() },
        observed_generation,
    }
}

fn set(conditions: &mut Vec<Condition>, type_: &str, is: bool, (reason, message): (&str, &str), now: WallMs) {
    let at = conditions.iter().position(|c| c.type_ == type_).unwrap_or_else(|| {
        conditions.push(Condition { type_: type_.into(), ..Condition::default() });
        conditions.len() - 1
    });
    let (condition, status) = (&mut conditions[at], if is { "True" } else { "False" });
    if condition.status != status {
        (condition.status, condition.last_transition_time) = (status.into(), Some(meta::time(now)));
    }
    (condition.reason, condition.message) = (Some(reason.into()), Some(message.into()));
}
