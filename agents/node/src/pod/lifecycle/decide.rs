//! Computes the next steps for a pod, like the kubelet's `computePodActions`.
//!
//! Steps are defined in [`super::step`] and run by the executor. A step that is in flight is not
//! requested again. Every decision starts from the state observed in the runtime, so a restarted
//! agent continues where the previous one stopped and leaves healthy containers alone.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::backoff::BackoffState;
use super::outcome::{Outcome, pod_outcome};
use super::pod_state::{DEADLINE_EXCEEDED, Op, PodFailure, PodState};
use super::probe::{self, ProbeKind};
use super::resize::{self, ResizeAction};
use super::restart_policy::{RestartPolicy, should_be_restarted};
use super::step::{Decision, Step};
use super::termination::{StopCause, prune_dead, replace_sandbox, request_stop, terminate_pod};
use super::{container_hash, is_deleted, is_regular_init, restart_all, usable_sandbox};
use crate::pod_spec::ephemeral::ephemeral_containers;
use crate::pod_spec::{containers, find_container, init_containers, is_sidecar, spec};
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedState};

const OOM_KILLED: &str = "OOMKilled";

/// Returns whether the pod is deleted or has finished, so that its containers must stop.
pub fn should_terminate(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> bool {
    is_deleted(pod) || pod_outcome(pod, observed, pod_state) != Outcome::Active
}

/// Returns the next steps for a pod, and when to re-evaluate it.
pub fn decide(pod: &Pod, observed: &ObservedPod, pod_state: &PodState, now_ms: i64) -> Decision {
    let mut decision = Decision::default();
    if should_terminate(pod, observed, pod_state) {
        terminate_pod(pod, observed, pod_state, now_ms, &mut decision);
        return decision;
    }
    if let Some(deadline_ms) = active_deadline_ms(pod, pod_state) {
        if deadline_ms <= now_ms {
            let message =
                "Pod was active on the node longer than the specified deadline".to_owned();
            decision.steps.push(Step::FailPod(PodFailure {
                reason: DEADLINE_EXCEEDED.to_owned(),
                message,
            }));
            return decision;
        }
        decision.recheck_at(deadline_ms);
    }
    if let Some(blocked) = pod_state
        .pod_blocked
        .as_ref()
        .filter(|b| b.until_ms > now_ms)
    {
        decision.recheck_at(blocked.until_ms);
        return decision;
    }
    if pod_state.needs_admission {
        decision.push_unless_in_flight(pod_state, Op::Admit, Step::Admit);
        return decision;
    }
    if pod_state.awaits_preemption {
        return decision;
    }
    if !pod_state.volumes_ready {
        decision.push_unless_in_flight(pod_state, Op::Volumes, Step::PrepareVolumes);
        return decision;
    }
    if restart_all::is_pending(pod, observed) {
        // The crash backoff of the container that exited keeps the pod from restarting in a tight
        // loop.
        let remove_at_ms = restart_all::triggers(pod, observed)
            .map(|trigger| restart_at(pod_state, trigger))
            .max()
            .unwrap_or(now_ms);
        restart_all::kill_and_remove(
            pod,
            observed,
            pod_state,
            remove_at_ms,
            now_ms,
            &mut decision,
        );
        return decision;
    }
    let Some(sandbox) = usable_sandbox(pod, observed) else {
        replace_sandbox(pod, observed, pod_state, now_ms, &mut decision);
        return decision;
    };
    let is_resizing = resize::is_in_progress(pod, observed, pod_state);
    if is_resizing {
        resize_pod(pod, observed, pod_state, now_ms, &mut decision);
    }
    // A container cannot start with a higher limit than its pod's cgroup, so starts wait for the
    // resize. A failing resize does not block them.
    let defers_starts =
        pod_state.is_in_flight(&Op::Resize) || (is_resizing && pod_state.resize.error.is_none());
    let planner = ContainerPlanner {
        pod,
        observed,
        pod_state,
        sandbox_id: &sandbox.id,
        defers_starts,
        now_ms,
    };
    planner.plan_containers(&mut decision);
    prune_dead(pod, observed, pod_state, &mut decision);
    decision
}

/// Returns the time at which `activeDeadlineSeconds` expires.
fn active_deadline_ms(pod: &Pod, pod_state: &PodState) -> Option<i64> {
    let seconds = spec(pod).active_deadline_seconds?;
    Some(
        pod_state
            .start_time_ms
            .saturating_add(seconds.saturating_mul(1_000)),
    )
}

/// Applies the allocated resources, unless a container is currently being created with the previous
/// ones.
fn resize_pod(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    now_ms: i64,
    decision: &mut Decision,
) {
    let is_creating = |op: &Op| {
        matches!(
            op,
            Op::Start(name) if !observed.latest(name).is_some_and(ObservedContainer::is_running)
        )
    };
    if pod_state.resize.retry_ms > now_ms {
        decision.recheck_at(pod_state.resize.retry_ms);
    } else if let Some(plan) = resize::plan_resize(pod, observed, pod_state)
        .filter(|_| !pod_state.in_flight.iter().any(is_creating))
    {
        decision.push_unless_in_flight(pod_state, Op::Resize, Step::Resize(Box::new(plan)));
    }
}

/// Plans the container steps for a pod whose sandbox is ready.
#[derive(Clone, Copy)]
struct ContainerPlanner<'a> {
    pod: &'a Pod,
    observed: &'a ObservedPod,
    pod_state: &'a PodState,
    sandbox_id: &'a str,
    /// Whether container starts must wait for a resize or a postStart hook.
    defers_starts: bool,
    now_ms: i64,
}

