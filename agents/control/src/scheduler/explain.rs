//! Explains why a pod is pending: every failing filter for each node, and the smallest change that
//! would make the pod fit.

use k8s_openapi::api::core::v1::Pod;

use super::affinity_class::NamespaceLabels;
use super::filter::{FilterFailure, PreparedPod};
use super::preempt::with_nominated_pods;
use super::remedy::{self, Change, Remedy};
use super::snapshot::{NodeInfo, Snapshot};

/// Remedies are computed for this many of the nodes that come closest to fitting. Each one costs a
/// copy of the snapshot.
const MAX_REMEDY_NODES: usize = 16;

/// The filter results for one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeVerdict {
    pub node: String,
    /// The detailed reason of every failing filter. Empty if the pod fits.
    pub reasons: Vec<String>,
}

/// Why a pod does not fit, node by node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// All nodes, starting with those that come closest to fitting.
    pub nodes: Vec<NodeVerdict>,
    /// A reason that rules out every node, regardless of the nodes' state.
    pub prefilter_error: Option<String>,
    /// The smallest change that would make the pod fit. `None` if it already fits a node, or if no
    /// node can provide its volumes.
    pub smallest_change: Option<Remedy>,
}

/// Runs every filter on every node. Nominated pods count on their nodes, as they do during
/// scheduling.
pub fn explain(pod: &Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Explanation {
    with_nominated_pods(pod, &mut snapshot.clone(), |snapshot| {
        let prepared = PreparedPod::new(pod, snapshot, namespaces);
        // This comes first, because `failures` also runs selectors where the scheduler does not.
        let selector_error = snapshot
            .nodes()
            .filter(|(_, info, _)| !prepared.fits(info, snapshot))
            .find_map(|_| prepared.selector_error());
        let mut ranked = Vec::new();
        for (name, info, node) in snapshot.nodes() {
            let failures: Vec<FilterFailure> = prepared.failures(info, node, snapshot).collect();
            let rank = (
                prepared.volumes.failure(node, &snapshot.storage).is_some(),
                distance_from_fit(&failures, info),
            );
            ranked.push((
                rank,
                NodeVerdict {
                    node: name.to_owned(),
                    reasons: failures.into_iter().flat_map(|r| r.details).collect(),
                },
            ));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let nodes: Vec<NodeVerdict> = ranked.into_iter().map(|(_, verdict)| verdict).collect();
        let remedies = nodes
            .iter()
            .take(MAX_REMEDY_NODES)
            .filter_map(|verdict| remedy::find_for_node(&verdict.node, pod, snapshot, namespaces));
        let smallest_change = remedies
            .min_by_key(remedy_size)
            .filter(|remedy| !remedy.changes.is_empty());
        Explanation {
            nodes,
            prefilter_error: prepared
                .prefilter_error()
                .or(selector_error)
                .map(str::to_owned),
            smallest_change,
        }
    })
}

/// Returns a sort key for how far a node is from fitting: the number of failures, whether the pod
/// is too large even for the empty node, and the shortfall in thousandths of allocatable.
fn distance_from_fit(failures: &[FilterFailure], info: &NodeInfo) -> (usize, bool, i64) {
    let shortfall_permille = |(resource, shortfall): &(String, i64)| {
        shortfall.saturating_mul(1000) / info.allocatable.get(resource).max(1)
    };
    let total_shortfall = failures
        .iter()
        .flat_map(|r| &r.shortfalls)
        .map(shortfall_permille)
        .fold(0, i64::saturating_add);
    (
        failures.iter().map(|r| r.reasons.len()).sum(),
        failures.iter().any(|r| r.is_unresolvable),
        total_shortfall,
    )
}

/// Returns a sort key that prefers fewer changes, then fewer removed pods.
fn remedy_size(remedy: &Remedy) -> (usize, usize) {
    (
        remedy.changes.len(),
        remedy
            .changes
            .iter()
            .filter(|change| matches!(change, Change::RemovePod(..)))
            .count(),
    )
}
