//! The resources of a running pod: what its owner wants, what the node has given, and what its containers have.
//!
//! The agent works with what was given: everywhere else a pod's specification holds that. What is wanted waits beside it until the node
//! has room ([`super::admission::room_for`]); from then on it is given, and containers that run get it from the runtime, or are started
//! anew where they say so.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, ContainerStatus, Pod, PodSpec, ResourceRequirements};

use super::memory::PodMemory;
use super::resources::{limit_of, request_of};
use super::seen::ContainerSeen;
use super::{containers, init_containers, spec};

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
        let status = pod.status.as_ref();
        let all = status.into_iter().flat_map(|s| s.init_container_statuses.iter().chain(&s.container_statuses).flatten());
        for said in all {
            if let (Some(own), Some(resources)) = (given.containers.get_mut(&said.name), given_to(said)) {
                *own = Some(resources);
            }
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

fn given_to(said: &ContainerStatus) -> Option<ResourceRequirements> {
    let resources = said.resources.clone()?;
    let requests = said.allocated_resources.clone().or(resources.requests);
    Some(ResourceRequirements { requests, ..resources })
}

/// What a living container has. What nobody has noted is taken for what was given.
pub fn actual<'a>(c: &'a Container, seen: &'a ContainerSeen, memory: &'a PodMemory) -> Option<&'a ResourceRequirements> {
    memory.resized.get(&seen.id).or(seen.resources.as_ref()).or(c.resources.as_ref())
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

/// Compares what a container has with what it was given.
pub fn change(c: &Container, seen: &ContainerSeen, memory: &PodMemory) -> Change {
    let (has, given) = (actual(c, seen, memory), c.resources.as_ref());
    let differs = |name: &&&str| request_of(has, name) != request_of(given, name) || limit_of(has, name) != limit_of(given, name);
    let changed: Vec<&str> = RESIZABLE.iter().filter(differs).copied().collect();
    let restarts = |name: &&str| {
        let policies = c.resize_policy.iter().flatten();
        policies.into_iter().any(|p| p.resource_name == **name && p.restart_policy == "RestartContainer")
    };
    match changed.iter().any(restarts) {
        _ if changed.is_empty() => Change::None,
        true => Change::Restart,
        false => Change::InPlace,
    }
}
