//! Computes the addresses of a Service on a node and selects their endpoints by traffic policy,
//! readiness and topology hints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use super::cidr::is_special;
use super::service_addr::{Backends, NodeNetwork, Protocol, ServiceAddr};
use super::service_info::{Endpoint, Port, ServiceInfo, SliceInfo};

/// Returns every address that a Service requests, with its backends. The caller removes the
/// reserved ones.
pub(super) fn backends_by_addr<'a>(
    service: &ServiceInfo,
    slices: impl Iterator<Item = &'a SliceInfo> + Clone,
    node_network: &NodeNetwork,
) -> BTreeMap<ServiceAddr, Backends> {
    let mut result = BTreeMap::new();
    for port in &service.ports {
        let candidates = port_endpoints(port, slices.clone());
        let cluster = topology_endpoints(&candidates);
        let local = usable_endpoints(candidates.iter().filter(|(_, e)| e.is_local));
        let serving = candidates
            .iter()
            .filter(|(_, e)| port.protocol == Protocol::Udp && (e.ready || e.serving_terminating));
        let internal = Backends {
            serving: serving.map(|(address, _)| *address).collect(),
            cluster: if service.internal_policy_local {
                local.clone()
            } else {
                cluster.clone()
            },
            affinity_seconds: service.affinity_seconds,
            ..Backends::default()
        };
        let external = Backends {
            cluster,
            local: service.external_policy_local.then_some(local),
            affinity_seconds: service.affinity_seconds,
            masquerade_all: !service.external_policy_local,
            serving: internal.serving.clone(),
            source_ranges: None,
        };
        let mut insert = |address: IpAddr, number: u16, backends: &Backends| {
            let addr = ServiceAddr {
                address,
                protocol: port.protocol,
                port: number,
            };
            result.entry(addr).or_insert_with(|| backends.clone());
        };
        service
            .cluster_ips
            .iter()
            .for_each(|address| insert(*address, port.port, &internal));
        let mut insert = |address: IpAddr, number: u16, backends: &Backends| {
            if is_allowed_external_ip(address, node_network) {
                insert(address, number, backends);
            }
        };
        if let Some(number) = port.node_port {
            node_network
                .node_port_addresses
                .iter()
                .for_each(|address| insert(*address, number, &external));
        }
        let load_balancer = Backends {
            source_ranges: service.source_ranges.clone(),
            ..external.clone()
        };
        for (address, is_vip) in &service.load_balancer_ips {
            // Packets to another node's address are handled by that node.
            if *is_vip || node_network.addresses.contains(address) {
                insert(*address, port.port, &load_balancer);
            }
        }
        service
            .external_ips
            .iter()
            .for_each(|address| insert(*address, port.port, &external));
    }
    result
}

/// Returns whether a Service may use an address that its owner chose. It must not take over special
/// addresses or cluster IPs.
fn is_allowed_external_ip(address: IpAddr, node_network: &NodeNetwork) -> bool {
    !is_special(address) && !node_network.service_cidr.contains(address)
}

type EndpointsByAddr<'a> = BTreeMap<SocketAddr, &'a Endpoint>;

/// Returns the endpoints of a port without duplicates. While slices are being rewritten, an
/// endpoint can be in two of them. The ready copy wins, then the serving one.
fn port_endpoints<'a>(
    port: &Port,
    slices: impl Iterator<Item = &'a SliceInfo>,
) -> EndpointsByAddr<'a> {
    let mut by_addr = EndpointsByAddr::new();
    for slice in slices {
        let numbers = slice
            .ports
            .iter()
            .filter(|(name, protocol, _)| *name == port.name && *protocol == port.protocol);
        for (_, _, number) in numbers {
            for endpoint in &slice.endpoints {
                let best = by_addr
                    .entry(SocketAddr::new(endpoint.address, *number))
                    .or_insert(endpoint);
                if (endpoint.ready, endpoint.serving_terminating)
                    > (best.ready, best.serving_terminating)
                {
                    *best = endpoint;
                }
            }
        }
    }
    by_addr
}

/// Returns the ready endpoints or, if there are none, the terminating endpoints that are still
/// serving.
fn usable_endpoints<'a>(
    endpoints: impl Iterator<Item = (&'a SocketAddr, &'a &'a Endpoint)> + Clone,
) -> Vec<SocketAddr> {
    let pick = |predicate: fn(&Endpoint) -> bool| {
        endpoints
            .clone()
            .filter(|(_, e)| predicate(e))
            .map(|(address, _)| *address)
            .collect::<Vec<_>>()
    };
    let ready = pick(|e| e.ready);
    if ready.is_empty() {
        pick(|e| e.serving_terminating)
    } else {
        ready
    }
}

/// Returns the endpoints hinted for this node, else those hinted for its zone, else all usable
/// ones. Hints apply only if every ready endpoint has one.
fn topology_endpoints(endpoints: &EndpointsByAddr<'_>) -> Vec<SocketAddr> {
    let by_hint = |hint: fn(&Endpoint) -> Option<bool>| {
        let ready = endpoints.iter().filter(|(_, e)| e.ready);
        let hints: Option<BTreeMap<_, _>> = ready
            .map(|(address, e)| Some((*address, hint(e)?)))
            .collect();
        let chosen: BTreeSet<_> = hints?
            .into_iter()
            .filter(|(_, is_match)| *is_match)
            .map(|(address, _)| address)
            .collect();
        (!chosen.is_empty()).then(|| chosen.into_iter().collect())
    };
    by_hint(|e| e.node_hint_matches)
        .or_else(|| by_hint(|e| e.zone_hint_matches))
        .unwrap_or_else(|| usable_endpoints(endpoints.iter()))
}
