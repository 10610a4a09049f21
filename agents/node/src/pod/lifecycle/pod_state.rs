//! The agent's in-memory state for one pod, kept between syncs.
//!
//! This state is lost when the agent restarts, so correctness must not depend on it.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};
use kontiki_model::dra::extended_resources;

use super::backoff::BackoffState;
use super::probe::ContainerProbes;
use super::reported_container_statuses;
use crate::pod_spec::{find_container, spec};
use crate::runtime::observed::{ObservedContainer, ObservedPod, ObservedState};

/// An operation that is in flight for a pod.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// Running the admission checks.
    Admit,
    /// Setting up the volumes.
    Volumes,
    /// Creating a sandbox.
    Sandbox,
    /// Pulling the image of the named container.
    Pull(String),
    /// Creating and starting the named container.
    Start(String),
    /// Resizing the pod and its containers.
    Resize,
    /// Running the preStop hook of the sidecar with this ID.
    PreStop(String),
    /// Stopping the container with this ID.
    Stop(String),
    /// Stopping the sandbox with this ID.
    StopSandbox(String),
    /// Releasing or removing what is left of the pod.
    CleanUp,
    /// Removing dead containers and sandboxes.
    Prune,
}

/// The failure that keeps a pod or container from starting, and its retry backoff.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocked {
    /// The reason of the waiting state, such as `ErrImagePull` or `CreateContainerConfigError`.
    pub reason: String,
    pub message: String,
    /// The image that could not be pulled, if a pull failed.
    pub image: String,
    /// The earliest time of the next attempt.
    pub until_ms: i64,
    pub backoff: BackoffState,
}

/// The reason and message with which the agent has permanently failed a pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PodFailure {
    /// The status reason, such as `DeadlineExceeded`, `Evicted` or `OutOfcpu`.
    pub reason: String,
    pub message: String,
}

/// The status reason of a pod that the node evicted because a resource ran low.
pub const EVICTED: &str = "Evicted";
/// The status reason of a pod that the node stopped for a critical pod.
pub const PREEMPTING: &str = "Preempting";

/// The status reason of a pod that has run longer than its `activeDeadlineSeconds`.
pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";

impl PodFailure {
    /// Returns whether the status shows this failure while the pod is still stopping, so that a
    /// restarted agent can restore it.
    pub fn is_reported_early(&self) -> bool {
        [EVICTED, PREEMPTING, DEADLINE_EXCEEDED].contains(&self.reason.as_str())
    }
}

/// The removal of a pod from the node while its API object remains, as in an eviction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Purge {
    /// When the removal began.
    pub since_ms: i64,
    /// Upper limit of the containers' grace period, in seconds.
    pub grace: i64,
    /// Whether the node is the cause. The pod then gets `DisruptionTarget`, so that Jobs need not
    /// count the failure.
    pub disrupted: bool,
}

/// The state of an in-place pod resize.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResizeState {
    /// The reason (`Deferred` or `Infeasible`) and message if the node has not allocated the
    /// desired resources.
    pub pending: Option<(&'static str, String)>,
    /// The error of the last attempt to apply the resize.
    pub error: Option<String>,
    /// The earliest time of the next attempt.
    pub retry_ms: i64,
}

/// The resources that are in effect for a container.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ActuatedResources {
    /// The container's own requests and limits.
    pub container: ResourceRequirements,
    /// The pod-level resources, whose limits apply where the container has none.
    pub pod: ResourceRequirements,
}

