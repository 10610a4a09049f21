//! Answers DNS queries from the index.

use std::net::IpAddr;

use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpNet;

use super::answer::{Answer, QueryType, RecordData};
use super::endpoint::{Port, ServiceInfo};
use super::index::{DnsIndex, ServiceEntry};
use super::reverse;
use crate::cluster_network::ClusterNetwork;

/// The version of the DNS specification, served as `dns-version.cluster.local`.
const SCHEMA_VERSION: &str = "1.1.0";

/// The zones for which cluster DNS is authoritative.
#[derive(Clone, Debug)]
pub struct Zones {
    /// The cluster domain.
    pub domain: String,
    /// The CIDRs whose reverse lookups are never forwarded.
    pub cidrs: Vec<IpNet>,
}

impl From<&ClusterNetwork> for Zones {
    fn from(network: &ClusterNetwork) -> Self {
        Self {
            domain: network.domain.clone(),
            cidrs: network.all_cidrs().collect(),
        }
    }
}

impl Default for Zones {
    fn default() -> Self {
        Self::from(&ClusterNetwork::default())
    }
}

/// The records of a name, and the addresses of the hosts that they refer to.
#[derive(Default)]
struct RecordSet {
    records: Vec<RecordData>,
    additional: Vec<(String, IpAddr)>,
}

impl From<Vec<RecordData>> for RecordSet {
    fn from(records: Vec<RecordData>) -> Self {
        Self {
            records,
            additional: Vec::new(),
        }
    }
}

impl DnsIndex {
    /// Answers a query.
    pub fn lookup(&self, zones: &Zones, name: &str, query_type: QueryType) -> Answer {
        let domain = zones.domain.as_str();
        let name = name.trim_end_matches('.').to_ascii_lowercase();
        let (zone, found) = if let Some(prefix) = name
            .strip_suffix(domain)
            .filter(|prefix| prefix.is_empty() || prefix.ends_with('.'))
        {
            let labels: Vec<&str> = prefix.split_terminator('.').rev().collect();
            (
                domain.to_owned(),
                self.lookup_in_cluster_zone(domain, &labels),
            )
        } else if let Some(address) = reverse::parse_reverse_name(&name) {
            let range = zones.cidrs.iter().find(|range| range.contains(&address));
            match (self.ptr_records(domain, address), range) {
                (pointers, None) if pointers.is_empty() => return Answer::NotAuthoritative,
                (pointers, Some(range)) if pointers.is_empty() => {
                    (reverse::zone(*range, address), None)
                }
                (pointers, range) => (
                    range.map_or(name, |range| reverse::zone(*range, address)),
                    Some(RecordSet::from(pointers)),
                ),
            }
        } else {
            return Answer::NotAuthoritative;
        };
        let Some(RecordSet {
            mut records,
            mut additional,
        }) = found
        else {
            return Answer::Negative {
                exists: false,
                zone,
            };
        };
        records.retain(|record| record.matches(query_type));
        if records.is_empty() {
            return Answer::Negative { exists: true, zone };
        }
        // An endpoint that moves between slices is briefly in both.
        records.sort();
        records.dedup();
        additional.sort();
        additional.dedup();
        Answer::Found {
            records,
            additional,
        }
    }

    /// Returns the records of a name in the cluster domain, or `None` if the name does not exist.
    /// `labels` are in right-to-left order.
    fn lookup_in_cluster_zone(&self, domain: &str, labels: &[&str]) -> Option<RecordSet> {
        let records = match labels {
            [] => vec![RecordData::Soa, RecordData::Ns],
            ["dns-version"] => vec![RecordData::Txt(SCHEMA_VERSION)],
            // Pod names are derived from the address and resolve in any namespace.
            ["svc" | "pod"] | ["pod", _] => Vec::new(),
            ["pod", _, address] => {
                vec![RecordData::Address(reverse::parse_dashed_address(address)?)]
            }
            ["svc", namespace] if self.has_namespace(namespace) => Vec::new(),
            ["svc", namespace, service, sub_labels @ ..] => {
                let key = ObjectKey::new(*namespace, *service);
                let entry = self.entry(&key)?;
                return lookup_service(
                    &service_fqdn(&key, domain),
                    entry,
                    entry.service.as_ref()?,
                    sub_labels,
                );
            }
            _ => return None,
        };
        Some(records.into())
    }

