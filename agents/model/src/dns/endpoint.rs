//! The fields of Services and EndpointSlices that DNS records depend on.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde::{Deserialize, Serialize};

use super::reverse::dashed_address;
use crate::proxy::cidr::parse_legacy_address;

/// A port. Its name may be empty.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct Port {
    pub(super) name: String,
    /// `tcp`, `udp` or `sctp`.
    pub(super) protocol: String,
    pub(super) number: u16,
}

impl Port {
    fn new(name: Option<&str>, protocol: Option<&str>, number: i32) -> Option<Self> {
        let name = name.unwrap_or_default();
        let protocol = protocol.unwrap_or("TCP").to_ascii_lowercase();
        Some(Self {
            name: name.to_ascii_lowercase(),
            protocol,
            number: u16::try_from(number).ok()?,
        })
    }
}

/// The DNS-relevant fields of a Service.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct ServiceInfo {
    /// The cluster IPs.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the Service has no cluster IP, so that its name resolves to its endpoints.
    pub(super) headless: bool,
    /// Whether endpoints that are not ready also get records (`publishNotReadyAddresses`).
    pub(super) unready: bool,
    /// The CNAME target of an `ExternalName` Service.
    pub(super) alias: Option<String>,
    pub(super) ports: Vec<Port>,
}

impl ServiceInfo {
    pub(super) fn from_service(service: &Service) -> Self {
        let Some(spec) = &service.spec else {
            return Self::default();
        };
        if spec.type_.as_deref() == Some("ExternalName") {
            let name = spec
                .external_name
                .as_deref()
                .unwrap_or_default()
                .trim_end_matches('.')
                .to_owned();
            return Self {
                alias: Some(name),
                ..Self::default()
            };
        }
        let primary_ip = spec.cluster_ip.as_deref().unwrap_or_default();
        let mut addresses: Vec<IpAddr> = spec
            .cluster_ips
            .iter()
            .flatten()
            .map(String::as_str)
            .chain([primary_ip])
            .filter_map(parse_legacy_address)
            .collect();
        addresses.sort();
        addresses.dedup();
        Self {
            addresses,
            headless: primary_ip == "None",
            unready: spec.publish_not_ready_addresses == Some(true),
            alias: None,
            ports: spec
                .ports
                .iter()
                .flatten()
                .filter_map(|p| Port::new(p.name.as_deref(), p.protocol.as_deref(), p.port))
                .collect(),
        }
    }
}

/// One endpoint address of a Service.
#[derive(Clone, Debug, Deserialize, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub(super) struct Endpoint {
    /// The endpoint's DNS label under the Service's name.
    pub(super) host: String,
    pub(super) address: IpAddr,
    /// Whether `host` is an explicit hostname. Otherwise it is derived from the address.
    pub(super) named: bool,
    pub(super) ready: bool,
}

/// The DNS-relevant fields of an EndpointSlice.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
pub(super) struct SliceInfo {
    pub(super) ports: Vec<Port>,
    /// Sorted by host name.
    endpoints: Vec<Endpoint>,
}

impl SliceInfo {
    pub(super) fn from_slice(slice: &EndpointSlice) -> Self {
        let ports = slice.ports.iter().flatten();
        let mut endpoints = Vec::new();
        for endpoint in slice.endpoints.iter().flatten() {
            let ready = endpoint.conditions.as_ref().and_then(|c| c.ready) != Some(false);
            let hostname = endpoint
                .hostname
                .as_deref()
                .filter(|name| !name.is_empty())
                .map(str::to_ascii_lowercase);
            for address in endpoint
                .addresses
                .iter()
                .filter_map(|address| parse_legacy_address(address))
            {
                let host = hostname.clone().unwrap_or_else(|| dashed_address(address));
                endpoints.push(Endpoint {
                    host,
                    address,
                    named: hostname.is_some(),
                    ready,
                });
            }
        }
        endpoints.sort();
        endpoints.shrink_to_fit();
        let ports = ports
            .filter_map(|p| Port::new(p.name.as_deref(), p.protocol.as_deref(), p.port?))
            .collect();
        Self { ports, endpoints }
    }

    /// Returns the endpoints that get records: the ready ones, or all with `include_unready`.
    pub(super) fn endpoints(&self, include_unready: bool) -> impl Iterator<Item = &Endpoint> {
        self.endpoints
            .iter()
            .filter(move |endpoint| endpoint.ready || include_unready)
    }

    /// Like [`Self::endpoints`], but only for the given host name.
    pub(super) fn endpoints_with_host(
        &self,
        host: &str,
        include_unready: bool,
    ) -> impl Iterator<Item = &Endpoint> {
        let first = self
            .endpoints
            .partition_point(|endpoint| endpoint.host.as_str() < host);
        self.endpoints[first..]
            .iter()
            .take_while(move |endpoint| endpoint.host == host)
            .filter(move |endpoint| endpoint.ready || include_unready)
    }
}
