//! The addresses that Services have without this controller: in `externalIPs`, or from another load
//! balancer. The nodes already send their traffic to those Services.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;

use super::inputs::ingress_ips;
use crate::meta;
use crate::proxy::cidr::parse_legacy_address;

#[derive(Default)]
pub(super) struct Claims<'a>(BTreeMap<IpAddr, Vec<&'a Service>>);

impl<'a> Claims<'a> {
    pub(super) fn add_external_ips(&mut self, service: &'a Service) {
        let texts = service
            .spec
            .iter()
            .flat_map(|s| s.external_ips.iter().flatten());
        self.add(service, texts.filter_map(|text| parse_legacy_address(text)));
    }

    pub(super) fn add_ingress(&mut self, service: &'a Service) {
        self.add(service, ingress_ips(service));
    }

    fn add(&mut self, service: &'a Service, addresses: impl Iterator<Item = IpAddr>) {
        addresses.for_each(|address| self.0.entry(address).or_default().push(service));
    }

    /// Returns the Services other than `service` that have the address.
    pub(super) fn others(&self, address: IpAddr, service: &Service) -> Vec<&'a Service> {
        let claimants = self.0.get(&address).into_iter().flatten().copied();
        claimants
            .filter(|other| meta::key(&other.metadata) != meta::key(&service.metadata))
            .collect()
    }
}
