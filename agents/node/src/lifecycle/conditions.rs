//! The conditions of a pod that its node sets.

use k8s_openapi::api::core::v1::{Pod, PodCondition};
pub use kontiki_control::conditions::{RESIZE_IN_PROGRESS, RESIZE_PENDING};

use super::container_status::ContainerStatuses;
use super::memory::PodMemory;
use super::outcome::Outcome;
use super::seen::PodSeen;
use super::{containers, init_containers, is_deleted, is_sidecar, reported_condition, resize, restart_all, spec, usable_sandbox};
use crate::time::to_time;

const DISRUPTION_TARGET: &str = "DisruptionTarget";
const TERMINATION_BY_KUBELET: &str = "TerminationByKubelet";

/// Whether a condition is the agent's to set. All others belong to whoever set them, and are kept.
pub fn is_ours(kind: &str) -> bool {
    let always = matches!(kind, "PodReadyToStartContainers" | "Initialized" | "ContainersReady" | "Ready" | "PodScheduled");
    always || [RESIZE_PENDING, RESIZE_IN_PROGRESS, restart_all::CONDITION].contains(&kind)
}

/// Whether a condition says that the node evicted the pod. The control plane sets the same condition for other reasons.
pub fn is_eviction(condition: &PodCondition) -> bool {
    condition.type_ == DISRUPTION_TARGET && condition.reason.as_deref() == Some(TERMINATION_BY_KUBELET)
}

/// What the conditions are made from.
pub struct Standing<'a> {
    /// The pod's result, which its phase may not show yet.
    pub outcome: Outcome,
    /// The statuses of its containers.
    pub statuses: &'a ContainerStatuses,
}

impl Standing<'_> {
    /// The reason that conditions of a finished pod carry.
    fn final_reason(&self) -> Option<&'static str> {
        match self.outcome {
            Outcome::Open => None,
            Outcome::Succeeded => Some("PodCompleted"),
            Outcome::Failed => Some("PodFailed"),
        }
    }
}

struct Writer<'a> {
    pod: &'a Pod,
    wall_ms: i64,
}

/// All conditions of a pod: the agent's, and others' as they are. `wall_ms` is the transition time of those that change.
pub fn conditions(pod: &Pod, seen: &PodSeen, memory: &PodMemory, standing: &Standing<'_>, wall_ms: i64) -> Vec<PodCondition> {
    let to = Writer { pod, wall_ms };
    let mut all: Vec<PodCondition> = to.before().iter().filter(|c| !is_ours(&c.type_)).cloned().collect();
    if standing.outcome == Outcome::Open {
        all.extend(to.resize(seen, memory));
    }
    if let Some(verdict) = memory.verdict.as_ref().filter(|_| memory.purge.is_some_and(|purge| purge.disrupted)) {
        all.retain(|c| c.type_ != DISRUPTION_TARGET);
        all.push(to.condition(DISRUPTION_TARGET, true, TERMINATION_BY_KUBELET, verdict.message.clone()));
    }
    all.push(to.condition("PodReadyToStartContainers", usable_sandbox(pod, seen).is_some(), "", String::new()));
    all.push(to.initialized(standing));
    let unready = to.unready_containers(standing);
    all.push(to.unless("Ready", unready.clone().or_else(|| to.closed_gates())));
    all.push(to.unless("ContainersReady", unready));
    all.push(to.condition("PodScheduled", true, "", String::new()));
    if restart_all::is_possible(pod) {
        all.push(to.restarting_all(seen, standing));
    }
    all
}

