//! The device requests of ResourceClaims, each with its candidate devices on a node.

use k8s_openapi::api::resource::v1::{
    CapacityRequirements, DeviceClass, DeviceRequest, DeviceSelector, DeviceTaint,
    DeviceToleration, ResourceClaim,
};
use kontiki_base::object::ObjectKey;

use super::inventory::{DeviceInventory, DeviceRef};
use super::selectors::SelectorError;
use crate::dra::taints::{self, NO_EXECUTE, NO_SCHEDULE};
use crate::{meta, quantity};

/// Why the candidate devices of a request cannot be determined.
#[derive(Debug, thiserror::Error)]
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

/// The candidate devices for one alternative on one node.
pub(super) struct Candidates<'a> {
    pub(super) alternative: Alternative<'a>,
    pub(super) class: &'a DeviceClass,
    /// The number of devices to allocate, which is at least one.
    pub(super) count: usize,
    /// The matching devices that can be allocated.
    pub(super) free: Vec<DeviceRef<'a>>,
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

impl Alternative<'_> {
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

    /// Returns whether a device matches the selectors and capacity requests. The class's selectors
    /// run first, because the request's may use attributes that only devices of that class have.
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
        let mut required = self
            .capacity
            .iter()
            .flat_map(|capacity| capacity.requests.iter().flatten());
        Ok(required.all(|(name, minimum)| {
            device_ref
                .find_qualified(device_ref.device().capacity.as_ref(), name)
                .is_some_and(|available| {
                    quantity::parse_milli(&available.value.0) >= quantity::parse_milli(&minimum.0)
                })
        }))
    }

    fn can_allocate(&self, device_ref: DeviceRef<'_>) -> bool {
        let device = device_ref.device();
        let binds_immediately = device.binding_conditions.as_ref().is_none_or(Vec::is_empty);
        binds_immediately && (self.admin_access || !device_ref.is_allocated())
    }
}

impl<'a> NodeRequest<'a> {
    /// Finds the candidates for a request. Fails if a DeviceClass is missing or a selector cannot
    /// be evaluated.
    pub(super) fn new(
        claim: &'a ResourceClaim,
        request: &'a DeviceRequest,
        devices: &[DeviceRef<'a>],
        inventory: &'a DeviceInventory,
    ) -> Result<Self, RequestError> {
        let find_candidates = |alternative: Alternative<'a>| {
            let class = inventory
                .classes
                .get(&ObjectKey::new("", alternative.class))
                .ok_or_else(|| RequestError::ClassNotFound(alternative.class.to_owned()))?;
            let mut free = Vec::new();
            for device_ref in devices {
                free.extend(
                    alternative
                        .matches(*device_ref, class, inventory)?
                        .then_some(*device_ref),
                );
            }
            let matching = free.len();
            free.retain(|device_ref| {
                let mut taints = inventory.taints_of(*device_ref);
                taints.all(|taint| alternative.tolerates(taint))
            });
            let tainted = matching - free.len();
            free.retain(|device_ref| alternative.can_allocate(*device_ref));
            Ok(Candidates {
                count: alternative.count.unwrap_or(matching).max(1),
                alternative,
                class,
                free,
                matching,
                tainted,
            })
        };
        Ok(Self {
            claim,
            alternatives: request_alternatives(request)
                .map(find_candidates)
                .collect::<Result<_, RequestError>>()?,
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
