//! The scheduler (the job of kube-scheduler): chooses a node for a pod from a [`Snapshot`], or
//! reports why no node fits.
//!
//! - [`queue`], `unschedulable`, `hints`: the scheduling queue, and the cluster events after which
//!   an unschedulable pod is retried.
//! - [`snapshot`]: the scheduler cache, updated incrementally.
//! - [`filter`]: the filter plugins, with kube-scheduler's order and messages.
//! - `affinity`, `spread`: inter-pod affinity and topology spread. They count the classes of
//!   `affinity_class` in `domain_sums`, and never visit individual pods.
//! - [`storage`], [`volumes`], `volume_limits`, `capacity`: the volume filters.
//! - [`devices`]: dynamic resource allocation (DRA).
//! - `prebind`: binds PVCs and allocates devices once a node is chosen.
//! - `refusals`: the nodes on which provisioning has failed.
//! - [`score`], `image_locality`: the score plugins.
//! - [`preempt`], `victims`: preemption.
//! - [`explain`](mod@explain): why each node is rejected, and the smallest change that would make
//!   the pod fit.
//! - [`remedy`]: the changes that would make a pod fit one node.
//! - [`diagnosis`]: the complete answer of `kontiki why pending`.

mod affinity;
mod affinity_class;
#[cfg(test)]
mod cache_tests;
mod capacity;
pub mod devices;
pub mod diagnosis;
mod domain_sums;
pub mod explain;
pub mod filter;
mod hints;
mod image_locality;
mod prebind;
pub mod preempt;
pub mod queue;
mod refusals;
pub mod remedy;
pub mod score;
pub mod snapshot;
mod spread;
pub mod storage;
mod unschedulable;
mod victims;
mod volume_limits;
pub mod volumes;

use std::collections::{BTreeMap, BTreeSet};

pub use affinity_class::NamespaceLabels;
pub use explain::{Explanation, explain};
use filter::{Filter, PreparedPod};
pub use hints::ClusterEvent;
use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;
pub use prebind::{PrebindError, is_binding_volumes, plan_prebind, wait_for_claims};
use serde_json::{Value, json};
use snapshot::NodeInfo;
pub use snapshot::Snapshot;

use crate::kind::Kind;
use crate::meta;
pub use crate::pending::{SCHEDULER_NAME, is_pending, priority};
use crate::plan::{Action, PatchType};
pub use crate::resources;

/// The maximum number of nodes whose details appear in the message. [`explain()`] reports all
/// nodes.
const MAX_NODES_IN_MESSAGE: usize = 5;

/// The result of a scheduling attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Bind the pod to a node.
    Bind {
        node: String,
        /// The node's score, or 0 if it was the only candidate.
        score: i64,
        /// The number of feasible nodes that were found.
        feasible: usize,
    },
    /// No node fits.
    Unschedulable(Unschedulable),
}

/// Why no node fits a pod (kube-scheduler's `FitError`).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Unschedulable {
    /// A reason that rules out every node, regardless of the nodes' state.
    pub prefilter_error: Option<String>,
    /// Whether that reason is a device selector that fails. Preemption would not help then.
    pub is_selector_error: bool,
    /// The number of nodes in the cluster.
    pub nodes: usize,
    /// The number of nodes rejected for each reason.
    pub reasons: BTreeMap<String, usize>,
    /// The filters that rejected a node.
    pub filters: BTreeSet<Filter>,
    /// `(node, detailed reason)` for the first few nodes.
    pub node_details: Vec<(String, String)>,
    /// The number of rejected nodes that are not in `node_details`.
    pub omitted_nodes: usize,
}

impl Unschedulable {
    /// Returns kube-scheduler's message, such as `0/2 nodes are available: 2 Insufficient cpu.`
    pub fn summary(&self) -> String {
        if self.nodes == 0 {
            return "no nodes available to schedule pods".into();
        }
        if let Some(error) = &self.prefilter_error {
            return format!("0/{} nodes are available: {error}.", self.nodes);
        }
        let mut reasons: Vec<String> = self
            .reasons
            .iter()
            .map(|(reason, count)| format!("{count} {reason}"))
            .collect();
        reasons.sort();
        format!(
            "0/{} nodes are available: {}.",
            self.nodes,
            reasons.join(", ")
        )
    }

    /// Returns the summary followed by the details of the first nodes.
    pub fn message(&self) -> String {
        let mut text = self.summary();
        if !self.node_details.is_empty() {
            let details: Vec<String> = self
                .node_details
                .iter()
                .map(|(node, detail)| format!("{node}: {detail}"))
                .collect();
            text.push(' ');
            text.push_str(&details.join("; "));
            if self.omitted_nodes > 0 {
                text.push_str(&format!("; and {} more", self.omitted_nodes));
            }
            text.push('.');
        }
        text
    }
}

