//! Types shared by the Service proxy, its nftables rules and conntrack clean-up.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use kontiki_machinery::cidr::IpFamily;
use serde::{Deserialize, Serialize};

use super::cidr::Cidr;

/// A transport protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum Protocol {
    Tcp,
    Udp,
    Sctp,
}

impl Protocol {
    /// Parses the `protocol` field of a port, which defaults to TCP.
    pub fn parse(name: Option<&str>) -> Option<Self> {
        match name {
            None | Some("TCP") => Some(Self::Tcp),
            Some("UDP") => Some(Self::Udp),
            Some("SCTP") => Some(Self::Sctp),
            Some(_) => None,
        }
    }

    /// Returns the protocol's name in `nft` syntax.
    pub const fn nft_name(self) -> &'static str {
        match self {
            Self::Tcp => "tcp",
            Self::Udp => "udp",
            Self::Sctp => "sctp",
        }
    }
}

/// An IP address, protocol and port at which a Service is reachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ServiceAddr {
    pub address: IpAddr,
    pub protocol: Protocol,
    pub port: u16,
}

impl fmt::Display for ServiceAddr {
    /// Formats the address as the key of an nftables element.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} . {} . {}",
            self.address,
            self.protocol.nft_name(),
            self.port
        )
    }
}

/// The endpoints of a Service address, and how connections are routed to them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backends {
    /// The endpoints among which connections are balanced. An endpoint's index is its slot.
    pub cluster: Vec<SocketAddr>,
    /// With `externalTrafficPolicy: Local`, the endpoints on this node. External connections go
    /// only to them and keep their source address.
    pub local: Option<Vec<SocketAddr>>,
    /// Whether the connections of pods are masqueraded too. A pod of another node can reach an
    /// external address through this node, and the reply must return the same way.
    pub masquerade_all: bool,
    /// For UDP, all endpoints that are serving. They keep their flows even if they get no new ones.
    pub serving: BTreeSet<SocketAddr>,
    /// With session affinity, how long after its last connection a client still reaches the same
    /// endpoint.
    pub affinity_seconds: Option<u32>,
    /// The allowed client CIDRs, or `None` if every client is allowed.
    pub source_ranges: Option<Vec<Cidr>>,
}

impl Backends {
    /// Returns the cluster-wide endpoints followed by the local ones.
    pub fn endpoints(&self) -> impl Iterator<Item = SocketAddr> {
        self.cluster
            .iter()
            .chain(self.local.iter().flatten())
            .copied()
    }

    /// Reorders the endpoints so that those in `previous` keep their slots where possible, which
    /// minimizes the nftables update.
    #[must_use]
    pub fn with_stable_slots(self, previous: &Backends) -> Backends {
        let local = self
            .local
            .map(|local| assign_slots(previous.local.as_deref().unwrap_or_default(), local));
        Backends {
            cluster: assign_slots(&previous.cluster, self.cluster),
            local,
            ..self
        }
    }
}

fn assign_slots(previous: &[SocketAddr], current: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let known: BTreeSet<_> = previous.iter().copied().collect();
    let retained: BTreeSet<_> = current
        .iter()
        .copied()
        .filter(|e| known.contains(e))
        .collect();
    let mut unassigned: Vec<_> = current
        .iter()
        .copied()
        .filter(|e| !known.contains(e))
        .collect();
    // Endpoints in slots beyond the new length move into the gaps.
    let (remaining_slots, dropped_slots) = previous.split_at(previous.len().min(current.len()));
    unassigned.extend(dropped_slots.iter().filter(|e| retained.contains(e)));
    let mut unassigned = unassigned.into_iter();
    let mut slots: Vec<_> = remaining_slots
        .iter()
        .filter_map(|e| {
            if retained.contains(e) {
                Some(*e)
            } else {
                unassigned.next()
            }
        })
        .collect();
    slots.extend(unassigned);
    slots
}

/// The network properties of the local node that the rules depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeNetwork {
    /// The node's name.
    pub node: String,
    /// The node's topology zone, if it has one.
    pub zone: Option<String>,
    /// The node's addresses, on which load balancers without an address of their own are served.
    pub addresses: Vec<IpAddr>,
    /// The addresses on which node ports are served.
    pub node_port_addresses: Vec<IpAddr>,
    /// The sources that count as pods of this node: its pod CIDR, or the cluster CIDR if another
    /// CNI plugin assigns the addresses.
    pub pod_cidr: Cidr,
    /// The CIDR of cluster IPs.
    pub service_cidr: Cidr,
    /// Addresses of servers and agents that no Service may take over, in addition to the default
    /// ports. An unspecified address matches every address of its family.
    pub reserved: BTreeSet<SocketAddr>,
}

impl NodeNetwork {
    /// Returns the IP family that the rules are for.
    pub fn family(&self) -> IpFamily {
        self.service_cidr.family()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoints_keep_their_slots() {
        let list = |text: &str| {
            text.bytes()
                .map(|b| SocketAddr::new(IpAddr::from([10, 0, 0, b]), 80))
                .collect::<Vec<_>>()
        };
        for (previous, current, expected) in [
            ("abcd", "acd", "adc"),
            ("abc", "abcx", "abcx"),
            ("abc", "acx", "axc"),
            ("abc", "", ""),
            ("", "ab", "ab"),
            ("abcd", "d", "d"),
            ("abcd", "xy", "xy"),
        ] {
            assert_eq!(
                assign_slots(&list(previous), list(current)),
                list(expected),
                "{previous} -> {current}"
            );
        }
    }
}
