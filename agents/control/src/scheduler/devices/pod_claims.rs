//! The ResourceClaims of one pod: the device filter, and the writes between choosing a node and
//! binding the pod.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use k8s_openapi::api::core::v1::{Node, Pod, PodResourceClaim};
use k8s_openapi::api::resource::v1::{AllocationResult, ResourceClaim};
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::extended_claim::{ExtendedClaim, ExtendedResources};
use super::inventory::DeviceInventory;
use super::requests::{NodeRequest, RequestError, claim_requests, request_alternatives};
use super::search::{AllocationError, find_devices};
use super::{allocation, binding};
use crate::controllers::device::resource_claim::{self, MAX_CONSUMERS};
use crate::dra::extended_resources;
use crate::kind::Kind;
use crate::plan::{Action, Plan, Precondition};
use crate::pv_helpers::patch_status;
use crate::{meta, selector};

/// The maximum length of a `firstAvailable` list.
const MAX_ALTERNATIVES: i64 = 8;

/// The resolved ResourceClaims of a pod.
#[derive(Debug, Default)]
pub struct PodClaims {
    /// A reason that rules out every node, regardless of the nodes' state.
    pub prefilter_error: Option<String>,
    /// The first selector that [`Self::failure`] could not evaluate.
    pub(in crate::scheduler) selector_error: OnceLock<String>,
    claims: Vec<Arc<ResourceClaim>>,
    extended: ExtendedResources,
}

/// Why a ResourceClaim keeps its pod off every node.
#[derive(Debug, thiserror::Error)]
enum ClaimError {
    #[error(
        "waiting for the resource claim controller to create the claim {0:?} from its template"
    )]
    NotCreatedYet(String),
    #[error("resourceclaim {0:?} not found")]
    NotFound(String),
    #[error("resourceclaim {0:?} is being deleted")]
    Deleting(String),
    #[error("resourceclaim {0:?} was not created for this pod")]
    NotOwned(String),
    #[error("resourceclaim {0:?} is already in use by the maximum of {MAX_CONSUMERS} pods")]
    TooManyConsumers(String),
    #[error("resourceclaim {claim:?} requests device class {class}, which does not exist")]
    ClassNotFound { claim: String, class: String },
}

fn resolve_claim<'a>(
    pod: &Pod,
    pod_claim: &PodResourceClaim,
    inventory: &'a DeviceInventory,
) -> Result<&'a Arc<ResourceClaim>, ClaimError> {
    let not_created = || ClaimError::NotCreatedYet(pod_claim.name.clone());
    let key = resource_claim::claim_key(pod, pod_claim).ok_or_else(not_created)?;
    let claim = inventory
        .claims
        .get(&key)
        .ok_or_else(|| ClaimError::NotFound(key.name.clone()))?;
    let mut classes = claim_requests(claim)
        .iter()
        .flat_map(request_alternatives)
        .map(|alternative| alternative.class)
        .filter(|_| inventory.allocation_of(claim).is_none());
    if meta::is_deleting(&claim.metadata) {
        Err(ClaimError::Deleting(key.name))
    } else if pod_claim.resource_claim_name.is_none()
        && meta::controller_uid(&claim.metadata) != Some(meta::uid(&pod.metadata))
    {
        Err(ClaimError::NotOwned(key.name))
    } else if resource_claim::consumers(claim).len() >= MAX_CONSUMERS
        && !resource_claim::is_reserved_for(claim, pod)
    {
        Err(ClaimError::TooManyConsumers(key.name))
    } else if let Some(class) =
        classes.find(|class| inventory.classes.get(&ObjectKey::new("", *class)).is_none())
    {
        Err(ClaimError::ClassNotFound {
            claim: key.name,
            class: class.to_owned(),
        })
    } else {
        Ok(claim)
    }
}

/// Returns whether a claim of the pod is still to be created from its template.
pub fn awaits_generated_claim(pod: &Pod) -> bool {
    resource_claim::needed_claims(pod).any(|claim| resource_claim::claim_key(pod, claim).is_none())
}

