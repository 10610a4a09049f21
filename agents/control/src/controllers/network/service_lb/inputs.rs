//! What the load balancer reads from Services and Nodes, and the event with which it refuses a
//! Service.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Node, Service};
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;

use crate::cluster_state::ClusterState;
use crate::controllers::network::slices::slices_of;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType};
use crate::proxy::cidr::parse_legacy_address;

/// Nodes with this label do not serve load balancer traffic.
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// Returns whether the Service is of type LoadBalancer, has no `loadBalancerClass` and is not being
/// deleted.
pub(super) fn wants_load_balancer(service: &Service) -> bool {
    let spec = service.spec.as_ref();
    spec.is_some_and(|s| {
        s.type_.as_deref() == Some("LoadBalancer") && s.load_balancer_class.is_none()
    }) && !meta::is_deleting(&service.metadata)
}

/// Returns whether the Service has `externalTrafficPolicy: Local`, so that only nodes with an
/// endpoint may serve it.
pub(super) fn has_local_traffic_policy(service: &Service) -> bool {
    service
        .spec
        .as_ref()
        .and_then(|s| s.external_traffic_policy.as_deref())
        == Some("Local")
}

pub(super) fn current_ingress(service: &Service) -> &[LoadBalancerIngress] {
    let balancer = service
        .status
        .as_ref()
        .and_then(|s| s.load_balancer.as_ref());
    balancer
        .and_then(|b| b.ingress.as_deref())
        .unwrap_or_default()
}

pub(super) fn ingress_ips(service: &Service) -> impl Iterator<Item = IpAddr> {
    let entries = current_ingress(service).iter();
    entries.filter_map(|entry| parse_legacy_address(entry.ip.as_deref()?))
}

pub(super) fn service_ports(service: &Service) -> Vec<(String, i32)> {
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

/// Returns the protocol and number of each port that the Service has on every node.
pub(super) fn node_ports(service: &Service) -> impl Iterator<Item = (String, i32)> {
    let spec = service.spec.as_ref();
    let ports = spec.into_iter().flat_map(|s| s.ports.iter().flatten());
    let health_check = spec.and_then(|s| s.health_check_node_port);
    ports
        .map(|port| (port.protocol.as_deref(), port.node_port))
        .chain([(None, health_check)])
        .filter_map(|(protocol, port)| Some((protocol.unwrap_or("TCP").into(), port?)))
}

/// Returns the Service's IP families, the primary family first.
pub(super) fn ip_families(service: &Service) -> Vec<IpFamily> {
    let spec = service.spec.as_ref();
    match spec.and_then(|spec| spec.ip_families.as_deref()) {
        Some(names) => Vec::from_iter(names.iter().filter_map(|name| IpFamily::parse(name))),
        None => vec![IpFamily::V4],
    }
}

pub(super) fn load_balancer_ip(service: &Service) -> Option<&str> {
    let requested = service.spec.as_ref()?.load_balancer_ip.as_deref();
    requested.filter(|ip| !ip.is_empty())
}

/// Returns the key of the Service whose endpoints are the servers.
pub(super) fn api_service() -> ObjectKey {
    ObjectKey::new("default", "kubernetes")
}

pub(super) fn server_addresses(state: &ClusterState) -> BTreeSet<IpAddr> {
    slices_of(state, &api_service())
        .flat_map(|slice| slice.endpoints.iter().flatten())
        .flat_map(|endpoint| &endpoint.addresses)
        .filter_map(|address| address.parse().ok())
        .collect()
}

/// Returns whether a node must not serve load balancer traffic even while it is ready.
pub(super) fn is_excluded(node: &Node) -> bool {
    // A kubelet's node has kube-proxy, which does not serve these addresses.
    meta::runs_kubelet(node)
        || meta::is_deleting(&node.metadata)
        || meta::label(&node.metadata, EXCLUDE_LABEL).is_some()
}

/// Returns the addresses on which a node serves load balancer traffic, one per IP family, or `None`
/// if the node is not eligible.
pub(super) fn node_addresses(node: &Node) -> Option<Vec<IpAddr>> {
    if !meta::is_node_ready(node) || is_excluded(node) {
        return None;
    }
    let all = meta::node_ips(node);
    let first = |family| all.iter().copied().find(|ip| IpFamily::of(*ip) == family);
    let ips = IpFamily::ALL.into_iter().filter_map(first);
    // Nodes on loopback share one address and have no nftables rules.
    Some(ips.filter(|ip| !ip.is_loopback()).collect())
}

pub(super) fn sync_failed_event(service: &Service, message: &str) -> Action {
    Action::event(
        Kind::Service,
        &service.metadata,
        EventType::Warning,
        "SyncLoadBalancerFailed",
        message,
    )
}
