//! Translates a NetworkPolicy into nftables rules.

use std::fmt::{self, Write as _};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::Pod as WirePod;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kontiki_machinery::cidr::IpFamily;

use super::cidr::Cidr;
use super::service_addr::Protocol;
use super::syntax::Syntax;
use crate::meta::{self, Labels};
use crate::selector;

/// The direction of traffic, relative to the pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Direction {
    Ingress,
    Egress,
}

impl fmt::Display for Direction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if *self == Self::Ingress { "in" } else { "out" })
    }
}

/// The other end of a connection.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Peer {
    /// A pod selector and a namespace selector. Without a namespace selector, only the policy's own
    /// namespace matches.
    Pods(LabelSelector, Option<LabelSelector>),
    /// A CIDR and the CIDRs that are excluded from it.
    IpBlock(Cidr, Vec<Cidr>),
}

/// The ports that a rule allows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Ports {
    /// All ports of a protocol.
    All(Protocol),
    /// An inclusive range of port numbers.
    Range(Protocol, u16, u16),
    /// The container port with this name.
    Named(Protocol, String),
}

/// The traffic that one rule allows. `None`, which represents an empty list in the API, matches
/// everything.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Rule {
    pub(super) peers: Option<Vec<Peer>>,
    pub(super) ports: Option<Vec<Ports>>,
}

/// A parsed NetworkPolicy.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Policy {
    pub(super) pod_selector: LabelSelector,
    /// The ingress rules, or `None` if the policy does not restrict ingress.
    pub(super) ingress: Option<Vec<Rule>>,
    /// The egress rules, or `None` if the policy does not restrict egress.
    pub(super) egress: Option<Vec<Rule>>,
}

impl Policy {
    pub(super) fn from_network_policy(policy: &NetworkPolicy) -> Self {
        let spec = policy.spec.clone().unwrap_or_default();
        let types = spec.policy_types.unwrap_or_default();
        let has_type = |policy_type: &str, default: bool| {
            if types.is_empty() {
                default
            } else {
                types.iter().any(|t| t == policy_type)
            }
        };
        let has_ingress = has_type("Ingress", true);
        let has_egress = has_type("Egress", spec.egress.is_some());
        let ingress = spec
            .ingress
            .unwrap_or_default()
            .into_iter()
            .map(|r| parse_rule(r.from, r.ports));
        let egress = spec
            .egress
            .unwrap_or_default()
            .into_iter()
            .map(|r| parse_rule(r.to, r.ports));
        Self {
            pod_selector: spec.pod_selector.unwrap_or_default(),
            ingress: has_ingress.then(|| ingress.collect()),
            egress: has_egress.then(|| egress.collect()),
        }
    }

    /// Returns the rules for a direction, or `None` if the policy does not restrict it.
    pub(super) fn rules(&self, direction: Direction) -> Option<&[Rule]> {
        if direction == Direction::Ingress {
            self.ingress.as_deref()
        } else {
            self.egress.as_deref()
        }
    }
}

/// Parses a rule, failing closed: invalid entries are dropped, but a non-empty list never becomes
/// one that matches everything.
fn parse_rule(
    peers: Option<Vec<NetworkPolicyPeer>>,
    ports: Option<Vec<NetworkPolicyPort>>,
) -> Rule {
    let peers = peers.filter(|list| !list.is_empty());
    let ports = ports.filter(|list| !list.is_empty());
    Rule {
        peers: peers.map(|list| list.into_iter().filter_map(parse_peer).collect()),
        ports: ports.map(|list| list.into_iter().filter_map(parse_port).collect()),
    }
}

fn parse_peer(api_peer: NetworkPolicyPeer) -> Option<Peer> {
    if let Some(block) = api_peer.ip_block {
        let except = block.except.unwrap_or_default();
        return Some(Peer::IpBlock(
            block.cidr.parse().ok()?,
            except
                .iter()
                .filter_map(|range| range.parse().ok())
                .collect(),
        ));
    }
    Some(Peer::Pods(
        api_peer.pod_selector.unwrap_or_default(),
        api_peer.namespace_selector,
    ))
}

fn parse_port(api_port: NetworkPolicyPort) -> Option<Ports> {
    let protocol = Protocol::parse(api_port.protocol.as_deref())?;
    let number = |n: i32| u16::try_from(n).ok();
    Some(match api_port.port {
        None => Ports::All(protocol),
        Some(IntOrString::Int(first)) => {
            let last = number(api_port.end_port.unwrap_or(first))
                .filter(|last| i32::from(*last) >= first)?;
            Ports::Range(protocol, number(first)?, last)
        }
        Some(IntOrString::String(name)) => Ports::Named(protocol, name),
    })
}