impl PodClaims {
    /// Resolves the ResourceClaims of a pod.
    pub fn new(pod: &Pod, inventory: &DeviceInventory) -> Self {
        let extended = ExtendedResources::new(pod, inventory);
        let claims: Result<Vec<_>, _> = match &extended.existing {
            Some(claim) if meta::is_deleting(&claim.metadata) => {
                Err(ClaimError::Deleting(meta::name(&claim.metadata).to_owned()))
            }
            _ => resource_claim::needed_claims(pod)
                .map(|pod_claim| resolve_claim(pod, pod_claim, inventory).cloned())
                .collect(),
        };
        let prefilter_error = claims.as_ref().err().map(ToString::to_string);
        let mut claims = claims.unwrap_or_default();
        claims.sort_by(|a, b| a.metadata.name.cmp(&b.metadata.name));
        claims.dedup_by(|a, b| Arc::ptr_eq(a, b));
        Self {
            prefilter_error,
            selector_error: OnceLock::new(),
            claims,
            extended,
        }
    }

    /// Returns whether a DeviceClass provides one of the pod's resources on the nodes that do not
    /// advertise it.
    pub(in crate::scheduler) fn can_provide(&self, resource: &str) -> bool {
        self.extended.contains(resource)
    }

    /// Returns false if [`Self::failure`] accepts every node.
    pub(in crate::scheduler) fn restricts_nodes(&self, pod: &Pod) -> bool {
        !self.claims.is_empty()
            || !self.extended.is_empty()
            || extended_resources::claim_status(pod).is_some()
    }

    /// Returns the pod's own claims, followed by the one for its extended resources.
    fn with_extended<'a>(&'a self, extended: Option<&'a ExtendedClaim>) -> Vec<&'a ResourceClaim> {
        let extended = extended.map(|extended| &extended.claim);
        let is_named_by_pod =
            |claim: &Arc<ResourceClaim>| self.claims.iter().any(|own| Arc::ptr_eq(own, claim));
        self.claims
            .iter()
            .chain(extended.filter(|claim| !is_named_by_pod(claim)))
            .map(Arc::as_ref)
            .collect()
    }

    /// Returns why the pod cannot get its devices on a node, as kube-scheduler's reason and a
    /// detailed explanation.
    pub(in crate::scheduler) fn failure(
        &self,
        pod: &Pod,
        node: &Node,
        inventory: &DeviceInventory,
    ) -> Option<(&'static str, String)> {
        let extended = match self.extended.claim_on(pod, node) {
            Ok(extended) => extended,
            Err(stale) => {
                return Some(("cannot schedule extended resource claim", stale.to_string()));
            }
        };
        let claims = self.with_extended(extended.as_ref());
        if let Some(detail) = claims
            .iter()
            .find_map(|claim| unusable_allocation(claim, pod, node, inventory))
        {
            return Some(("resourceclaim not available on the node", detail));
        }
        let error = allocate(&claims, node, inventory).err()?;
        if matches!(
            error,
            AllocationError::Request(RequestError::Selector { .. })
        ) {
            let node = meta::name(&node.metadata);
            self.selector_error
                .get_or_init(|| format!("CEL runtime error on node {node}: {error}"));
        }
        Some(("cannot allocate all claims", error.to_string()))
    }

    /// Returns whether an allocated device has yet to meet its binding conditions.
    pub(in crate::scheduler) fn awaits_binding_conditions(
        &self,
        inventory: &DeviceInventory,
    ) -> bool {
        let mut claims = self.claims.iter().chain(&self.extended.existing);
        claims.any(|claim| binding::is_pending(claim, inventory.allocation_of(claim)))
    }

