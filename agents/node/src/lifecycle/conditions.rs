//! The conditions of a pod that its node sets.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition};
pub use kontiki_control::conditions::{RESIZE_IN_PROGRESS, RESIZE_PENDING};

use super::memory::PodMemory;
use super::resize::{Change, change};
use super::seen::{ContainerSeen, PodSeen};
use super::{containers, init_containers, is_sidecar, spec};
use crate::time::to_time;

/// Whether a condition is the agent's to set. All others belong to whoever set them, and are kept.
pub fn is_ours(kind: &str) -> bool {
    let always = matches!(kind, "PodReadyToStartContainers" | "Initialized" | "ContainersReady" | "Ready");
    always || kind == RESIZE_PENDING || kind == RESIZE_IN_PROGRESS
}

/// What the conditions are made from.
pub struct Standing<'a> {
    /// The pod's phase.
    pub phase: &'a str,
    /// Whether the init containers are through.
    pub initialized: bool,
    /// The statuses of init containers.
    pub init: &'a [ContainerStatus],
    /// The statuses of containers proper.
    pub proper: &'a [ContainerStatus],
}

struct Writer<'a> {
    pod: &'a Pod,
    now_ms: i64,
}

/// All conditions of a pod: the agent's, and others' as they are.
pub fn conditions(pod: &Pod, seen: &PodSeen, memory: &PodMemory, standing: &Standing<'_>, now_ms: i64) -> Vec<PodCondition> {
    let to = Writer { pod, now_ms };
    let over = matches!(standing.phase, "Succeeded" | "Failed") || memory.purge.is_some();
    let completed = standing.phase == "Succeeded";
    let network = seen.live_sandbox().is_some_and(|s| !s.ips.is_empty() || spec(pod).host_network == Some(true));
    let unready: Vec<&str> = standing.proper.iter().filter(|c| !c.ready).map(|c| c.name.as_str()).collect();
    let side_unready = init_containers(pod).iter().zip(standing.init).filter(|(c, s)| is_sidecar(c) && !s.ready).count();
    let containers_ready = !over && !standing.proper.is_empty() && unready.is_empty() && side_unready == 0;
    let initialized = standing.initialized || completed;
    let (init_reason, init_message) = if initialized {
        (if completed { "PodCompleted" } else { "" }, String::new())
    } else {
        let waiting: Vec<&str> = standing.init.iter().filter(|c| !c.ready).map(|c| c.name.as_str()).collect();
        ("ContainersNotInitialized", format!("containers with incomplete status: [{}]", waiting.join(" ")))
    };
    let (ready_reason, ready_message) = match (containers_ready, completed, over) {
        (true, ..) => ("", String::new()),
        (_, true, _) => ("PodCompleted", String::new()),
        (_, _, true) => ("PodFailed", String::new()),
        _ => ("ContainersNotReady", format!("containers with unready status: [{}]", unready.join(" "))),
    };
    let gate = to.closed_gate();
    let gated = match &gate {
        Some(why) if containers_ready => ("ReadinessGatesNotReady", why.clone()),
        _ => (ready_reason, ready_message.clone()),
    };
    let mut all = vec![
        to.condition("PodReadyToStartContainers", network, "", String::new()),
        to.condition("Initialized", initialized, init_reason, init_message),
        to.condition("Ready", containers_ready && gate.is_none(), gated.0, gated.1),
        to.condition("ContainersReady", containers_ready, ready_reason, ready_message),
    ];
    if !over {
        all.extend(to.resize(seen, memory));
    }
    all.extend(to.before().iter().filter(|c| !is_ours(&c.type_)).cloned());
    if let Some(verdict) = memory.verdict.as_ref().filter(|_| memory.purge.is_some_and(|purge| purge.disrupted)) {
        all.retain(|c| c.type_ != "DisruptionTarget");
        all.push(to.condition("DisruptionTarget", true, "TerminationByKubelet", verdict.message.clone()));
    }
    if !all.iter().any(|c| c.type_ == "PodScheduled") {
        all.push(to.condition("PodScheduled", true, "", String::new()));
    }
    all
}

impl Writer<'_> {
    fn before(&self) -> &[PodCondition] {
        self.pod.status.as_ref().and_then(|s| s.conditions.as_deref()).unwrap_or_default()
    }

    /// Why the pod's readiness gates hold it back.
    fn closed_gate(&self) -> Option<String> {
        let gates = spec(self.pod).readiness_gates.as_deref().unwrap_or_default();
        let open = |kind: &str| self.before().iter().any(|c| c.type_ == kind && c.status == "True");
        let gate = gates.iter().find(|gate| !open(&gate.condition_type))?;
        Some(format!("corresponding condition of pod readiness gate {:?} does not exist.", gate.condition_type))
    }

    /// How a change of resources goes. When nothing is to be done the conditions are gone.
    fn resize(&self, seen: &PodSeen, memory: &PodMemory) -> Vec<PodCondition> {
        let mut all = Vec::new();
        if let Some((reason, message)) = &memory.resize.pending {
            all.push(self.condition(RESIZE_PENDING, true, reason, message.clone()));
        }
        let lasting = || containers(self.pod).iter().chain(init_containers(self.pod).iter().filter(|c| is_sidecar(c)));
        let changes = |s: &ContainerSeen| lasting().any(|c| c.name == s.name && change(c, s, memory) != Change::None);
        if seen.running().any(changes) {
            let error = memory.resize.error.clone();
            all.push(self.condition(RESIZE_IN_PROGRESS, true, if error.is_some() { "Error" } else { "" }, error.unwrap_or_default()));
        }
        all
    }

    /// A condition; the time of its last change is kept while its status stays.
    fn condition(&self, kind: &str, holds: bool, reason: &str, message: String) -> PodCondition {
        let word = if holds { "True" } else { "False" };
        let unchanged = self.before().iter().find(|c| c.type_ == kind && c.status == word);
        let since = unchanged.and_then(|c| c.last_transition_time.clone()).unwrap_or_else(|| to_time(self.now_ms));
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