/// Returns how many feasible nodes to find before the search stops (kube-scheduler's
/// `numFeasibleNodesToFind`).
pub fn num_feasible_nodes_to_find(nodes: usize) -> usize {
    if nodes < 100 {
        return nodes;
    }
    let percent = 50usize.saturating_sub(nodes / 125).max(5);
    (nodes * percent / 100).max(100)
}

/// Chooses a node for a pod. The search starts where the previous one ended, so that every node of
/// a large cluster is considered in turn.
pub fn schedule(pod: &Pod, snapshot: &mut Snapshot, namespaces: &NamespaceLabels) -> Decision {
    if let Some(node) = prebind::confirm_reservation(pod, snapshot, namespaces) {
        return Decision::Bind {
            node,
            score: 0,
            feasible: 1,
        };
    }
    let mut cache = std::mem::take(&mut snapshot.node_matches);
    let matcher = cache.matcher(pod, snapshot.node_id_bound());
    // A nominated pod is not on its node yet, so it must not satisfy another pod's affinity or
    // topology spread. A node must pass the filters both with and without nominated pods.
    let has_nominated_pods = snapshot.nominated_pods().next().is_some();
    let without_nominated = has_nominated_pods
        .then(|| PreparedPod::with_matcher(matcher, snapshot, namespaces))
        .filter(PreparedPod::depends_on_other_pods);
    let (decision, evaluated) = preempt::with_nominated_pods(pod, snapshot, |snapshot| {
        let prepared = PreparedPod::with_matcher(matcher, snapshot, namespaces);
        find_node(&prepared, without_nominated.as_ref(), snapshot, namespaces)
    });
    snapshot.node_matches = cache;
    snapshot.next_start = (snapshot.next_start + evaluated) % snapshot.node_count().max(1);
    decision
}

/// Returns the decision, and the number of nodes by which the start of the next search advances.
fn find_node(
    prepared: &PreparedPod<'_>,
    without_nominated: Option<&PreparedPod<'_>>,
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
) -> (Decision, usize) {
    let pod = prepared.pod;
    if let Some(error) = prepared.prefilter_error() {
        return (reject_all_nodes(error, prepared, snapshot), 0);
    }
    let fits = |info: &&NodeInfo| {
        prepared.fits(info, snapshot) && without_nominated.is_none_or(|p| p.fits(info, snapshot))
    };
    let refusals = snapshot.storage.refusals.of_pod(pod);
    // Try the nominated node first: pods were preempted there for this pod, or its volumes were
    // provisioned there.
    let nominated = preempt::nominated_node(pod)
        .filter(|name| !refusals.contains_key(name))
        .and_then(|name| snapshot.node(name));
    let mut evaluated = 0;
    let mut feasible: Vec<&NodeInfo> = if let Some(info) = nominated.filter(fits) {
        vec![info]
    } else if let Some(names) = snapshot::node_match::named_nodes(pod) {
        let named = names.into_iter().filter_map(|name| snapshot.node(name));
        named.filter(fits).collect()
    } else {
        snapshot
            .nodes_from(snapshot.next_start)
            .inspect(|_| evaluated += 1)
            .filter(fits)
            .take(num_feasible_nodes_to_find(snapshot.node_count()))
            .collect()
    };
    if let Some(error) = prepared.selector_error() {
        return (reject_all_nodes(error, prepared, snapshot), evaluated);
    }
    if !refusals.is_empty() {
        // Keep the nodes that were never refused, or else the one that was refused longest ago.
        let last_refusal = |info: &&NodeInfo| refusals.get(&*info.name).copied();
        let oldest = feasible.iter().map(last_refusal).min().flatten();
        feasible.retain(|info| last_refusal(info) == oldest);
    }
    let selected = match feasible.as_slice() {
        [] => None,
        [only] => Some((&*only.name, 0)),
        several => {
            let scores = score::score_nodes(prepared, several, snapshot, namespaces);
            let uid = pod.metadata.uid.as_deref().unwrap_or_default();
            score::select_node(uid, several, &scores)
        }
    };
    let decision = match selected {
        Some((node, score)) => Decision::Bind {
            node: node.to_owned(),
            score,
            feasible: feasible.len(),
        },
        None => Decision::Unschedulable(collect_failures(prepared, without_nominated, snapshot)),
    };
    (decision, evaluated)
}

