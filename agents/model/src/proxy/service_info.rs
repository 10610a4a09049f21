//! The fields of Services and EndpointSlices that the Service proxy needs.
//!
//! Nothing else is stored, because every node holds this data for the whole cluster.

use std::net::IpAddr;

use k8s_openapi::api::core::v1::{LoadBalancerIngress, Service};
use k8s_openapi::api::discovery::v1::{Endpoint as WireEndpoint, EndpointSlice};
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::cidr::IpFamily;

use super::assignment;
use super::cidr::{Cidr, is_special, parse_legacy_address, remove_nested};
use super::service_addr::{NodeNetwork, Protocol};
use crate::meta;

/// The label that assigns a Service to another Service proxy.
const SERVICE_PROXY_NAME_LABEL: &str = "service.kubernetes.io/service-proxy-name";
/// The label that names a slice's Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// Slices with this label belong to a headless Service, and are not routed to.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// The Service annotation that predates `spec.loadBalancerSourceRanges`.
pub(crate) const SOURCE_RANGES_ANNOTATION: &str =
    "service.beta.kubernetes.io/load-balancer-source-ranges";
/// The session affinity timeout if the Service does not set one.
const DEFAULT_AFFINITY_SECONDS: u32 = 10_800;

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) node_port: Option<u16>,
}

/// The proxy-relevant fields of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ServiceInfo {
    pub(super) uid: Uid,
    pub(super) ports: Vec<Port>,
    pub(super) cluster_ips: Vec<IpAddr>,
    pub(super) external_ips: Vec<IpAddr>,
    /// Load balancer IPs, each with whether packets still have it as their destination when they
    /// reach a node (`ipMode` is not `Proxy`).
    pub(super) load_balancer_ips: Vec<(IpAddr, bool)>,
    /// The load balancer IP from the built-in load balancer's ranges.
    pub(super) assigned_ip: Option<IpAddr>,
    pub(super) source_ranges: Option<Vec<Cidr>>,
    pub(super) affinity_seconds: Option<u32>,
    /// `internalTrafficPolicy: Local`: clients in the cluster reach only endpoints on their own
    /// node.
    pub(super) internal_policy_local: bool,
    /// `externalTrafficPolicy: Local`: external clients reach only endpoints on the node that they
    /// connect to.
    pub(super) external_policy_local: bool,
    /// The port on which load balancers check whether a node has endpoints.
    pub(super) health_check_node_port: Option<u16>,
}

fn valid_port(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|n| *n > 0)
}

fn parse_address(text: &str, family: IpFamily) -> Option<IpAddr> {
    parse_legacy_address(text).filter(|ip| IpFamily::of(*ip) == family)
}

fn parse_addresses(texts: &[String], family: IpFamily) -> Vec<IpAddr> {
    texts
        .iter()
        .filter_map(|text| parse_address(text, family))
        .collect()
}

/// Returns the CIDRs of the clients that may use the load balancer, or `None` if all may.
///
/// Enforcing the annotation is up to the load balancer, so it counts only where the nodes can be
/// that load balancer, and not for the virtual IP of another.
fn source_ranges<'a>(
    service: &'a Service,
    ingress: &[LoadBalancerIngress],
) -> Option<Vec<&'a str>> {
    let field = &service.spec.as_ref()?.load_balancer_source_ranges;
    let mut ranges: Vec<&str> = field.iter().flatten().map(String::as_str).collect();
    let is_proxy = |entry: &LoadBalancerIngress| entry.ip_mode.as_deref() == Some("Proxy");
    let may_be_built_in = ingress.iter().all(is_proxy) || assignment::condition(service).is_some();
    if ranges.is_empty() && may_be_built_in {
        let list = meta::annotation(&service.metadata, SOURCE_RANGES_ANNOTATION)?;
        ranges.extend(list.split(',').filter(|range| !range.trim().is_empty()));
    }
    (!ranges.is_empty()).then_some(ranges)
}

impl ServiceInfo {
    /// Returns whether the Service has `address` only as that of a load balancer in `Proxy` mode.
    /// kube-proxy leaves such an address alone. Here, a node serves it if it is the node's own.
    pub(super) fn has_only_as_proxy(&self, address: IpAddr) -> bool {
        self.load_balancer_ips.contains(&(address, false)) && !self.external_ips.contains(&address)
    }

