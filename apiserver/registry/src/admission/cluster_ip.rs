//! Allocates cluster IPs from the cluster's ServiceCIDRs.

use std::net::IpAddr;
use std::ops::RangeInclusive;

use kontiki_machinery::cidr::{self, IpFamily, IpNet};
use kontiki_tree::Value;

use super::allocation::{Allocation, Unavailable};
use crate::json::{list_at, str_at};

/// The ServiceCIDR that the cluster was created with. It determines the cluster's IP families.
pub const DEFAULT_SERVICE_CIDR: &str = "kubernetes";
/// The label that tells the IPAddresses of Services from those that users create, and its value.
pub const MANAGED_BY_LABEL: &str = "ipaddress.kubernetes.io/managed-by";
pub const MANAGED_BY_ALLOCATOR: &str = "ipallocator.k8s.io";

/// Returns the CIDRs of a ServiceCIDR object.
pub fn cidrs_of(service_cidr: &Value) -> impl Iterator<Item = IpNet> {
    list_at(service_cidr, &["spec", "cidrs"])
        .iter()
        .filter_map(|text| cidr::parse(text.as_str()?).ok())
}

/// Returns the offsets that can be allocated: all but the network address and, in IPv4, the
/// broadcast address.
fn usable_offsets(network: IpNet) -> RangeInclusive<u128> {
    let has_broadcast = IpFamily::of_cidr(network) == IpFamily::V4;
    1..=cidr::last_offset(network).saturating_sub(has_broadcast.into())
}

/// Returns whether `ip` can be allocated from `network`.
pub fn is_allocatable(network: IpNet, ip: IpAddr) -> bool {
    network.contains(&ip)
        && usable_offsets(network)
            .contains(&(cidr::to_number(ip) - cidr::to_number(network.network())))
}

/// Returns the number of addresses at the start of a CIDR that are preferably kept for explicit
/// requests.
fn static_band(network: IpNet) -> u128 {
    let size = cidr::last_offset(network).saturating_add(1);
    if size <= 16 {
        0
    } else {
        (size / 16).clamp(16, 256)
    }
}

/// The CIDRs from which cluster IPs are allocated, and the addresses that are taken.
pub(super) struct Allocator<'a> {
    /// The CIDRs of [`DEFAULT_SERVICE_CIDR`].
    default_cidrs: Vec<IpNet>,
    /// The CIDRs of all ServiceCIDRs that are not being deleted.
    cidrs: Vec<IpNet>,
    used: Unavailable<'a>,
}

impl<'a> Allocator<'a> {
    pub(super) fn new(service_cidrs: &[&Value], used: Unavailable<'a>) -> Self {
        let default = service_cidrs
            .iter()
            .filter(|object| str_at(object, &["metadata", "name"]) == DEFAULT_SERVICE_CIDR);
        let active = service_cidrs
            .iter()
            .filter(|object| object["metadata"]["deletionTimestamp"].is_null());
        Self {
            default_cidrs: default.flat_map(|object| cidrs_of(object)).collect(),
            cidrs: active.flat_map(|object| cidrs_of(object)).collect(),
            used,
        }
    }

    /// Returns the cluster's IP families, the primary one first.
    pub(super) fn families(&self) -> Vec<IpFamily> {
        let cidrs = self.default_cidrs.iter().copied();
        cidrs.map(IpFamily::of_cidr).collect()
    }

    /// Keeps the first address of the primary CIDR free for the `kubernetes` Service.
    pub(super) fn reserve_kubernetes_ip(&mut self) {
        let primary = self.default_cidrs.first();
        if let Some(ip) = primary.and_then(|net| cidr::nth(*net, 1)) {
            self.used.reserve(Allocation::ClusterIp(ip));
        }
    }

    /// Returns why an address cannot be requested, or `None` if it can.
    pub(super) fn unavailable_reason(&self, ip: IpAddr) -> Option<&'static str> {
        if !self.cidrs.iter().any(|net| is_allocatable(*net, ip)) {
            return Some("the provided network does not match the current range");
        }
        self.used
            .contains(Allocation::ClusterIp(ip))
            .then_some("provided IP is already allocated")
    }

    /// Returns a free address from the dynamic (upper) band of a CIDR, or from a static band if all
    /// those are full. `seed` selects where the search starts.
    pub(super) fn find_free(&self, family: IpFamily, seed: u64) -> Option<IpAddr> {
        let cidrs = || {
            let is_in_family = |net: &&IpNet| IpFamily::of_cidr(**net) == family;
            let cidrs = self.cidrs.iter().filter(is_in_family);
            cidrs.map(|net| (*net, static_band(*net), *usable_offsets(*net).end()))
        };
        let pick = |network: IpNet, first: u128, last: u128| {
            let count = last.checked_sub(first)? + 1;
            let start = first + u128::from(seed) % count;
            (start..=last)
                .chain(first..start)
                .filter_map(|offset| cidr::nth(network, offset))
                .find(|ip| !self.used.contains(Allocation::ClusterIp(*ip)))
        };
        cidrs()
            .find_map(|(network, band, last)| pick(network, band + 1, last))
            .or_else(|| cidrs().find_map(|(network, band, _)| pick(network, 1, band)))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn service_cidr(name: &str, cidr: &str) -> Value {
        json!({"metadata": {"name": name}, "spec": {"cidrs": [cidr]}})
    }

    /// Allocates until nothing is free, and returns the last byte of each address.
    fn exhaust(mut allocator: Allocator<'_>, family: IpFamily) -> Vec<u128> {
        std::iter::from_fn(|| {
            let ip = allocator.find_free(family, 7)?;
            assert_eq!(allocator.unavailable_reason(ip), None);
            allocator.used.reserve(Allocation::ClusterIp(ip));
            Some(cidr::to_number(ip) % 256)
        })
        .collect()
    }

    #[test]
    fn every_address_is_allocated_once_and_the_static_band_last() {
        for (cidr, family, last) in [
            ("10.96.0.0/27", IpFamily::V4, 30),
            ("fd00::/123", IpFamily::V6, 31),
        ] {
            let allocator =
                Allocator::new(&[&service_cidr("kubernetes", cidr)], Unavailable::default());
            let expected = (24..=last).chain(17..24).chain(8..=16).chain(1..8);
            assert_eq!(exhaust(allocator, family), expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn added_cidrs_are_used_until_they_are_deleted() {
        let default = service_cidr("kubernetes", "10.96.0.0/30");
        let added = service_cidr("more", "10.96.0.8/30");
        let mut deleted = service_cidr("old", "10.96.0.16/30");
        deleted["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        let taken =
            std::collections::BTreeSet::from([Allocation::ClusterIp([10, 96, 0, 9].into())]);
        let mut allocator = Allocator::new(
            &[&default, &added, &deleted],
            Unavailable::new(&taken, None),
        );
        allocator.reserve_kubernetes_ip();
        assert_eq!(exhaust(allocator, IpFamily::V4), [2, 10]);
    }
}
