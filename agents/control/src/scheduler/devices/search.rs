//! A backtracking search for the first set of devices that satisfies all requests and constraints.

use k8s_openapi::api::resource::v1::{DeviceConstraint, ResourceClaim};

use super::inventory::{DeviceRef, consumed_counters};
use super::requests::{Candidates, NodeRequest, RequestError};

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
        "the free devices do not meet all requests, constraints and counters together, with at \
         most {MAX_DEVICES_PER_CLAIM} devices per claim"
    )]
    Unsatisfiable,
}

/// A device chosen for a request.
#[derive(Clone, Copy)]
pub(super) struct Pick<'a> {
    pub(super) claim: &'a ResourceClaim,
    pub(super) candidates: &'a Candidates<'a>,
    pub(super) device_ref: DeviceRef<'a>,
}

struct Search<'a> {
    picks: Vec<Pick<'a>>,
    attempts: usize,
}

/// Chooses devices for all requests, or returns why that is impossible.
pub(super) fn find_devices<'a>(
    requests: &'a [NodeRequest<'a>],
) -> Result<Vec<Pick<'a>>, AllocationError> {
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
        let device_limit = (MAX_DEVICES_PER_CLAIM - claim_device_count)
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
        available: &[DeviceRef<'a>],
        remaining: usize,
        rest: &'a [NodeRequest<'a>],
    ) -> bool {
        if remaining == 0 {
            return self.allocate_requests(rest);
        }
        for index in 0..(available.len() + 1).saturating_sub(remaining) {
            self.attempts += 1;
            let pick = Pick {
                claim,
                candidates,
                device_ref: available[index],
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
        !self.picks.iter().any(conflicts)
            && constraints.all(|constraint| self.satisfies_constraint(constraint, new))
            && (new.candidates.alternative.admin_access
                || self.has_sufficient_counters(new.device_ref))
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
    /// a device consume the same counters.
    fn has_sufficient_counters(&self, device_ref: DeviceRef<'a>) -> bool {
        consumed_counters(device_ref.device()).all(|(counter, amount)| {
            let same_pool = self.picks.iter().filter(|pick| {
                std::ptr::eq(pick.device_ref.pool, device_ref.pool)
                    && !pick.candidates.alternative.admin_access
            });
            let consumed = same_pool
                .flat_map(|pick| consumed_counters(pick.device_ref.device()))
                .filter(|(id, _)| *id == counter);
            consumed
                .map(|(_, amount)| amount)
                .fold(amount, i64::saturating_add)
                <= device_ref.pool.remaining_counter(counter.0, counter.1)
        })
    }
}
