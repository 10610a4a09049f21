//! The resources of a running pod: what its owner wants, what the node has given, and what its containers have.
//!
//! The agent works with what was given: everywhere else a pod's specification holds that. What is wanted waits beside it until the node
//! has room ([`super::admission::room_for`]); from then on it is given, and containers that run get it from the runtime, or are started
//! anew where they say so. The pod's cgroup is updated before any container starts with the new resources.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, PodStatus, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_control::schedule::resources::Resources;

use super::memory::{Actuated, PodMemory};
use super::resources::{effective_limit, limit_of, pod_resources, request_of, to_quantity};
use super::seen::{ContainerSeen, PodSeen};
use super::{container, containers, init_containers, is_regular_init, reported_containers, spec};

/// What can be changed while a container runs.
const RESIZABLE: [&str; 2] = ["cpu", "memory"];

/// Requests and limits of a pod, as a whole and of its containers.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Allotment {
    whole: Option<ResourceRequirements>,
    containers: BTreeMap<String, Option<ResourceRequirements>>,
}

impl Allotment {
    /// What the pod's specification says.
    pub fn of(pod: &Pod) -> Self {
        let all = init_containers(pod).iter().chain(containers(pod));
        Self { whole: spec(pod).resources.clone(), containers: all.map(|c| (c.name.clone(), c.resources.clone())).collect() }
    }

    /// What the pod's status says that an earlier agent has given; where it says nothing, what the specification says.
    pub fn reported(pod: &Pod) -> Self {
        let mut given = Self::of(pod);
        for said in reported_containers(pod) {
            if let Some(own) = given.containers.get_mut(&said.name) {
                *own = given_to(said, own.take());
            }
        }
        if let (Some(whole), Some(status)) = (&mut given.whole, &pod.status) {
            restore_pod_level(whole, pod, status);
        }
        given
    }

    /// Puts it into the specification of a pod.
    pub fn put(&self, pod: &mut Pod) {
        let PodSpec { resources, containers, init_containers, .. } = pod.spec.get_or_insert_default();
        *resources = self.whole.clone();
        for c in init_containers.iter_mut().flatten().chain(containers) {
            if let Some(own) = self.containers.get(&c.name) {
                c.resources = own.clone();
            }
        }
    }
}

/// A container that has not been created yet reports only its allocated requests.
fn given_to(said: &ContainerStatus, in_spec: Option<ResourceRequirements>) -> Option<ResourceRequirements> {
    let resources = said.resources.clone().or(in_spec)?;
    let requests = said.allocated_resources.clone().or(resources.requests);
    Some(ResourceRequirements { requests, ..resources })
}

/// Replaces pod-level amounts by those that the status reports, which include the pod's overhead.
fn restore_pod_level(whole: &mut ResourceRequirements, pod: &Pod, status: &PodStatus) {
    let Some(reported) = &status.resources else { return };
    let overhead = Resources::of(spec(pod).overhead.as_ref());
    let restore = |list: &mut Option<BTreeMap<String, Quantity>>, totals: Resources| {
        let wanted = Resources::of(list.as_ref());
        let Some(list) = list else { return };
        for name in RESIZABLE.into_iter().filter(|name| wanted.get(name) > 0) {
            let given = totals.get(name) - overhead.get(name);
            if given <= 0 {
                list.remove(name);
            } else if given != wanted.get(name) {
                list.insert(name.to_owned(), to_quantity(name, given));
            }
        }
    };
    restore(&mut whole.requests, Resources::of(status.allocated_resources.as_ref()));
    restore(&mut whole.limits, Resources::of(reported.limits.as_ref()));
}

fn allocated(pod: &Pod, c: &Container) -> Actuated {
    Actuated { container: c.resources.clone().unwrap_or_default(), pod: spec(pod).resources.clone().unwrap_or_default() }
}

/// The resources that a container was created with. What nobody has noted is taken for what is allocated.
fn created_with(pod: &Pod, c: &Container, seen: &ContainerSeen) -> Actuated {
    let allocated = allocated(pod, c);
    Actuated { container: seen.resources.clone().unwrap_or(allocated.container), pod: seen.pod_resources.clone().unwrap_or(allocated.pod) }
}

/// The resources in effect for a container. For one that is not alive, those that its next start gets.
pub fn actuated(pod: &Pod, c: &Container, seen: &ContainerSeen, memory: &PodMemory) -> Actuated {
    if !seen.is_alive() {
        return allocated(pod, c);
    }
    memory.resized.get(&seen.id).cloned().unwrap_or_else(|| created_with(pod, c, seen))
}