/// The reason and message of a condition that is false.
type Obstacle = (&'static str, String);

impl Writer<'_> {
    fn before(&self) -> &[PodCondition] {
        self.pod.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
    }

    /// Once a pod is initialized it stays so, even while its init containers run again.
    fn initialized(&self, standing: &Standing<'_>) -> PodCondition {
        if standing.outcome == Outcome::Succeeded {
            return self.condition("Initialized", true, "PodCompleted", String::new());
        }
        let incomplete = standing.statuses.incomplete_init(self.pod);
        let is_waiting = !incomplete.is_empty() && !reported_condition(self.pod, "Initialized");
        let obstacle = || ("ContainersNotInitialized", format!("containers with incomplete status: [{}]", incomplete.join(" ")));
        self.unless("Initialized", is_waiting.then(obstacle))
    }

    fn unready_containers(&self, standing: &Standing<'_>) -> Option<Obstacle> {
        if let Some(reason) = standing.final_reason() {
            return Some((reason, String::new()));
        }
        let is_ready = |name: &str| standing.statuses.init.iter().chain(&standing.statuses.regular).any(|s| s.name == name && s.ready);
        let serving = init_containers(self.pod).iter().filter(|c| is_sidecar(c)).chain(containers(self.pod));
        let unready: Vec<&str> = serving.map(|c| c.name.as_str()).filter(|name| !is_ready(name)).collect();
        (!unready.is_empty()).then(|| ("ContainersNotReady", format!("containers with unready status: [{}]", unready.join(" "))))
    }

    fn closed_gates(&self) -> Option<Obstacle> {
        let describe = |kind: &str| match self.before().iter().find(|c| c.type_ == kind) {
            None => Some(format!("corresponding condition of pod readiness gate {kind:?} does not exist.")),
            Some(c) if c.status != "True" => Some(format!("the status of pod readiness gate {kind:?} is not \"True\", but {}", c.status)),
            Some(_) => None,
        };
        let closed: Vec<String> =
            spec(self.pod).readiness_gates.iter().flatten().filter_map(|gate| describe(&gate.condition_type)).collect();
        (!closed.is_empty()).then(|| ("ReadinessGatesNotReady", closed.join(", ")))
    }

    fn restarting_all(&self, seen: &PodSeen, standing: &Standing<'_>) -> PodCondition {
        if standing.outcome == Outcome::Open && !is_deleted(self.pod) && restart_all::is_pending(self.pod, seen) {
            let message = "container exited with restart policy rule".to_owned();
            return self.condition(restart_all::CONDITION, true, "RestartAllContainersStarted", message);
        }
        self.condition(restart_all::CONDITION, false, standing.final_reason().unwrap_or_default(), String::new())
    }

    /// How a change of resources goes. When nothing is to be done the conditions are gone.
    fn resize(&self, seen: &PodSeen, memory: &PodMemory) -> Vec<PodCondition> {
        let mut all = Vec::new();
        if let Some((reason, message)) = &memory.resize.pending {
            all.push(self.condition(RESIZE_PENDING, true, reason, message.clone()));
        }
        if resize::is_in_progress(self.pod, seen, memory) {
            let error = memory.resize.error.clone();
            all.push(self.condition(RESIZE_IN_PROGRESS, true, if error.is_some() { "Error" } else { "" }, error.unwrap_or_default()));
        }
        all
    }

    /// A condition that is true unless there is an obstacle.
    fn unless(&self, kind: &str, obstacle: Option<Obstacle>) -> PodCondition {
        let holds = obstacle.is_none();
        let (reason, message) = obstacle.unwrap_or_default();
        self.condition(kind, holds, reason, message)
    }

    /// A condition; the time of its last change is kept while its status stays.
    fn condition(&self, kind: &str, holds: bool, reason: &str, message: String) -> PodCondition {
        let word = if holds { "True" } else { "False" };
        let unchanged = self.before().iter().find(|c| c.type_ == kind && c.status == word);
        let since = unchanged.and_then(|c| c.last_transition_time.clone()).unwrap_or_else(|| to_time(self.wall_ms));
        PodCondition {
            type_: kind.to_owned(),
            status: word.to_owned(),
            reason: Some(reason.to_owned()).filter(|r| !r.is_empty()),
            message: Some(message).filter(|m| !m.is_empty()),
            last_transition_time: Some(since),
            observed_generation: self.pod.metadata.generation,
            last_probe_time: None,
        }
    }
}
