//! What a node must know of Services and their endpoints, and nothing else of them: a node holds those of the whole cluster.

use std::net::Ipv4Addr;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::{Endpoint as WireEndpoint, EndpointSlice};
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use super::door::{Place, Protocol};
use super::range::{Range, is_special, outermost};
use crate::meta;

/// Service proxies other than ours say with this label which Services are theirs.
const OTHER_PROXY: &str = "service.kubernetes.io/service-proxy-name";
/// The label that names a slice's Service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";
/// Slices with this label belong to a headless Service, and are not routed to.
const HEADLESS: &str = "service.kubernetes.io/headless";
/// How long a client stays with an endpoint if the Service does not say.
const STICKY_SECONDS: u32 = 10_800;

/// A port of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: Protocol,
    pub(super) port: u16,
    pub(super) node_port: Option<u16>,
}

/// A Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Offer {
    pub(super) uid: Uid,
    pub(super) ports: Vec<Port>,
    pub(super) cluster: Vec<Ipv4Addr>,
    pub(super) external: Vec<Ipv4Addr>,
    /// Addresses of load balancers, and whether packets carry them until they are at a node.
    pub(super) balancers: Vec<(Ipv4Addr, bool)>,
    pub(super) sources: Option<Vec<Range>>,
    pub(super) sticky: Option<u32>,
    /// Clients in the cluster get endpoints of their own node alone.
    pub(super) near_inside: bool,
    /// The same for clients outside.
    pub(super) near_outside: bool,
    /// Where load balancers ask whether a node has endpoints.
    pub(super) check_port: Option<u16>,
}

fn port(number: i32) -> Option<u16> {
    u16::try_from(number).ok().filter(|n| *n > 0)
}

fn addresses<'a>(texts: impl IntoIterator<Item = &'a String>) -> Vec<Ipv4Addr> {
    texts.into_iter().filter_map(|text| text.parse().ok()).collect()
}

impl Offer {
    /// Reads a Service; `None` if it has no address of its own, or is another proxy's.
    pub(super) fn of(service: &Service) -> Option<Self> {
        let spec = service.spec.as_ref()?;
        if spec.type_.as_deref() == Some("ExternalName") || meta::label(&service.metadata, OTHER_PROXY).is_some() {
            return None;
        }
        let listed = spec.cluster_ips.as_deref().filter(|ips| !ips.is_empty());
        let cluster = addresses(listed.map_or(spec.cluster_ip.as_slice(), |ips| ips));
        if cluster.is_empty() {
            return None;
        }
        let read = |p: &k8s_openapi::api::core::v1::ServicePort| {
            Some(Port {
                name: p.name.clone().unwrap_or_default(),
                protocol: Protocol::of(p.protocol.as_deref())?,
                port: port(p.port)?,
                node_port: p.node_port.and_then(port),
            })
        };
        let balancer = service.status.as_ref().and_then(|s| s.load_balancer.as_ref()).and_then(|b| b.ingress.as_deref());
        let balancers = balancer.unwrap_or_default().iter();
        let sources = spec.load_balancer_source_ranges.as_deref().filter(|ranges| !ranges.is_empty());
        let timeout = || spec.session_affinity_config.as_ref()?.client_ip.as_ref()?.timeout_seconds;
        Some(Self {
            uid: meta::uid(&service.metadata),
            ports: spec.ports.iter().flatten().filter_map(read).collect(),
            cluster,
            external: addresses(spec.external_ips.iter().flatten()),
            balancers: balancers.filter_map(|b| Some((b.ip.as_ref()?.parse().ok()?, b.ip_mode.as_deref() != Some("Proxy")))).collect(),
            sources: sources.map(|texts| outermost(texts.iter().filter_map(|text| text.parse().ok()).collect())),
            sticky: (spec.session_affinity.as_deref() == Some("ClientIP"))
                .then(|| timeout().and_then(|t| u32::try_from(t).ok()).filter(|t| *t > 0).unwrap_or(STICKY_SECONDS)),
            near_inside: spec.internal_traffic_policy.as_deref() == Some("Local"),
            near_outside: spec.external_traffic_policy.as_deref() == Some("Local"),
            check_port: spec.health_check_node_port.and_then(port).filter(|_| spec.type_.as_deref() == Some("LoadBalancer")),
        })
    }
}

/// An endpoint.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Endpoint {
    pub(super) address: Ipv4Addr,
    pub(super) ready: bool,
    /// It answers although it is about to end.
    pub(super) leaving: bool,
    /// It runs on this node.
    pub(super) near: bool,
    /// Whether it is meant for this node, if it is meant for nodes.
    pub(super) for_node: Option<bool>,
    /// Whether it is meant for this node's zone, if it is meant for zones.
    pub(super) for_zone: Option<bool>,
}

/// A part of a Service's endpoints, with their ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Slice {
    pub(super) ports: Vec<(String, Protocol, u16)>,
    pub(super) endpoints: Vec<Endpoint>,
}

impl Slice {
    /// Reads a slice, and whose it is; `None` if its addresses are of another family, it is labelled as headless, or it belongs to no Service.
    pub(super) fn of(slice: &EndpointSlice, place: &Place) -> Option<(ObjectKey, Self)> {
        if meta::label(&slice.metadata, HEADLESS).is_some() {
            return None;
        }
        let service = meta::label(&slice.metadata, SERVICE_NAME).filter(|_| slice.address_type == "IPv4")?;
        let key = ObjectKey::new(meta::namespace(&slice.metadata), service);
        let ports = slice.ports.iter().flatten();
        let ports = ports.filter_map(|p| Some((p.name.clone().unwrap_or_default(), Protocol::of(p.protocol.as_deref())?, port(p.port?)?)));
        let endpoints = slice.endpoints.iter().flatten().filter_map(|e| endpoint(e, place));
        Some((key, Self { ports: ports.collect(), endpoints: endpoints.collect() }))
    }
}

fn endpoint(wire: &WireEndpoint, place: &Place) -> Option<Endpoint> {
    // The others are of the same thing.
    let address = wire.addresses.first()?.parse().ok().filter(|address| !is_special(*address))?;
    let conditions = wire.conditions.clone().unwrap_or_default();
    let ready = conditions.ready.unwrap_or(true);
    let hints = wire.hints.clone().unwrap_or_default();
    Some(Endpoint {
        address,
        ready,
        leaving: conditions.terminating.unwrap_or(false) && conditions.serving.unwrap_or(ready),
        near: wire.node_name.as_deref() == Some(&place.node),
        for_node: hints.for_nodes.filter(|n| !n.is_empty()).map(|nodes| nodes.iter().any(|n| n.name == place.node)),
        for_zone: hints.for_zones.filter(|z| !z.is_empty()).map(|zones| zones.iter().any(|z| Some(&z.name) == place.zone.as_ref())),
    })
}