    /// Scores each node by how early the `firstAvailable` alternatives that it satisfies are in their
    /// lists. Returns `None` if the pod has no such request.
    pub(in crate::scheduler) fn preference_scores<'a>(
        &self,
        nodes: impl Iterator<Item = &'a Node>,
        inventory: &DeviceInventory,
    ) -> Option<Vec<i64>> {
        let claims = self.with_extended(None);
        let mut requests = claims.iter().flat_map(|claim| claim_requests(claim));
        requests.find(|request| request.first_available.is_some())?;
        let already_allocated: i64 = claims
            .iter()
            .filter_map(|claim| Some(preference_score(claim, inventory.allocation_of(claim)?)))
            .sum();
        let score = |node| {
            let allocations = allocate(&claims, node, inventory).unwrap_or_default();
            let scores = allocations
                .iter()
                .map(|(claim, devices)| preference_score(claim, devices));
            already_allocated + scores.sum::<i64>()
        };
        Some(nodes.map(score).collect())
    }

    /// Returns the writes that allocate and reserve the pod's claims on a node that passed the
    /// filter.
    ///
    /// The devices count as allocated from now on. Until the claims reflect the writes, repeated
    /// calls return the same writes, of which only one can succeed. The claim for extended
    /// resources is created in one attempt, and allocated like any other in the next.
    pub(in crate::scheduler) fn reserve(
        &self,
        pod: &Pod,
        node: &Node,
        inventory: &mut DeviceInventory,
    ) -> Vec<Action> {
        let extended = self.extended.claim_on(pod, node).unwrap_or_default();
        let claims = self.with_extended(extended.as_ref());
        let uncreated = extended.as_ref().filter(|extended| !extended.exists);
        let is_uncreated = |claim: &ResourceClaim| {
            uncreated.is_some_and(|uncreated| std::ptr::eq(claim, uncreated.claim.as_ref()))
        };
        for (claim, devices) in allocate(&claims, node, inventory).unwrap_or_default() {
            if is_uncreated(claim) {
                inventory.hold(meta::key(&pod.metadata), devices);
            } else {
                inventory.assume(claim, devices);
            }
        }
        let mut actions: Vec<Action> = claims
            .iter()
            .filter(|claim| !is_uncreated(claim) && !resource_claim::is_reserved_for(claim, pod))
            .map(|claim| {
                let assumed = inventory
                    .allocation_of(claim)
                    .filter(|_| resource_claim::allocation(claim).is_none());
                resource_claim::reserve(claim, pod, assumed)
            })
            .collect();
        // This write comes last: a quota may refuse it, and the allocations that were assumed above
        // must still be written.
        actions.extend(extended.iter().filter_map(|claim| publish(claim, pod)));
        actions
    }
}

/// Explains why the pod cannot use a claim's existing allocation on a node.
fn unusable_allocation(
    claim: &ResourceClaim,
    pod: &Pod,
    node: &Node,
    inventory: &DeviceInventory,
) -> Option<String> {
    let name = meta::name(&claim.metadata);
    if let Some(error) = binding::error(claim, pod, inventory.now) {
        return Some(format!("claim {name}: {error}"));
    }
    let nodes = inventory.allocation_of(claim)?.node_selector.as_ref()?;
    (!selector::matches_node_selector(nodes, node))
        .then(|| format!("claim {name} is allocated devices that this node cannot access"))
}

/// Gives a request [`MAX_ALTERNATIVES`] points for its first alternative, and one less for each
/// later one.
fn preference_score(claim: &ResourceClaim, allocation: &AllocationResult) -> i64 {
    let results = allocation
        .devices
        .iter()
        .flat_map(|devices| devices.results.iter().flatten());
    let satisfied: BTreeSet<&str> = results.map(|result| result.request.as_str()).collect();
    claim_requests(claim)
        .iter()
        .filter(|request| request.first_available.is_some())
        .flat_map(|request| request_alternatives(request).zip(0..))
        .filter(|(alternative, _)| satisfied.contains(alternative.name.as_str()))
        .map(|(_, index)| MAX_ALTERNATIVES - index)
        .sum()
}

/// Returns the write that creates the claim for extended resources or, once it exists, records it
/// in the pod's status.
fn publish(extended: &ExtendedClaim, pod: &Pod) -> Option<Action> {
    if !extended.exists {
        return Some(Action::Create {
            kind: Kind::ResourceClaim,
            object: meta::to_json(extended.claim.as_ref()),
            preconditions: vec![Precondition::Alive {
                kind: Kind::Pod,
                key: meta::key(&pod.metadata),
                uid: meta::uid(&pod.metadata),
            }],
        });
    }
    (extended_resources::claim_status(pod) != Some(&extended.pod_status)).then(|| {
        let status = json!({ "extendedResourceClaimStatus": extended.pod_status });
        patch_status(Kind::Pod, &pod.metadata, status, Vec::new())
    })
}