    /// Returns `None` if the Service has no cluster IP in `family` or is handled by another proxy.
    pub(super) fn from_service(service: &Service, family: IpFamily) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        if spec.type_.as_deref() == Some("ExternalName")
            || meta::label(&service.metadata, SERVICE_PROXY_NAME_LABEL).is_some()
        {
            return None;
        }
        let listed = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty());
        let cluster_ips =
            parse_addresses(listed.map_or(spec.cluster_ip.as_slice(), |ips| ips), family);
        if cluster_ips.is_empty() {
            return None;
        }
        let parse_port = |p: &k8s_openapi::api::core::v1::ServicePort| {
            Some(Port {
                name: p.name.clone().unwrap_or_default(),
                protocol: Protocol::parse(p.protocol.as_deref())?,
                port: valid_port(p.port)?,
                node_port: p.node_port.and_then(valid_port),
            })
        };
        let ingress = service
            .status
            .as_ref()
            .and_then(|s| s.load_balancer.as_ref())
            .and_then(|b| b.ingress.as_deref());
        let load_balancer_ips = ingress.unwrap_or_default().iter();
        let timeout = || {
            spec.session_affinity_config
                .as_ref()?
                .client_ip
                .as_ref()?
                .timeout_seconds
        };
        Some(Self {
            uid: meta::uid(&service.metadata),
            ports: spec.ports.iter().flatten().filter_map(parse_port).collect(),
            cluster_ips,
            external_ips: parse_addresses(spec.external_ips.as_deref().unwrap_or_default(), family),
            load_balancer_ips: load_balancer_ips
                .filter_map(|b| {
                    Some((
                        parse_address(b.ip.as_ref()?, family)?,
                        b.ip_mode.as_deref() != Some("Proxy"),
                    ))
                })
                .collect(),
            assigned_ip: assignment::of_service(service)
                .map(|assignment| assignment.address)
                .find(|address| IpFamily::of(*address) == family),
            source_ranges: source_ranges(service, ingress.unwrap_or_default()).map(|texts| {
                // Ranges of only the other family admit nobody here, where kube-proxy admits all.
                let ranges = texts.iter().filter_map(|text| Cidr::parse_legacy(text));
                remove_nested(ranges.filter(|range| range.family() == family).collect())
            }),
            affinity_seconds: (spec.session_affinity.as_deref() == Some("ClientIP")).then(|| {
                timeout()
                    .and_then(|t| u32::try_from(t).ok())
                    .filter(|t| *t > 0)
                    .unwrap_or(DEFAULT_AFFINITY_SECONDS)
            }),
            internal_policy_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
            external_policy_local: spec.external_traffic_policy.as_deref() == Some("Local"),
            health_check_node_port: spec
                .health_check_node_port
                .and_then(valid_port)
                .filter(|_| spec.type_.as_deref() == Some("LoadBalancer")),
        })
    }
}

/// The proxy-relevant fields of an endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: IpAddr,
    pub(super) ready: bool,
    /// Whether the endpoint is terminating but still serving.
    pub(super) serving_terminating: bool,
    /// Whether the endpoint runs on this node.
    pub(super) is_local: bool,
    /// Whether the endpoint's node hints include this node, or `None` if it has no node hints.
    pub(super) node_hint_matches: Option<bool>,
    /// Whether the endpoint's zone hints include this node's zone, or `None` if it has no zone
    /// hints.
    pub(super) zone_hint_matches: Option<bool>,
}

/// The ports and endpoints of an EndpointSlice.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SliceInfo {
    pub(super) ports: Vec<(String, Protocol, u16)>,
    pub(super) endpoints: Vec<Endpoint>,
}

impl SliceInfo {
    /// Returns the key of the slice's Service and the parsed slice, or `None` if the slice is of
    /// another IP family, is labelled as headless, or belongs to no Service.
    pub(super) fn from_slice(
        slice: &EndpointSlice,
        node_network: &NodeNetwork,
    ) -> Option<(ObjectKey, Self)> {
        if meta::label(&slice.metadata, HEADLESS_LABEL).is_some() {
            return None;
        }
        let service = meta::label(&slice.metadata, SERVICE_NAME_LABEL)
            .filter(|_| slice.address_type == node_network.family().name())?;
        let key = ObjectKey::new(meta::namespace(&slice.metadata), service);
        let ports = slice.ports.iter().flatten();
        let ports = ports.filter_map(|p| {
            Some((
                p.name.clone().unwrap_or_default(),
                Protocol::parse(p.protocol.as_deref())?,
                valid_port(p.port?)?,
            ))
        });
        let endpoints = slice
            .endpoints
            .iter()
            .flatten()
            .filter_map(|e| parse_endpoint(e, node_network));
        Some((
            key,
            Self {
                ports: ports.collect(),
                endpoints: endpoints.collect(),
            },
        ))
    }
}

fn parse_endpoint(api_endpoint: &WireEndpoint, node_network: &NodeNetwork) -> Option<Endpoint> {
    // All addresses of an endpoint are equivalent, so use the first.
    let address = parse_address(api_endpoint.addresses.first()?, node_network.family())
        .filter(|address| !is_special(*address))?;
    let conditions = api_endpoint.conditions.clone().unwrap_or_default();
    let ready = conditions.ready.unwrap_or(true);
    let hints = api_endpoint.hints.clone().unwrap_or_default();
    Some(Endpoint {
        address,
        ready,
        serving_terminating: conditions.terminating.unwrap_or(false)
            && conditions.serving.unwrap_or(true),
        is_local: api_endpoint.node_name.as_deref() == Some(&node_network.node),
        node_hint_matches: hints
            .for_nodes
            .filter(|n| !n.is_empty())
            .map(|nodes| nodes.iter().any(|n| n.name == node_network.node)),
        zone_hint_matches: hints.for_zones.filter(|z| !z.is_empty()).map(|zones| {
            zones
                .iter()
                .any(|z| Some(&z.name) == node_network.zone.as_ref())
        }),
    })
}
