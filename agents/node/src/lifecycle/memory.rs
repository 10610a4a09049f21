//! What the agent remembers of a pod between two looks at it. Lost when the agent restarts; nothing in it may be needed to be right.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, Pod, ResourceRequirements};

use super::backoff::Backoff;
use super::probe::ProbeMemory;
use super::seen::{ContainerSeen, PodSeen, SeenState};
use super::{container, reported_containers, spec};

/// Something that is being done for a pod right now.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// It is being asked whether the node may have the pod.
    Admit,
    /// Volumes are being made.
    Volumes,
    /// A sandbox is being made.
    Sandbox,
    /// This container's image is being fetched.
    Pull(String),
    /// A container of this name is being made and started.
    Start(String),
    /// The pod and its containers get other resources.
    Resize,
    /// The preStop hook of the sidecar with this id is running.
    PreStop(String),
    /// The container with this id is being stopped.
    Stop(String),
    /// The sandbox with this id is being stopped.
    StopSandbox(String),
    /// What is left of the pod is being removed.
    CleanUp,
    /// Old containers and sandboxes are being removed.
    Prune,
}

/// Why a container that should run does not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Blocked {
    /// The waiting state's reason: `ErrImagePull`, `CreateContainerConfigError`…
    pub reason: String,
    /// Its message.
    pub message: String,
    /// The image that could not be pulled, if that is why.
    pub image: String,
    /// No further attempt before this time.
    pub until_ms: i64,
    /// How the attempts have been going.
    pub backoff: Backoff,
}

/// A pod that the agent has given up for good.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Reason of the Failed phase: `DeadlineExceeded`, `Evicted`, `OutOfcpu`…
    pub reason: String,
    /// Its message.
    pub message: String,
}

/// The reason of a pod that its node has ended for want of something.
pub const EVICTED: &str = "Evicted";

/// The reason of a pod that has run longer than its `activeDeadlineSeconds`.
pub const DEADLINE_EXCEEDED: &str = "DeadlineExceeded";

impl Verdict {
    /// Whether the status shows the verdict while the pod is still stopping, so that an agent that restarts meanwhile can restore it.
    pub fn is_published_early(&self) -> bool {
        [EVICTED, DEADLINE_EXCEEDED].contains(&self.reason.as_str())
    }
}

/// A pod is taken off the node although its object stays.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Purge {
    /// Since when.
    pub since_ms: i64,
    /// Its containers get at most so many seconds.
    pub grace: i64,
    /// The node is the cause: Jobs need not count it against the pod.
    pub disrupted: bool,
}

/// How a change of the resources of a running pod goes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResizeMemory {
    /// Why the node does not give what is wanted: `Deferred` or `Infeasible`, and in words.
    pub pending: Option<(&'static str, String)>,
    /// Why the runtime did not do it the last time.
    pub error: Option<String>,
    /// It is not tried again before.
    pub retry_ms: i64,
}

/// The resources that are in effect for a container.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Actuated {
    /// Its own requests and limits.
    pub container: ResourceRequirements,
    /// The pod-level resources, whose limits apply where the container has none.
    pub pod: ResourceRequirements,
}

/// Everything remembered of one pod.
#[derive(Clone, Debug, Default)]
pub struct PodMemory {
    /// The pod's start time: when this agent, or an earlier one, first saw it.
    pub first_seen_ms: i64,
    /// Whether it has yet to be decided that the node takes the pod.
    pub to_admit: bool,
    /// What is being done.
    pub in_flight: BTreeSet<Op>,
    /// Whether volumes stand.
    pub volumes_ready: bool,
    /// Why the pod as a whole cannot start (volumes, sandbox), and until when not to try again.
    pub pod_blocked: Option<Blocked>,
    /// The same per container.
    pub blocked: BTreeMap<String, Blocked>,
    /// Containers whose image has been found or fetched for the next start.
    pub image_ready: BTreeSet<String>,
    /// Crash backoff per container.
    pub crashes: BTreeMap<String, Backoff>,
    /// Probes, by container id and then kind.
    pub probes: BTreeMap<String, ProbeMemory>,
    /// Until when each container that is being stopped was told to end.
    pub stopping: BTreeMap<String, i64>,
    /// Containers that were told to end so that they can be started anew.
    pub again: BTreeSet<String>,
    /// Since when the pod as a whole has been ending: its one grace period began then.
    pub ending_ms: Option<i64>,
    /// Sidecars, by id, whose preStop hook has been started ahead of their stop.
    pub pre_stopped: BTreeSet<String>,
    /// The resources in effect for containers that have not exited, by id.
    pub resized: BTreeMap<String, Actuated>,
    /// The totals that the pod's cgroup was last configured for. `None`: those of the spec.
    pub pod_actuated: Option<ResourceRequirements>,
    /// Whether the last resize failed, and may have changed some cgroups. The next one writes all of them.
    pub resize_interrupted: bool,
    /// When containers started, by id.
    pub started_at: BTreeMap<String, i64>,
    /// When containers exited, by id.
    pub exited_at: BTreeMap<String, i64>,
    /// Why a resize is not, or not yet, done.
    pub resize: ResizeMemory,
    /// Ended containers, by id, whose wait for the next start has been told in an event.
    pub told_to_wait: BTreeSet<String>,
    /// Sandboxes that have been stopped, and so have given back their addresses.
    pub released: BTreeSet<String>,
    /// Set once the agent has given up the pod.
    pub verdict: Option<Verdict>,
    /// Whether everything of the pod has been removed.
    pub cleaned: bool,
    /// When that was.
    pub cleaned_ms: i64,
    /// Set once everything is to be removed without the pod being deleted.
    pub purge: Option<Purge>,
    /// Whether it may have volumes and devices, which it gives back when it has ended.
    pub holds: bool,
    /// Whether its resource claims have been unprepared.
    pub claims_unprepared: bool,
    /// Delays the replacement of sandboxes that come up without an address.
    pub sandbox_backoff: Backoff,
}

