//! Consumable capacity: each allocation of a device with `allowMultipleAllocations` is a share,
//! which consumes a part of each of the device's capacities.

use std::collections::BTreeMap;

use k8s_openapi::api::resource::v1::{
    CapacityRequestPolicyRange, Device, DeviceCapacity, DeviceRequestAllocationResult,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity as ApiQuantity;

use crate::quantity::{Format, Quantity};

const ZERO: Quantity = Quantity::from_value(0);
const NANOS_PER_MILLI: i128 = 1_000_000;

/// What one share consumes, by the names that the device has for its capacities.
pub(super) type Share<'a> = BTreeMap<&'a str, Quantity>;

pub(super) fn is_shareable(device: &Device) -> bool {
    device.allow_multiple_allocations == Some(true)
}

/// The API accepts negative amounts. They count as zero, so that no claim can add capacity.
fn amount(text: &ApiQuantity) -> Quantity {
    Quantity::parse(&text.0).unwrap_or(ZERO).max(ZERO)
}

/// The allocations of one device.
#[derive(Clone, Debug, Default)]
pub(super) struct Usage {
    allocations: usize,
    /// How many of those have the whole device. It exceeds one only if another allocator assigned
    /// the device twice.
    exclusive: usize,
    consumed: BTreeMap<String, Quantity>,
}

impl Usage {
    /// Adds or removes an allocation.
    pub(super) fn count(&mut self, result: &DeviceRequestAllocationResult, is_allocated: bool) {
        let change = if is_allocated { 1 } else { -1 };
        self.allocations = self.allocations.saturating_add_signed(change);
        if result.share_id.is_none() {
            self.exclusive = self.exclusive.saturating_add_signed(change);
        }
        let apply = if is_allocated {
            Quantity::add
        } else {
            Quantity::sub
        };
        for (name, consumed) in result.consumed_capacity.iter().flatten() {
            let total = self.consumed.entry(name.clone()).or_insert(ZERO);
            *total = apply(total, &amount(consumed));
        }
        self.consumed.retain(|_, total| !total.is_zero());
    }

    pub(super) fn is_empty(&self) -> bool {
        self.allocations == 0
    }

    pub(super) fn is_exclusive(&self) -> bool {
        self.exclusive > 0
    }
}

/// Returns whether the device has enough capacity for `shares` in addition to `usage`.
pub(super) fn fit(device: &Device, usage: Option<&Usage>, shares: &[&Share<'_>]) -> bool {
    device.capacity.iter().flatten().all(|(name, capacity)| {
        let new = shares.iter().filter_map(|share| share.get(name.as_str()));
        let all = new.chain(usage.and_then(|usage| usage.consumed.get(name)));
        all.fold(ZERO, |sum, part| sum.add(part)) <= amount(&capacity.value)
    })
}

/// Returns the smallest amount that covers a request and that the capacity's policy allows, or
/// `None` if there is none. Without a request, that is the policy's default or else everything.
pub(super) fn consumption(
    capacity: &DeviceCapacity,
    requested: Option<&ApiQuantity>,
) -> Option<Quantity> {
    let policy = capacity.request_policy.as_ref();
    let range = policy.and_then(|policy| policy.valid_range.as_ref());
    let values = policy.and_then(|policy| policy.valid_values.as_deref());
    let default = policy.and_then(|policy| policy.default.as_ref());
    let consumed = match (requested.map(amount), range, values.unwrap_or_default()) {
        (None, ..) => amount(default.unwrap_or(&capacity.value)),
        (Some(requested), Some(range), _) => round_up(requested, range)?,
        (Some(requested), None, []) => requested,
        (Some(requested), None, values) => values
            .iter()
            .map(amount)
            .filter(|value| *value >= requested)
            .min()?,
    };
    (consumed <= amount(&capacity.value)).then_some(consumed)
}

fn round_up(requested: Quantity, range: &CapacityRequestPolicyRange) -> Option<Quantity> {
    let min = amount(&range.min);
    let step = range.step.as_ref().map_or(0, |step| amount(step).nanos());
    let rounded = if requested <= min || step == 0 {
        requested.max(min)
    } else {
        let to_next_step = (min.nanos() - requested.nanos()).rem_euclid(step);
        let milli = i64::try_from(to_next_step / NANOS_PER_MILLI).ok()?;
        let sum = requested
            .rounded_to_milli()
            .add(&Quantity::from_milli(milli));
        sum.with_format(Format::BinarySi)
    };
    let max = range.max.as_ref().map(amount);
    max.is_none_or(|max| rounded <= max).then_some(rounded)
}
