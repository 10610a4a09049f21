//! Why a pod is pending: node by node, with numbers, every filter that refuses, and the smallest change that would make it fit.

use k8s_openapi::api::core::v1::Pod;

use super::affinity::NamespaceLabels;
use super::filter::{Prepared, Refusal};
use super::preempt::with_promised;
use super::remedy::{self, Change, Remedy};
use super::snapshot::{NodeInfo, Snapshot};

/// Remedies are worked out for so many nodes, the nearest to fitting first: each costs a copy of the snapshot.
const TRIED: usize = 16;

/// What one node says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NodeSays {
    /// Its name.
    pub node: String,
    /// Everything that is in the way, with numbers; empty: the pod fits.
    pub because: Vec<String>,
}

/// The whole explanation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Explanation {
    /// Every node, the nearest to fitting first.
    pub nodes: Vec<NodeSays>,
    /// What keeps the pod from every node, whatever the nodes have.
    pub nowhere: Option<String>,
    /// The smallest change that would make the pod fit. `None`: it fits somewhere, or no node can have its volumes.
    pub smallest_change: Option<Remedy>,
}

/// Explains. Pods that have been promised a node count there, as they do when the scheduler decides.
pub fn explain(pod: &Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Explanation {
    with_promised(pod, &mut snapshot.clone(), |snapshot| {
        let prepared = Prepared::of(pod, snapshot, namespaces);
        let mut ranked = Vec::new();
        for (name, info, node) in snapshot.nodes() {
            let refusals: Vec<Refusal> = prepared.all(info, node, snapshot).collect();
            let rank = (prepared.volumes.refuses(node, &snapshot.storage).is_some(), distance(&refusals, info));
            ranked.push((rank, NodeSays { node: name.to_owned(), because: refusals.into_iter().flat_map(|r| r.numbers).collect() }));
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        let nodes: Vec<NodeSays> = ranked.into_iter().map(|(_, says)| says).collect();
        let remedies = nodes.iter().take(TRIED).filter_map(|says| remedy::on(&says.node, pod, snapshot, namespaces));
        let smallest_change = remedies.min_by_key(size).filter(|remedy| !remedy.changes.is_empty());
        Explanation { nodes, nowhere: prepared.nowhere().map(str::to_owned), smallest_change }
    })
}

/// How far a node is from fitting: by the number of obstacles, then by the thousandths of it that are lacking.
fn distance(refusals: &[Refusal], info: &NodeInfo) -> (usize, bool, i64) {
    let share = |(resource, short): &(String, i64)| short.saturating_mul(1000) / info.allocatable.get(resource).max(1);
    let lacking = refusals.iter().flat_map(|r| &r.short).map(share).fold(0, i64::saturating_add);
    (refusals.iter().map(|r| r.reasons.len()).sum(), refusals.iter().any(|r| r.hopeless), lacking)
}

/// Fewer changes are smaller; then those that disturb fewer pods.
fn size(remedy: &Remedy) -> (usize, usize) {
    (remedy.changes.len(), remedy.changes.iter().filter(|change| matches!(change, Change::Remove(..))).count())
}
