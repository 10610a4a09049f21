//! Gives each Service one address of each of its IP families from the configured ranges.
//!
//! The statuses of the Services are the only record of what is allocated. A Service keeps its
//! address for as long as that is valid, also one that another load balancer has left in the
//! ranges. Requested addresses are served next, and free ones last. Within each step, the oldest
//! Service wins.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Service;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::{IpFamily, IpNet};

use super::claims::Claims;
use super::inputs::{
    has_local_traffic_policy, ingress_ips, ip_families, load_balancer_ip, server_addresses,
    service_ports, sync_failed_event,
};
use crate::cluster_state::ClusterState;
use crate::load_balancer::{LoadBalancerSettings, assignment};
use crate::meta;
use crate::plan::Plan;
use crate::proxy::Protocol;
use crate::proxy::reserved::cluster_port;

/// The annotations that request addresses, one of each family. Many charts set those of MetalLB.
const ADDRESSES_ANNOTATIONS: [&str; 3] = [
    "kontiki.dev/load-balancer-ips",
    "metallb.io/loadBalancerIPs",
    "metallb.universe.tf/loadBalancerIPs",
];
/// The annotations whose value must be equal on Services that share an address.
const SHARING_ANNOTATIONS: [&str; 3] = [
    "kontiki.dev/allow-shared-ip",
    "metallb.io/allow-shared-ip",
    "metallb.universe.tf/allow-shared-ip",
];

/// Why a Service gets no address.
#[derive(Debug, thiserror::Error)]
enum Refusal {
    #[error("the requested address {0:?} is not an IP address")]
    Malformed(String),
    #[error("cannot use the requested address {0}: the Service has no other {family} cluster IP", family = IpFamily::of(*.0))]
    WrongFamily(IpAddr),
    #[error("cannot use the requested address {0}: it is not in --load-balancer-ranges")]
    OutOfRange(IpAddr),
    #[error(
        "cannot use the requested address {0}: it belongs to a machine, or is the first or last \
         address of a subnet"
    )]
    Unusable(IpAddr),
    #[error(
        "cannot use the address {0}: Service {1} has it; to share it, give both the annotation \
         {annotation} with the same value", annotation = SHARING_ANNOTATIONS[0]
    )]
    Taken(IpAddr, ObjectKey),
    #[error("cannot share the address {0} with Service {1}: both have port {2}/{3}")]
    SamePort(IpAddr, ObjectKey, i32, String),
    #[error(
        "cannot share the address {0} with Service {1}: with externalTrafficPolicy Local, both \
         must select the same pods"
    )]
    OtherPods(IpAddr, ObjectKey),
    #[error("cannot expose port {0}/{1}: it is reserved for {2}; choose another port")]
    ReservedPort(i32, String, &'static str),
    #[error("no {0} address is free: add a range to --load-balancer-ranges on the servers")]
    Exhausted(IpFamily),
}

/// A Service's need for an address of one family.
struct Request<'a> {
    /// The index of the Service.
    index: usize,
    service: &'a Service,
    family: IpFamily,
    requested: Option<IpAddr>,
    address: Option<IpAddr>,
}

fn annotation<'a>(service: &'a Service, names: &[&str]) -> Option<&'a str> {
    let values = names.iter();
    let mut values = values.filter_map(|name| meta::annotation(&service.metadata, name));
    values.find(|value| !value.is_empty())
}

fn sharing_key(service: &Service) -> Option<&str> {
    annotation(service, &SHARING_ANNOTATIONS)
}

fn check_ports(service: &Service) -> Result<(), Refusal> {
    for (protocol, port) in service_ports(service) {
        let parsed = Protocol::parse(Some(&protocol)).zip(u16::try_from(port).ok());
        let reserved = parsed.and_then(|(protocol, port)| cluster_port(protocol, port));
        if let Some(reserved) = reserved.filter(|reserved| reserved.every_address) {
            return Err(Refusal::ReservedPort(port, protocol, reserved.component));
        }
    }
    Ok(())
}

