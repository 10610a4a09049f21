//! The PodStatus to report.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, HostIP, Pod, PodIP, PodStatus};
use kontiki_control::meta;

use super::conditions::{self, Standing};
use super::container_status::{ContainerStatuses, has_never_run};
use super::memory::{Op, PodMemory};
use super::outcome::{Outcome, outcome};
use super::resources::{Qos, pod_resources};
use super::seen::PodSeen;
use super::{containers, init_containers, is_sidecar, reported_containers, spec};
use crate::time::to_time;

/// What the node contributes to the status of its pods.
#[derive(Clone, Debug)]
pub struct NodeFacts<'a> {
    /// The node's address.
    pub ip: &'a str,
    /// Prefix of container ids.
    pub runtime: &'a str,
    /// The wall clock minus the agent's monotonic clock. Timestamps in a status are wall-clock times.
    pub wall_offset_ms: i64,
}

/// The status of a pod.
pub fn status(pod: &Pod, seen: &PodSeen, memory: &PodMemory, node: &NodeFacts<'_>, now_ms: i64) -> PodStatus {
    let before = pod.status.as_ref();
    let outcome = outcome(pod, seen, memory);
    let is_stopped = !holds_exclusive_resources(pod, seen, memory);
    let mut statuses = ContainerStatuses::of(pod, seen, memory, node.runtime, now_ms);
    let phase = match outcome {
        Outcome::Open => active_phase(pod, seen, &statuses),
        // Whoever reads a terminal phase starts a successor, which may use the same volume or identity.
        _ if kontiki_base::mutant!("M93", !is_stopped, false) && !meta::terminal(pod) => {
            before.and_then(|s| s.phase.as_deref()).unwrap_or_else(|| active_phase(pod, seen, &statuses))
        }
        Outcome::Succeeded => "Succeeded",
        Outcome::Failed => "Failed",
    };
    let is_terminal = matches!(phase, "Succeeded" | "Failed");
    let verdict = memory.verdict.as_ref().filter(|verdict| is_terminal || verdict.is_published_early());
    let standing = Standing { outcome, statuses: &statuses };
    let conditions = conditions::conditions(pod, seen, memory, &standing, now_ms + node.wall_offset_ms);
    let start_time = || (is_terminal || !memory.to_admit).then(|| to_time(memory.first_seen_ms + node.wall_offset_ms));
    let mut status = PodStatus {
        phase: Some(phase.to_owned()),
        reason: verdict.map(|v| v.reason.clone()).or_else(|| before?.reason.clone()),
        message: verdict.map(|v| v.message.clone()).or_else(|| before?.message.clone()),
        conditions: Some(conditions),
        start_time: before.and_then(|s| s.start_time.clone()).or_else(start_time),
        qos_class: before.and_then(|s| s.qos_class.clone()).or_else(|| Some(Qos::of(pod).word().to_owned())),
        observed_generation: pod.metadata.generation,
        ..PodStatus::default()
    };
    if is_rejected(pod, seen, memory) {
        return status;
    }
    if is_terminal && is_stopped {
        statuses.terminate(pod);
    }
    let ips = pod_ips(pod, seen, node);
    let allocated = pod_resources(pod);
    status.host_ip = Some(node.ip.to_owned());
    status.host_ips = Some(vec![HostIP { ip: node.ip.to_owned() }]);
    status.pod_ip = ips.first().cloned();
    status.pod_ips = (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect());
    status.init_container_statuses = Some(statuses.init).filter(|all| !all.is_empty());
    status.container_statuses = Some(statuses.regular);
    status.ephemeral_container_statuses = Some(statuses.ephemeral).filter(|all| !all.is_empty());
    status.allocated_resources = allocated.requests.clone();
    status.resources = Some(memory.pod_actuated.clone().filter(|_| seen.live_sandbox().is_some()).unwrap_or(allocated));
    status
}

/// Whether the pod still has what a successor may need: running containers, its address and host ports, or prepared resource claims.
fn holds_exclusive_resources(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> bool {
    let has_sandbox = seen.sandboxes.iter().any(|s| s.ready) || memory.busy(&Op::Sandbox);
    memory.could_run(seen) || has_sandbox || memory.has_prepared_claims(pod)
}

/// Whether the pod failed without having been admitted. Such a pod has no container statuses and no addresses.
fn is_rejected(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> bool {
    let failed_earlier = meta::terminal(pod) && reported_containers(pod).next().is_none();
    seen.containers.is_empty() && (failed_earlier || (memory.to_admit && memory.verdict.is_some()))
}

/// The phase of a pod that has not finished.
fn active_phase(pod: &Pod, seen: &PodSeen, statuses: &ContainerStatuses) -> &'static str {
    let is_initialized = containers(pod).iter().any(|c| seen.current(&c.name).is_some());
    let initializes = |c: &Container, status: &ContainerStatus| {
        let is_running = status.state.as_ref().is_some_and(|s| s.running.is_some());
        is_running && (!is_sidecar(c) || (status.started != Some(true) && !is_initialized))
    };
    let is_initializing = init_containers(pod).iter().zip(&statuses.init).any(|(c, status)| initializes(c, status));
    if is_initializing || statuses.init.iter().chain(&statuses.regular).any(has_never_run) { "Pending" } else { "Running" }
}

fn pod_ips(pod: &Pod, seen: &PodSeen, node: &NodeFacts<'_>) -> Vec<String> {
    if spec(pod).host_network == Some(true) {
        return vec![node.ip.to_owned()];
    }
    match seen.sandbox() {
        Some(sandbox) if !sandbox.ips.is_empty() => sandbox.ips.clone(),
        // An ended pod has lost its address but keeps showing it.
        _ => pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten()).map(|p| p.ip.clone()).collect(),
    }
}

/// The part of a status that the agent owns. It sends no more than that: its copy of the other fields and conditions may be stale.
pub fn owned(status: &PodStatus) -> PodStatus {
    let mut owned = with_fields_of_others(status.clone(), &PodStatus::default());
    owned.conditions.get_or_insert_default().retain(|c| conditions::is_ours(&c.type_) || conditions::is_eviction(c));
    owned
}

/// A status with the fields that the control plane owns taken from `theirs`.
pub fn with_fields_of_others(ours: PodStatus, theirs: &PodStatus) -> PodStatus {
    PodStatus {
        nominated_node_name: theirs.nominated_node_name.clone(),
        resource_claim_statuses: theirs.resource_claim_statuses.clone(),
        extended_resource_claim_status: theirs.extended_resource_claim_status.clone(),
        node_allocatable_resource_claim_statuses: theirs.node_allocatable_resource_claim_statuses.clone(),
        ..ours
    }
}

/// Whether two statuses agree in what the agent owns. The order of conditions does not matter.
pub fn same(a: &PodStatus, b: &PodStatus) -> bool {
    let sorted = |status: &PodStatus| {
        let mut status = owned(status);
        status.conditions.get_or_insert_default().sort_by(|x, y| x.type_.cmp(&y.type_));
        status
    };
    sorted(a) == sorted(b)
}
