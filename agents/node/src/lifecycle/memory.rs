//! What the agent remembers of a pod between two looks at it. Lost when the agent restarts; nothing in it may be needed to be right.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{ContainerStatus, Pod, ResourceRequirements};

use super::backoff::Backoff;
use super::probe::ProbeMemory;
use super::seen::PodSeen;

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
    /// The container with this id gets other resources.
    Resize(String),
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

/// Everything remembered of one pod.
#[derive(Clone, Debug, Default)]
pub struct PodMemory {
    /// When the agent first saw the pod.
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
    /// The resources that running containers have got since they were made, by container id.
    pub resized: BTreeMap<String, ResourceRequirements>,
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
}

impl PodMemory {
    /// Whether this is being done.
    pub fn busy(&self, op: &Op) -> bool {
        self.in_flight.contains(op)
    }

    /// Takes over what the pod's status says of running containers that this agent has not probed yet: a restart of the agent must not
    /// take a pod out of its services, nor ask a container once more whether it has started, nor forget what it was resized to.
    pub fn resume(&mut self, pod: &Pod, seen: &PodSeen) {
        let Some(status) = &pod.status else { return };
        for container in seen.running() {
            let is_it = |c: &&ContainerStatus| {
                let id = c.container_id.as_deref().and_then(|id| id.split_once("://"));
                id.is_some_and(|(_, id)| id == container.id)
            };
            let mut all = status.init_container_statuses.iter().chain(status.container_statuses.iter()).flatten();
            if let Some(said) = all.find(is_it) {
                let resumed = || ProbeMemory::resumed(said.started == Some(true), said.ready);
                if let Some(resources) = &said.resources {
                    self.resized.entry(container.id.clone()).or_insert_with(|| resources.clone());
                }
                self.probes.entry(container.id.clone()).or_insert_with(resumed);
            }
        }
    }

    /// Forgets what was remembered of containers that are gone, or have ended.
    pub fn prune(&mut self, seen: &PodSeen) {
        let there = |id: &String| seen.containers.iter().any(|c| c.id == *id);
        let alive = |id: &String| seen.alive().any(|c| c.id == *id);
        self.probes.retain(|id, _| there(id));
        self.again.retain(there);
        self.told_to_wait.retain(there);
        self.stopping.retain(|id, _| alive(id));
        self.resized.retain(|id, _| alive(id));
    }

    /// The probes of a container; nothing known yet if it is new.
    pub fn probes_of(&self, container_id: &str) -> Option<&ProbeMemory> {
        self.probes.get(container_id)
    }
}
