//! A backtracking search for the first set of devices that satisfies all requests and constraints.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::{DeviceConstraint, ResourceClaim};

use super::inventory::{DeviceRef, consumed_counters};
use super::requests::{Candidate, Candidates, NodeRequest, RequestError};
use super::shares::{Share, is_shareable};

/// The number of devices tried on one node before the search gives up. Constraints can make the
/// search exponential.
const MAX_ATTEMPTS: usize = 10_000;
/// The maximum number of devices for one claim, and for one pod.
const MAX_DEVICES_PER_CLAIM: usize = 32;
const MAX_DEVICES_PER_POD: usize = 512;

/// Why a pod's claims cannot be allocated on a node.
#[derive(Debug, thiserror::Error)]
pub(super) enum AllocationError {
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A request has too few free devices. See [`NodeRequest::shortage`].
    #[error("{0}")]
    Shortage(String),
    /// A pool is incomplete or invalid, and the request needs it or may need it.
    #[error("{0}")]
    UnusablePool(String),
    #[error(
        "no compatible set of devices was found in {MAX_ATTEMPTS} attempts: narrow the selectors"
    )]
    TooManyAttempts,
    #[error(
        "the free devices do not meet all requests, constraints, capacities and counters \
         together, with at most {MAX_DEVICES_PER_CLAIM} devices per claim"
    )]
    Unsatisfiable,
}

/// A device chosen for a request.
#[derive(Clone, Copy)]
pub(super) struct Pick<'a> {
    pub(super) claim: &'a ResourceClaim,
    pub(super) candidates: &'a Candidates<'a>,
    pub(super) device_ref: DeviceRef<'a>,
    pub(super) share: &'a Share<'a>,
}

struct Search<'a> {
    picks: Vec<Pick<'a>>,
    attempts: usize,
}

/// Chooses devices for all requests, or returns why that is impossible.
pub(super) fn find_devices<'a>(
    requests: &'a [NodeRequest<'a>],
) -> Result<Vec<Pick<'a>>, AllocationError> {
    run_search(requests).map_err(|error| {
        let mut alternatives = requests.iter().flat_map(|request| &request.alternatives);
        let selector_error = alternatives.find_map(|candidates| candidates.error.clone());
        selector_error.map_or(error, AllocationError::Request)
    })
}

