//! Graceful termination of pods and containers, sandbox replacement, and garbage collection of dead
//! containers.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::pod_state::{Op, PodState};
use super::restart_policy::RestartPolicy;
use super::step::{Decision, Step};
use super::{grace_period_seconds, is_deleted};
use crate::pod_spec::ephemeral::ephemeral_containers;
use crate::pod_spec::{containers, find_container, init_containers, is_sidecar};
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedSandbox};

/// Number of dead containers kept per name, in addition to the newest container, for their logs and
/// for `lastState`.
const MAX_DEAD_CONTAINERS: usize = 1;

/// A container that is evicted, or stopped late in the grace period, still gets this long, unless
/// the pod's whole grace period is shorter.
const MIN_GRACE_PERIOD_SECONDS: i64 = 2;

/// The reason for stopping a container.
pub struct StopCause<'a> {
    /// The message of the `Killing` event.
    pub message: &'a str,
    /// Whether the container is restarted afterwards.
    pub restart: bool,
}

/// Requests that a container stop within `grace` seconds. Repeats an earlier request only if the
/// deadline has moved closer.
pub fn request_stop(
    pod_state: &PodState,
    decision: &mut Decision,
    observed: &ObservedContainer,
    grace: i64,
    cause: &StopCause<'_>,
    now_ms: i64,
) {
    let deadline = pod_state.stop_deadlines.get(&observed.id);
    // The remaining grace period is rounded to seconds, so ignore differences of less than a
    // second.
    let is_shortened = deadline.is_some_and(|until_ms| {
        now_ms.saturating_add(grace.saturating_add(1).saturating_mul(1_000)) <= *until_ms
    });
    if is_shortened
        || (deadline.is_none() && !pod_state.is_in_flight(&Op::Stop(observed.id.clone())))
    {
        let run_hook = !pod_state.pre_stop_started.contains(&observed.id);
        decision.steps.push(Step::StopContainer {
            id: observed.id.clone(),
            name: observed.name.clone(),
            grace,
            message: cause.message.to_owned(),
            restart: cause.restart,
            run_hook,
        });
    }
}

/// Returns the grace period in seconds that all containers of the pod share.
fn effective_grace_period(pod: &Pod, pod_state: &PodState) -> i64 {
    let limits = [
        pod_state
            .purge
            .map(|purge| purge.grace.max(MIN_GRACE_PERIOD_SECONDS)),
        pod_state.shutdown_grace,
    ];
    limits
        .into_iter()
        .flatten()
        .fold(grace_period_seconds(pod), i64::min)
}

/// Stops the regular containers first, then the sidecars in reverse order. All preStop hooks start
/// immediately. Once the grace period has expired, the order no longer applies.
fn stop_in_order(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    now_ms: i64,
    decision: &mut Decision,
) {
    let period = effective_grace_period(pod, pod_state);
    let started_ms = pod_state.terminating_since_ms.unwrap_or(now_ms);
    let deadline_ms = started_ms.saturating_add(period.saturating_mul(1_000));
    // Round up, so that the deadline is never earlier than the one already given.
    let grace = period
        .saturating_sub((now_ms - started_ms).max(0) / 1_000)
        .max(period.min(MIN_GRACE_PERIOD_SECONDS));
    let cause = StopCause {
        message: "Stopping container",
        restart: false,
    };
    let find_sidecar = |c: &ObservedContainer| {
        init_containers(pod)
            .iter()
            .enumerate()
            .find(|(_, i)| i.name == c.name && is_sidecar(i))
    };
    let rank = |c: &ObservedContainer| find_sidecar(c).map_or(usize::MAX, |(position, _)| position);
    let has_hook = |c: &Container| c.lifecycle.as_ref().is_some_and(|l| l.pre_stop.is_some());
    // Sidecars do not wait for a debug shell, which usually ignores the stop signal.
    let is_ephemeral = |name: &str| ephemeral_containers(pod).iter().any(|c| c.name == name);
    let awaited = observed.alive().filter(|c| !is_ephemeral(&c.name));
    let next_rank = awaited.map(rank).max();
    for container in observed.alive() {
        let hook = Op::PreStop(container.id.clone());
        if now_ms >= deadline_ms
            || (Some(rank(container)) >= next_rank && !pod_state.is_in_flight(&hook))
        {
            request_stop(pod_state, decision, container, grace, &cause, now_ms);
            continue;
        }
        decision.recheck_at(deadline_ms);
        if find_sidecar(container).is_some_and(|(_, c)| has_hook(c))
            && !pod_state.pre_stop_started.contains(&container.id)
        {
            decision.push_unless_in_flight(
                pod_state,
                hook,
                Step::PreStop {
                    id: container.id.clone(),
                    name: container.name.clone(),
                    grace,
                },
            );
        }
    }
}