impl PodMemory {
    /// Whether this is being done.
    pub fn busy(&self, op: &Op) -> bool {
        self.in_flight.contains(op)
    }

    /// Whether a container of the pod runs, may run, or is being started.
    pub fn could_run(&self, seen: &PodSeen) -> bool {
        seen.alive().next().is_some() || self.in_flight.iter().any(|op| matches!(op, Op::Start(_)))
    }

    /// Whether DRA drivers may still have resource claims prepared for the pod.
    pub fn has_prepared_claims(&self, pod: &Pod) -> bool {
        let has_claims = spec(pod).resource_claims.as_ref().is_some_and(|claims| !claims.is_empty());
        has_claims && self.holds && !self.claims_unprepared
    }

    /// Notes that a sandbox is being created. If it replaces one that is ready but has no address, the next such replacement waits longer.
    pub fn charge_sandbox(&mut self, seen: &PodSeen, now_ms: i64) {
        if seen.live_sandbox().is_some() {
            self.sandbox_backoff = self.sandbox_backoff.charge(now_ms, 0);
        }
    }

    /// Whether the container is being started and has a postStart hook. It does not count as running until the hook has returned.
    pub fn awaits_post_start(&self, c: &Container) -> bool {
        c.lifecycle.as_ref().is_some_and(|l| l.post_start.is_some()) && self.busy(&Op::Start(c.name.clone()))
    }

    /// Takes over what the pod's status says of containers that this agent sees for the first time: a restart of the agent must not
    /// take a pod out of its services, nor ask a container once more whether it has started, nor forget what it was resized to.
    pub fn resume(&mut self, pod: &Pod, seen: &PodSeen) {
        for live in seen.containers.iter().filter(|c| !c.is_exited()) {
            let Some(c) = container(pod, &live.name) else { continue };
            let has_id = |id: &str| id.split_once("://").is_some_and(|(_, id)| id == live.id);
            let reported = reported_containers(pod).find(|r| r.container_id.as_deref().is_some_and(has_id));
            if let Some(reported) = reported {
                self.probes.entry(live.id.clone()).or_insert_with(|| ProbeMemory::resumed(reported.started == Some(true), reported.ready));
            }
            self.resized.entry(live.id.clone()).or_insert_with(|| {
                let current = spec(pod).resources.as_ref();
                let (own, pod_level) = match reported.and_then(|r| r.resources.as_ref()) {
                    Some(own) => (Some(own), current),
                    None => (live.resources.as_ref().or(c.resources.as_ref()), live.pod_resources.as_ref().or(current)),
                };
                Actuated { container: own.cloned().unwrap_or_default(), pod: pod_level.cloned().unwrap_or_default() }
            });
        }
    }

    /// Converts the runtime's timestamps to the monotonic clock when they are first seen, so that a later step of the wall clock moves
    /// no timer. `wall_offset_ms` is the wall clock minus the monotonic clock.
    pub fn note_times(&mut self, seen: &PodSeen, now_ms: i64, wall_offset_ms: i64) {
        let monotonic = |wall_ms: i64| wall_ms.saturating_sub(wall_offset_ms).min(now_ms);
        for c in &seen.containers {
            if let SeenState::Running { started_ms } | SeenState::Exited { started_ms, .. } = c.state
                && started_ms > 0
            {
                self.started_at.entry(c.id.clone()).or_insert_with(|| monotonic(started_ms));
            }
            if let SeenState::Exited { finished_ms, .. } = c.state {
                self.exited_at.entry(c.id.clone()).or_insert_with(|| monotonic(finished_ms));
            }
        }
    }

    /// When a container started; `None` if it never did.
    pub fn started_ms(&self, c: &ContainerSeen) -> Option<i64> {
        let (SeenState::Running { started_ms } | SeenState::Exited { started_ms, .. }) = c.state else { return None };
        self.started_at.get(&c.id).copied().or((started_ms > 0).then_some(started_ms))
    }

    /// When a container exited, and how long it had run.
    pub fn exit_ms(&self, c: &ContainerSeen) -> Option<(i64, i64)> {
        let SeenState::Exited { finished_ms, .. } = c.state else { return None };
        let exited_ms = self.exited_at.get(&c.id).copied().unwrap_or(finished_ms);
        Some((exited_ms, self.started_ms(c).map_or(0, |started_ms| (exited_ms - started_ms).max(0))))
    }

    /// Forgets what was remembered of containers that are gone, or have ended.
    pub fn prune(&mut self, seen: &PodSeen) {
        let there = |id: &String| seen.containers.iter().any(|c| c.id == *id);
        let alive = |id: &String| seen.alive().any(|c| c.id == *id);
        self.probes.retain(|id, _| there(id));
        self.started_at.retain(|id, _| there(id));
        self.exited_at.retain(|id, _| there(id));
        self.again.retain(there);
        self.told_to_wait.retain(there);
        self.pre_stopped.retain(alive);
        self.stopping.retain(|id, _| alive(id));
        self.resized.retain(|id, _| seen.containers.iter().any(|c| c.id == *id && !c.is_exited()));
    }

    /// The probes of a container; nothing known yet if it is new.
    pub fn probes_of(&self, container_id: &str) -> Option<&ProbeMemory> {
        self.probes.get(container_id)
    }
}