/// Returns the families in which a Service needs an address, each with the one that it requests.
fn needs(
    service: &Service,
    settings: &LoadBalancerSettings,
) -> Result<Vec<(IpFamily, Option<IpAddr>)>, Refusal> {
    check_ports(service)?;
    let families = ip_families(service).into_iter();
    let mut needs = Vec::from_iter(families.map(|family| (family, None)));
    let list = annotation(service, &ADDRESSES_ANNOTATIONS).or_else(|| load_balancer_ip(service));
    for text in list.into_iter().flat_map(|list| list.split(',')) {
        let address = text.trim().parse();
        let address = address.map_err(|_| Refusal::Malformed(text.chars().take(64).collect()))?;
        let open = (IpFamily::of(address), None);
        let need = needs.iter_mut().find(|need| **need == open);
        need.ok_or(Refusal::WrongFamily(address))?.1 = Some(address);
    }
    // A Service that only prefers dual stack makes do with the families that have a range.
    let has_range = |family| settings.ranges.iter().any(|range| range.family() == family);
    let policy = service
        .spec
        .iter()
        .find_map(|s| s.ip_family_policy.as_deref());
    if policy != Some("RequireDualStack") && needs.iter().any(|(family, _)| has_range(*family)) {
        needs.retain(|(family, requested)| has_range(*family) || requested.is_some());
    }
    Ok(needs)
}

/// Checks that two Services may have the same address.
fn check_sharing(address: IpAddr, service: &Service, other: &Service) -> Result<(), Refusal> {
    let other_key = || meta::key(&other.metadata);
    if sharing_key(service).is_none() || sharing_key(service) != sharing_key(other) {
        return Err(Refusal::Taken(address, other_key()));
    }
    let other_ports = service_ports(other);
    let mut ports = service_ports(service).into_iter();
    if let Some((protocol, port)) = ports.find(|port| other_ports.contains(port)) {
        return Err(Refusal::SamePort(address, other_key(), port, protocol));
    }
    // One node must have an endpoint of both.
    let pods = |service: &Service| {
        let selector = service.spec.as_ref().and_then(|spec| spec.selector.clone());
        (service.metadata.namespace.clone(), selector)
    };
    let are_local = has_local_traffic_policy(service) && has_local_traffic_policy(other);
    if are_local && pods(service) != pods(other) {
        return Err(Refusal::OtherPods(address, other_key()));
    }
    Ok(())
}

struct Pool<'a> {
    settings: &'a LoadBalancerSettings,
    /// The addresses of the servers. Its holder could not reach such a server any more.
    servers: BTreeSet<IpAddr>,
    /// The addresses of nodes, and the network and broadcast addresses of their subnets.
    unusable: BTreeSet<IpAddr>,
    claims: &'a Claims<'a>,
    users: BTreeMap<IpAddr, Vec<&'a Service>>,
    by_sharing_key: BTreeMap<&'a str, BTreeSet<IpAddr>>,
}

impl<'a> Pool<'a> {
    fn new(state: &'a ClusterState, subnets: &BTreeSet<IpNet>, claims: &'a Claims<'a>) -> Self {
        let statuses = state.nodes.all().filter_map(|node| node.status.as_ref());
        let node_addresses = statuses.flat_map(|status| status.addresses.iter().flatten());
        let node_ips = node_addresses.filter_map(|entry| entry.address.parse::<IpAddr>().ok());
        let subnets = subnets.iter();
        let edges = subnets
            .filter(|subnet| subnet.prefix_len() + 1 < subnet.max_prefix_len())
            .flat_map(|subnet| [subnet.network(), subnet.broadcast()]);
        Self {
            settings: &state.settings.load_balancer,
            servers: server_addresses(state),
            unusable: node_ips.chain(edges).collect(),
            claims,
            users: BTreeMap::new(),
            by_sharing_key: BTreeMap::new(),
        }
    }

    fn take(&mut self, request: &mut Request<'a>, address: IpAddr) -> Result<(), Refusal> {
        if !self
            .settings
            .ranges
            .iter()
            .any(|range| range.contains(address))
        {
            return Err(Refusal::OutOfRange(address));
        }
        if self.servers.contains(&address) {
            return Err(Refusal::Unusable(address));
        }
        let service = request.service;
        let users = self.users.entry(address).or_default();
        let mut others = users.iter();
        others.try_for_each(|other| check_sharing(address, service, other))?;
        users.push(service);
        if let Some(key) = sharing_key(service) {
            self.by_sharing_key.entry(key).or_default().insert(address);
        }
        request.address = Some(address);
        Ok(())
    }