/// Whether an init container lets the containers after it start.
enum Gate {
    Open,
    Closed,
}

impl ContainerPlanner<'_> {
    fn plan_containers(&self, decision: &mut Decision) {
        // Ephemeral containers come first, because they are also used to debug an init container
        // that does not complete.
        for ephemeral in ephemeral_containers(self.pod) {
            self.plan_ephemeral(&ephemeral.name, decision);
        }
        // A container is created only after the init containers before it have completed, even if
        // those have since been removed or restarted.
        let exists = |c: &Container| self.observed.current(&c.name).is_some();
        let inits = init_containers(self.pod);
        let passed_count = if containers(self.pod).iter().any(exists) {
            inits.len()
        } else {
            inits.iter().rposition(exists).unwrap_or(0)
        };
        for (position, init) in inits.iter().enumerate() {
            let is_passed = position < passed_count;
            let gate = if is_sidecar(init) {
                self.plan_sidecar(init, decision)
            } else {
                self.plan_init(init, is_passed, decision)
            };
            if matches!(gate, Gate::Closed) && !is_passed {
                return;
            }
        }
        // The kubelet starts containers one by one, and pods rely on a postStart hook to delay the
        // containers after it.
        let mut planner = *self;
        for container in containers(self.pod) {
            let first_new_step = decision.steps.len();
            planner.plan_regular(container, decision);
            let starts_now = decision.steps[first_new_step..]
                .iter()
                .any(|step| matches!(step, Step::PullImage { .. } | Step::StartContainer { .. }));
            let has_hook = container
                .lifecycle
                .as_ref()
                .is_some_and(|l| l.post_start.is_some());
            planner.defers_starts |= has_hook && (starts_now || self.is_starting(&container.name));
        }
    }

    fn is_starting(&self, name: &str) -> bool {
        self.pod_state.is_in_flight(&Op::Start(name.to_owned()))
            || self.pod_state.is_in_flight(&Op::Pull(name.to_owned()))
    }

    /// Starts an ephemeral container once. It is never restarted.
    fn plan_ephemeral(&self, name: &str, decision: &mut Decision) {
        if self
            .observed
            .latest(name)
            .is_none_or(|s| s.state == ObservedState::Created)
        {
            self.start(name, decision);
        }
    }

    /// Runs a regular init container. Later containers wait until it has exited with code 0.
    fn plan_init(&self, c: &Container, is_passed: bool, decision: &mut Decision) -> Gate {
        match self.observed.current(&c.name).map(|s| (s, &s.state)) {
            _ if is_passed => return Gate::Open,
            Some((
                observed,
                ObservedState::Exited {
                    code: 0, reason, ..
                },
            )) if reason == OOM_KILLED => self.handle_init_oom_kill(c, observed, decision),
            Some((_, ObservedState::Exited { code: 0, .. })) => return Gate::Open,
            Some((_, ObservedState::Running { .. })) => {}
            Some((observed, ObservedState::Unknown)) => self.stop_unknown(observed, decision),
            Some((observed, ObservedState::Exited { .. })) => {
                self.restart_after_backoff(c, observed, decision)
            }
            Some((_, ObservedState::Created)) | None => self.start(&c.name, decision),
        }
        Gate::Closed
    }

    /// A script can exit with 0 after the kernel has killed the child process that did its work.
    fn handle_init_oom_kill(
        &self,
        c: &Container,
        observed: &ObservedContainer,
        decision: &mut Decision,
    ) {
        if RestartPolicy::of_container(self.pod, c) == RestartPolicy::Never {
            decision.steps.push(Step::FailPod(PodFailure {
                reason: OOM_KILLED.to_owned(),
                message: format!("Init container {} ran out of memory", c.name),
            }));
        } else {
            self.restart_after_backoff(c, observed, decision);
        }
    }

    /// Keeps a sidecar running. Later containers wait until it has started.
    fn plan_sidecar(&self, c: &Container, decision: &mut Decision) -> Gate {
        match self.observed.current(&c.name) {
            Some(observed) if observed.is_running() => {
                self.stop_if_needed(c, observed, decision);
                let has_started = probe::is_started(c, self.pod_state.probes_of(&observed.id))
                    && !self.pod_state.awaits_post_start(c);
                if has_started {
                    Gate::Open
                } else {
                    Gate::Closed
                }
            }
            Some(observed) => {
                match observed.state {
                    ObservedState::Exited { .. } => {
                        self.restart_after_backoff(c, observed, decision)
                    }
                    ObservedState::Unknown => self.stop_unknown(observed, decision),
                    _ => self.start(&c.name, decision),
                }
                Gate::Closed
            }
            None => {
                self.start(&c.name, decision);
                Gate::Closed
            }
        }
    }

    fn plan_regular(&self, c: &Container, decision: &mut Decision) {
        match self.observed.current(&c.name) {
            Some(observed) => match observed.state {
                ObservedState::Running { .. } => self.stop_if_needed(c, observed, decision),
                ObservedState::Unknown => self.stop_unknown(observed, decision),
                ObservedState::Exited { .. }
                    if should_be_restarted(self.pod, c, observed, self.pod_state) =>
                {
                    self.restart_after_backoff(c, observed, decision)
                }
                ObservedState::Exited { .. } => {}
                ObservedState::Created => self.start(&c.name, decision),
            },
            // A container that exited and is not to be restarted does not run again in a
            // replacement sandbox.
            None => match self.observed.latest(&c.name) {
                Some(observed)
                    if observed.is_exited()
                        && !should_be_restarted(self.pod, c, observed, self.pod_state) => {}
                _ => self.start(&c.name, decision),
            },
        }
    }

    /// Stops a container whose state is unknown to the runtime. No replacement may start until the
    /// container is known to have exited.
    fn stop_unknown(&self, observed: &ObservedContainer, decision: &mut Decision) {
        let pod_grace = spec(self.pod)
            .termination_grace_period_seconds
            .unwrap_or(30);
        let message = format!(
            "Container {} is in an unknown state, stopping it before a replacement is started",
            observed.name
        );
        request_stop(
            self.pod_state,
            decision,
            observed,
            pod_grace,
            &StopCause {
                message: &message,
                restart: false,
            },
            self.now_ms,
        );
    }

    /// Stops a running container if its definition changed, its startup or liveness probe failed,
    /// or a resize requires a restart.
    fn stop_if_needed(&self, c: &Container, observed: &ObservedContainer, decision: &mut Decision) {
        let pod_grace = spec(self.pod)
            .termination_grace_period_seconds
            .unwrap_or(30);
        // A sidecar's restart policy is `Always`.
        let restart = RestartPolicy::of_container(self.pod, c) != RestartPolicy::Never;
        let mut stop_container = |grace: i64, cause: String, restart: bool| {
            let message = if restart {
                format!("{cause}, will be restarted")
            } else {
                cause
            };
            request_stop(
                self.pod_state,
                decision,
                observed,
                grace,
                &StopCause {
                    message: &message,
                    restart,
                },
                self.now_ms,
            );
        };
        if observed.hash != container_hash(c) {
            stop_container(
                pod_grace,
                format!("Container {} definition changed", c.name),
                true,
            );
        } else if let Some((kind, _)) =
            probe::fatal_failure(c, self.pod_state.probes_of(&observed.id))
        {
            let grace = kind
                .of(c)
                .and_then(|p| p.termination_grace_period_seconds)
                .unwrap_or(pod_grace);
            stop_container(
                grace,
                format!(
                    "Container {} failed {} probe",
                    c.name,
                    kind.as_str().to_lowercase()
                ),
                restart,
            );
        } else if resize::required_action(self.pod, c, observed, self.pod_state)
            == ResizeAction::Restart
        {
            stop_container(
                pod_grace,
                format!("Container {} resize requires restart", c.name),
                true,
            );
        }
    }

    /// Restarts an exited container once its backoff has expired.
    fn restart_after_backoff(
        &self,
        c: &Container,
        observed: &ObservedContainer,
        decision: &mut Decision,
    ) {
        let restart_ms = restart_at(self.pod_state, observed);
        if restart_ms > self.now_ms && !has_spec_changed(self.pod, c, observed) {
            decision.recheck_at(restart_ms);
        } else {
            self.start(&observed.name, decision);
        }
    }

    /// Requests the image pull, or the container start if the image is ready.
    fn start(&self, name: &str, decision: &mut Decision) {
        if self.defers_starts || self.is_starting(name) {
            return;
        }
        let name = name.to_owned();
        if let Some(blocked) = self
            .pod_state
            .blocked
            .get(&name)
            .filter(|b| b.until_ms > self.now_ms)
        {
            decision.recheck_at(blocked.until_ms);
            return;
        }
        if !self.pod_state.image_ready.contains(&name) {
            decision.steps.push(Step::PullImage { name });
            return;
        }
        let attempt = self.observed.latest(&name).map_or(0, |s| s.attempt + 1);
        decision.steps.push(Step::StartContainer {
            name,
            attempt,
            sandbox_id: self.sandbox_id.to_owned(),
        });
    }
}