impl Actuated {
    fn limit(&self, name: &str) -> i64 {
        effective_limit(Some(&self.container), Some(&self.pod), name)
    }

    fn differs(&self, other: &Self, name: &str) -> bool {
        request_of(Some(&self.container), name) != request_of(Some(&other.container), name) || self.limit(name) != other.limit(name)
    }
}

/// Whether a container's next start gets other resources than this instance was created with.
pub fn changed_since_creation(pod: &Pod, c: &Container, seen: &ContainerSeen) -> bool {
    let created = created_with(pod, c, seen);
    let allocated = allocated(pod, c);
    RESIZABLE.iter().any(|name| created.differs(&allocated, name))
}

/// What has to be done about a running container's resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// Nothing.
    None,
    /// The runtime can change them in place.
    InPlace,
    /// It has to be started anew with them.
    Restart,
}

/// Compares what a container has with what it was given. A limit that it inherits from its pod counts as its own.
pub fn change(pod: &Pod, c: &Container, seen: &ContainerSeen, memory: &PodMemory) -> Change {
    let has = actuated(pod, c, seen, memory);
    let given = allocated(pod, c);
    let mut restart_policies = c.resize_policy.iter().flatten().filter(|p| p.restart_policy == "RestartContainer");
    if !RESIZABLE.iter().any(|name| has.differs(&given, name)) {
        Change::None
    } else if restart_policies.any(|p| has.differs(&given, &p.resource_name)) && !is_regular_init(pod, c) {
        Change::Restart
    } else {
        Change::InPlace
    }
}

/// The running containers, each with the change that it needs.
fn changes<'a>(pod: &'a Pod, seen: &'a PodSeen, memory: &'a PodMemory) -> impl Iterator<Item = (&'a Container, &'a ContainerSeen, Change)> {
    seen.running().filter_map(|running| container(pod, &running.name).map(|c| (c, running, change(pod, c, running, memory))))
}

/// Whether the pod's cgroup was configured for other totals than are allocated now.
fn is_pod_cgroup_stale(pod: &Pod, memory: &PodMemory) -> bool {
    let amounts = |r: &ResourceRequirements| RESIZABLE.map(|name| (request_of(Some(r), name), limit_of(Some(r), name)));
    memory.resize_interrupted || memory.pod_actuated.as_ref().is_some_and(|actuated| amounts(actuated) != amounts(&pod_resources(pod)))
}

/// Whether allocated resources have yet to be applied to the pod's cgroup or to a running container.
pub fn is_in_progress(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> bool {
    let containers_differ = changes(pod, seen, memory).any(|(.., change)| change != Change::None);
    containers_differ || (seen.live_sandbox().is_some() && is_pod_cgroup_stale(pod, memory))
}

/// One resize of a pod: its cgroup, and the containers that change in place.
#[derive(Clone, Debug, PartialEq)]
pub struct ResizePlan {
    /// The new totals of the pod.
    pub pod: ResourceRequirements,
    /// Whether the pod's memory limit is new or lower, so that its usage has to be checked first.
    pub lowers_memory: bool,
    /// The containers to update.
    pub containers: Vec<ContainerResize>,
}

/// The update of one running container.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerResize {
    /// Its id.
    pub id: String,
    /// Its name.
    pub name: String,
    /// What it gets.
    pub to: Actuated,
    /// Whether its memory limit is new or lower.
    pub lowers_memory: bool,
}

/// Whether a limit becomes stricter; 0 is no limit.
fn is_lowered(from: i64, to: i64) -> bool {
    to > 0 && (from == 0 || to < from)
}

/// The resize to carry out. `None` while a container that restarts for it is still running: the kernel lets no pod have a lower CPU limit
/// than one of its containers.
pub fn plan(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> Option<ResizePlan> {
    let mut containers = Vec::new();
    for (c, running, change) in changes(pod, seen, memory) {
        match change {
            Change::None if !memory.resize_interrupted => {}
            Change::Restart => return None,
            Change::None | Change::InPlace => {
                let to = allocated(pod, c);
                let lowers_memory = is_lowered(actuated(pod, c, running, memory).limit("memory"), to.limit("memory"));
                containers.push(ContainerResize { id: running.id.clone(), name: c.name.clone(), to, lowers_memory });
            }
        }
    }
    let totals = pod_resources(pod);
    let lowers_memory = is_lowered(limit_of(memory.pod_actuated.as_ref(), "memory"), limit_of(Some(&totals), "memory"));
    Some(ResizePlan { pod: totals, lowers_memory, containers })
}
