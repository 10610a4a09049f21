//! Translates a NetworkPolicy into nftables rules.

use std::fmt::{self, Write as _};

use kontiki_machinery::cidr::IpFamily;

use super::resolved::{Peer, Policy, Ports, Rule};
use super::service_addr::Protocol;
use super::syntax::Syntax;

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

/// Returns a policy's rules for a direction, or `None` if the policy does not restrict it.
pub(super) fn rules(policy: &Policy, direction: Direction) -> Option<&[Rule]> {
    match direction {
        Direction::Ingress => policy.ingress.as_deref(),
        Direction::Egress => policy.egress.as_deref(),
    }
}

/// Renders a policy's chain, which accepts allowed traffic and returns for the rest. `peer_set` and
/// `named_port_set` return the names of the sets of peer pods and of named ports.
pub(super) fn render_chain(
    family: IpFamily,
    name: &str,
    (direction, rules): (Direction, &[Rule]),
    mut peer_set: impl FnMut(&str) -> String,
    mut named_port_set: impl FnMut(&Protocol, &str) -> String,
) -> String {
    let ip = Syntax::of(family).ip;
    let peer_address = match direction {
        Direction::Ingress => format!("{ip} saddr"),
        Direction::Egress => format!("{ip} daddr"),
    };
    let mut text = format!("  chain {name} {{\n");
    for rule in rules {
        let mut peer_matches: Vec<String> = Vec::new();
        match &rule.peers {
            None => peer_matches.push(String::new()),
            Some(list) => {
                for peer in list {
                    if let Peer::AddressSet(set) = peer {
                        peer_matches.push(format!("{peer_address} @{} ", peer_set(set)));
                    }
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
