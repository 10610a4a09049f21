//! Preemption: deletes lower-priority pods so that an unschedulable pod fits (kube-scheduler's
//! DefaultPreemption plugin).
//!
//! The preemptor is nominated for the node. Until it is bound, it counts on that node for all pods
//! of equal or lower priority, so that they do not take the freed capacity.

use std::cmp::Reverse;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::env::WallMs;
use serde_json::{Value, json};

use super::Unschedulable;
use super::affinity_class::NamespaceLabels;
use super::filter::PreparedPod;
use super::snapshot::{AssignedPod, Snapshot};
use super::victims::{self, Victim};
use crate::controllers::pods::{conditions_with, status_patch};
use crate::kind::Kind;
use crate::meta;
use crate::pending::{SCHEDULER_NAME, priority};
use crate::plan::{Action, EventType, PatchType, Plan, Regarding};
use crate::store::Store;

/// The search stops at this many candidate nodes, or at a tenth of all nodes if that is more. It
/// continues while every candidate violates a PDB.
const MIN_CANDIDATE_NODES: usize = 100;
/// How many nodes one step evaluates before other tasks may use the snapshot: for a pod that
/// competes only for resources, and for any other pod.
const RESOURCE_ONLY_BATCH_SIZE: usize = 512;
const SIMULATION_BATCH_SIZE: usize = 16;
/// The reason in a victim's `DisruptionTarget` condition.
const PREEMPTION_REASON: &str = "PreemptionByScheduler";

/// A node and the pods that would be preempted on it.
#[derive(Clone, Debug)]
pub struct Candidate {
    pub node: String,
    /// The pods to preempt, most important first.
    pub victims: Vec<Arc<Pod>>,
    /// The number of victims whose deletion violates a PDB.
    pub pdb_violations: usize,
}

/// The cost of a candidate, where lower is better: PDB violations, highest victim priority, sum of
/// victim priorities, number of victims, and then the victims that started most recently.
type Cost = (usize, i32, i64, usize, Reverse<i64>);

/// Returns the cost of preempting `victims`, or `None` if there are none.
fn preemption_cost(victims: &[Victim]) -> Option<Cost> {
    let highest = victims.iter().min_by_key(|victim| victim.rank())?;
    let priority_sum = victims
        .iter()
        .map(|victim| i64::from(victim.summary.priority) + (1 << 31))
        .sum();
    Some((
        victims.iter().filter(|victim| victim.violates_pdb).count(),
        highest.summary.priority,
        priority_sum,
        victims.len(),
        Reverse(highest.summary.start_time_ms),
    ))
}

pub(super) fn nominated_node(pod: &Pod) -> Option<&str> {
    pod.status
        .as_ref()
        .and_then(|s| s.nominated_node_name.as_deref())
        .filter(|node| !node.is_empty())
}

