//! NetworkPolicies in the form that a node receives: the servers have replaced every label selector
//! by the addresses that it selects.
//!
//! The JSON of these types is part of the node feed, so it must stay compatible between releases.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::cidr::Cidr;
use super::service_addr::Protocol;

/// A NetworkPolicy without its pod selector. An [`IsolatedPod`] names the policies that select it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    /// The ingress rules, or `None` if the policy does not restrict ingress.
    pub ingress: Option<Vec<Rule>>,
    /// The egress rules, or `None` if the policy does not restrict egress.
    pub egress: Option<Vec<Rule>>,
}

/// The traffic that one rule allows. `None`, which represents an empty list in the API, matches
/// everything.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    pub peers: Option<Vec<Peer>>,
    pub ports: Option<Vec<Ports>>,
}

/// The other end of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Peer {
    /// The members of the address set with this name.
    AddressSet(String),
    /// A CIDR and the CIDRs that are excluded from it.
    IpBlock(Cidr, Vec<Cidr>),
}

/// The ports that a rule allows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Ports {
    /// All ports of a protocol.
    All(Protocol),
    /// An inclusive range of port numbers.
    Range(Protocol, u16, u16),
    /// The destination's container port with this name.
    Named(Protocol, String),
}

/// A container port that has a name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct NamedPort {
    pub protocol: Protocol,
    pub name: String,
    pub number: u16,
}

/// A pod of this node that at least one policy selects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IsolatedPod {
    /// The policies that select the pod, each as `namespace/name`.
    pub policies: Vec<String>,
    pub ports: Vec<NamedPort>,
}

/// A pod of this node that has not terminated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodePod {
    /// The addresses in the pod's status, by which other nodes know it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub addresses: Vec<IpAddr>,
    /// `None` if no policy selects the pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<IsolatedPod>,
}