/// Returns whether the next start uses a different image or different resources. If so, the crash
/// backoff of the old spec does not apply.
fn has_spec_changed(pod: &Pod, c: &Container, observed: &ObservedContainer) -> bool {
    observed.hash != container_hash(c) || resize::changed_since_creation(pod, c, observed)
}

/// Returns the earliest time at which an exited container may be restarted.
pub fn restart_at(pod_state: &PodState, observed: &ObservedContainer) -> i64 {
    pod_state
        .exit_ms(observed)
        .map_or(0, |(exited_ms, ran_ms)| {
            crash_backoff(pod_state, observed).ready_at(exited_ms, ran_ms)
        })
}

/// Returns the crash backoff of an exited container. A restarted agent has lost the backoff state
/// and assumes the initial delay.
pub fn crash_backoff(pod_state: &PodState, observed: &ObservedContainer) -> BackoffState {
    let assumed = || {
        if observed.attempt == 0 {
            BackoffState::default()
        } else {
            BackoffState::initial(pod_state.started_ms(observed).unwrap_or(0))
        }
    };
    pod_state
        .crash_backoffs
        .get(&observed.name)
        .copied()
        .unwrap_or_else(assumed)
}

/// Returns whether an exited container is waiting for its crash backoff to expire
/// (`CrashLoopBackOff`).
pub fn is_in_backoff(
    pod: &Pod,
    c: &Container,
    observed: &ObservedContainer,
    pod_state: &PodState,
    now_ms: i64,
) -> bool {
    let is_completed_init = observed.exit_code() == Some(0) && is_regular_init(pod, c);
    // The backoff advances when a start begins. The new delay does not apply until that start has
    // been observed.
    let is_delayed = restart_at(pod_state, observed) > now_ms
        && !pod_state.is_in_flight(&Op::Start(c.name.clone()));
    is_delayed
        && !is_completed_init
        && !has_spec_changed(pod, c, observed)
        && should_be_restarted(pod, c, observed, pod_state)
}

