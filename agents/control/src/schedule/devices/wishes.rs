//! The requests of claims, each with the devices of a node that would do.

use k8s_openapi::api::resource::v1::{
    CapacityRequirements, DeviceClass, DeviceRequest, DeviceSelector, DeviceTaint, DeviceToleration, ResourceClaim,
};
use kontiki_base::object::ObjectKey;

use super::inventory::{Inventory, Offer};
use crate::{meta, quantity};

/// One way to meet a request: the request itself, or one of those that it lists in order.
pub(super) struct Way<'a> {
    /// `request`, or `request/subrequest`.
    pub(super) name: String,
    pub(super) class: &'a str,
    selectors: &'a [DeviceSelector],
    /// `None`: all that match.
    count: Option<usize>,
    pub(super) admin: bool,
    pub(super) tolerations: Option<&'a [DeviceToleration]>,
    capacity: Option<&'a CapacityRequirements>,
}

/// A way on one node.
pub(super) struct Choice<'a> {
    pub(super) way: Way<'a>,
    pub(super) class: &'a DeviceClass,
    /// How many devices it takes; at least one.
    pub(super) count: usize,
    /// Among these.
    pub(super) free: Vec<Offer<'a>>,
    /// How many match, free or not.
    matching: usize,
}

/// A request on one node.
pub(super) struct Wish<'a> {
    pub(super) claim: &'a ResourceClaim,
    /// The first that can be met counts.
    pub(super) choices: Vec<Choice<'a>>,
}

pub(super) fn requests(claim: &ResourceClaim) -> &[DeviceRequest] {
    claim.spec.devices.as_ref().and_then(|devices| devices.requests.as_deref()).unwrap_or_default()
}

pub(super) fn ways(request: &DeviceRequest) -> impl Iterator<Item = Way<'_>> {
    // The two types have these fields in common, and no trait.
    macro_rules! way {
        ($of:expr, $name:expr, $admin:expr) => {
            Way {
                name: $name,
                class: &$of.device_class_name,
                selectors: $of.selectors.as_deref().unwrap_or_default(),
                count: ($of.allocation_mode.as_deref() != Some("All")).then(|| $of.count.and_then(|n| n.try_into().ok()).unwrap_or(1)),
                admin: $admin,
                tolerations: $of.tolerations.as_deref(),
                capacity: $of.capacity.as_ref(),
            }
        };
    }
    let exact = request.exactly.iter().map(|of| way!(of, request.name.clone(), of.admin_access == Some(true)));
    exact.chain(request.first_available.iter().flatten().map(|of| way!(of, format!("{}/{}", request.name, of.name), false)))
}

impl Way<'_> {
    /// Whether a constraint or a configuration that lists these requests is about it; an empty list means all.
    pub(super) fn is_among(&self, requests: Option<&[String]>) -> bool {
        let (all, whole) = (requests.unwrap_or_default(), self.name.split('/').next());
        all.is_empty() || all.iter().any(|name| *name == self.name || Some(name.as_str()) == whole)
    }

    fn tolerates(&self, taint: &DeviceTaint) -> bool {
        let fits = |given: &Option<String>, its: &str| given.as_deref().is_none_or(|given| given.is_empty() || given == its);
        let covers = |t: &DeviceToleration| {
            let value = t.operator.as_deref() == Some("Exists") || t.value.as_deref().unwrap_or("") == taint.value.as_deref().unwrap_or("");
            value && fits(&t.key, &taint.key) && fits(&t.effect, &taint.effect)
        };
        !["NoSchedule", "NoExecute"].contains(&taint.effect.as_str()) || self.tolerations.unwrap_or_default().iter().any(covers)
    }

    /// The class's selectors come first: those of the request may speak of attributes that only its devices have.
    fn matches(&self, offer: Offer<'_>, class: &DeviceClass, inventory: &Inventory) -> Result<bool, String> {
        for cel in class.spec.selectors.iter().flatten().chain(self.selectors).filter_map(|selector| selector.cel.as_ref()) {
            let failed =
                |why| format!("request {}: the selector `{}` fails for device {}: {why}", self.name, cel.expression, offer.device().name);
            if !inventory.selectors.selects(&cel.expression, offer.slice, offer.index).map_err(failed)? {
                return Ok(false);
            }
        }
        let mut wanted = self.capacity.iter().flat_map(|capacity| capacity.requests.iter().flatten());
        Ok(wanted.all(|(name, least)| {
            offer.find(offer.device().capacity.as_ref(), name).is_some_and(|has| quantity::milli(&has.value.0) >= quantity::milli(&least.0))
        }))
    }

    fn may_have(&self, offer: Offer<'_>) -> bool {
        let device = offer.device();
        let at_once = device.binding_conditions.as_ref().is_none_or(Vec::is_empty);
        at_once && (self.admin || !offer.is_taken()) && device.taints.iter().flatten().all(|taint| self.tolerates(taint))
    }
}

impl<'a> Wish<'a> {
    /// The error: a class is missing, or a selector fails.
    pub(super) fn of(
        claim: &'a ResourceClaim,
        request: &'a DeviceRequest,
        offers: &[Offer<'a>],
        inventory: &'a Inventory,
    ) -> Result<Self, String> {
        let choice = |way: Way<'a>| {
            let class = inventory
                .classes
                .get(&ObjectKey::new("", way.class))
                .ok_or_else(|| format!("device class {} does not exist", way.class))?;
            let mut free = Vec::new();
            for offer in offers {
                free.extend(way.matches(*offer, class, inventory)?.then_some(*offer));
            }
            let matching = free.len();
            free.retain(|offer| way.may_have(*offer));
            Ok(Choice { count: way.count.unwrap_or(matching).max(1), way, class, free, matching })
        };
        Ok(Self { claim, choices: ways(request).map(choice).collect::<Result<_, String>>()? })
    }

    /// With numbers, if there are too few devices for it whatever the other requests take.
    pub(super) fn shortage(&self) -> Option<String> {
        let said = |Choice { way, count, free, matching, .. }: &Choice<'_>| {
            (free.len() < *count)
                .then(|| format!("request {} wants {count} of class {}: {matching} match, {} free", way.name, way.class, free.len()))
        };
        let all: Vec<String> = self.choices.iter().map(said).collect::<Option<_>>()?;
        Some(format!("claim {}: {}", meta::name(&self.claim.metadata), all.join(", or ")))
    }
}