/// The agent's in-memory state for one pod.
#[derive(Clone, Debug, Default)]
pub struct PodState {
    /// When this agent, or an earlier one, first saw the pod.
    pub start_time_ms: i64,
    /// Whether the pod has yet to pass admission.
    pub needs_admission: bool,
    /// Whether this critical pod fits only once other pods have stopped.
    pub awaits_preemption: bool,
    pub in_flight: BTreeSet<Op>,
    /// Whether the pod's volumes are set up.
    pub volumes_ready: bool,
    /// The failure (admission, volumes or sandbox) that keeps the whole pod from starting.
    pub pod_blocked: Option<Blocked>,
    /// The failures that keep individual containers from starting, by container name.
    pub blocked: BTreeMap<String, Blocked>,
    /// Names of the containers whose image has been found or pulled for the next start.
    pub image_ready: BTreeSet<String>,
    /// By container name.
    pub crash_backoffs: BTreeMap<String, BackoffState>,
    /// By container ID.
    pub probes: BTreeMap<String, ContainerProbes>,
    /// The end of the grace period of each container that is being stopped, by ID.
    pub stop_deadlines: BTreeMap<String, i64>,
    /// IDs of the containers that the agent stopped in order to restart them.
    pub restart_requested: BTreeSet<String>,
    /// When termination began. The grace period that all containers share counts from this time.
    pub terminating_since_ms: Option<i64>,
    /// IDs of the sidecars whose preStop hook was started ahead of their stop.
    pub pre_stop_started: BTreeSet<String>,
    /// The resources in effect for containers that have not exited, by ID.
    pub actuated: BTreeMap<String, ActuatedResources>,
    /// The totals that the pod's cgroup was last configured for. `None` means those of the spec.
    pub pod_actuated: Option<ResourceRequirements>,
    /// Whether the last resize failed and may have changed only some cgroups. The next resize then
    /// writes all of them.
    pub resize_interrupted: bool,
    /// Container start times, by ID.
    pub started_at: BTreeMap<String, i64>,
    /// Container exit times, by ID.
    pub exited_at: BTreeMap<String, i64>,
    pub resize: ResizeState,
    /// IDs of the exited containers for which a `BackOff` event has been recorded.
    pub backoff_reported: BTreeSet<String>,
    /// IDs of the sandboxes that have been stopped and have therefore released their IPs.
    pub stopped_sandboxes: BTreeSet<String>,
    /// Set once the agent has permanently failed the pod.
    pub failure: Option<PodFailure>,
    /// Whether everything that belongs to the pod has been removed from the node.
    pub cleaned_up: bool,
    /// When the cleanup finished.
    pub cleaned_up_ms: i64,
    /// Set once the pod is to be removed from the node although it is not deleted.
    pub purge: Option<Purge>,
    /// Upper limit of the grace period in seconds, once the host is shutting down.
    pub shutdown_grace: Option<i64>,
    /// Whether `failure` is that of a shutdown of the host, or of a preemption.
    pub is_disrupted: bool,
    /// Whether the pod may hold volumes and devices, which must be released when it has terminated.
    pub holds_resources: bool,
    /// Whether the pod's resource claims have been unprepared.
    pub claims_unprepared: bool,
    /// Delays the replacement of sandboxes that come up without an IP.
    pub sandbox_backoff: BackoffState,
}

impl PodState {
    pub fn is_in_flight(&self, op: &Op) -> bool {
        self.in_flight.contains(op)
    }

    /// Returns whether any container of the pod is running, is in an unknown state, or is being
    /// started.
    pub fn may_be_running(&self, observed: &ObservedPod) -> bool {
        observed.alive().next().is_some()
            || self.in_flight.iter().any(|op| matches!(op, Op::Start(_)))
    }

    /// Returns whether DRA drivers may still have resource claims prepared for the pod.
    pub fn has_prepared_claims(&self, pod: &Pod) -> bool {
        let has_claims = spec(pod)
            .resource_claims
            .as_ref()
            .is_some_and(|claims| !claims.is_empty())
            || extended_resources::claim_status(pod).is_some();
        has_claims && self.holds_resources && !self.claims_unprepared
    }

    /// Call this when a sandbox is created. If it replaces a ready sandbox without an IP, the next
    /// such replacement waits longer.
    pub fn advance_sandbox_backoff(&mut self, observed: &ObservedPod, now_ms: i64) {
        if observed.ready_sandbox().is_some() {
            self.sandbox_backoff = self.sandbox_backoff.advance(now_ms, 0);
        }
    }

    /// Returns whether the container is being started and has a postStart hook. It does not count
    /// as running until the hook returns.
    pub fn awaits_post_start(&self, c: &Container) -> bool {
        c.lifecycle.as_ref().is_some_and(|l| l.post_start.is_some())
            && self.is_in_flight(&Op::Start(c.name.clone()))
    }

