//! Without address ranges, every node accepts connections to a Service's ports on its own address.
//! A port can therefore belong to only one Service, and the oldest Service wins, unless it is
//! another's node port.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;

use super::claims::Claims;
use super::inputs::{
    current_ingress, has_local_traffic_policy, ingress_ips, ip_families, load_balancer_ip,
    node_addresses, node_ports, service_ports, sync_failed_event,
};
use crate::cluster_state::ClusterState;
use crate::controllers::network::slices::slices_of;
use crate::meta;
use crate::plan::Plan;
use crate::proxy::Protocol;
use crate::proxy::reserved::cluster_port;
use crate::suspicion::is_suspected;

/// Maximum number of node addresses per Service and IP family. The object must stay small, and
/// clients try only a few.
const MAX_ADDRESSES: usize = 100;

/// Returns the addresses of each of the `services`, which are ordered by age.
pub(super) fn assign(
    state: &ClusterState,
    services: &[&Service],
    claims: &Claims<'_>,
    plan: &mut Plan,
) -> Vec<Vec<IpAddr>> {
    // Clients can reach a node behind NAT only if they are there too.
    let has_direct = (state.nodes.all())
        .any(|node| !meta::is_behind_nat(node) && node_addresses(node).is_some());
    let nodes: BTreeMap<&str, Vec<IpAddr>> = state
        .nodes
        .all()
        .filter(|node| !(has_direct && meta::is_behind_nat(node)))
        .filter_map(|node| Some((meta::name(&node.metadata), node_addresses(node)?)))
        .collect();
    let mut port_owners: BTreeMap<(String, i32), ObjectKey> = BTreeMap::new();
    for service in state.services.all() {
        port_owners.extend(node_ports(service).map(|port| (port, meta::key(&service.metadata))));
    }
    let addresses_of = |service: &&Service| {
        let ports = service_ports(service);
        let key = meta::key(&service.metadata);
        let is_foreign = |port: &&(String, i32)| port_owners.get(port) != Some(&key);
        let mut conflicts = ports.iter().filter(is_foreign);
        if let Some(message) = conflicts.find_map(|port| port_conflict(port, &port_owners)) {
            plan.push(sync_failed_event(service, &message));
            return Vec::new();
        }
        let mut serving = serving_addresses(state, service, &nodes);
        // A claim cannot take an address away.
        serving.retain(|ip| {
            let has_port = |other: &Service| service_ports(other).iter().any(|p| ports.contains(p));
            let other = claims
                .others(*ip, service)
                .into_iter()
                .find(|s| has_port(s));
            let Some(other) = other.filter(|_| ingress_ips(service).all(|own| own != *ip)) else {
                return true;
            };
            let other = meta::key(&other.metadata);
            let message =
                format!("cannot use the address {ip}: Service {other} has the same port there");
            plan.push(sync_failed_event(service, &message));
            false
        });
        port_owners.extend(ports.into_iter().map(|port| (port, key.clone())));
        select_addresses(service, serving, plan)
    };
    services.iter().map(addresses_of).collect()
}

/// Returns an error message if the port is reserved for a cluster component or belongs to another
/// Service.
fn port_conflict(
    requested: &(String, i32),
    port_owners: &BTreeMap<(String, i32), ObjectKey>,
) -> Option<String> {
    let (protocol, port) = requested;
    let reserved = Protocol::parse(Some(protocol))
        .zip(u16::try_from(*port).ok())
        .and_then(|(protocol, port)| cluster_port(protocol, port));
    match reserved {
        Some(reserved_port) => Some(format!(
            "cannot expose port {port}/{protocol} on the nodes: it is reserved for {}; choose \
             another port",
            reserved_port.component
        )),
        None => Some(format!(
            "cannot expose port {port}/{protocol} on the nodes: it is used by Service {}; choose \
             another port",
            port_owners.get(requested)?
        )),
    }
}

fn serving_addresses(
    state: &ClusterState,
    service: &Service,
    nodes: &BTreeMap<&str, Vec<IpAddr>>,
) -> Vec<IpAddr> {
    let all: BTreeSet<IpAddr> = nodes.values().flatten().copied().collect();
    if !has_local_traffic_policy(service) {
        let is_trusted = |name: &str| state.node(name).is_some_and(|node| !is_suspected(node));
        let trusted = nodes.iter().filter(|(name, _)| is_trusted(name));
        let trusted = BTreeSet::from_iter(trusted.flat_map(|(_, ips)| ips).copied());
        // The suspicion may be wrong, so it never takes the last addresses.
        return Vec::from_iter(if trusted.is_empty() { all } else { trusted });
    }
    let key = meta::key(&service.metadata);
    let with_endpoint: BTreeSet<IpAddr> = slices_of(state, &key)
        .flat_map(|slice| slice.endpoints.iter().flatten())
        .filter(|e| e.conditions.as_ref().and_then(|c| c.ready).unwrap_or(true))
        .filter_map(|e| nodes.get(e.node_name.as_deref()?))
        .flatten()
        .copied()
        .collect();
    // A Service without ready endpoints has addresses too: terminating pods still serve, and some
    // operators start their pods only when they know the address.
    let published = current_ingress(service)
        .iter()
        .filter_map(|ingress| ingress.ip.as_ref()?.parse().ok())
        .filter(|ip| all.contains(ip))
        .collect();
    let narrowed = [with_endpoint, published]
        .into_iter()
        .find(|ips| !ips.is_empty());
    Vec::from_iter(narrowed.unwrap_or(all))
}

/// Returns the addresses to publish: the one that `loadBalancerIP` requests if a serving node has
/// it, or else those of the Service's IP families, the primary family first.
fn select_addresses(service: &Service, serving: Vec<IpAddr>, plan: &mut Plan) -> Vec<IpAddr> {
    let families = ip_families(service);
    let in_family = |family: &IpFamily| {
        let family = *family;
        serving
            .iter()
            .copied()
            .filter(move |ip| IpFamily::of(*ip) == family)
    };
    if let Some(requested) = load_balancer_ip(service) {
        let mut candidates = families.iter().flat_map(in_family);
        if let Some(ip) = candidates.find(|ip| requested.parse() == Ok(*ip)) {
            return vec![ip];
        }
        let message = format!(
            "loadBalancerIP {requested} is not the address of a node that can serve this Service, \
             so the nodes' own addresses are used; for another address, give the servers \
             --load-balancer-ranges"
        );
        plan.push(sync_failed_event(service, &message));
    }
    families
        .iter()
        .flat_map(|family| in_family(family).take(MAX_ADDRESSES))
        .collect()
}