    /// Returns the PTR records of an address.
    fn ptr_records(&self, domain: &str, address: IpAddr) -> Vec<RecordData> {
        let mut records = Vec::new();
        for (key, slice) in self.address_owners(address) {
            let Some((entry, service)) = self
                .entry(key)
                .and_then(|entry| Some((entry, entry.service.as_ref()?)))
            else {
                continue;
            };
            if slice.is_empty() {
                records.push(RecordData::Ptr(service_fqdn(key, domain)));
            } else if service.headless {
                let endpoints = entry
                    .slices
                    .get(slice)
                    .into_iter()
                    .flat_map(|slice| slice.endpoints(service.unready));
                let named =
                    endpoints.filter(|endpoint| endpoint.named && endpoint.address == address);
                records.extend(named.map(|endpoint| {
                    RecordData::Ptr(format!("{}.{}", endpoint.host, service_fqdn(key, domain)))
                }));
            }
        }
        records
    }
}

fn service_fqdn(service: &ObjectKey, domain: &str) -> String {
    format!("{}.{}.svc.{domain}", service.name, service.namespace)
}

/// Returns the records of a Service's name, or of a subdomain of it.
fn lookup_service(
    name: &str,
    entry: &ServiceEntry,
    service: &ServiceInfo,
    sub_labels: &[&str],
) -> Option<RecordSet> {
    if let Some(alias) = &service.alias {
        return sub_labels
            .is_empty()
            .then(|| vec![RecordData::Cname(alias.clone())].into());
    }
    let address_records = |ips: Vec<IpAddr>| {
        RecordSet::from(ips.into_iter().map(RecordData::Address).collect::<Vec<_>>())
    };
    let non_empty = |ips: Vec<IpAddr>| (!ips.is_empty()).then(|| address_records(ips));
    match sub_labels {
        [] if !service.headless => Some(address_records(service.addresses.clone())),
        // The name of a headless Service without endpoints does not exist.
        [] => non_empty(
            entry
                .slices
                .values()
                .flat_map(|slice| slice.endpoints(service.unready))
                .map(|endpoint| endpoint.address)
                .collect(),
        ),
        [protocol] if protocol.starts_with('_') => {
            let is_match = |port: &Port| protocol[1..] == port.protocol;
            srv_ports(entry, service)
                .any(is_match)
                .then(RecordSet::default)
        }
        [host] => non_empty(
            entry
                .slices
                .values()
                .flat_map(|slice| slice.endpoints_with_host(host, service.unready))
                .map(|endpoint| endpoint.address)
                .collect(),
        ),
        [protocol, port] => {
            let protocol = protocol.strip_prefix('_')?;
            let port = port.strip_prefix('_')?;
            let ips = srv_records(name, entry, service, |ips| {
                ips.protocol == protocol && ips.name == port
            });
            (!ips.records.is_empty()).then_some(ips)
        }
        _ => None,
    }
}

/// Returns the named ports that have SRV records. A headless Service uses the ports of its
/// endpoints.
fn srv_ports<'a>(
    entry: &'a ServiceEntry,
    service: &'a ServiceInfo,
) -> impl Iterator<Item = &'a Port> {
    let own = service.ports.iter().filter(|_| !service.headless);
    let with_endpoints = entry
        .slices
        .values()
        .filter(|slice| service.headless && slice.endpoints(service.unready).next().is_some());
    own.chain(with_endpoints.flat_map(|slice| &slice.ports))
}

/// Returns the SRV records of the matching ports, with the addresses of their targets.
fn srv_records(
    name: &str,
    entry: &ServiceEntry,
    service: &ServiceInfo,
    is_match: impl Fn(&Port) -> bool,
) -> RecordSet {
    let mut found = RecordSet::default();
    if !service.headless {
        found.records.extend(
            service
                .ports
                .iter()
                .filter(|port| is_match(port))
                .map(|port| RecordData::Srv {
                    port: port.number,
                    host: name.to_owned(),
                }),
        );
        found.additional.extend(
            service
                .addresses
                .iter()
                .map(|address| (name.to_owned(), *address)),
        );
        return found;
    }
    for slice in entry.slices.values() {
        for port in slice.ports.iter().filter(|port| is_match(port)) {
            for endpoint in slice.endpoints(service.unready) {
                let host = format!("{}.{name}", endpoint.host);
                found.records.push(RecordData::Srv {
                    port: port.number,
                    host: host.clone(),
                });
                found.additional.push((host, endpoint.address));
            }
        }
    }
    found
}
