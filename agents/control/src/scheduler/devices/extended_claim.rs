//! Generates the ResourceClaim for a pod's extended resources.
//!
//! The claim depends on the node: a resource that the node advertises comes from its device plugin,
//! and the others come from DeviceClasses.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{
    Container, ContainerExtendedResourceRequest as Mapping, Node, Pod,
    PodExtendedResourceClaimStatus,
};
use k8s_openapi::api::resource::v1::{
    DeviceClaim, DeviceRequest, ExactDeviceRequest, ResourceClaim, ResourceClaimSpec,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};

use super::inventory::DeviceInventory;
use super::requests::claim_requests;
use crate::dra::extended_resources::{self, CLAIM_ANNOTATION};
use crate::kind::Kind;
use crate::{meta, name, quantity};

/// The extended resources of a pod that DeviceClasses provide.
#[derive(Debug, Default)]
pub(super) struct ExtendedResources {
    /// The device requests that would provide each resource, by resource name.
    demands: BTreeMap<String, Demand>,
    /// The claim from an earlier scheduling attempt.
    pub(super) existing: Option<Arc<ResourceClaim>>,
}

#[derive(Debug, Default)]
struct Demand {
    requests: Vec<DeviceRequest>,
    mappings: Vec<Mapping>,
}

/// Why the state that an earlier scheduling attempt has left rules out a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum StaleClaim {
    #[error("claim {0} was generated for other extended resources than this node needs")]
    OtherRequests(String),
    /// The API server does not let anyone clear the field.
    #[error(
        "status.extendedResourceClaimStatus names a claim, but this node needs none: recreate the \
         pod to use the node's device plugin"
    )]
    NotNeeded,
}

/// The claim that a pod needs on one node.
#[derive(Debug)]
pub(super) struct ExtendedClaim {
    pub(super) claim: Arc<ResourceClaim>,
    /// Whether the claim is stored. If not, it has no UID.
    pub(super) exists: bool,
    pub(super) pod_status: PodExtendedResourceClaimStatus,
}

impl ExtendedResources {
    pub(super) fn new(pod: &Pod, inventory: &DeviceInventory) -> Self {
        let mut demands = BTreeMap::new();
        for (resource, _) in containers(pod).flat_map(|(container, _)| requests_of(container)) {
            if let Some(class) = extended_resources::class_for(&inventory.classes, resource) {
                demands
                    .entry(resource.clone())
                    .or_insert_with(|| Demand::new(pod, resource, meta::name(&class.metadata)));
            }
        }
        Self {
            demands,
            existing: extended_resources::claim_of(&inventory.claims, pod).cloned(),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.demands.is_empty() && self.existing.is_none()
    }

    pub(super) fn contains(&self, resource: &str) -> bool {
        self.demands.contains_key(resource)
    }

    /// Returns the claim that the pod needs on a node, if any.
    pub(super) fn claim_on(
        &self,
        pod: &Pod,
        node: &Node,
    ) -> Result<Option<ExtendedClaim>, StaleClaim> {
        let allocatable = node.status.as_ref().and_then(|s| s.allocatable.as_ref());
        let mut requests = Vec::new();
        let mut request_mappings = Vec::new();
        for (resource, demand) in &self.demands {
            if units(allocatable.and_then(|list| list.get(resource))) == 0 {
                requests.extend_from_slice(&demand.requests);
                request_mappings.extend_from_slice(&demand.mappings);
            }
        }
        requests.sort_by(|a, b| a.name.cmp(&b.name));
        let claim = match &self.existing {
            Some(claim) if are_equivalent(claim_requests(claim), &requests) => claim.clone(),
            Some(claim) => {
                let name = meta::name(&claim.metadata);
                return Err(StaleClaim::OtherRequests(name.to_owned()));
            }
            None if !requests.is_empty() => Arc::new(generate_claim(pod, requests)),
            None if extended_resources::claim_status(pod).is_some() => {
                return Err(StaleClaim::NotNeeded);
            }
            None => return Ok(None),
        };
        Ok(Some(ExtendedClaim {
            exists: self.existing.is_some(),
            pod_status: PodExtendedResourceClaimStatus {
                resource_claim_name: meta::name(&claim.metadata).to_owned(),
                request_mappings,
            },
            claim,
        }))
    }
}

impl Demand {
    /// Each sidecar and regular container gets a request of its own. An init container borrows the
    /// requests of the containers that start after it. If those are too small, one more request
    /// covers the largest deficit, because init containers run one at a time.
    fn new(pod: &Pod, resource: &str, class: &str) -> Self {
        let (long_lived, init): (Vec<Need<'_>>, Vec<Need<'_>>) = containers(pod)
            .enumerate()
            .filter_map(|(index, (container, is_init))| {
                Need::new(index, container, is_init, resource)
            })
            .partition(|need| !need.is_init);
        let mapping = |need: &Need<'_>, provider: &Need<'_>| Mapping {
            container_name: need.container.to_owned(),
            resource_name: resource.to_owned(),
            request_name: provider.request_name.clone(),
        };
        let loans: Vec<(Vec<&Need<'_>>, i64)> = init
            .iter()
            .map(|need| need.borrow_from(&long_lived))
            .collect();
        let largest_deficit = init
            .iter()
            .zip(&loans)
            .map(|(need, (_, deficit))| (need, *deficit))
            .filter(|(_, deficit)| *deficit > 0)
            .min_by_key(|(_, deficit)| -deficit);
        let mut demand = Self::default();
        for need in &long_lived {
            demand.requests.push(need.request(class, need.count));
            demand.mappings.push(mapping(need, need));
        }
        if let Some((need, deficit)) = largest_deficit {
            demand.requests.push(need.request(class, deficit));
        }
        for (need, (lenders, deficit)) in init.iter().zip(loans) {
            let extra = largest_deficit.filter(|_| deficit > 0);
            for provider in lenders.into_iter().chain(extra.map(|(need, _)| need)) {
                demand.mappings.push(mapping(need, provider));
            }
        }
        demand
    }
}

/// One container's request for one resource.
struct Need<'a> {
    /// The container's position in start order.
    index: usize,
    container: &'a str,
    is_init: bool,
    count: i64,
    request_name: String,
}

impl<'a> Need<'a> {
    fn new(index: usize, container: &'a Container, is_init: bool, resource: &str) -> Option<Self> {
        let (position, (_, amount)) = requests_of(container)
            .enumerate()
            .find(|(_, (name, _))| *name == resource)?;
        let count = units(Some(amount));
        (count > 0).then(|| Self {
            index,
            container: &container.name,
            is_init,
            count,
            request_name: format!("container-{index}-request-{position}"),
        })
    }

