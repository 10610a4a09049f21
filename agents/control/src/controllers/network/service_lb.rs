//! The built-in load balancer for Services of type LoadBalancer: every node accepts connections to
//! the Service's ports on its own address.
//!
//! This controller writes the addresses of the serving nodes to `status.loadBalancer`. A port can
//! belong to only one Service, and the oldest Service wins.
//!
//! Services that have a `loadBalancerClass`, or an address from another load balancer, are ignored.
//! A status condition lists the addresses that this controller wrote, so that it still recognizes
//! them after their nodes are deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;
use serde_json::json;

use super::slices::SERVICE_NAME_LABEL;
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Regarding};
use crate::proxy::Protocol;
use crate::proxy::reserved::cluster_port;

/// Nodes with this label do not serve load balancer traffic.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// The `ipMode` of each ingress entry: packets arrive at a node with the node's own address as
/// their destination.
const IP_MODE: &str = "Proxy";
/// Type of the Service condition whose message lists the addresses that this controller wrote.
const CONDITION: &str = "kontiki.dev/NodeLoadBalancer";
/// Maximum number of node addresses per Service and IP family. The object must stay small, and
/// clients try only a few.
const MAX_ADDRESSES: usize = 100;

/// Uses one key for the whole cluster, so that no port is assigned twice.
pub const CONTROLLER: Controller = Controller {
    name: "service-lb-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(100),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let is_affected = match delta {
        Delta::Service(pair) => {
            pair.both().any(|service| is_relevant(service))
                && pair.changed(|s| {
                    (
                        s.spec.clone(),
                        current_ingress(s).to_vec(),
                        meta::is_deleting(&s.metadata),
                    )
                })
        }
        Delta::Node(pair) => {
            pair.changed(node_addresses)
                && state
                    .services
                    .all()
                    .any(|service| wants_load_balancer(service))
        }
        Delta::EndpointSlice(pair) => pair
            .latest()
            .and_then(|slice| service_of(state, slice))
            .is_some_and(|service| {
                wants_load_balancer(service) && has_local_traffic_policy(service)
            }),
        _ => false,
    };
    if is_affected {
        enqueue.singleton();
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    if state.services.all().any(|service| is_relevant(service)) {
        enqueue.singleton();
    }
}

fn service_of<'a>(state: &'a ClusterState, slice: &EndpointSlice) -> Option<&'a Arc<Service>> {
    let name = meta::label(&slice.metadata, SERVICE_NAME_LABEL)?;
    state
        .services
        .get(&ObjectKey::new(meta::namespace(&slice.metadata), name))
}

/// Returns whether the Service is of type LoadBalancer, has no `loadBalancerClass` and is not being
/// deleted.
fn wants_load_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|s| {
        s.type_.as_deref() == Some("LoadBalancer") && s.load_balancer_class.is_none()
    }) && !meta::is_deleting(&service.metadata)
}

/// Returns whether the Service has `externalTrafficPolicy: Local`, so that only nodes with an
/// endpoint may serve it.
fn has_local_traffic_policy(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|s| s.external_traffic_policy.as_deref())
        == Some("Local")
}

fn current_ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service
        .status
        .as_ref()
        .and_then(|s| s.load_balancer.as_ref());
    balancer
        .and_then(|b| b.ingress.as_deref())
        .unwrap_or_default()
}

fn condition(service: &Service) -> Option<&Condition> {
    service
        .status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|condition| condition.type_ == CONDITION)
}

/// Returns whether the Service's status has the form that this controller writes.
fn may_be_managed(service: &Service) -> bool {
    let has_class = service
        .spec
        .as_ref()
        .is_some_and(|spec| spec.load_balancer_class.is_some());
    let is_plain = |ingress: &LoadBalancerIngress| {
        ingress.ip_mode.as_deref() == Some(IP_MODE) && ingress.hostname.is_none()
    };
    !has_class
        && !current_ingress(service).is_empty()
        && current_ingress(service).iter().all(is_plain)
}

fn is_relevant(service: &Service) -> bool {
    wants_load_balancer(service) || may_be_managed(service) || condition(service).is_some()
}

