//! Parses a NetworkPolicy, and replaces the selectors of its peers by the names of address sets.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use k8s_openapi::api::networking::v1::{NetworkPolicy, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::address_sets::SetSpec;
use super::pod_index::{Namespaces, PodSelector};
use super::topic::to_json;
use crate::proxy::Cidr;
use crate::proxy::Protocol;
use crate::proxy::resolved::{Peer, Policy, Ports, Rule};

#[derive(Debug, PartialEq)]
pub(super) struct ParsedPolicy {
    /// Selects the pods that the policy isolates.
    pub(super) subject: PodSelector,
    /// The encoded [`Policy`].
    pub(super) record: Bytes,
    /// The address sets that a node needs to enforce the policy, by topic.
    pub(super) sets: BTreeMap<Arc<str>, SetSpec>,
}

impl ParsedPolicy {
    pub(super) fn new(namespace: &str, policy: &NetworkPolicy) -> Self {
        let spec = policy.spec.clone().unwrap_or_default();
        let types = spec.policy_types.unwrap_or_default();
        let has_type = |policy_type: &str, default: bool| {
            if types.is_empty() {
                default
            } else {
                types.iter().any(|t| t == policy_type)
            }
        };
        let mut parser = Parser {
            namespace,
            sets: BTreeMap::new(),
        };
        let ingress = has_type("Ingress", true).then(|| {
            let rules = spec.ingress.into_iter().flatten();
            rules
                .map(|rule| parser.rule(rule.from, rule.ports))
                .collect()
        });
        let egress = has_type("Egress", spec.egress.is_some()).then(|| {
            let rules = spec.egress.into_iter().flatten();
            rules
                .map(|rule| parser.egress_rule(rule.to, rule.ports))
                .collect()
        });
        Self {
            subject: PodSelector {
                namespaces: Namespaces::Named(namespace.to_owned()),
                labels: spec.pod_selector.unwrap_or_default(),
            },
            record: to_json(&Policy { ingress, egress }),
            sets: parser.sets,
        }
    }
}

struct Parser<'a> {
    namespace: &'a str,
    sets: BTreeMap<Arc<str>, SetSpec>,
}

impl Parser<'_> {
    /// Parses a rule, failing closed: invalid entries are dropped, but a non-empty list never
    /// becomes one that matches everything.
    fn rule(
        &mut self,
        peers: Option<Vec<NetworkPolicyPeer>>,
        ports: Option<Vec<NetworkPolicyPort>>,
    ) -> Rule {
        let peers = peers.filter(|list| !list.is_empty());
        let ports = ports.filter(|list| !list.is_empty());
        Rule {
            peers: peers.map(|list| {
                // Collecting reuses the allocation of the much larger API type.
                let mut peers: Vec<_> = list.into_iter().filter_map(|p| self.peer(p)).collect();
                peers.shrink_to_fit();
                peers
            }),
            ports: ports.map(|list| list.into_iter().filter_map(parse_port).collect()),
        }
    }

    /// Parses an egress rule. Its named ports are those of the destinations, so the node also needs
    /// their numbers.
    fn egress_rule(
        &mut self,
        peers: Option<Vec<NetworkPolicyPeer>>,
        ports: Option<Vec<NetworkPolicyPort>>,
    ) -> Rule {
        let rule = self.rule(peers, ports);
        let selector_of = |peer: &Peer| match peer {
            Peer::AddressSet(topic) => Some(self.sets.get(topic.as_str())?.selector.clone()),
            Peer::IpBlock(..) => None,
        };
        let peers = rule.peers.as_ref();
        let destinations: Vec<PodSelector> = peers
            .and_then(|peers| peers.iter().map(selector_of).collect())
            // Without peers, or with an IP block, any pod can be the destination.
            .unwrap_or_else(|| {
                vec![PodSelector {
                    namespaces: Namespaces::All,
                    labels: LabelSelector::default(),
                }]
            });
        for port in rule.ports.iter().flatten() {
            if let Ports::Named(protocol, name) = port {
                for selector in &destinations {
                    self.add_set(selector.clone(), Some((*protocol, name.clone())));
                }
            }
        }
        rule
    }

    fn peer(&mut self, peer: NetworkPolicyPeer) -> Option<Peer> {
        if let Some(block) = peer.ip_block {
            let except = block.except.iter().flatten();
            let except = except.filter_map(|range| Cidr::parse_legacy(range));
            return Some(Peer::IpBlock(
                Cidr::parse_legacy(&block.cidr)?,
                except.collect(),
            ));
        }
        let selector = PodSelector {
            namespaces: match peer.namespace_selector {
                Some(selector) => Namespaces::Matching(selector),
                None => Namespaces::Named(self.namespace.to_owned()),
            },
            labels: peer.pod_selector.unwrap_or_default(),
        };
        Some(Peer::AddressSet(self.add_set(selector, None)))
    }

    /// Returns the set's topic.
    fn add_set(&mut self, selector: PodSelector, port: Option<(Protocol, String)>) -> String {
        let spec = SetSpec { selector, port };
        let topic = spec.topic();
        self.sets.insert(topic.as_str().into(), spec);
        topic
    }
}

fn parse_port(port: NetworkPolicyPort) -> Option<Ports> {
    let protocol = Protocol::parse(port.protocol.as_deref())?;
    let number = |n: i32| u16::try_from(n).ok();
    Some(match port.port {
        None => Ports::All(protocol),
        Some(IntOrString::Int(first)) => {
            let last = number(port.end_port.unwrap_or(first));
            let last = last.filter(|last| i32::from(*last) >= first)?;
            Ports::Range(protocol, number(first)?, last)
        }
        Some(IntOrString::String(name)) => Ports::Named(protocol, name),
    })
}