    /// Returns as many of the later containers as this one needs, and the number of devices that it
    /// still lacks.
    fn borrow_from<'b>(&self, long_lived: &'b [Self]) -> (Vec<&'b Self>, i64) {
        let mut lenders = Vec::new();
        let mut deficit = self.count;
        for later in long_lived.iter().filter(|other| other.index > self.index) {
            if deficit > 0 {
                deficit -= later.count;
                lenders.push(later);
            }
        }
        (lenders, deficit)
    }

    fn request(&self, class: &str, count: i64) -> DeviceRequest {
        DeviceRequest {
            name: self.request_name.clone(),
            exactly: Some(ExactDeviceRequest {
                device_class_name: class.to_owned(),
                allocation_mode: Some("ExactCount".into()),
                count: Some(count),
                ..ExactDeviceRequest::default()
            }),
            ..DeviceRequest::default()
        }
    }
}

/// Returns the pod's containers in start order, each with whether it is an init container that runs
/// to completion.
fn containers(pod: &Pod) -> impl Iterator<Item = (&Container, bool)> {
    pod.spec.iter().flat_map(|spec| {
        let init = spec.init_containers.iter().flatten();
        init.map(|c| (c, c.restart_policy.as_deref() != Some("Always")))
            .chain(spec.containers.iter().map(|c| (c, false)))
    })
}

fn requests_of(container: &Container) -> impl Iterator<Item = (&String, &Quantity)> {
    let resources = container.resources.iter();
    resources.flat_map(|resources| resources.requests.iter().flatten())
}

fn units(amount: Option<&Quantity>) -> i64 {
    amount
        .and_then(|amount| quantity::parse_units(&amount.0))
        .unwrap_or(0)
}

/// Compares only what the scheduler sets, because a mutating webhook may add to a request.
fn are_equivalent(stored: &[DeviceRequest], needed: &[DeviceRequest]) -> bool {
    fn essence(request: &DeviceRequest) -> (&str, Option<(&str, Option<i64>)>) {
        let exactly = request.exactly.as_ref();
        (
            &request.name,
            exactly.map(|exactly| (exactly.device_class_name.as_str(), exactly.count)),
        )
    }
    !needed.is_empty() && stored.iter().map(essence).eq(needed.iter().map(essence))
}

/// The claim's name is deterministic, so that a retry or a new leader does not create a second one.
fn generate_claim(pod: &Pod, requests: Vec<DeviceRequest>) -> ResourceClaim {
    let base = format!("{}-extended-resources-", meta::name(&pod.metadata));
    let suffix = name::suffix(&[&meta::uid(&pod.metadata).0], 0);
    let owner = OwnerReference {
        block_owner_deletion: None,
        ..meta::owner_ref(Kind::Pod, &pod.metadata)
    };
    ResourceClaim {
        metadata: ObjectMeta {
            name: Some(name::generate(&base, &suffix)),
            namespace: pod.metadata.namespace.clone(),
            annotations: Some([(CLAIM_ANNOTATION.to_owned(), "true".to_owned())].into()),
            owner_references: Some(vec![owner]),
            ..ObjectMeta::default()
        },
        spec: Some(ResourceClaimSpec {
            devices: Some(DeviceClaim {
                requests: Some(requests),
                ..DeviceClaim::default()
            }),
        }),
        status: None,
    }
}