/// Returns whether this controller wrote the Service's addresses. Other load balancers also use
/// `ipMode: Proxy`, so an address must be in the condition or, since earlier versions wrote no
/// condition, belong to a node.
fn is_managed(service: &Service, node_ips: &BTreeSet<&str>) -> bool {
    let is_recorded = |ip: &str| {
        condition(service)
            .is_some_and(|condition| condition.message.split(' ').any(|token| token == ip))
    };
    let mut ips = current_ingress(service)
        .iter()
        .filter_map(|ingress| ingress.ip.as_deref());
    may_be_managed(service) && ips.any(|ip| node_ips.contains(ip) || is_recorded(ip))
}

/// Returns the addresses on which a node serves load balancer traffic, one per IP family, or `None`
/// if the node is not eligible.
fn node_addresses(node: &Node) -> Option<Vec<IpAddr>> {
    // A kubelet's node has kube-proxy, which does not serve these addresses.
    if !meta::is_node_ready(node)
        || meta::runs_kubelet(node)
        || meta::is_deleting(&node.metadata)
        || meta::label(&node.metadata, EXCLUDE_LABEL).is_some()
    {
        return None;
    }
    let addresses = node.status.as_ref()?.addresses.as_deref()?;
    let first_internal = |family: IpFamily| {
        let internal = addresses.iter().filter(|a| a.type_ == "InternalIP");
        internal
            .filter_map(|a| a.address.parse::<IpAddr>().ok())
            .find(|ip| IpFamily::of(*ip) == family)
    };
    let ips = IpFamily::ALL.into_iter().filter_map(first_internal);
    // Nodes on loopback share one address and have no nftables rules.
    Some(ips.filter(|ip| !ip.is_loopback()).collect())
}

/// Reconciles all load balancer Services.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let state = input.state;
    let mut plan = Plan::empty();
    let nodes: BTreeMap<&str, Vec<IpAddr>> = state
        .nodes
        .all()
        .filter_map(|node| Some((meta::name(&node.metadata), node_addresses(node)?)))
        .collect();
    let all_addresses = state
        .nodes
        .all()
        .filter_map(|node| node.status.as_ref()?.addresses.as_ref())
        .flatten();
    let node_ips: BTreeSet<&str> = all_addresses.map(|entry| entry.address.as_str()).collect();
    let mut services: Vec<_> = state
        .services
        .all()
        .filter(|service| is_relevant(service))
        .collect();
    services.sort_by_key(|s| {
        (
            s.metadata.creation_timestamp.as_ref().map(meta::millis),
            meta::key(&s.metadata),
        )
    });
    let mut port_owners: BTreeMap<(String, i32), ObjectKey> = BTreeMap::new();
    for service in services {
        // A failed write for one Service must not block the others.
        plan.independent = true;
        let current = current_ingress(service);
        if !current.is_empty() && !is_managed(service, &node_ips) {
            if condition(service).is_some() {
                plan.push(update_status(service, None, input.now));
            }
            continue;
        }
        let ports = service_ports(service);
        let desired = if !wants_load_balancer(service) {
            Vec::new()
        } else if let Some(message) = ports
            .iter()
            .find_map(|port| port_conflict(port, &port_owners))
        {
            plan.push(sync_failed_event(service, &message));
            Vec::new()
        } else {
            port_owners.extend(
                ports
                    .into_iter()
                    .map(|port| (port, meta::key(&service.metadata))),
            );
            select_addresses(
                service,
                serving_addresses(state, service, &nodes),
                &mut plan,
            )
        };
        let is_current = current
            .iter()
            .filter_map(|ingress| ingress.ip.clone())
            .eq(desired.iter().map(ToString::to_string));
        if !is_current
            || condition(service).map(|condition| condition.message.clone())
                != condition_message(&desired)
        {
            plan.push(update_status(service, Some(&desired), input.now));
        }
    }
    plan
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

fn condition_message(addresses: &[IpAddr]) -> Option<String> {
    let list: Vec<String> = addresses.iter().map(ToString::to_string).collect();
    (!list.is_empty()).then(|| format!("Served by the nodes at {}", list.join(" ")))
}

