//! The `RestartAllContainers` restart rule: one container's exit restarts the whole pod in its
//! sandbox, from the first init container.
//!
//! The agent kills and removes all init and regular containers. The `AllContainersRestarting`
//! condition records that the restart has begun, so that a restarted agent completes it.

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;

use super::pod_state::{Op, PodState};
use super::restart_policy::{RESTART_ALL, RESTARTING_ALL_REASON, matching_action};
use super::step::{Decision, Step};
use super::termination::{StopCause, request_stop};
use super::{is_condition_true, is_deleted};
use crate::pod_spec::{containers, find_container, init_containers, is_sidecar};
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedState};

/// The pod condition that is true while containers are being removed for the restart.
pub const CONDITION: &str = "AllContainersRestarting";

/// The message of a container that was removed for the restart.
pub const REMOVED_MESSAGE: &str = "The container is removed because RestartAllContainers in place";

/// Returns whether any container of the pod has the rule.
pub fn has_rule(pod: &Pod) -> bool {
    let mut rules = init_containers(pod)
        .iter()
        .chain(containers(pod))
        .flat_map(|c| c.restart_policy_rules.iter().flatten());
    rules.any(|rule| rule.action == RESTART_ALL)
}

/// Returns the exited containers whose exit code matches the rule.
pub fn triggers<'a>(
    pod: &'a Pod,
    observed: &'a ObservedPod,
) -> impl Iterator<Item = &'a ObservedContainer> {
    init_containers(pod)
        .iter()
        .chain(containers(pod))
        .filter_map(|c| {
            let latest = observed
                .latest(&c.name)
                .filter(|s| s.exit_reason() != Some(RESTARTING_ALL_REASON))?;
            (matching_action(c, latest.exit_code()?) == Some(RESTART_ALL)).then_some(latest)
        })
}

fn is_requested(pod: &Pod, observed: &ObservedPod) -> bool {
    is_condition_true(pod, CONDITION) || triggers(pod, observed).next().is_some()
}

/// Returns the init and regular containers that still exist in the runtime.
fn remaining_containers<'a>(
    pod: &'a Pod,
    observed: &'a ObservedPod,
) -> impl Iterator<Item = &'a ObservedContainer> {
    observed
        .containers
        .iter()
        .filter(|c| !c.is_removed() && find_container(pod, &c.name).is_some())
}

/// Returns whether the pod is to restart and still has containers to remove.
pub fn is_pending(pod: &Pod, observed: &ObservedPod) -> bool {
    is_requested(pod, observed) && remaining_containers(pod, observed).next().is_some()
}

/// Returns whether the pod restarts even if it has otherwise finished. The exit of a sidecar is not
/// enough, because the agent itself stops the sidecars of a finished pod.
pub fn overrides_completion(pod: &Pod, observed: &ObservedPod) -> bool {
    let is_from_sidecar =
        |trigger: &ObservedContainer| find_container(pod, &trigger.name).is_some_and(is_sidecar);
    is_pending(pod, observed)
        && (is_condition_true(pod, CONDITION) || !triggers(pod, observed).all(is_from_sidecar))
}

/// Once all containers are removed, gives them the exit reason that restarts them regardless of
/// their restart policy.
pub fn mark_removed(pod: &Pod, observed: &mut ObservedPod) {
    if meta::is_terminal(pod)
        || is_deleted(pod)
        || !is_requested(pod, observed)
        || remaining_containers(pod, observed).next().is_some()
    {
        return;
    }
    for removed in observed
        .containers
        .iter_mut()
        .filter(|c| find_container(pod, &c.name).is_some())
    {
        removed.state = ObservedState::Exited {
            code: 137,
            reason: RESTARTING_ALL_REASON.to_owned(),
            message: REMOVED_MESSAGE.to_owned(),
            started_ms: 0,
            finished_ms: 0,
        };
    }
}

/// Kills the containers without a grace period, and removes them no earlier than `remove_at_ms`.
pub fn kill_and_remove(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    remove_at_ms: i64,
    now_ms: i64,
    decision: &mut Decision,
) {
    let cause = StopCause {
        message: "Stopping container for RestartAllContainers",
        restart: false,
    };
    for alive in remaining_containers(pod, observed).filter(|c| c.is_alive()) {
        request_stop(pod_state, decision, alive, 0, &cause, now_ms);
    }
    let is_busy = pod_state
        .in_flight
        .iter()
        .any(|op| matches!(op, Op::Start(_) | Op::Stop(_)));
    if is_busy || remaining_containers(pod, observed).any(ObservedContainer::is_alive) {
        return;
    }
    if remove_at_ms > now_ms {
        decision.recheck_at(remove_at_ms);
        return;
    }
    // Remove the triggers last: if the removal is interrupted, they still show that it must be
    // completed.
    let mut ids: Vec<String> = remaining_containers(pod, observed)
        .map(|c| c.id.clone())
        .collect();
    ids.sort_by_key(|id| triggers(pod, observed).any(|trigger| trigger.id == *id));
    decision.push_unless_in_flight(
        pod_state,
        Op::Prune,
        Step::Prune {
            containers: ids,
            sandboxes: Vec::new(),
        },
    );
}
