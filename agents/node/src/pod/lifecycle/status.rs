//! Generates the `PodStatus` that the agent reports, like the kubelet's `generateAPIPodStatus`.

use k8s_openapi::api::core::v1::{Container, ContainerStatus, HostIP, Pod, PodIP, PodStatus};
use kontiki_model::meta;

use super::conditions::{self, ConditionInputs};
use super::container_status::{ContainerStatuses, has_never_run};
use super::outcome::{Outcome, pod_outcome};
use super::pod_state::{Op, PodState};
use super::reported_container_statuses;
use crate::pod_spec::resources::{QosClass, pod_resources};
use crate::pod_spec::{containers, init_containers, is_sidecar};
use crate::runtime::observed::ObservedPod;
use crate::time::to_time;

/// The node's contribution to the status of its pods.
#[derive(Clone, Debug)]
pub struct NodeStatusInputs<'a> {
    pub ips: &'a [String],
    /// The prefix of container IDs.
    pub runtime: &'a str,
    /// The wall clock minus the agent's monotonic clock. Timestamps in a status are wall-clock
    /// times.
    pub wall_offset_ms: i64,
}

/// Computes the status of a pod.
pub fn generate_pod_status(
    pod: &Pod,
    observed: &ObservedPod,
    pod_state: &PodState,
    node: &NodeStatusInputs<'_>,
    now_ms: i64,
) -> PodStatus {
    let previous = pod.status.as_ref();
    let outcome = pod_outcome(pod, observed, pod_state);
    let is_stopped = !holds_exclusive_resources(pod, observed, pod_state);
    let mut statuses = ContainerStatuses::of(pod, observed, pod_state, node.runtime, now_ms);
    let phase = match outcome {
        Outcome::Active => active_phase(pod, observed, &statuses),
        // Report a terminal phase only after the pod has stopped. A controller that sees one starts
        // a replacement, which may use the same volume or identity.
        // Mutant M93: a pod is reported as Failed while its container is still stopping.
        _ if kontiki_base::mutant!("M93", !is_stopped, false) && !meta::is_terminal(pod) => {
            previous
                .and_then(|s| s.phase.as_deref())
                .unwrap_or_else(|| active_phase(pod, observed, &statuses))
        }
        Outcome::Succeeded => "Succeeded",
        Outcome::Failed => "Failed",
    };
    let is_terminal = matches!(phase, "Succeeded" | "Failed");
    let failure = pod_state
        .failure
        .as_ref()
        .filter(|failure| is_terminal || failure.is_reported_early());
    let inputs = ConditionInputs {
        outcome,
        statuses: &statuses,
    };
    let conditions = conditions::generate_conditions(
        pod,
        observed,
        pod_state,
        &inputs,
        now_ms + node.wall_offset_ms,
    );
    let start_time = || {
        (is_terminal || !(pod_state.needs_admission || pod_state.awaits_preemption))
            .then(|| to_time(pod_state.start_time_ms + node.wall_offset_ms))
    };
    let in_same_phase = previous.filter(|s| s.phase.as_deref() == Some(phase));
    let mut status = PodStatus {
        phase: Some(phase.to_owned()),
        reason: failure
            .map(|v| v.reason.clone())
            .or_else(|| in_same_phase?.reason.clone()),
        message: failure
            .map(|v| v.message.clone())
            .or_else(|| in_same_phase?.message.clone()),
        conditions: Some(conditions),
        start_time: previous
            .and_then(|s| s.start_time.clone())
            .or_else(start_time),
        qos_class: previous
            .and_then(|s| s.qos_class.clone())
            .or_else(|| Some(QosClass::of(pod).as_str().to_owned())),
        observed_generation: pod.metadata.generation,
        ..PodStatus::default()
    };
    if is_rejected(pod, observed, pod_state) {
        return status;
    }
    if is_terminal && is_stopped {
        statuses.mark_terminated(pod);
    }
    let ips = pod_ips(pod, observed, node);
    let allocated = pod_resources(pod);
    status.host_ip = node.ips.first().cloned();
    status.host_ips = Some(
        node.ips
            .iter()
            .map(|ip| HostIP { ip: ip.clone() })
            .collect(),
    );
    status.pod_ip = ips.first().cloned();
    status.pod_ips = (!ips.is_empty()).then(|| ips.into_iter().map(|ip| PodIP { ip }).collect());
    status.init_container_statuses = Some(statuses.init).filter(|list| !list.is_empty());
    status.container_statuses = Some(statuses.regular);
    status.ephemeral_container_statuses = Some(statuses.ephemeral).filter(|list| !list.is_empty());
    status.allocated_resources = allocated.requests.clone();
    status.resources = Some(
        pod_state
            .pod_actuated
            .clone()
            .filter(|_| observed.ready_sandbox().is_some())
            .unwrap_or(allocated),
    );
    status
}