/// The fields of a pod that NetworkPolicies depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Pod {
    pub(super) address: IpAddr,
    pub(super) labels: Labels,
    /// Whether the pod runs on this node.
    pub(super) is_local: bool,
    pub(super) named_ports: Vec<(Protocol, String, u16)>,
}

impl Pod {
    /// Returns `None` if the pod has no address of its own in `family`, or has terminated.
    pub(super) fn from_pod(pod: &WirePod, node: &str, family: IpFamily) -> Option<Self> {
        let spec = pod.spec.as_ref()?;
        let status = pod.status.as_ref()?;
        if spec.host_network == Some(true) || meta::is_terminal(pod) {
            return None;
        }
        let listed = status.pod_ips.iter().flatten().map(|ip| ip.ip.as_str());
        let address = listed
            .chain(status.pod_ip.as_deref())
            .filter_map(|ip| ip.parse().ok())
            .find(|ip| IpFamily::of(*ip) == family)?;
        // Sidecars, which are init containers, can have ports too.
        let containers = spec
            .containers
            .iter()
            .chain(spec.init_containers.iter().flatten());
        let ports = containers.flat_map(|c| c.ports.iter().flatten());
        let named = ports.filter_map(|p| {
            Some((
                Protocol::parse(p.protocol.as_deref())?,
                p.name.clone()?,
                u16::try_from(p.container_port).ok()?,
            ))
        });
        Some(Self {
            address,
            labels: pod.metadata.labels.clone().unwrap_or_default(),
            is_local: meta::node_name(pod) == node,
            named_ports: named.collect(),
        })
    }
}

impl Peer {
    /// Returns whether this peer selects the pod. `same_namespace` is whether the pod is in the
    /// policy's namespace.
    pub(super) fn matches_pod(
        &self,
        pod: &Pod,
        same_namespace: bool,
        namespace_labels: Option<&Labels>,
    ) -> bool {
        let Peer::Pods(pods, namespaces) = self else {
            return false;
        };
        let namespace_matches = namespaces.as_ref().map_or(same_namespace, |namespaces| {
            namespace_labels.is_some() && selector::matches(namespaces, namespace_labels)
        });
        namespace_matches && selector::matches(pods, Some(&pod.labels))
    }
}

/// Renders a policy's chain, which accepts allowed traffic and returns for the rest. `peer_set` and
/// `named_port_set` return the names of the sets of peer pods and of named ports.
pub(super) fn render_chain(
    family: IpFamily,
    name: &str,
    (direction, rules): (Direction, &[Rule]),
    peer_set: impl Fn(usize) -> String,
    mut named_port_set: impl FnMut(&Protocol, &str) -> String,
) -> String {
    let ip = Syntax::of(family).ip;
    let peer_address = match direction {
        Direction::Ingress => format!("{ip} saddr"),
        Direction::Egress => format!("{ip} daddr"),
    };
    let mut text = format!("  chain {name} {{\n");
    for (n, rule) in rules.iter().enumerate() {
        let mut peer_matches: Vec<String> = Vec::new();
        match &rule.peers {
            None => peer_matches.push(String::new()),
            Some(list) => {
                if list.iter().any(|peer| matches!(peer, Peer::Pods(..))) {
                    peer_matches.push(format!("{peer_address} @{} ", peer_set(n)));
                }
                for peer in list {
                    if let Peer::IpBlock(range, except) = peer
                        && range.family() == family
                    {
                        let except = except
                            .iter()
                            .map(|range| format!("{peer_address} != {range} "));
                        peer_matches.push(format!(
                            "{peer_address} {range} {}",
                            except.collect::<String>()
                        ));
                    }
                }
            }
        }
        let ports: Vec<String> = match &rule.ports {
            None => vec![String::new()],
            Some(list) => list
                .iter()
                .map(|port| match port {
                    Ports::All(protocol) => format!("meta l4proto {} ", protocol.nft_name()),
                    Ports::Range(protocol, first, last) => {
                        format!("{} dport {first}-{last} ", protocol.nft_name())
                    }
                    Ports::Named(protocol, name) => format!(
                        "{ip} daddr . meta l4proto . th dport @{} ",
                        named_port_set(protocol, name)
                    ),
                })
                .collect(),
        };
        for peer_match in &peer_matches {
            for port in &ports {
                let _ = writeln!(text, "    {peer_match}{port}accept");
            }
        }
    }
    text.push_str("  }\n");
    text
}
