//! Which nodes cannot reach each other's pods, according to their probes.
//!
//! One node's failed probe may only mean that the other's agent is not running, so every conclusion
//! needs the reports of two nodes.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::Node;

use crate::cluster_state::ClusterState;
use crate::meta;
use crate::network_conditions::{MAX_PROBED_PEERS, unreachable_peers};
use crate::suspicion::is_suspected;

pub(super) struct Reachability<'a> {
    /// The peers that each node reports as unreachable, if there are any.
    reports: BTreeMap<&'a str, BTreeSet<&'a str>>,
    isolated: BTreeSet<&'a str>,
    /// Whether every node probes every other, so that a peer that it does not report is reachable.
    probes_all: bool,
}

fn is_probed(node: &Node) -> bool {
    meta::is_node_ready(node)
        && !is_suspected(node)
        && !meta::is_behind_nat(node)
        && !meta::runs_kubelet(node)
}

impl<'a> Reachability<'a> {
    pub(super) fn new(state: &'a ClusterState) -> Self {
        let probed = || state.nodes.all().filter(|node| is_probed(node));
        let reports: BTreeMap<_, _> = probed()
            .map(|node| (meta::name(&node.metadata), unreachable_peers(node)))
            .filter(|(_, peers)| !peers.is_empty())
            .collect();
        let others = probed().count().saturating_sub(1);
        let peer_count = others.min(MAX_PROBED_PEERS);
        let reported = BTreeSet::from_iter(reports.values().flatten());
        let isolated = reports
            .iter()
            .filter(|(name, peers)| {
                peers.len() > (peer_count / 2).max(1) && reported.contains(name)
            })
            .map(|(name, _)| *name)
            .collect();
        Self {
            reports,
            isolated,
            probes_all: others == peer_count,
        }
    }

    pub(super) fn has_failures(&self) -> bool {
        !self.reports.is_empty()
    }

    /// Returns whether the node fails to reach several peers, and most of those that it probes.
    pub(super) fn is_isolated(&self, node: &str) -> bool {
        self.isolated.contains(node)
    }

    pub(super) fn is_cut(&self, a: &str, b: &str) -> bool {
        let reports = |from, to| {
            self.reports
                .get(from)
                .is_some_and(|peers| peers.contains(to))
        };
        // If half of the nodes are broken, the others count as isolated too.
        let is_isolated_from =
            |node, peer| self.is_isolated(node) && (!self.probes_all || reports(node, peer));
        let is_mutual = reports(a, b) && reports(b, a);
        a != b && (is_mutual || is_isolated_from(a, b) || is_isolated_from(b, a))
    }
}