/// Returns whether the pod still holds something that a replacement may need: running containers,
/// its IP and host ports, or prepared resource claims.
fn holds_exclusive_resources(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> bool {
    let has_sandbox =
        observed.sandboxes.iter().any(|s| s.ready) || pod_state.is_in_flight(&Op::Sandbox);
    pod_state.may_be_running(observed) || has_sandbox || pod_state.has_prepared_claims(pod)
}

/// Returns whether the pod failed without having been admitted. Such a pod has no container
/// statuses and no IPs.
fn is_rejected(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> bool {
    let failed_earlier =
        meta::is_terminal(pod) && reported_container_statuses(pod).next().is_none();
    observed.containers.is_empty()
        && (failed_earlier || (pod_state.needs_admission && pod_state.failure.is_some()))
}

/// Returns the phase of a pod that has not finished.
fn active_phase(pod: &Pod, observed: &ObservedPod, statuses: &ContainerStatuses) -> &'static str {
    let is_initialized = containers(pod)
        .iter()
        .any(|c| observed.current(&c.name).is_some());
    let is_initializing_container = |c: &Container, status: &ContainerStatus| {
        let is_running = status.state.as_ref().is_some_and(|s| s.running.is_some());
        is_running && (!is_sidecar(c) || (status.started != Some(true) && !is_initialized))
    };
    let is_initializing = init_containers(pod)
        .iter()
        .zip(&statuses.init)
        .any(|(c, status)| is_initializing_container(c, status));
    if is_initializing
        || statuses
            .init
            .iter()
            .chain(&statuses.regular)
            .any(has_never_run)
    {
        "Pending"
    } else {
        "Running"
    }
}

fn pod_ips(pod: &Pod, observed: &ObservedPod, node: &NodeStatusInputs<'_>) -> Vec<String> {
    let sandbox_ips = observed.latest_sandbox().map_or(&[][..], |s| &s.ips);
    let ips = crate::pod_spec::addresses::pod_ips(pod, sandbox_ips, node.ips);
    if !ips.is_empty() {
        return ips;
    }
    // A terminated pod has released its IPs, but its status keeps showing them.
    let reported = pod.status.iter().flat_map(|s| s.pod_ips.iter().flatten());
    reported.map(|p| p.ip.clone()).collect()
}

/// Returns the part of a status that the agent owns. The agent sends only this part, because its
/// copy of the other fields and conditions may be stale.
pub fn kubelet_owned_status(status: &PodStatus) -> PodStatus {
    let mut owned = with_control_plane_fields(status.clone(), &PodStatus::default());
    owned
        .conditions
        .get_or_insert_default()
        .retain(|c| conditions::is_owned_by_kubelet(&c.type_) || conditions::is_eviction(c));
    owned
}

/// Returns `status` with the fields that the control plane owns taken from `api_status`.
pub fn with_control_plane_fields(status: PodStatus, api_status: &PodStatus) -> PodStatus {
    PodStatus {
        nominated_node_name: api_status.nominated_node_name.clone(),
        resource_claim_statuses: api_status.resource_claim_statuses.clone(),
        extended_resource_claim_status: api_status.extended_resource_claim_status.clone(),
        node_allocatable_resource_claim_statuses: api_status
            .node_allocatable_resource_claim_statuses
            .clone(),
        ..status
    }
}

/// Returns whether two statuses are equal in the part that the agent owns, ignoring the order of
/// conditions.
pub fn is_same_status(a: &PodStatus, b: &PodStatus) -> bool {
    let sorted = |status: &PodStatus| {
        let mut status = kubelet_owned_status(status);
        status
            .conditions
            .get_or_insert_default()
            .sort_by(|x, y| x.type_.cmp(&y.type_));
        status
    };
    sorted(a) == sorted(b)
}