/// Runs `f` on the snapshot with every nominated pod of equal or higher priority than `pod` assumed
/// on its node.
pub(super) fn with_nominated_pods<T>(
    pod: &Pod,
    snapshot: &mut Snapshot,
    f: impl FnOnce(&mut Snapshot) -> T,
) -> T {
    let is_counted = |other: &Pod, node: &str| {
        other.metadata.uid != pod.metadata.uid
            && priority(other) >= priority(pod)
            && snapshot.node(node).is_some_and(|n| n.node.is_some())
    };
    let nominated_pods: Vec<(Arc<Pod>, String)> = snapshot
        .nominated_pods()
        .filter(|(other, node)| is_counted(other, node))
        .cloned()
        .collect();
    nominated_pods
        .iter()
        .for_each(|(other, node)| snapshot.assume(other.clone(), node));
    // The scheduler survives a panic, and would never bind a pod that was left assumed.
    let result = catch_unwind(AssertUnwindSafe(|| f(snapshot)));
    for (other, _) in nominated_pods {
        snapshot.remove_pod(&meta::key(&other.metadata));
        snapshot.upsert_pod(other);
    }
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Returns whether the pod may preempt now. It may not while lower-priority victims are still
/// terminating on its nominated node, unless that node would reject it even without them.
fn is_eligible_to_preempt(pod: &Pod, snapshot: &Snapshot) -> bool {
    let is_preempted = |victim: &Pod| {
        meta::pod_condition(victim, "DisruptionTarget")
            .is_some_and(|c| c.status == "True" && c.reason.as_deref() == Some(PREEMPTION_REASON))
    };
    let is_terminating_victim = |assigned: &AssignedPod| {
        let summary = &assigned.pod.summary;
        summary.deleting && summary.priority < priority(pod) && is_preempted(&assigned.pod)
    };
    let info = nominated_node(pod).and_then(|node| snapshot.node(node));
    info.filter(|info| snapshot.pods_on(info).any(is_terminating_victim))
        .is_none_or(|info| {
            // Namespaces matter only to pod affinity, which this check does not read.
            PreparedPod::new(pod, snapshot, &NamespaceLabels::new())
                .is_rejected_by_node_itself(info, snapshot)
        })
}

/// The search for the node with the lowest preemption cost. It runs in steps of a few nodes, so
/// that other tasks can use the snapshot in between.
#[derive(Debug)]
pub struct CandidateSearch {
    nodes: std::vec::IntoIter<Arc<str>>,
    /// The search stops at this many candidates.
    candidate_limit: usize,
    candidates: Vec<(Cost, Arc<str>)>,
    has_candidate_within_pdbs: bool,
}

impl CandidateSearch {
    /// Starts a search, or returns `None` if the pod must wait for its earlier victims, or has a
    /// device selector that fails.
    pub fn new(pod: &Pod, diagnosis: &Unschedulable, snapshot: &Snapshot) -> Option<Self> {
        if diagnosis.is_selector_error || !is_eligible_to_preempt(pod, snapshot) {
            return None;
        }
        let policy = pod
            .spec
            .as_ref()
            .and_then(|s| s.preemption_policy.as_deref());
        // A spare exists on a suspicion, and a preemption cannot be taken back.
        let may_find_victims = policy != Some("Never")
            && crate::suspicion::spare_for(pod).is_none()
            && snapshot
                .lowest_priority()
                .is_some_and(|lowest| lowest < priority(pod));
        let count = snapshot.node_count();
        let nodes: Vec<Arc<str>> = snapshot
            .nodes_from(snapshot.next_start % count.max(1))
            .take(if may_find_victims { count } else { 0 })
            .map(|info| info.name.clone())
            .collect();
        Some(Self {
            nodes: nodes.into_iter(),
            candidate_limit: MIN_CANDIDATE_NODES.max(count / 10),
            candidates: Vec::new(),
            has_candidate_within_pdbs: false,
        })
    }

    /// Evaluates the next batch of nodes, and returns whether the search should continue. Leaves
    /// the snapshot unchanged.
    pub fn step(
        &mut self,
        pod: &Pod,
        snapshot: &mut Snapshot,
        namespaces: &NamespaceLabels,
        pdbs: &Store<PodDisruptionBudget>,
    ) -> bool {
        if self.nodes.len() == 0 {
            return false;
        }
        with_nominated_pods(pod, snapshot, |snapshot| {
            let prepared = PreparedPod::new(pod, snapshot, namespaces);
            for node in self
                .nodes
                .by_ref()
                .take(if prepared.competes_only_for_resources() {
                    RESOURCE_ONLY_BATCH_SIZE
                } else {
                    SIMULATION_BATCH_SIZE
                })
            {
                self.candidates.extend(
                    preemption_cost(&victims::select_on_node(
                        &node, &prepared, snapshot, namespaces, pdbs,
                    ))
                    .map(|cost| (cost, node)),
                );
                self.has_candidate_within_pdbs |=
                    matches!(self.candidates.last(), Some(((0, ..), _)));
                if self.has_candidate_within_pdbs && self.candidates.len() >= self.candidate_limit {
                    return false;
                }
            }
            self.nodes.len() > 0
        })
    }

    /// Returns the best candidate. Its victims are recomputed, because the snapshot may have
    /// changed since the node was evaluated.
    pub fn best_candidate(
        mut self,
        pod: &Pod,
        snapshot: &mut Snapshot,
        namespaces: &NamespaceLabels,
        pdbs: &Store<PodDisruptionBudget>,
    ) -> Option<Candidate> {
        self.candidates.sort();
        if self.candidates.is_empty() {
            return None;
        }
        with_nominated_pods(pod, snapshot, |snapshot| {
            let prepared = PreparedPod::new(pod, snapshot, namespaces);
            // Such a node may be back in a moment, and a preemption cannot be taken back.
            let is_awaited = |info| prepared.fits_but_for_suspicion(info, snapshot);
            if snapshot.nodes_from(0).any(is_awaited) {
                return None;
            }
            self.candidates.into_iter().find_map(|(_, node)| {
                let mut victims =
                    victims::select_on_node(&node, &prepared, snapshot, namespaces, pdbs);
                let (pdb_violations, ..) = preemption_cost(&victims)?;
                victims.sort_by_key(Victim::rank);
                let victims = victims
                    .iter()
                    .filter_map(|victim| {
                        Some(snapshot.assigned_pod(&victim.key)?.pod.unpack().clone())
                    })
                    .collect();
                Some(Candidate {
                    node: node.to_string(),
                    victims,
                    pdb_violations,
                })
            })
        })
    }
}

/// Plans the preemption of the candidate's victims for `pod`. Without a candidate, clears the pod's
/// nomination.
pub fn preempt(
    pod: &Arc<Pod>,
    candidate: Option<&Candidate>,
    snapshot: &mut Snapshot,
    now: WallMs,
) -> Plan {
    let mut plan = Plan::empty();
    let Some(candidate) = candidate else {
        if nominated_node(pod).is_some() {
            plan.push(nominate(pod, None, snapshot));
        }
        return plan;
    };
    // Lower-priority pods that were nominated for this node must find another one.
    let displaced = |(other, node): &&(Arc<Pod>, String)| {
        *node == candidate.node && priority(other) < priority(pod)
    };
    let displaced: Vec<Arc<Pod>> = snapshot
        .nominated_pods()
        .filter(displaced)
        .map(|(other, _)| other.clone())
        .collect();
    displaced
        .iter()
        .for_each(|other| plan.push(nominate(other, None, snapshot)));
    // Nominate before deleting any victim, so that the freed capacity is never visible without the
    // nomination.
    plan.push(nominate(pod, Some(&candidate.node), snapshot));
    for victim in candidate
        .victims
        .iter()
        .filter(|victim| !meta::is_deleting(&victim.metadata))
    {
        // A pod that still waits for its volumes or devices only loses the node.
        if snapshot.unreserve(&meta::key(&victim.metadata)).is_some() {
            plan.push(nominate(victim, None, snapshot));
            continue;
        }
        let message = format!("{SCHEDULER_NAME}: preempting to accommodate a higher priority pod");
        let conditions =
            conditions_with(victim, "DisruptionTarget", PREEMPTION_REASON, &message, now);
        plan.push(status_patch(victim, json!({ "conditions": conditions })));
        let key = meta::key(&victim.metadata);
        let uid = meta::uid(&victim.metadata);
        let regarding = Regarding {
            kind: Kind::Pod,
            key: key.clone(),
            uid: uid.clone(),
        };
        plan.push(Action::Delete {
            kind: Kind::Pod,
            key,
            uid,
            expected_revision: None,
            grace_period_seconds: None,
            propagation: None,
            preconditions: Vec::new(),
        });
        let message = format!(
            "Preempted by pod {} on node {}",
            meta::uid(&pod.metadata).0,
            candidate.node
        );
        plan.push(Action::Event {
            regarding,
            event_type: EventType::Normal,
            reason: "Preempted",
            message,
        });
    }
    plan
}

/// Sets or clears the pod's nominated node. Updates the snapshot immediately, and returns the
/// status patch.
pub(super) fn nominate(pod: &Arc<Pod>, node: Option<&str>, snapshot: &mut Snapshot) -> Action {
    let mut updated = Pod::clone(pod);
    updated.status.get_or_insert_default().nominated_node_name = node.map(str::to_owned);
    snapshot.upsert_pod(Arc::new(updated));
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Merge,
        // The pod's conditions were just written, so require only the UID and not a resource
        // version.
        patch: json!({
            "metadata": { "uid": pod.metadata.uid },
            "status": { "nominatedNodeName": node.map_or(Value::Null, Value::from) },
        }),
        subresource: "status",
        preconditions: Vec::new(),
    }
}