    /// Restores probe results and actuated resources from the pod's status, for containers that
    /// this agent observes for the first time.
    ///
    /// An agent restart must not remove a pod from its Services' endpoints, repeat a startup probe,
    /// or lose a completed resize.
    pub fn restore_from_status(&mut self, pod: &Pod, observed: &ObservedPod) {
        for live in observed.containers.iter().filter(|c| !c.is_exited()) {
            let Some(c) = find_container(pod, &live.name) else {
                continue;
            };
            let has_id = |id: &str| id.split_once("://").is_some_and(|(_, id)| id == live.id);
            let reported = reported_container_statuses(pod)
                .find(|r| r.container_id.as_deref().is_some_and(has_id));
            if let Some(reported) = reported {
                self.probes.entry(live.id.clone()).or_insert_with(|| {
                    ContainerProbes::from_status(reported.started == Some(true), reported.ready)
                });
            }
            self.actuated.entry(live.id.clone()).or_insert_with(|| {
                let current = spec(pod).resources.as_ref();
                let (container_level, pod_level) = match reported.and_then(|r| r.resources.as_ref())
                {
                    Some(container_level) => (Some(container_level), current),
                    None => (
                        live.resources.as_ref().or(c.resources.as_ref()),
                        live.pod_resources.as_ref().or(current),
                    ),
                };
                ActuatedResources {
                    container: container_level.cloned().unwrap_or_default(),
                    pod: pod_level.cloned().unwrap_or_default(),
                }
            });
        }
    }

    /// Converts the runtime's timestamps to the monotonic clock when they are first seen, so that a
    /// later step of the wall clock moves no timer. `wall_offset_ms` is the wall clock minus the
    /// monotonic clock.
    pub fn record_timestamps(&mut self, observed: &ObservedPod, now_ms: i64, wall_offset_ms: i64) {
        let to_monotonic = |wall_ms: i64| wall_ms.saturating_sub(wall_offset_ms).min(now_ms);
        for c in &observed.containers {
            if let ObservedState::Running { started_ms } | ObservedState::Exited { started_ms, .. } =
                c.state
                && started_ms > 0
            {
                self.started_at
                    .entry(c.id.clone())
                    .or_insert_with(|| to_monotonic(started_ms));
            }
            if let ObservedState::Exited { finished_ms, .. } = c.state {
                self.exited_at
                    .entry(c.id.clone())
                    .or_insert_with(|| to_monotonic(finished_ms));
            }
        }
    }

    /// Returns when a container started, or `None` if it never did.
    pub fn started_ms(&self, c: &ObservedContainer) -> Option<i64> {
        let (ObservedState::Running { started_ms } | ObservedState::Exited { started_ms, .. }) =
            c.state
        else {
            return None;
        };
        self.started_at
            .get(&c.id)
            .copied()
            .or((started_ms > 0).then_some(started_ms))
    }

    /// Returns when a container exited and how long it had run.
    pub fn exit_ms(&self, c: &ObservedContainer) -> Option<(i64, i64)> {
        let ObservedState::Exited { finished_ms, .. } = c.state else {
            return None;
        };
        let exited_ms = self.exited_at.get(&c.id).copied().unwrap_or(finished_ms);
        Some((
            exited_ms,
            self.started_ms(c)
                .map_or(0, |started_ms| (exited_ms - started_ms).max(0)),
        ))
    }

    /// Drops the entries of containers that have been removed or have exited.
    pub fn prune(&mut self, observed: &ObservedPod) {
        let exists = |id: &String| observed.containers.iter().any(|c| c.id == *id);
        let is_alive = |id: &String| observed.alive().any(|c| c.id == *id);
        self.probes.retain(|id, _| exists(id));
        self.started_at.retain(|id, _| exists(id));
        self.exited_at.retain(|id, _| exists(id));
        self.restart_requested.retain(exists);
        self.backoff_reported.retain(exists);
        self.pre_stop_started.retain(is_alive);
        self.stop_deadlines.retain(|id, _| is_alive(id));
        self.actuated.retain(|id, _| {
            observed
                .containers
                .iter()
                .any(|c| c.id == *id && !c.is_exited())
        });
    }

    /// Returns the probe state of a container, or `None` if nothing is known about it yet.
    pub fn probes_of(&self, container_id: &str) -> Option<&ContainerProbes> {
        self.probes.get(container_id)
    }
}
