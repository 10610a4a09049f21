//! The device requests of ResourceClaims, each with its candidate devices on a node.

use k8s_openapi::api::resource::v1::{
    CapacityRequirements, DeviceClass, DeviceRequest, DeviceSelector, DeviceTaint,
    DeviceToleration, ResourceClaim,
};
use kontiki_base::object::ObjectKey;

use super::inventory::{DeviceInventory, DeviceRef};
use super::selectors::SelectorError;
use super::shares::{self, Share};
use crate::dra::taints::{self, NO_EXECUTE, NO_SCHEDULE};
use crate::meta;

/// Why the candidate devices of a request cannot be determined.
#[derive(Clone, Debug, thiserror::Error)]
pub(super) enum RequestError {
    #[error("device class {0} does not exist")]
    ClassNotFound(String),
    #[error("request {request}: the selector `{expression}` fails for device {device}: {error}")]
    Selector {
        request: String,
        expression: String,
        device: String,
        error: SelectorError,
    },
}

/// One alternative for satisfying a request: the `exactly` request itself, or one of its
/// `firstAvailable` subrequests.
pub(super) struct Alternative<'a> {
    /// `request`, or `request/subrequest`.
    pub(super) name: String,
    pub(super) class: &'a str,
    selectors: &'a [DeviceSelector],
    /// The number of devices, or `None` for all matching devices.
    count: Option<usize>,
    pub(super) admin_access: bool,
    pub(super) tolerations: Option<&'a [DeviceToleration]>,
    capacity: Option<&'a CapacityRequirements>,
}

/// A device that an alternative can get, and what it would consume if the device is shareable.
pub(super) type Candidate<'a> = (DeviceRef<'a>, Share<'a>);

/// The candidate devices for one alternative on one node.
pub(super) struct Candidates<'a> {
    pub(super) alternative: Alternative<'a>,
    pub(super) class: &'a DeviceClass,
    /// The number of devices to allocate, which is at least one.
    pub(super) count: usize,
    /// The matching devices that can be allocated.
    pub(super) free: Vec<Candidate<'a>>,
    /// A selector has failed for the device after those. As in kube-scheduler, that matters only if
    /// they do not suffice.
    pub(super) error: Option<RequestError>,
    /// The number of matching devices, whether free or not.
    matching: usize,
    /// The number of matching devices with a taint that the request does not tolerate.
    tainted: usize,
}

/// A device request, evaluated for one node.
pub(super) struct NodeRequest<'a> {
    pub(super) claim: &'a ResourceClaim,
    /// In order of preference. The first that can be satisfied is used.
    pub(super) alternatives: Vec<Candidates<'a>>,
}

pub(super) fn claim_requests(claim: &ResourceClaim) -> &[DeviceRequest] {
    claim
        .spec
        .as_ref()
        .and_then(|spec| spec.devices.as_ref()?.requests.as_deref())
        .unwrap_or_default()
}

pub(super) fn request_alternatives(
    request: &DeviceRequest,
) -> impl Iterator<Item = Alternative<'_>> {
    // The two API types have these fields in common but share no trait.
    macro_rules! alternative {
        ($spec:expr, $name:expr, $admin_access:expr) => {
            Alternative {
                name: $name,
                class: &$spec.device_class_name,
                selectors: $spec.selectors.as_deref().unwrap_or_default(),
                count: ($spec.allocation_mode.as_deref() != Some("All"))
                    .then(|| $spec.count.and_then(|n| n.try_into().ok()).unwrap_or(1)),
                admin_access: $admin_access,
                tolerations: $spec.tolerations.as_deref(),
                capacity: $spec.capacity.as_ref(),
            }
        };
    }
    let exact = request
        .exactly
        .iter()
        .map(|spec| alternative!(spec, request.name.clone(), spec.admin_access == Some(true)));
    exact.chain(
        request
            .first_available
            .iter()
            .flatten()
            .map(|spec| alternative!(spec, format!("{}/{}", request.name, spec.name), false)),
    )
}

impl<'a> Alternative<'a> {
    /// Returns whether a constraint or configuration with this request list applies to the
    /// alternative. An empty list applies to all requests.
    pub(super) fn is_listed_in(&self, requests: Option<&[String]>) -> bool {
        let names = requests.unwrap_or_default();
        let parent = self.name.split('/').next();
        names.is_empty()
            || names
                .iter()
                .any(|name| *name == self.name || Some(name.as_str()) == parent)
    }

    /// Returns whether the allocation mode is `All`.
    pub(super) const fn wants_all(&self) -> bool {
        self.count.is_none()
    }

    fn tolerates(&self, taint: &DeviceTaint) -> bool {
        let mut tolerations = self.tolerations.unwrap_or_default().iter();
        ![NO_SCHEDULE, NO_EXECUTE].contains(&taint.effect.as_str())
            || tolerations.any(|toleration| taints::tolerates(toleration, taint))
    }