fn reject_all_nodes(error: &str, prepared: &PreparedPod<'_>, snapshot: &Snapshot) -> Decision {
    Decision::Unschedulable(Unschedulable {
        prefilter_error: Some(error.to_owned()),
        is_selector_error: prepared.selector_error().is_some(),
        filters: [prepared.prefilter_error_source()].into(),
        nodes: snapshot.node_count(),
        ..Unschedulable::default()
    })
}

/// Collects the failure of every node. Details are taken from the first nodes by name, so that the
/// same failure always produces the same message. For the other nodes, messages are formatted once
/// per cause.
fn collect_failures(
    prepared: &PreparedPod<'_>,
    without_nominated: Option<&PreparedPod<'_>>,
    snapshot: &Snapshot,
) -> Unschedulable {
    let mut unschedulable = Unschedulable {
        nodes: snapshot.node_count(),
        ..Unschedulable::default()
    };
    let mut by_cause = BTreeMap::new();
    for (name, info, node) in snapshot.nodes() {
        let mut states = [prepared].into_iter().chain(without_nominated);
        let Some((state, (check, cause))) =
            states.find_map(|state| Some((state, state.first_cause(info, node, snapshot)?)))
        else {
            continue;
        };
        let describe = || state.failure(check, info, node, snapshot);
        let (count, _) = by_cause
            .entry((check, cause))
            .or_insert_with(|| (0, describe()));
        *count += 1;
        if unschedulable.node_details.len() >= MAX_NODES_IN_MESSAGE {
            unschedulable.omitted_nodes += 1;
        } else if let Some(failure) = describe() {
            let details = failure.details.join(", ");
            unschedulable.node_details.push((name.to_owned(), details));
        }
    }
    for (count, failure) in by_cause.into_values() {
        let Some(failure) = failure else { continue };
        unschedulable.filters.insert(failure.filter);
        for reason in failure.reasons {
            *unschedulable.reasons.entry(reason).or_default() += count;
        }
    }
    unschedulable
}

/// Returns the patch that sets the `PodScheduled` condition of an unschedulable pod, or `None` if
/// the condition already gives the same reasons.
///
/// The per-node details in the message are not compared, because they change whenever a pod starts
/// or terminates.
pub fn unscheduled_condition(
    pod: &Pod,
    unschedulable: &Unschedulable,
    now: WallMs,
) -> Option<Action> {
    let summary = unschedulable.summary();
    let current = meta::pod_condition(pod, "PodScheduled");
    let is_current = |c: &k8s_openapi::api::core::v1::PodCondition| {
        let details = c
            .message
            .as_deref()
            .and_then(|message| message.strip_prefix(&summary));
        c.status == "False"
            && c.reason.as_deref() == Some("Unschedulable")
            && c.observed_generation == pod.metadata.generation
            && details.is_some_and(|details| details.is_empty() || details.starts_with(' '))
    };
    if current.is_some_and(is_current) {
        return None;
    }
    let message = unschedulable.message();
    Some(not_scheduled_patch(pod, "Unschedulable", &message, now))
}

/// Returns the patch that reports an error of the scheduler in the `PodScheduled` condition, or
/// `None` if the condition already does.
pub fn error_condition(pod: &Pod, message: &str, now: WallMs) -> Option<Action> {
    let current = meta::pod_condition(pod, "PodScheduled").and_then(|c| c.message.as_deref());
    (current != Some(message)).then(|| not_scheduled_patch(pod, "SchedulerError", message, now))
}

fn not_scheduled_patch(pod: &Pod, reason: &str, message: &str, now: WallMs) -> Action {
    let since = meta::pod_condition(pod, "PodScheduled")
        .filter(|c| c.status == "False")
        .and_then(|c| c.last_transition_time.as_ref())
        .map(|t| t.0.to_string());
    let mut conditions: Vec<Value> = pod
        .status
        .iter()
        .flat_map(|s| s.conditions.iter().flatten())
        .map(meta::to_json)
        .collect();
    conditions.retain(|c| c["type"] != "PodScheduled");
    conditions.push(json!({
        "type": "PodScheduled",
        "status": "False",
        "reason": reason,
        "message": message,
        "observedGeneration": pod.metadata.generation,
        "lastTransitionTime": since.unwrap_or_else(|| meta::rfc3339(now)),
    }));
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Merge,
        patch: json!({
            "metadata": meta::optimistic_lock(&pod.metadata),
            "status": { "conditions": conditions },
        }),
        subresource: "status",
        preconditions: Vec::new(),
    }
}