/// Advances the crash backoff; call this when a container is restarted. A changed image or changed
/// resources reset the backoff.
pub fn advance_crash_backoff(
    pod_state: &mut PodState,
    pod: &Pod,
    observed: Option<&ObservedContainer>,
    now_ms: i64,
) {
    let Some(observed) = observed else { return };
    let Some((exited_ms, ran_ms)) = pod_state.exit_ms(observed) else {
        return;
    };
    let is_reset =
        find_container(pod, &observed.name).is_some_and(|c| has_spec_changed(pod, c, observed));
    let backoff = if is_reset {
        BackoffState::default()
    } else {
        // The time since the exit was spent in backoff, and does not count towards a reset.
        BackoffState {
            last_update_ms: now_ms,
            ..crash_backoff(pod_state, observed).advance(exited_ms, ran_ms)
        }
    };
    pod_state
        .crash_backoffs
        .insert(observed.name.clone(), backoff);
}

/// Returns the probes that are due, as (container ID, container name, kind), and the time at which
/// the next one is due.
pub fn due_probes(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    now_ms: i64,
) -> (Vec<(String, String, ProbeKind)>, Option<i64>) {
    let mut due = Vec::new();
    let mut next_due_ms = None;
    // A terminating pod may be draining, so its readiness probes keep running.
    let is_terminating = should_terminate(pod, observed, pod_state);
    let should_probe = |kind: &ProbeKind| *kind == ProbeKind::Readiness || !is_terminating;
    for observed in observed.running() {
        let Some(c) =
            find_container(pod, &observed.name).filter(|c| !pod_state.awaits_post_start(c))
        else {
            continue;
        };
        let (kinds, due_ms) = probe::due_kinds(
            c,
            pod_state.probes_of(&observed.id),
            pod_state.started_ms(observed).unwrap_or(0),
            now_ms,
        );
        due.extend(
            kinds
                .into_iter()
                .filter(should_probe)
                .map(|kind| (observed.id.clone(), observed.name.clone(), kind)),
        );
        next_due_ms = [next_due_ms, due_ms].into_iter().flatten().min();
    }
    (due, next_due_ms)
}
