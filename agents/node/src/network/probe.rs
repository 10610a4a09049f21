//! Probes the pod network as a pod would use it: exchanges UDP packets with the probes of other
//! nodes, and queries cluster DNS.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hickory_server::proto::op::{Message, MessageType, OpCode, Query};
use hickory_server::proto::rr::{Name, RecordType};
use kontiki_machinery::cidr::IpNet;
use kontiki_model::network_conditions::{MAX_PROBED_PEERS, describe_unreachable};
use tokio::net::UdpSocket;
use tokio::sync::watch;

use super::foreign_firewall::find_blocking_firewalls;
use super::peers::{Peer, Peers};
use super::probe_netns::{self, ProbeNetns};
use super::vxlan;
use crate::config::NodeConfig;

/// The port of the echo service inside the probe's namespace.
const ECHO_PORT: u16 = 8473;
/// The first byte of a request and of its reply. A reply is never answered.
const REQUEST: u8 = b'?';
const REPLY: u8 = b'!';
/// How long a round waits for replies, and so the interval between rounds.
const ROUND_DURATION: Duration = Duration::from_secs(3);
/// A target is reported after this many rounds in a row without a reply.
const FAILED_ROUNDS: u32 = 4;
/// The size of the IP and UDP headers.
const IPV4_HEADER_BYTES: usize = 28;
const IPV6_HEADER_BYTES: usize = 48;
const MAX_PACKET_BYTES: usize = 1 << 16;

/// A packet that must be answered.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Check {
    Dns(IpAddr),
    /// A minimal packet to the probe of a node.
    Reach {
        node: String,
        address: IpAddr,
    },
    /// A packet of the largest size that the pods of both nodes may send.
    Mtu {
        node: String,
        address: IpAddr,
        mtu: u16,
    },
}

impl Check {
    fn destination(&self) -> SocketAddr {
        match self {
            Self::Dns(address) => SocketAddr::new(*address, 53),
            Self::Reach { address, .. } | Self::Mtu { address, .. } => {
                SocketAddr::new(*address, ECHO_PORT)
            }
        }
    }

    /// Returns the length of the request and of its reply, or `None` for DNS.
    fn echo_length(&self) -> Option<usize> {
        match self {
            Self::Dns(_) => None,
            Self::Reach { .. } => Some(1),
            Self::Mtu { address, mtu, .. } => {
                let headers = if address.is_ipv4() {
                    IPV4_HEADER_BYTES
                } else {
                    IPV6_HEADER_BYTES
                };
                Some(usize::from(*mtu).saturating_sub(headers))
            }
        }
    }

    fn is_answered_by(&self, from: SocketAddr, length: usize) -> bool {
        let from = SocketAddr::new(from.ip().to_canonical(), from.port());
        from == self.destination() && self.echo_length().is_none_or(|sent| sent == length)
    }
}

/// Returns the checks of the nodes that follow this one. Nodes that are not ready are left out,
/// and so are those behind NAT, whose pods are not expected to be reachable.
fn peer_checks(own_name: &str, own_mtu: u32, nodes: &Peers) -> Vec<Check> {
    let after = nodes.range::<str, _>((Bound::Excluded(own_name), Bound::Unbounded));
    let before = nodes.range::<str, _>((Bound::Unbounded, Bound::Excluded(own_name)));
    let probed_mtu = |peer: &Peer| Some(peer.advertised.as_ref().filter(|_| peer.is_ready)?.mtu);
    let probed = after
        .chain(before)
        .filter(|(_, peer)| !peer.is_behind_nat())
        .filter_map(|(name, peer)| Some((name, peer, probed_mtu(peer)?)));
    let mut checks = Vec::new();
    for (node, peer, mtu) in probed.take(MAX_PROBED_PEERS) {
        let mtu = u16::try_from(mtu.min(own_mtu)).unwrap_or(u16::MAX);
        for address in peer.pod_cidrs.iter().copied().map(probe_netns::address_in) {
            checks.push(Check::Reach {
                node: node.clone(),
                address,
            });
            checks.push(Check::Mtu {
                node: node.clone(),
                address,
                mtu,
            });
        }
    }
    checks
}

/// Describes the failed checks, or returns `None` if there are none.
fn describe(failed: &[&Check]) -> Option<String> {
    let mut problems = Vec::new();
    let mut unreachable = BTreeSet::new();
    let mut too_large = BTreeMap::new();
    for check in failed {
        match check {
            Check::Dns(address) => {
                problems.push(format!("pods get no answer from cluster DNS at {address}"))
            }
            Check::Reach { node, .. } => drop(unreachable.insert(node.as_str())),
            Check::Mtu { node, mtu, .. } => drop(too_large.insert(node.as_str(), mtu)),
        }
    }
    too_large.retain(|node, _| !unreachable.contains(node));
    if !unreachable.is_empty() {
        let remedy = format!(
            "check the firewalls of the nodes and between them; if the network drops packets with \
             pod addresses, use --cni vxlan and allow UDP port {}",
            vxlan::PORT
        );
        problems.push(describe_unreachable(&unreachable, &remedy));
    }
    if let Some(mtu) = too_large.values().min() {
        problems.push(format!(
            "packets of {mtu} bytes do not reach the pods of {}, but small ones do: lower --pod-mtu",
            Vec::from_iter(too_large.keys().copied()).join(", ")
        ));
    }
    (!problems.is_empty()).then(|| problems.join("; "))
}

