//! In-place pod resize: compares the desired, allocated and actuated resources of a running pod.
//!
//! The agent works with the allocated resources: everywhere else in the agent, the pod's spec holds
//! those. The desired resources are stored separately until they fit on the node
//! ([`super::admission::check_resize_fit`]), and then become the allocated ones. The runtime
//! applies them to running containers, or restarts the containers whose resize policy requires it.
//! The pod's cgroup is updated before any container starts with the new resources.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Container, ContainerStatus, Pod, PodSpec, PodStatus, ResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_model::resources::Resources;

use super::pod_state::{ActuatedResources, PodState};
use super::{is_regular_init, reported_container_statuses};
use crate::pod_spec::resources::{
    effective_limit, limit_of, pod_resources, request_of, to_quantity,
};
use crate::pod_spec::{containers, find_container, init_containers, spec};
use crate::runtime::observed::{ObservedContainer, ObservedPod};

/// The resources that can be changed while a container runs.
const RESIZABLE_RESOURCES: [&str; 2] = ["cpu", "memory"];

/// The pod-level and container-level requests and limits of a pod.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PodAllocation {
    pod_level: Option<ResourceRequirements>,
    containers: BTreeMap<String, Option<ResourceRequirements>>,
}

impl PodAllocation {
    /// Returns the resources in the pod's spec.
    pub fn of(pod: &Pod) -> Self {
        let all = init_containers(pod).iter().chain(containers(pod));
        Self {
            pod_level: spec(pod).resources.clone(),
            containers: all.map(|c| (c.name.clone(), c.resources.clone())).collect(),
        }
    }

    /// Returns the resources that an earlier agent allocated according to the pod's status. Falls
    /// back to the spec where the status has none.
    pub fn from_status(pod: &Pod) -> Self {
        let mut allocation = Self::of(pod);
        for container_status in reported_container_statuses(pod) {
            if let Some(container_resources) = allocation.containers.get_mut(&container_status.name)
            {
                *container_resources =
                    allocated_from_status(container_status, container_resources.take());
            }
        }
        if let (Some(pod_level), Some(status)) = (&mut allocation.pod_level, &pod.status) {
            restore_pod_level(pod_level, pod, status);
        }
        allocation
    }

    /// Writes these resources into the pod's spec.
    pub fn apply_to(&self, pod: &mut Pod) {
        let PodSpec {
            resources,
            containers,
            init_containers,
            ..
        } = pod.spec.get_or_insert_default();
        *resources = self.pod_level.clone();
        for c in init_containers.iter_mut().flatten().chain(containers) {
            if let Some(container_resources) = self.containers.get(&c.name) {
                c.resources = container_resources.clone();
            }
        }
    }
}

/// Returns a container's allocated resources. A container that has not been created yet reports
/// only its allocated requests.
fn allocated_from_status(
    status: &ContainerStatus,
    in_spec: Option<ResourceRequirements>,
) -> Option<ResourceRequirements> {
    let resources = status.resources.clone().or(in_spec)?;
    let requests = status.allocated_resources.clone().or(resources.requests);
    Some(ResourceRequirements {
        requests,
        ..resources
    })
}

/// Replaces the pod-level amounts with those in the status, after subtracting the pod overhead that
/// the status includes.
fn restore_pod_level(pod_level: &mut ResourceRequirements, pod: &Pod, status: &PodStatus) {
    let Some(reported) = &status.resources else {
        return;
    };
    let overhead = Resources::from_quantities(spec(pod).overhead.as_ref());
    let restore = |list: &mut Option<BTreeMap<String, Quantity>>, totals: Resources| {
        let desired = Resources::from_quantities(list.as_ref());
        let Some(list) = list else { return };
        for name in RESIZABLE_RESOURCES
            .into_iter()
            .filter(|name| desired.get(name) > 0)
        {
            let allocated_amount = totals.get(name) - overhead.get(name);
            if allocated_amount <= 0 {
                list.remove(name);
            } else if allocated_amount != desired.get(name) {
                list.insert(name.to_owned(), to_quantity(name, allocated_amount));
            }
        }
    };
    restore(
        &mut pod_level.requests,
        Resources::from_quantities(status.allocated_resources.as_ref()),
    );
    restore(
        &mut pod_level.limits,
        Resources::from_quantities(reported.limits.as_ref()),
    );
}

fn allocated(pod: &Pod, c: &Container) -> ActuatedResources {
    ActuatedResources {
        container: c.resources.clone().unwrap_or_default(),
        pod: spec(pod).resources.clone().unwrap_or_default(),
    }
}

/// Returns the resources that a container was created with. Falls back to the allocated resources
/// if none were recorded.
fn created_with(pod: &Pod, c: &Container, observed: &ObservedContainer) -> ActuatedResources {
    let allocated = allocated(pod, c);
    ActuatedResources {
        container: observed.resources.clone().unwrap_or(allocated.container),
        pod: observed.pod_resources.clone().unwrap_or(allocated.pod),
    }
}

/// Returns the resources in effect for a container. If it is not alive, returns those that its next
/// start will use.
pub fn actuated(
    pod: &Pod,
    c: &Container,
    observed: &ObservedContainer,
    pod_state: &PodState,
) -> ActuatedResources {
    if !observed.is_alive() {
        return allocated(pod, c);
    }
    pod_state
        .actuated
        .get(&observed.id)
        .cloned()
        .unwrap_or_else(|| created_with(pod, c, observed))
}