    /// Returns whether a device matches the selectors. The class's selectors run first, because the
    /// request's may use attributes that only devices of that class have.
    fn matches(
        &self,
        device_ref: DeviceRef<'_>,
        class: &DeviceClass,
        inventory: &DeviceInventory,
    ) -> Result<bool, RequestError> {
        for cel in class
            .spec
            .iter()
            .flat_map(|spec| spec.selectors.iter().flatten())
            .chain(self.selectors)
            .filter_map(|selector| selector.cel.as_ref())
        {
            let describe_error = |error| RequestError::Selector {
                request: self.name.clone(),
                expression: cel.expression.clone(),
                device: device_ref.device().name.clone(),
                error,
            };
            if !inventory
                .selectors
                .selects(&cel.expression, device_ref.slice, device_ref.index)
                .map_err(describe_error)?
            {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns what the alternative needs of each of the device's capacities, or `None` if even an
    /// unused device cannot provide that.
    fn share_of(&self, device_ref: DeviceRef<'a>) -> Option<Share<'a>> {
        let requests = self
            .capacity
            .and_then(|capacity| capacity.requests.as_ref());
        let capacities = device_ref.device().capacity.as_ref();
        for (name, _) in requests.into_iter().flatten() {
            device_ref.find_qualified(capacities, name)?;
        }
        if requests.is_none() && !shares::is_shareable(device_ref.device()) {
            return Some(Share::new());
        }
        capacities
            .into_iter()
            .flatten()
            .map(|(name, capacity)| {
                let requested = device_ref.find_qualified(requests, name);
                Some((name.as_str(), shares::consumption(capacity, requested)?))
            })
            .collect()
    }

    fn can_allocate(&self, device_ref: DeviceRef<'_>) -> bool {
        self.admin_access || !device_ref.is_taken()
    }
}

impl<'a> Candidates<'a> {
    fn find(
        alternative: Alternative<'a>,
        devices: &[DeviceRef<'a>],
        inventory: &'a DeviceInventory,
    ) -> Result<Self, RequestError> {
        let class = inventory
            .classes
            .get(&ObjectKey::new("", alternative.class))
            .ok_or_else(|| RequestError::ClassNotFound(alternative.class.to_owned()))?;
        let mut free = Vec::new();
        let mut error = None;
        for &device_ref in devices {
            match alternative.matches(device_ref, class, inventory) {
                Ok(true) => free.extend(Some(device_ref).zip(alternative.share_of(device_ref))),
                Err(cause) if alternative.wants_all() => return Err(cause),
                Err(cause) if alternative.can_allocate(device_ref) => {
                    error = Some(cause);
                    break;
                }
                Ok(false) | Err(_) => {}
            }
        }
        let matching = free.len();
        free.retain(|(device_ref, share)| {
            alternative.admin_access || share.is_empty() || device_ref.has_capacity_for(&[share])
        });
        // A request for all devices does without the shared ones that are full.
        let with_capacity = free.len();
        free.retain(|(device_ref, _)| {
            let mut taints = inventory.taints_of(*device_ref);
            taints.all(|taint| alternative.tolerates(taint))
        });
        let tainted = with_capacity - free.len();
        free.retain(|(device_ref, _)| alternative.can_allocate(*device_ref));
        Ok(Self {
            count: alternative.count.unwrap_or(with_capacity).max(1),
            alternative,
            class,
            free,
            error,
            matching,
            tainted,
        })
    }
}

impl<'a> NodeRequest<'a> {
    /// Finds the candidates for a request. A selector that fails is a mistake in the claim, which
    /// must not be hidden by falling back to a later alternative.
    pub(super) fn new(
        claim: &'a ResourceClaim,
        request: &'a DeviceRequest,
        devices: &[DeviceRef<'a>],
        inventory: &'a DeviceInventory,
    ) -> Result<Self, RequestError> {
        let mut alternatives: Vec<Candidates<'a>> = Vec::new();
        for alternative in request_alternatives(request) {
            if alternatives.last().is_none_or(|last| last.error.is_none()) {
                alternatives.push(Candidates::find(alternative, devices, inventory)?);
            }
        }
        Ok(Self {
            claim,
            alternatives,
        })
    }

    /// Returns a detailed explanation if every alternative has too few free devices, regardless of
    /// the other requests.
    pub(super) fn shortage(&self) -> Option<String> {
        let describe = |Candidates {
                            alternative,
                            count,
                            free,
                            matching,
                            tainted,
                            ..
                        }: &Candidates<'_>| {
            (free.len() < *count).then(|| {
                let taints = match tainted {
                    0 => String::new(),
                    _ => format!(", {tainted} with an untolerated taint"),
                };
                format!(
                    "request {} wants {count} of class {}: {matching} match, {} free{taints}",
                    alternative.name,
                    alternative.class,
                    free.len()
                )
            })
        };
        let shortages: Vec<String> = self
            .alternatives
            .iter()
            .map(describe)
            .collect::<Option<_>>()?;
        Some(format!(
            "claim {}: {}",
            meta::name(&self.claim.metadata),
            shortages.join(", or ")
        ))
    }
}