    /// Gives a Service the address that it has. What nodes report about themselves cannot take an
    /// address away.
    fn keep(&mut self, request: &mut Request<'a>) {
        let service = request.service;
        let current = ingress_ips(service).find(|ip| IpFamily::of(*ip) == request.family);
        if let Some(address) = current.filter(|ip| request.requested.is_none_or(|r| r == *ip)) {
            // If this fails, a later step finds another address or reports the cause.
            let _ = if assignment::of_service(service).any(|own| own.address == address) {
                self.take(request, address)
            } else {
                self.take_usable(request, address)
            };
        }
    }

    fn take_new(&mut self, request: &mut Request<'a>, address: IpAddr) -> Result<(), Refusal> {
        for other in self.claims.others(address, request.service) {
            check_sharing(address, request.service, other)?;
        }
        self.take_usable(request, address)
    }

    fn take_usable(&mut self, request: &mut Request<'a>, address: IpAddr) -> Result<(), Refusal> {
        if self.unusable.contains(&address) {
            return Err(Refusal::Unusable(address));
        }
        self.take(request, address)
    }

    /// Takes an address that the Service can share, or else the next of `unvisited` that is free.
    fn take_any(
        &mut self,
        request: &mut Request<'a>,
        unvisited: &mut impl Iterator<Item = IpAddr>,
    ) -> Result<(), Refusal> {
        let family = request.family;
        let shared = sharing_key(request.service).and_then(|key| self.by_sharing_key.get(key));
        let mut shared = shared.cloned().unwrap_or_default();
        shared.retain(|address| IpFamily::of(*address) == family);
        let is_taken = shared.into_iter().any(|ip| self.take(request, ip).is_ok());
        let take_free = |ip| !self.users.contains_key(&ip) && self.take_new(request, ip).is_ok();
        if is_taken || unvisited.any(take_free) {
            Ok(())
        } else {
            Err(Refusal::Exhausted(family))
        }
    }
}

/// Returns the addresses of each of the `services`, which are ordered by age. `subnets` are those of
/// the nodes' links.
pub(super) fn allocate<'a>(
    state: &'a ClusterState,
    subnets: &BTreeSet<IpNet>,
    services: &[&'a Service],
    claims: &'a Claims<'a>,
    plan: &mut Plan,
) -> Vec<Vec<IpAddr>> {
    let settings = &state.settings.load_balancer;
    let mut refuse = |service: &Service, refusal: Refusal| {
        plan.push(sync_failed_event(service, &refusal.to_string()));
    };
    let mut requests = Vec::new();
    for (index, &service) in services.iter().enumerate() {
        match needs(service, settings) {
            Ok(needs) => requests.extend(needs.into_iter().map(|(family, requested)| Request {
                index,
                service,
                family,
                requested,
                address: None,
            })),
            Err(refusal) => refuse(service, refusal),
        }
    }
    let mut pool = Pool::new(state, subnets, claims);
    requests.iter_mut().for_each(|request| pool.keep(request));
    for request in requests.iter_mut().filter(|r| r.address.is_none()) {
        if let Some(Err(refusal)) = request.requested.map(|ip| pool.take_new(request, ip)) {
            refuse(request.service, refusal);
        }
    }
    for family in IpFamily::ALL {
        let ranges = settings.ranges.iter().filter(|r| r.family() == family);
        let mut unvisited = ranges.flat_map(|range| range.addresses());
        let is_open =
            |r: &&mut Request<'_>| r.family == family && r.address.or(r.requested).is_none();
        for request in requests.iter_mut().filter(is_open) {
            if let Err(refusal) = pool.take_any(request, &mut unvisited) {
                refuse(request.service, refusal);
            }
        }
    }
    let mut addresses = vec![Vec::new(); services.len()];
    for request in requests {
        addresses[request.index].extend(request.address);
    }
    addresses
}