impl ActuatedResources {
    fn limit(&self, name: &str) -> i64 {
        effective_limit(Some(&self.container), Some(&self.pod), name)
    }

    fn differs(&self, other: &Self, name: &str) -> bool {
        request_of(Some(&self.container), name) != request_of(Some(&other.container), name)
            || self.limit(name) != other.limit(name)
    }
}

/// Returns whether the container's next start uses different resources than this instance was
/// created with.
pub fn changed_since_creation(pod: &Pod, c: &Container, observed: &ObservedContainer) -> bool {
    let created = created_with(pod, c, observed);
    let allocated = allocated(pod, c);
    RESIZABLE_RESOURCES
        .iter()
        .any(|name| created.differs(&allocated, name))
}

/// The action needed to bring a running container to its allocated resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResizeAction {
    None,
    /// The runtime can update the resources in place.
    InPlace,
    /// The container must be restarted with the new resources.
    Restart,
}

/// Compares a container's actuated resources with its allocated ones. A limit inherited from the
/// pod counts as the container's own.
pub fn required_action(
    pod: &Pod,
    c: &Container,
    observed: &ObservedContainer,
    pod_state: &PodState,
) -> ResizeAction {
    let current = actuated(pod, c, observed, pod_state);
    let target = allocated(pod, c);
    let mut restart_policies = c
        .resize_policy
        .iter()
        .flatten()
        .filter(|p| p.restart_policy == "RestartContainer");
    if !RESIZABLE_RESOURCES
        .iter()
        .any(|name| current.differs(&target, name))
    {
        ResizeAction::None
    } else if restart_policies.any(|p| current.differs(&target, &p.resource_name))
        && !is_regular_init(pod, c)
    {
        ResizeAction::Restart
    } else {
        ResizeAction::InPlace
    }
}

/// Returns each running container with the resize action that it needs.
fn required_actions<'a>(
    pod: &'a Pod,
    observed: &'a ObservedPod,
    pod_state: &'a PodState,
) -> impl Iterator<Item = (&'a Container, &'a ObservedContainer, ResizeAction)> {
    observed.running().filter_map(|running| {
        find_container(pod, &running.name)
            .map(|c| (c, running, required_action(pod, c, running, pod_state)))
    })
}

/// Returns whether the pod's cgroup is configured for totals that differ from the allocated ones.
fn is_pod_cgroup_stale(pod: &Pod, pod_state: &PodState) -> bool {
    let amounts = |r: &ResourceRequirements| {
        RESIZABLE_RESOURCES.map(|name| (request_of(Some(r), name), limit_of(Some(r), name)))
    };
    pod_state.resize_interrupted
        || pod_state
            .pod_actuated
            .as_ref()
            .is_some_and(|actuated| amounts(actuated) != amounts(&pod_resources(pod)))
}

/// Returns whether allocated resources have yet to be applied to the pod's cgroup or to a running
/// container.
pub fn is_in_progress(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> bool {
    let containers_differ =
        required_actions(pod, observed, pod_state).any(|(.., action)| action != ResizeAction::None);
    containers_differ || (observed.ready_sandbox().is_some() && is_pod_cgroup_stale(pod, pod_state))
}

/// One resize of a pod: its cgroup, and the containers that change in place.
#[derive(Clone, Debug, PartialEq)]
pub struct ResizePlan {
    /// The new totals of the pod.
    pub pod: ResourceRequirements,
    /// Whether the pod's memory limit is new or lower, so that its usage has to be checked first.
    pub lowers_memory: bool,
    pub containers: Vec<ContainerResize>,
}

/// The update of one running container.
#[derive(Clone, Debug, PartialEq)]
pub struct ContainerResize {
    pub id: String,
    pub name: String,
    pub target: ActuatedResources,
    /// Whether the container's memory limit is new or lower.
    pub lowers_memory: bool,
}

/// Returns whether a limit becomes stricter. 0 means no limit.
fn is_lowered(from: i64, to: i64) -> bool {
    to > 0 && (from == 0 || to < from)
}

/// Returns the resize to execute, or `None` while a container that must restart for it is still
/// running. The kernel does not allow a pod's CPU limit to be lower than that of one of its
/// containers.
pub fn plan_resize(pod: &Pod, observed: &ObservedPod, pod_state: &PodState) -> Option<ResizePlan> {
    let mut containers = Vec::new();
    for (c, running, action) in required_actions(pod, observed, pod_state) {
        match action {
            ResizeAction::None if !pod_state.resize_interrupted => {}
            ResizeAction::Restart => return None,
            ResizeAction::None | ResizeAction::InPlace => {
                let target = allocated(pod, c);
                let lowers_memory = is_lowered(
                    actuated(pod, c, running, pod_state).limit("memory"),
                    target.limit("memory"),
                );
                containers.push(ContainerResize {
                    id: running.id.clone(),
                    name: c.name.clone(),
                    target,
                    lowers_memory,
                });
            }
        }
    }
    let totals = pod_resources(pod);
    let lowers_memory = is_lowered(
        limit_of(pod_state.pod_actuated.as_ref(), "memory"),
        limit_of(Some(&totals), "memory"),
    );
    Some(ResizePlan {
        pod: totals,
        lowers_memory,
        containers,
    })
}