fn service_ports(service: &Service) -> Vec<(String, i32)> {
    let ports = service
        .spec
        .as_ref()
        .and_then(|s| s.ports.as_deref())
        .unwrap_or_default();
    ports
        .iter()
        .map(|p| (p.protocol.clone().unwrap_or_else(|| "TCP".into()), p.port))
        .collect()
}

fn serving_addresses(
    state: &ClusterState,
    service: &Service,
    nodes: &BTreeMap<&str, Vec<IpAddr>>,
) -> Vec<IpAddr> {
    let all: BTreeSet<IpAddr> = nodes.values().flatten().copied().collect();
    if !has_local_traffic_policy(service) {
        return Vec::from_iter(all);
    }
    let key = meta::key(&service.metadata);
    let with_endpoint: BTreeSet<IpAddr> = super::slices::slices_of(state, &key)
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
    let spec = service.spec.as_ref();
    let families = spec.and_then(|spec| spec.ip_families.as_deref());
    let families: Vec<IpFamily> = families.map_or_else(
        || vec![IpFamily::V4],
        |names| {
            names
                .iter()
                .filter_map(|name| IpFamily::parse(name))
                .collect()
        },
    );
    let in_family = |family: &IpFamily| {
        let family = *family;
        serving
            .iter()
            .copied()
            .filter(move |ip| IpFamily::of(*ip) == family)
    };
    let requested = spec.and_then(|spec| spec.load_balancer_ip.as_deref());
    if let Some(requested) = requested.filter(|ip| !ip.is_empty()) {
        let mut candidates = families.iter().flat_map(in_family);
        if let Some(ip) = candidates.find(|ip| requested.parse() == Ok(*ip)) {
            return vec![ip];
        }
        let message = format!(
            "loadBalancerIP {requested} is not the address of a node that can serve this Service, \
             so the nodes' own addresses are used; for another address, use externalIPs"
        );
        plan.push(sync_failed_event(service, &message));
    }
    families
        .iter()
        .flat_map(|family| in_family(family).take(MAX_ADDRESSES))
        .collect()
}

fn sync_failed_event(service: &Service, message: &str) -> Action {
    let regarding = Regarding {
        kind: Kind::Service,
        key: meta::key(&service.metadata),
        uid: meta::uid(&service.metadata),
    };
    Action::Event {
        regarding,
        event_type: EventType::Warning,
        reason: "SyncLoadBalancerFailed",
        message: message.to_owned(),
    }
}

/// Writes the addresses and the condition. With `None` the addresses belong to another load
/// balancer, and only the condition is removed.
fn update_status(service: &Service, addresses: Option<&[IpAddr]>, now: WallMs) -> Action {
    let mut object = meta::to_json(service);
    if let Some(addresses) = addresses {
        let ingress: Vec<_> = addresses
            .iter()
            .map(|ip| json!({ "ip": ip, "ipMode": IP_MODE }))
            .collect();
        object["status"]["loadBalancer"] = if ingress.is_empty() {
            json!({})
        } else {
            json!({ "ingress": ingress })
        };
    }
    let mut conditions = service
        .status
        .as_ref()
        .and_then(|status| status.conditions.clone())
        .unwrap_or_default();
    conditions.retain(|condition| condition.type_ != CONDITION);
    conditions.extend(addresses.and_then(condition_message).map(|message| {
        Condition {
            type_: CONDITION.to_owned(),
            status: "True".to_owned(),
            reason: "NodesAssigned".to_owned(),
            message,
            last_transition_time: condition(service)
                .map_or_else(|| meta::time(now), |old| old.last_transition_time.clone()),
            observed_generation: None,
        }
    }));
    if let Some(status) = object["status"].as_object_mut() {
        status.remove("conditions");
        status
            .extend((!conditions.is_empty()).then(|| ("conditions".to_owned(), json!(conditions))));
    }
    Action::Update {
        kind: Kind::Service,
        object,
        expected_revision: meta::revision(&service.metadata),
        subresource: "status",
    }
}