fn run_search<'a>(requests: &'a [NodeRequest<'a>]) -> Result<Vec<Pick<'a>>, AllocationError> {
    if let Some(shortage) = requests.iter().find_map(NodeRequest::shortage) {
        return Err(AllocationError::Shortage(shortage));
    }
    let mut search = Search {
        picks: Vec::new(),
        attempts: 0,
    };
    match search.allocate_requests(requests) {
        true => Ok(search.picks),
        false if search.attempts > MAX_ATTEMPTS => Err(AllocationError::TooManyAttempts),
        false => Err(AllocationError::Unsatisfiable),
    }
}

impl<'a> Search<'a> {
    fn allocate_requests(&mut self, requests: &'a [NodeRequest<'a>]) -> bool {
        let Some((request, rest)) = requests.split_first() else {
            return true;
        };
        let claim_device_count = self
            .picks
            .iter()
            .filter(|pick| std::ptr::eq(pick.claim, request.claim))
            .count();
        // Leave room for the claim's later requests. Otherwise the search would try every
        // combination of devices for an alternative that is too large.
        let later_device_count = rest
            .iter()
            .filter(|later| std::ptr::eq(later.claim, request.claim))
            .filter_map(|later| {
                later
                    .alternatives
                    .iter()
                    .map(|candidates| candidates.count)
                    .min()
            })
            .fold(0, usize::saturating_add);
        let device_limit = (MAX_DEVICES_PER_CLAIM - claim_device_count)
            .saturating_sub(later_device_count)
            .min(MAX_DEVICES_PER_POD - self.picks.len());
        request
            .alternatives
            .iter()
            .filter(|candidates| candidates.count <= device_limit)
            .any(|candidates| {
                self.allocate_devices(
                    request.claim,
                    candidates,
                    &candidates.free,
                    candidates.count,
                    rest,
                )
            })
    }

    /// Picks `remaining` more devices from `available`, then continues with the requests in `rest`.
    fn allocate_devices(
        &mut self,
        claim: &'a ResourceClaim,
        candidates: &'a Candidates<'a>,
        available: &'a [Candidate<'a>],
        remaining: usize,
        rest: &'a [NodeRequest<'a>],
    ) -> bool {
        if remaining == 0 {
            return self.allocate_requests(rest);
        }
        for index in 0..(available.len() + 1).saturating_sub(remaining) {
            self.attempts += 1;
            let (device_ref, share) = &available[index];
            let pick = Pick {
                claim,
                candidates,
                device_ref: *device_ref,
                share,
            };
            if self.attempts > MAX_ATTEMPTS {
                break;
            } else if self.is_compatible(pick) {
                self.picks.push(pick);
                if self.allocate_devices(
                    claim,
                    candidates,
                    &available[index + 1..],
                    remaining - 1,
                    rest,
                ) {
                    return true;
                }
                self.picks.pop();
            }
        }
        false
    }

    fn is_compatible(&self, new: Pick<'a>) -> bool {
        let conflicts = |pick: &Pick<'_>| {
            pick.device_ref.is_same_device(new.device_ref)
                && (std::ptr::eq(pick.claim, new.claim)
                    || !(pick.candidates.alternative.admin_access
                        || new.candidates.alternative.admin_access))
        };
        let mut constraints = new
            .claim
            .spec
            .iter()
            .flat_map(|spec| &spec.devices)
            .flat_map(|devices| devices.constraints.iter().flatten());
        (is_shareable(new.device_ref.device()) || !self.picks.iter().any(conflicts))
            && constraints.all(|constraint| self.satisfies_constraint(constraint, new))
            && (new.candidates.alternative.admin_access
                || self.has_sufficient_capacity(new)
                    && self.has_sufficient_counters(new.device_ref))
    }

    /// Returns the picks that consume capacity and counters.
    fn consuming_picks(&self) -> impl Iterator<Item = &Pick<'a>> {
        let picks = self.picks.iter();
        picks.filter(|pick| !pick.candidates.alternative.admin_access)
    }

    fn has_sufficient_capacity(&self, new: Pick<'a>) -> bool {
        if new.share.is_empty() {
            return true;
        }
        let same_device = self
            .consuming_picks()
            .filter(|pick| pick.device_ref.is_same_device(new.device_ref));
        let shares: Vec<_> = same_device.chain([&new]).map(|pick| pick.share).collect();
        new.device_ref.has_capacity_for(&shares)
    }

    fn satisfies_constraint(&self, constraint: &DeviceConstraint, new: Pick<'a>) -> bool {
        let is_constrained = |pick: &Pick<'_>| {
            std::ptr::eq(pick.claim, new.claim)
                && pick
                    .candidates
                    .alternative
                    .is_listed_in(constraint.requests.as_deref())
        };
        let Some(name) = constraint
            .match_attribute
            .as_ref()
            .or(constraint.distinct_attribute.as_ref())
            .filter(|_| is_constrained(&new))
        else {
            return true;
        };
        let value = |pick: &Pick<'a>| {
            pick.device_ref
                .find_qualified(pick.device_ref.device().attributes.as_ref(), name)
        };
        value(&new).is_some_and(|new_value| {
            self.picks
                .iter()
                .filter(|pick| is_constrained(pick))
                .all(|pick| {
                    (value(pick) == Some(new_value)) == constraint.match_attribute.is_some()
                })
        })
    }

    /// Returns whether the pool's shared counters suffice for the device. Overlapping partitions of
    /// a device consume the same counters. Only the first share of a device consumes them.
    fn has_sufficient_counters(&self, device_ref: DeviceRef<'a>) -> bool {
        let device = device_ref.device();
        if device.consumes_counters.is_none() || device_ref.is_allocated() {
            return true;
        }
        let picked: BTreeMap<_, _> = self
            .consuming_picks()
            .map(|pick| pick.device_ref)
            .filter(|other| std::ptr::eq(other.pool, device_ref.pool) && !other.is_allocated())
            .map(|other| (&other.device().name, other.device()))
            .filter(|(name, _)| **name != device.name)
            .collect();
        consumed_counters(device).all(|(counter, amount)| {
            let consumed = picked
                .values()
                .copied()
                .flat_map(consumed_counters)
                .filter(|(id, _)| *id == counter);
            consumed
                .map(|(_, amount)| amount)
                .fold(amount, i64::saturating_add)
                <= device_ref.pool.remaining_counter(counter.0, counter.1)
        })
    }
}