/// Appends the firewalls on this node that may be the cause, with the commands that open them.
async fn with_causes(mut problem: String, cluster_cidrs: &[IpNet]) -> String {
    match find_blocking_firewalls(cluster_cidrs).await {
        Ok(firewalls) => problem.extend(firewalls.iter().map(|firewall| {
            format!(
                "; on this node {}, run: {}",
                firewall.description,
                firewall.commands.join("; ")
            )
        })),
        Err(error) => tracing::warn!("cannot inspect the host's firewall: {error:#}"),
    }
    problem
}

/// Answers the probes of other nodes.
async fn echo(socket: UdpSocket, cluster_cidrs: &[IpNet]) -> io::Result<Infallible> {
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    loop {
        let (length, from) = socket.recv_from(&mut buffer).await?;
        let is_pod = |cidr: &IpNet| cidr.contains(&from.ip().to_canonical());
        if buffer[..length].first() == Some(&REQUEST) && cluster_cidrs.iter().any(is_pod) {
            buffer[0] = REPLY;
            if let Err(error) = socket.send_to(&buffer[..length], from).await {
                tracing::debug!(%error, %from, "cannot answer a probe");
            }
        }
    }
}

/// Sends every check's packet, and returns the checks that got no answer within the round.
async fn run_round(
    config: &NodeConfig,
    netns: &ProbeNetns,
    mut checks: Vec<Check>,
) -> Result<Vec<Check>> {
    netns.attach().await?;
    // A new port makes each round a new connection for firewalls that accept established ones.
    let socket = netns.bind(0).await?;
    let mut query = Message::new(0, MessageType::Query, OpCode::Query);
    let name = Name::from_ascii(format!("dns-version.{}.", config.network.cluster.domain))?;
    query.add_query(Query::query(name, RecordType::TXT));
    let query = query.to_vec()?;
    for check in &checks {
        let packet = check
            .echo_length()
            .map_or_else(|| query.clone(), |length| vec![REQUEST; length]);
        if let Err(error) = socket.send_to(&packet, check.destination()).await {
            tracing::debug!(%error, ?check, "cannot send a probe");
        }
    }
    let mut deadline = config.env.sleep(ROUND_DURATION);
    let mut buffer = vec![0; MAX_PACKET_BYTES];
    loop {
        // Replies come first, so that they count even if this process was stalled.
        tokio::select! {
            biased;
            received = socket.recv_from(&mut buffer), if !checks.is_empty() => {
                let (length, from) = received?;
                checks.retain(|check| !check.is_answered_by(from, length));
            }
            () = &mut deadline => return Ok(checks),
        }
    }
}

/// Probes in rounds, and passes the problem, if there is one, to `report` after each.
///
/// # Errors
/// Fails if the probe's namespace cannot be set up, or has been disturbed.
pub(super) async fn run(
    config: &NodeConfig,
    (pod_cidrs, mtu): (&[IpNet], u32),
    nodes: &watch::Receiver<Peers>,
    report: impl Fn(Option<String>),
) -> Result<Infallible> {
    let cluster_cidrs = &config.network.cluster.cluster_cidrs;
    let netns = ProbeNetns::create(pod_cidrs, mtu)
        .await
        .context("cannot create its namespace")?;
    let echo_socket = netns.bind(ECHO_PORT).await?;
    let dns = config.cluster_dns.filter(|_| !config.policy.external_dns);
    let rounds = async {
        let mut failed_rounds: BTreeMap<Check, u32> = BTreeMap::new();
        loop {
            let mut checks = Vec::new();
            if !config.network.is_behind_nat {
                checks = peer_checks(&config.name, mtu, &nodes.borrow());
            }
            checks.extend(dns.map(Check::Dns));
            let unanswered = run_round(config, &netns, checks).await?.into_iter();
            let count = |check: Check| {
                let before = failed_rounds.get(&check).copied().unwrap_or(0);
                (check, before.saturating_add(1))
            };
            failed_rounds = unanswered.map(count).collect();
            let failed = failed_rounds
                .iter()
                .filter(|(_, count)| **count >= FAILED_ROUNDS);
            let failed: Vec<&Check> = failed.map(|(check, _)| check).collect();
            let problem = match describe(&failed) {
                Some(problem) => Some(with_causes(problem, cluster_cidrs).await),
                None => None,
            };
            report(problem);
        }
    };
    tokio::select! {
        result = echo(echo_socket, cluster_cidrs) => Ok(result?),
        result = rounds => result,
    }
}

#[cfg(test)]
mod tests {
    use super::super::peers::Advertised;
    use super::*;

    #[test]
    fn the_next_ready_nodes_with_a_probe_are_checked() {
        let node = |n: u8| {
            let peer = Peer {
                pod_cidrs: vec![format!("10.244.{n}.0/24").parse().unwrap()],
                advertised: (n != 18).then(|| Advertised {
                    backend: "auto".into(),
                    mtu: 1_350,
                    is_behind_nat: n == 1,
                }),
                is_ready: n != 19,
                ips: Vec::new(),
            };
            (format!("n{n:02}"), peer)
        };
        let checks = peer_checks("n15", 1_450, &(0..20).map(node).collect());
        let all: Vec<&Check> = checks.iter().collect();
        let problem = describe(&all).unwrap();
        assert!(
            problem.contains("pods of n00, n02, n03, n04, n05, n06, n16, n17:"),
            "{problem}"
        );
        assert!(!problem.contains("--pod-mtu"), "{problem}");
        assert_eq!(
            describe(&all[1..2]).unwrap(),
            "packets of 1350 bytes do not reach the pods of n16, but small ones do: lower --pod-mtu"
        );
        assert_eq!(describe(&[]), None);
    }
}