/// Terminates a deleted or finished pod: stops its containers, then its sandbox. If the pod is
/// being deleted, then removes everything that is left.
pub fn terminate_pod(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    now_ms: i64,
    decision: &mut Decision,
) {
    stop_in_order(pod, observed, pod_state, now_ms, decision);
    // Do not wait for an image pull, which can take hours, or for the preStop hook of a
    // container that has exited. Termination depends on neither.
    let is_busy = pod_state
        .in_flight
        .iter()
        .any(|op| !matches!(op, Op::Pull(_) | Op::PreStop(_)));
    if observed.alive().next().is_some() || is_busy {
        return;
    }
    // A sandbox that died, for example in a host reboot, keeps its IP until it is stopped.
    // `Step::CleanUp` also stops it.
    let needs_stop = |s: &ObservedSandbox| {
        s.ready || !is_deleted(pod) && !pod_state.stopped_sandboxes.contains(&s.id)
    };
    for sandbox in observed.sandboxes.iter().filter(|s| needs_stop(s)) {
        decision.push_unless_in_flight(
            pod_state,
            Op::StopSandbox(sandbox.id.clone()),
            Step::StopSandbox {
                id: sandbox.id.clone(),
            },
        );
    }
    if pod_state.cleaned_up || observed.sandboxes.iter().any(needs_stop) {
        return;
    }
    if pod_state.has_prepared_claims(pod) {
        decision.push_unless_in_flight(pod_state, Op::CleanUp, Step::UnprepareClaims);
    } else if is_deleted(pod) || pod_state.purge.is_some() {
        decision.push_unless_in_flight(pod_state, Op::CleanUp, Step::CleanUp);
    } else if pod_state.holds_resources {
        decision.push_unless_in_flight(pod_state, Op::CleanUp, Step::ReleaseResources);
    }
}

/// Creates a sandbox when the pod has none that is usable. Containers in the old sandbox have lost
/// their network, so the whole pod restarts.
pub fn replace_sandbox(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    now_ms: i64,
    decision: &mut Decision,
) {
    let mut has_live_containers = false;
    for container in observed.alive() {
        has_live_containers = true;
        let cause = StopCause {
            message: "Stopping container because the pod sandbox is no longer running",
            // An exit code of 0 after the stop signal does not mean that the work is done.
            restart: find_container(pod, &container.name)
                .is_some_and(|c| RestartPolicy::of_container(pod, c) != RestartPolicy::Never),
        };
        request_stop(
            pod_state,
            decision,
            container,
            grace_period_seconds(pod),
            &cause,
            now_ms,
        );
    }
    if has_live_containers
        || pod_state
            .in_flight
            .iter()
            .any(|op| matches!(op, Op::Stop(_) | Op::Start(_) | Op::StopSandbox(_)))
    {
        return;
    }
    // Back off, because a network plugin that assigned no IP is likely to do so again.
    let retry_ms = pod_state
        .sandbox_backoff
        .ready_at(pod_state.sandbox_backoff.last_update_ms, 0);
    if observed.ready_sandbox().is_some() && retry_ms > now_ms {
        decision.recheck_at(retry_ms);
        prune_dead(pod, observed, pod_state, decision);
        return;
    }
    let attempt = observed.latest_sandbox().map_or(0, |s| s.attempt + 1);
    let dead = observed.sandboxes.iter().map(|s| s.id.clone()).collect();
    decision.push_unless_in_flight(
        pod_state,
        Op::Sandbox,
        Step::CreateSandbox {
            attempt,
            dead_sandboxes: dead,
        },
    );
}

/// Requests the removal of dead containers and sandboxes that are no longer needed.
pub fn prune_dead(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    decision: &mut Decision,
) {
    let mut prunable = Vec::new();
    for c in init_containers(pod).iter().chain(containers(pod)) {
        let dead = observed
            .containers
            .iter()
            .filter(|s| s.name == c.name)
            .skip(1)
            .filter(|s| !s.is_alive());
        prunable.extend(dead.skip(MAX_DEAD_CONTAINERS).map(|s| s.id.clone()));
    }
    let has_kept_containers = |sandbox: &str| {
        observed
            .containers
            .iter()
            .any(|c| c.sandbox_id == sandbox && !prunable.contains(&c.id))
    };
    let sandboxes: Vec<String> = observed
        .sandboxes
        .iter()
        .skip(1)
        .filter(|s| !s.ready && !has_kept_containers(&s.id))
        .map(|s| s.id.clone())
        .collect();
    if !prunable.is_empty() || !sandboxes.is_empty() {
        decision.push_unless_in_flight(
            pod_state,
            Op::Prune,
            Step::Prune {
                containers: prunable,
                sandboxes,
            },
        );
    }
}
