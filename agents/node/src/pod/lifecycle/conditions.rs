//! Generates the pod conditions that the kubelet owns, such as `Initialized`, `ContainersReady` and
//! `Ready`.

use k8s_openapi::api::core::v1::{Pod, PodCondition};
pub use kontiki_model::conditions::{RESIZE_IN_PROGRESS, RESIZE_PENDING};

use super::container_status::ContainerStatuses;
use super::outcome::Outcome;
use super::pod_state::PodState;
use super::{is_condition_true, is_deleted, resize, restart_all, usable_sandbox};
use crate::pod_spec::{containers, init_containers, is_sidecar, spec};
use crate::runtime::observed::ObservedPod;
use crate::time::to_time;

const DISRUPTION_TARGET: &str = "DisruptionTarget";
const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";

/// Returns whether the agent owns this condition type. Other components own all other conditions,
/// which the agent preserves.
pub fn is_owned_by_kubelet(condition_type: &str) -> bool {
    let is_core_condition = matches!(
        condition_type,
        "PodReadyToStartContainers" | "Initialized" | "ContainersReady" | "Ready" | "PodScheduled"
    );
    is_core_condition
        || [RESIZE_PENDING, RESIZE_IN_PROGRESS, restart_all::CONDITION].contains(&condition_type)
}

/// Returns whether a condition records an eviction by the node. The control plane sets the same
/// condition type with other reasons.
pub fn is_eviction(condition: &PodCondition) -> bool {
    condition.type_ == DISRUPTION_TARGET
        && condition.reason.as_deref() == Some(TERMINATION_BY_KUBELET)
}

/// The computed pod state from which conditions are derived.
pub struct ConditionInputs<'a> {
    /// The pod's outcome, which its phase may not show yet.
    pub outcome: Outcome,
    pub statuses: &'a ContainerStatuses,
}

impl ConditionInputs<'_> {
    /// Returns the reason for the conditions of a finished pod, or `None` if the pod is still
    /// active.
    fn terminal_reason(&self) -> Option<&'static str> {
        match self.outcome {
            Outcome::Active => None,
            Outcome::Succeeded => Some("PodCompleted"),
            Outcome::Failed => Some("PodFailed"),
        }
    }
}

struct ConditionBuilder<'a> {
    pod: &'a Pod,
    wall_ms: i64,
}

/// Returns all conditions of a pod: those of the agent, and those of other components unchanged.
///
/// `wall_ms` becomes the transition time of each condition whose status changes.
pub fn generate_conditions(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    inputs: &ConditionInputs<'_>,
    wall_ms: i64,
) -> Vec<PodCondition> {
    let builder = ConditionBuilder { pod, wall_ms };
    let mut pod_conditions: Vec<PodCondition> = builder
        .previous_conditions()
        .iter()
        .filter(|c| !is_owned_by_kubelet(&c.type_))
        .cloned()
        .collect();
    if inputs.outcome == Outcome::Active {
        pod_conditions.extend(builder.resize_conditions(observed, pod_state));
    }
    if let Some(failure) = pod_state
        .failure
        .as_ref()
        .filter(|_| pod_state.is_disrupted || pod_state.purge.is_some_and(|purge| purge.disrupted))
    {
        pod_conditions.retain(|c| c.type_ != DISRUPTION_TARGET);
        pod_conditions.push(builder.condition(
            DISRUPTION_TARGET,
            true,
            TERMINATION_BY_KUBELET,
            failure.message.clone(),
        ));
    }
    // Removing the sandbox of a finished pod must not change its status.
    let is_active = inputs.outcome == Outcome::Active;
    let sandbox_problem = match usable_sandbox(pod, observed) {
        Some(_) => "",
        None if is_active && observed.sandboxes.is_empty() => "no pod sandbox exists",
        None => "pod sandbox is not ready",
    };
    pod_conditions.push(builder.condition(
        "PodReadyToStartContainers",
        sandbox_problem.is_empty(),
        "",
        sandbox_problem.to_owned(),
    ));
    pod_conditions.push(builder.initialized(inputs));
    let unready = builder.unready_containers(inputs);
    pod_conditions.push(builder.true_unless(
        "Ready",
        unready.clone().or_else(|| builder.unmet_readiness_gates()),
    ));
    pod_conditions.push(builder.true_unless("ContainersReady", unready));
    pod_conditions.push(builder.condition("PodScheduled", true, "", String::new()));
    if restart_all::has_rule(pod) {
        pod_conditions.push(builder.restarting_all(observed, inputs));
    }
    pod_conditions
}