/// Chooses devices on a node for the claims that are not allocated yet.
fn allocate<'a>(
    claims: &[&'a ResourceClaim],
    node: &Node,
    inventory: &DeviceInventory,
) -> Result<Vec<(&'a ResourceClaim, AllocationResult)>, AllocationError> {
    let mut unallocated = claims.to_vec();
    unallocated.retain(|claim| inventory.allocation_of(claim).is_none());
    if unallocated.is_empty() {
        return Ok(Vec::new());
    }
    let unusable_pool = inventory.unusable_pool(node);
    let mut requests = unallocated.iter().flat_map(|claim| claim_requests(claim));
    if let Some(pool) = &unusable_pool
        && let Some(request) = requests.find(|r| request_alternatives(r).any(|a| a.wants_all()))
    {
        let message = format!("request {} asks for all devices, but {pool}", request.name);
        return Err(AllocationError::UnusablePool(message));
    }
    let devices = inventory.accessible_devices(node);
    let per_request = unallocated.iter().flat_map(|claim| {
        claim_requests(claim)
            .iter()
            .map(|request| NodeRequest::new(claim, request, &devices, inventory))
    });
    let node_requests = per_request.collect::<Result<Vec<_>, _>>()?;
    let picks = find_devices(&node_requests).map_err(|error| match unusable_pool {
        Some(pool) if !matches!(error, AllocationError::Request(_)) => {
            AllocationError::UnusablePool(format!("{error}; {pool}"))
        }
        _ => error,
    })?;
    Ok(unallocated
        .iter()
        .map(|claim| {
            (
                *claim,
                allocation::build(claim, &picks, meta::name(&node.metadata)),
            )
        })
        .collect())
}

/// Releases the claims of an unschedulable pod that no other pod uses. Their devices tie the pod to
/// one node, and other pods may need them. The pod also leaves a shared claim whose devices have
/// failed to bind, which is deallocated when the last pod has left.
///
/// The claim for the pod's extended resources is deleted once it is released, because another node
/// may need different requests.
pub fn release_claims(pod: &Pod, inventory: &DeviceInventory) -> Plan {
    let extended = extended_resources::claim_of(&inventory.claims, pod);
    let keys: BTreeSet<ObjectKey> = resource_claim::claim_keys(pod)
        .chain(extended.map(|claim| meta::key(&claim.metadata)))
        .collect();
    let claims = keys.iter().filter_map(|key| inventory.claims.get(key));
    let has_failed = |claim: &ResourceClaim| binding::error(claim, pod, inventory.now).is_some();
    // An assumed allocation cannot be forgotten, because its write may still succeed. Repeat the
    // write, so that the next attempt can release it.
    let unwritten = claims.clone().filter_map(|claim| {
        let assumed = inventory.allocation_of(claim)?;
        let is_extended = extended.is_some_and(|extended| Arc::ptr_eq(extended, claim));
        (resource_claim::allocation(claim).is_none() && !is_extended)
            .then(|| resource_claim::reserve(claim, pod, Some(assumed)))
    });
    let idle = claims.clone().filter(|claim| {
        let is_tied_to_nodes = resource_claim::allocation(claim)
            .is_some_and(|allocation| allocation.node_selector.is_some());
        let is_extended = extended.is_some_and(|extended| Arc::ptr_eq(extended, claim));
        (is_tied_to_nodes || has_failed(claim))
            && !is_extended
            && resource_claim::consumers(claim).is_empty()
    });
    let abandoned = claims.filter(|claim| {
        resource_claim::is_reserved_for(claim, pod)
            && (resource_claim::consumers(claim).len() == 1 || has_failed(claim))
    });
    let leave = |claim: &Arc<ResourceClaim>| {
        let mut others: Vec<_> = resource_claim::consumers(claim).iter().collect();
        others.retain(|consumer| Some(&consumer.uid) != pod.metadata.uid.as_ref());
        resource_claim::retain_consumers(claim, &others, Vec::new())
    };
    let unused = extended.filter(|claim| {
        resource_claim::consumers(claim).is_empty() && !meta::is_deleting(&claim.metadata)
    });
    Plan {
        actions: abandoned
            .map(leave)
            .chain(idle.map(|claim| resource_claim::deallocate(claim)))
            .chain(unwritten)
            .chain(unused.map(|claim| resource_claim::delete(claim)))
            .collect(),
        independent: true,
        ..Plan::default()
    }
}
