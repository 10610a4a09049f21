//! Answers DNS queries from the index.

use std::net::IpAddr;

use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpNet;

use super::answer::{Answer, QueryType, RecordData};
use super::endpoint::{Endpoint, Port, ServiceInfo};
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
                self.lookup_in_cluster_zone(domain, &labels, query_type),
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
    fn lookup_in_cluster_zone(
        &self,
        domain: &str,
        labels: &[&str],
        query_type: QueryType,
    ) -> Option<RecordSet> {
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
                    query_type,
                );
            }
            _ => return None,
        };
        Some(records.into())
    }

    /// Returns the PTR records of an address. Explicit hostnames hide generated ones, so that the
    /// name of a StatefulSet's pod does not depend on the other Services that select it.
    fn ptr_records(&self, domain: &str, address: IpAddr) -> Vec<RecordData> {
        let mut explicit = Vec::new();
        let mut generated = Vec::new();
        for (key, slice) in self.address_owners(address) {
            let Some((entry, service)) = self
                .entry(key)
                .and_then(|entry| Some((entry, entry.service.as_ref()?)))
            else {
                continue;
            };
            let name = service_fqdn(key, domain);
            let Some(slice) = entry.slices.get(slice) else {
                return vec![RecordData::Ptr(name)];
            };
            let endpoints = slice.endpoints(service.unready);
            for endpoint in endpoints.filter(|endpoint| endpoint.address == address) {
                let records = if endpoint.named {
                    &mut explicit
                } else {
                    &mut generated
                };
                records.push(RecordData::Ptr(format!("{}.{name}", endpoint.host)));
            }
        }
        if explicit.is_empty() {
            generated
        } else {
            explicit
        }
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
    query_type: QueryType,
) -> Option<RecordSet> {
    if let Some(alias) = &service.alias {
        return sub_labels
            .is_empty()
            .then(|| vec![RecordData::Cname(alias.clone())].into());
    }
    let (host, port) = match *sub_labels {
        [] => (None, None),
        [protocol] if protocol.starts_with('_') => {
            let is_match = |port: &Port| protocol[1..] == port.protocol;
            return srv_ports(entry, service)
                .any(is_match)
                .then(RecordSet::default);
        }
        [host] => (Some(host), None),
        [protocol, port] => (None, Some([protocol, port].map(strip_underscore))),
        _ => return None,
    };
    let mut found = ServiceRecords {
        name,
        port,
        query_type,
        set: None,
    };
    if host.is_none() && !service.headless {
        for address in &service.addresses {
            found.add(None, *address, &service.ports);
        }
        return found.set;
    }
    for slice in entry.slices.values() {
        let add = |e: &Endpoint| found.add(Some(&e.host), e.address, &slice.ports);
        match host {
            Some(host) => slice
                .endpoints_with_host(host, service.unready)
                .for_each(add),
            None => slice.endpoints(service.unready).for_each(add),
        }
    }
    found.set
}

fn strip_underscore(label: &str) -> &str {
    label.strip_prefix('_').unwrap_or(label)
}

/// Returns the ports that have SRV records. A headless Service uses the ports of its endpoints.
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

/// Collects the answer for a name of a Service. As in CoreDNS, each such name has both address
/// records and SRV records.
struct ServiceRecords<'a> {
    /// The Service's fully qualified name.
    name: &'a str,
    /// The protocol and port name that the query selects, or `None` for all ports.
    port: Option<[&'a str; 2]>,
    query_type: QueryType,
    /// `None` until an address has matched, because the name does not exist without one.
    set: Option<RecordSet>,
}

impl ServiceRecords<'_> {
    /// Adds a cluster IP, or the address of the endpoint `host`.
    fn add(&mut self, host: Option<&str>, address: IpAddr, ports: &[Port]) {
        let is_selected = |port: &&Port| {
            self.port
                .is_none_or(|[protocol, name]| port.protocol == protocol && port.name == name)
        };
        let mut ports = ports.iter().filter(is_selected).peekable();
        if self.port.is_some() && ports.peek().is_none() {
            return;
        }
        let set = self.set.get_or_insert_default();
        if self.query_type != QueryType::Srv {
            set.records.push(RecordData::Address(address));
            return;
        }
        let name = self.name;
        let target = host.map_or_else(|| name.to_owned(), |host| format!("{host}.{name}"));
        for port in ports {
            set.records.push(RecordData::Srv {
                port: port.number,
                host: target.clone(),
            });
            set.additional.push((target.clone(), address));
        }
    }
}