/// The reason and message of a condition that is false.
type FalseReason = (&'static str, String);

impl ConditionBuilder<'_> {
    fn previous_conditions(&self) -> &[PodCondition] {
        self.pod
            .status
            .as_ref()
            .and_then(|s| s.conditions.as_deref())
            .unwrap_or_default()
    }

    /// Builds `Initialized`. Once it is true it stays true, even while the init containers run
    /// again.
    fn initialized(&self, inputs: &ConditionInputs<'_>) -> PodCondition {
        if inputs.outcome == Outcome::Succeeded {
            return self.condition("Initialized", true, "PodCompleted", String::new());
        }
        let incomplete = inputs.statuses.incomplete_init(self.pod);
        let is_waiting = !incomplete.is_empty() && !is_condition_true(self.pod, "Initialized");
        let false_reason = || {
            (
                "ContainersNotInitialized",
                format!(
                    "containers with incomplete status: [{}]",
                    incomplete.join(" ")
                ),
            )
        };
        self.true_unless("Initialized", is_waiting.then(false_reason))
    }

    fn unready_containers(&self, inputs: &ConditionInputs<'_>) -> Option<FalseReason> {
        if let Some(reason) = inputs.terminal_reason() {
            return Some((reason, String::new()));
        }
        let is_ready = |name: &str| {
            inputs
                .statuses
                .init
                .iter()
                .chain(&inputs.statuses.regular)
                .any(|s| s.name == name && s.ready)
        };
        let serving = init_containers(self.pod)
            .iter()
            .filter(|c| is_sidecar(c))
            .chain(containers(self.pod));
        let unready: Vec<&str> = serving
            .map(|c| c.name.as_str())
            .filter(|name| !is_ready(name))
            .collect();
        (!unready.is_empty()).then(|| {
            (
                "ContainersNotReady",
                format!("containers with unready status: [{}]", unready.join(" ")),
            )
        })
    }

    fn unmet_readiness_gates(&self) -> Option<FalseReason> {
        let describe = |condition_type: &str| match self
            .previous_conditions()
            .iter()
            .find(|c| c.type_ == condition_type)
        {
            None => Some(format!(
                "corresponding condition of pod readiness gate {condition_type:?} does not exist."
            )),
            Some(c) if c.status != "True" => Some(format!(
                "the status of pod readiness gate {condition_type:?} is not \"True\", but {}",
                c.status
            )),
            Some(_) => None,
        };
        let unmet: Vec<String> = spec(self.pod)
            .readiness_gates
            .iter()
            .flatten()
            .filter_map(|gate| describe(&gate.condition_type))
            .collect();
        (!unmet.is_empty()).then(|| ("ReadinessGatesNotReady", unmet.join(", ")))
    }

    fn restarting_all(&self, observed: &ObservedPod, inputs: &ConditionInputs<'_>) -> PodCondition {
        if inputs.outcome == Outcome::Active
            && !is_deleted(self.pod)
            && restart_all::is_pending(self.pod, observed)
        {
            let message = "container exited with restart policy rule".to_owned();
            return self.condition(
                restart_all::CONDITION,
                true,
                "RestartAllContainersStarted",
                message,
            );
        }
        self.condition(
            restart_all::CONDITION,
            false,
            inputs.terminal_reason().unwrap_or_default(),
            String::new(),
        )
    }

    /// Builds `PodResizePending` and `PodResizeInProgress`. Both are absent when no resize is
    /// outstanding.
    fn resize_conditions(&self, observed: &ObservedPod, pod_state: &PodState) -> Vec<PodCondition> {
        let mut conditions = Vec::new();
        if let Some((reason, message)) = &pod_state.resize.pending {
            conditions.push(self.condition(RESIZE_PENDING, true, reason, message.clone()));
        }
        if resize::is_in_progress(self.pod, observed, pod_state) {
            let error = pod_state.resize.error.clone();
            let reason = if error.is_some() { "Error" } else { "" };
            let mut condition =
                self.condition(RESIZE_IN_PROGRESS, true, reason, error.unwrap_or_default());
            // The node has not accepted the current generation, so it still works on an older one.
            let mut previous = self.previous_conditions().iter();
            if pod_state.resize.pending.is_some()
                && let Some(previous) = previous.find(|c| c.type_ == RESIZE_IN_PROGRESS)
            {
                condition.observed_generation = previous.observed_generation;
            }
            conditions.push(condition);
        }
        conditions
    }

    /// Builds a condition that is true unless `false_reason` is given.
    fn true_unless(&self, condition_type: &str, false_reason: Option<FalseReason>) -> PodCondition {
        let is_true = false_reason.is_none();
        let (reason, message) = false_reason.unwrap_or_default();
        self.condition(condition_type, is_true, reason, message)
    }

    /// Builds a condition, and keeps its last transition time if its status is unchanged.
    fn condition(
        &self,
        condition_type: &str,
        is_true: bool,
        reason: &str,
        message: String,
    ) -> PodCondition {
        let status = if is_true { "True" } else { "False" };
        let unchanged = self
            .previous_conditions()
            .iter()
            .find(|c| c.type_ == condition_type && c.status == status);
        let since = unchanged
            .and_then(|c| c.last_transition_time.clone())
            .unwrap_or_else(|| to_time(self.wall_ms));
        PodCondition {
            type_: condition_type.to_owned(),
            status: status.to_owned(),
            reason: Some(reason.to_owned()).filter(|r| !r.is_empty()),
            message: Some(message).filter(|m| !m.is_empty()),
            last_transition_time: Some(since),
            observed_generation: self.pod.metadata.generation,
            last_probe_time: None,
        }
    }
}
