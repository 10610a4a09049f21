//! The scheduler: from a pod and a [`Snapshot`] to a node, or to the reason why there is none.
//!
//! | file | what it holds |
//! |---|---|
//! | `pending.rs` | which pods wait for it, and who goes first |
//! | `queue.rs`, `hints.rs` | the scheduling queue, and the cluster events after which an unschedulable pod is tried again |
//! | `resources.rs` | what pods ask for and what nodes have |
//! | `snapshot.rs` | what the scheduler knows, kept up to date change by change |
//! | `filter.rs` | which nodes are possible, in kube-scheduler's order and words |
//! | `affinity.rs` | pods near, far from, and spread over others |
//! | `storage.rs`, `volumes.rs`, `volume_limits.rs`, `capacity.rs` | which nodes can have a pod's volumes |
//! | `devices/` | which nodes have the devices that it claims |
//! | `settle.rs` | how its claims get their volumes and devices once it has a node |
//! | `score.rs`, `images.rs` | which possible node is the best |
//! | `preempt.rs`, `victims.rs` | on which node others go so that a more important pod can come, and who |
//! | `explain.rs` | node by node why not, and the smallest change that would do |
//! | `remedy.rs` | what would have to change for one node |
//! | `diagnosis.rs` | the whole answer of `kontiki why pending` |

pub mod affinity;
mod capacity;
pub mod devices;
pub mod diagnosis;
pub mod explain;
pub mod filter;
mod hints;
mod images;
pub(crate) mod pending;
pub mod preempt;
pub mod queue;
pub mod remedy;
pub mod resources;
pub mod score;
mod settle;
pub mod snapshot;
pub mod storage;
mod victims;
mod volume_limits;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::env::WallMs;
use serde_json::{Value, json};

pub use affinity::NamespaceLabels;
pub use explain::{Explanation, explain};
pub use hints::ClusterEvent;
pub use pending::{SCHEDULER, is_pending, priority};
pub use settle::settle;
pub use snapshot::Snapshot;

use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType};
use filter::{Filter, Prepared, Refusal};
use snapshot::NodeInfo;

/// The numbers of at most so many nodes stand in the text; [`explain`] has all.
const NODES_IN_TEXT: usize = 5;

/// Where a pod goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// To this node.
    Bind {
        /// Its name.
        node: String,
        /// Its score; 0 when it was the only one.
        score: i64,
        /// Among how many.
        feasible: usize,
    },
    /// Nowhere.
    Unschedulable(Unschedulable),
}

/// Why a pod goes nowhere.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unschedulable {
    /// What keeps the pod from every node, whatever the nodes have.
    pub nowhere: Option<String>,
    /// How many nodes there are.
    pub nodes: usize,
    /// How many nodes gave which reason.
    pub reasons: BTreeMap<String, usize>,
    /// The filters that rejected a node.
    pub filters: BTreeSet<Filter>,
    /// Node by node, with numbers; the first few.
    pub numbers: Vec<(String, String)>,
    /// Nodes whose numbers are not in `numbers`.
    pub more: usize,
}

impl Unschedulable {
    /// kube-scheduler's sentence: `0/2 nodes are available: 2 Insufficient cpu.`
    pub fn sentence(&self) -> String {
        if self.nodes == 0 {
            return "no nodes available to schedule pods".into();
        }
        if let Some(why) = &self.nowhere {
            return format!("0/{} nodes are available: {why}.", self.nodes);
        }
        let mut reasons: Vec<String> = self.reasons.iter().map(|(reason, count)| format!("{count} {reason}")).collect();
        reasons.sort();
        format!("0/{} nodes are available: {}.", self.nodes, reasons.join(", "))
    }

    /// The sentence, and the numbers of the first nodes.
    pub fn message(&self) -> String {
        let mut text = self.sentence();
        if !self.numbers.is_empty() {
            let numbers: Vec<String> = self.numbers.iter().map(|(node, why)| format!("{node}: {why}")).collect();
            text.push(' ');
            text.push_str(&numbers.join("; "));
            if self.more > 0 {
                text.push_str(&format!("; and {} more", self.more));
            }
            text.push('.');
        }
        text
    }
}

/// How many feasible nodes are enough (kube-scheduler's `numFeasibleNodesToFind`).
pub fn enough_nodes(nodes: usize) -> usize {
    if nodes < 100 {
        return nodes;
    }
    let percent = 50usize.saturating_sub(nodes / 125).max(5);
    (nodes * percent / 100).max(100)
}

/// Decides where a pod goes. The search starts where the last one ended, so that all nodes get their turn in a large cluster.
pub fn schedule(pod: &Pod, snapshot: &mut Snapshot, namespaces: &NamespaceLabels) -> Decision {
    let start = snapshot.next_start;
    let barred = barred(pod, snapshot, namespaces);
    let (decision, looked_at) = preempt::with_promised(pod, snapshot, |snapshot| decide(pod, snapshot, namespaces, start, &barred));
    let count = snapshot.node_count();
    snapshot.next_start = (start + looked_at) % count.max(1);
    decision
}

