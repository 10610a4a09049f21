//! Table-driven tests of lifecycle decisions and pod statuses, with one module per subject. This
//! module has their shared fixtures.

mod kubelet_parity;
mod ordering;
mod phases;
mod probing;
mod reporting;
mod resizing;
mod restarts;
mod startup;
mod termination;

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodStatus};
use serde_json::{Value, json};

use super::backoff::BackoffState;
use super::decide::{advance_crash_backoff, decide, due_probes, is_in_backoff};
use super::outcome::{Outcome, pod_outcome};
use super::pod_state::{ActuatedResources, Blocked, EVICTED, Op, PodFailure, PodState, Purge};
use super::probe::{ContainerProbes, ProbeKind, ProbeTiming};
use super::resize::PodAllocation;
use super::status::{NodeStatusInputs, generate_pod_status, is_same_status};
use super::step::Step;
use super::{container_hash, removed};
use crate::pod_spec::find_container;
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedSandbox, ObservedState};

/// Containers as (name, attempt, state).
type ContainerRows<'a> = &'a [(&'a str, u32, ObservedState)];

const INITIAL_BACKOFF_MS: i64 = 10_000;
const NOW: i64 = 1_000_000_000;

fn pod_with(spec: Value) -> Pod {
    let meta = json!({"name": "p", "namespace": "n", "uid": "u"});
    serde_json::from_value(json!({"metadata": meta, "spec": spec})).unwrap()
}

fn pod(policy: &str) -> Pod {
    pod_with(json!({"restartPolicy": policy, "containers": [{"name": "a", "image": "i:1"}]}))
}

fn deleted(mut pod: Pod, grace: i64) -> Pod {
    pod.metadata.deletion_timestamp = Some(crate::time::to_time(NOW));
    pod.metadata.deletion_grace_period_seconds = Some(grace);
    pod
}

fn ready_state() -> PodState {
    let mut pod_state = PodState {
        volumes_ready: true,
        start_time_ms: NOW,
        ..PodState::default()
    };
    pod_state
        .image_ready
        .extend(["a", "b", "init", "side", "look"].map(str::to_owned));
    pod_state
}

fn sandbox(attempt: u32, ready: bool) -> ObservedSandbox {
    ObservedSandbox {
        id: format!("s{attempt}"),
        attempt,
        ready,
        created_ms: NOW,
        ips: vec!["10.0.0.2".into()],
        lacks_ip: false,
    }
}

fn observe(pod: &Pod, containers: ContainerRows<'_>) -> ObservedPod {
    let containers = containers
        .iter()
        .map(|(name, attempt, state)| ObservedContainer {
            id: format!("{name}{attempt}"),
            sandbox_id: "s0".into(),
            name: (*name).to_owned(),
            attempt: *attempt,
            state: state.clone(),
            image: "i:1".into(),
            image_id: "sha256:1".into(),
            hash: find_container(pod, name)
                .map(container_hash)
                .unwrap_or_default(),
            created_ms: NOW + i64::from(*attempt),
            resources: None,
            pod_resources: None,
            user: None,
            recursive_read_only_mounts: Vec::new(),
        });
    let mut observed = ObservedPod {
        sandboxes: vec![sandbox(0, true)],
        containers: containers.collect(),
    };
    observed.sort();
    observed
}

/// Returns the same containers after their sandbox has stopped.
fn with_stopped_sandbox(observed: ObservedPod) -> ObservedPod {
    ObservedPod {
        sandboxes: vec![ObservedSandbox {
            ips: Vec::new(),
            ..sandbox(0, false)
        }],
        ..observed
    }
}

/// Adds the containers that exist only in the pod's status.
fn with_removed_containers(pod: &Pod, mut observed: ObservedPod) -> ObservedPod {
    removed::restore(pod, &mut observed);
    observed
}

fn phase(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> String {
    pod_status(pod, observed, pod_state).phase.unwrap()
}

fn running() -> ObservedState {
    ObservedState::Running { started_ms: NOW }
}

fn exited(code: i32) -> ObservedState {
    let reason = if code == 0 { "Completed" } else { "Error" };
    ObservedState::Exited {
        code,
        reason: reason.into(),
        message: String::new(),
        started_ms: NOW - 1_000,
        finished_ms: NOW,
    }
}

fn start(name: &str, attempt: u32) -> Step {
    Step::StartContainer {
        name: name.into(),
        attempt,
        sandbox_id: "s0".into(),
    }
}

fn steps(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> Vec<Step> {
    decide(pod, observed, pod_state, NOW).steps
}

fn stops(steps: &[Step]) -> Vec<(&str, i64)> {
    steps
        .iter()
        .filter_map(|s| {
            if let Step::StopContainer { id, grace, .. } = s {
                Some((id.as_str(), *grace))
            } else {
                None
            }
        })
        .collect()
}

fn pod_with_probe(kind: &str, extra: Value) -> Pod {
    let mut probe = json!({
        "tcpSocket": { "port": 1 },
        "periodSeconds": 2,
        "failureThreshold": 2,
        "initialDelaySeconds": 1,
    });
    probe
        .as_object_mut()
        .unwrap()
        .extend(extra.as_object().cloned().unwrap_or_default());
    pod_with(json!({"containers": [{"name": "a", "image": "i:1", kind: probe}]}))
}

fn state_after_probes(pod: &Pod, kind: ProbeKind, results: &[bool]) -> PodState {
    let mut pod_state = ready_state();
    let timing = ProbeTiming::of(kind.of(find_container(pod, "a").unwrap()).unwrap());
    let mut probes = ContainerProbes::default();
    for (i, ok) in results.iter().enumerate() {
        probes.state_mut(kind).begin(&timing, NOW + i as i64);
        probes.state_mut(kind).record(&timing, *ok, "no".into());
    }
    pod_state.probes.insert("a0".into(), probes);
    pod_state
}

fn pod_status(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> PodStatus {
    generate_pod_status(
        pod,
        observed,
        pod_state,
        &NodeStatusInputs {
            ips: &["10.9.9.9".into()],
            runtime: "containerd",
            wall_offset_ms: 0,
        },
        NOW + 1,
    )
}

fn waiting_reason(status: &ContainerStatus) -> Option<&str> {
    status.state.as_ref()?.waiting.as_ref()?.reason.as_deref()
}

fn condition(status: &PodStatus, kind: &str) -> (String, Option<String>) {
    let conditions = status.conditions.as_ref().unwrap();
    let c = conditions.iter().find(|c| c.type_ == kind).unwrap();
    (c.status.clone(), c.reason.clone())
}
