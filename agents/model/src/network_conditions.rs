//! The Node conditions in which an agent reports faults of its network, and what the servers read
//! from them. The wording that is parsed here is part of the protocol between releases.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;

/// Node condition that is true while the nftables rules for Services or NetworkPolicies cannot be
/// applied.
pub const PACKET_RULES_REFUSED: &str = "PacketRulesRefused";

/// Node condition that is true while the pod network cannot be set up, or fails its probes.
pub const POD_NETWORK_PROBLEM: &str = "PodNetworkProblem";

/// Each node probes this many of the nodes that follow it by name, so that the work of a node does
/// not grow with the cluster.
pub const MAX_PROBED_PEERS: usize = 8;

const UNREACHABLE_PREFIX: &str = "pods cannot reach the pods of ";
const SEPARATOR: &str = ", ";

fn message_if_true<'a>(node: &'a Node, type_: &str) -> Option<&'a str> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    let found = conditions.find(|c| c.type_ == type_ && c.status == "True")?;
    found.message.as_deref()
}

/// Returns the part of a [`POD_NETWORK_PROBLEM`] message that names the peers whose probes fail.
pub fn describe_unreachable(peers: &BTreeSet<&str>, remedy: &str) -> String {
    let peers = Vec::from_iter(peers.iter().copied()).join(SEPARATOR);
    format!("{UNREACHABLE_PREFIX}{peers}: {remedy}")
}

/// Returns the peers that the node has named through [`describe_unreachable`].
pub fn unreachable_peers(node: &Node) -> BTreeSet<&str> {
    let list = message_if_true(node, POD_NETWORK_PROBLEM)
        .and_then(|message| message.split_once(UNREACHABLE_PREFIX)?.1.split_once(':'));
    let names = list.iter().flat_map(|(list, _)| list.split(SEPARATOR));
    names.take(MAX_PROBED_PEERS).collect()
}

/// Returns whether the node cannot apply its rules for Services, so that they are missing or stale.
pub fn has_refused_service_rules(node: &Node) -> bool {
    message_if_true(node, PACKET_RULES_REFUSED)
        .is_some_and(|message| message.contains(" Services:"))
}