/// Who has been promised a place is not there yet, and nobody is bound for its sake: the nodes that refuse the pod without it.
fn barred(pod: &Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> BTreeMap<String, Refusal> {
    if snapshot.promised().next().is_none() {
        return BTreeMap::new();
    }
    let prepared = Prepared::of(pod, snapshot, namespaces);
    if !prepared.leans_on_others() {
        return BTreeMap::new();
    }
    snapshot.nodes().filter_map(|(name, info, node)| Some((name.to_owned(), prepared.refusal(info, node, snapshot)?))).collect()
}

fn decide(
    pod: &Pod,
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
    start: usize,
    barred: &BTreeMap<String, Refusal>,
) -> (Decision, usize) {
    let prepared = Prepared::of(pod, snapshot, namespaces);
    if let Some(why) = prepared.nowhere() {
        let filters = [prepared.nowhere_filter()].into();
        let why = Unschedulable { nowhere: Some(why.to_owned()), filters, nodes: snapshot.node_count(), ..Unschedulable::default() };
        return (Decision::Unschedulable(why), 0);
    }
    let fits = |(name, info, node): &(&str, &NodeInfo, &Node)| !barred.contains_key(*name) && prepared.fits(info, node, snapshot);
    // Others have left that node for it, or its volumes were made there.
    let promised = preempt::nominated(pod).and_then(|name| Some((name, snapshot.node(name)?, snapshot.node(name)?.node.as_deref()?)));
    if let Some((node, ..)) = promised.filter(fits) {
        return (Decision::Bind { node: node.to_owned(), score: 0, feasible: 1 }, 0);
    }
    let (count, mut looked_at) = (snapshot.node_count(), 0);
    let in_turn = snapshot.nodes().skip(start).chain(snapshot.nodes().take(start)).map(|(name, info, node)| (name, info, &**node));
    let feasible: Vec<_> = in_turn.inspect(|_| looked_at += 1).filter(fits).take(enough_nodes(count)).collect();
    let decision = match feasible.as_slice() {
        [] => Decision::Unschedulable(refusals(prepared, snapshot, barred)),
        [(only, _, _)] => Decision::Bind { node: (*only).to_owned(), score: 0, feasible: 1 },
        several => {
            let scores = score::scores(pod, several, snapshot, namespaces);
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            match score::best(uid, several, &scores) {
                Some((node, score)) => Decision::Bind { node: node.to_owned(), score, feasible: several.len() },
                None => Decision::Unschedulable(refusals(prepared, snapshot, barred)),
            }
        }
    };
    (decision, looked_at)
}

/// What all nodes say. The numbers are those of the first by name: the same refusal reads the same every time.
fn refusals(mut prepared: Prepared<'_>, snapshot: &Snapshot, barred: &BTreeMap<String, Refusal>) -> Unschedulable {
    let mut why = Unschedulable { nodes: snapshot.node_count(), ..Unschedulable::default() };
    for (name, info, node) in snapshot.nodes() {
        let Some(refusal) = barred.get(name).cloned().or_else(|| prepared.refusal(info, node, snapshot)) else { continue };
        why.filters.insert(refusal.filter);
        for reason in refusal.reasons {
            *why.reasons.entry(reason).or_default() += 1;
        }
        if prepared.terse {
            why.more += 1;
        } else {
            why.numbers.push((name.to_owned(), refusal.numbers.join(", ")));
            prepared.terse = why.numbers.len() >= NODES_IN_TEXT;
        }
    }
    why
}

/// The write of the `PodScheduled` condition of an unschedulable pod; `None` if the condition already gives the same reasons.
///
/// The per-node numbers in the message are not compared: they change with every pod that starts or ends.
pub fn unscheduled_condition(pod: &Pod, why: &Unschedulable, now: WallMs) -> Option<Action> {
    let sentence = why.sentence();
    let current = meta::pod_condition(pod, "PodScheduled");
    let same = |c: &k8s_openapi::api::core::v1::PodCondition| {
        let numbers = c.message.as_deref().and_then(|message| message.strip_prefix(&sentence));
        c.status == "False"
            && c.reason.as_deref() == Some("Unschedulable")
            && c.observed_generation == pod.metadata.generation
            && numbers.is_some_and(|numbers| numbers.is_empty() || numbers.starts_with(' '))
    };
    if current.is_some_and(same) {
        return None;
    }
    let since = current.filter(|c| c.status == "False").and_then(|c| c.last_transition_time.as_ref()).map(|t| t.0.to_string());
    let mut conditions: Vec<Value> = pod.status.iter().flat_map(|s| s.conditions.iter().flatten()).map(meta::to_json).collect();
    conditions.retain(|c| c["type"] != "PodScheduled");
    conditions.push(json!({
        "type": "PodScheduled",
        "status": "False",
        "reason": "Unschedulable",
        "message": why.message(),
        "observedGeneration": pod.metadata.generation,
        "lastTransitionTime": since.unwrap_or_else(|| meta::rfc3339(now)),
    }));
    Some(Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": meta::pin(&pod.metadata), "status": { "conditions": conditions } }),
        subresource: "status",
        guards: Vec::new(),
    })
}
