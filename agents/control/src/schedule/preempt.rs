//! Preemption: less important pods leave a node so that a pod that fits nowhere can come (kube-scheduler's `DefaultPreemption`).
//!
//! The pod is promised the node. Until it is there, it counts there for all that are not more important, so that nobody else takes the
//! room that is made for it.

use std::cmp::Reverse;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use kontiki_base::env::WallMs;
use serde_json::{Value, json};

use super::affinity::NamespaceLabels;
use super::filter::Prepared;
use super::pending::{SCHEDULER, priority};
use super::snapshot::{Placed, Snapshot};
use super::victims::{self, Victim};
use crate::controllers::pods::{status_patch, with_condition};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan, Regarding};
use crate::store::Store;

/// So many possible nodes are enough, or a tenth of all.
const CANDIDATES: usize = 100;
/// So many nodes are looked at before others may use the snapshot: for a pod that needs only room, and for any other.
const SUMS_AT_ONCE: usize = 512;
const TRIALS_AT_ONCE: usize = 16;
/// Why a pod was told to go.
const REASON: &str = "PreemptionByScheduler";

/// A node, and who would have to leave it.
#[derive(Clone, Debug)]
pub struct Candidate {
    /// Its name.
    pub node: String,
    /// Most important first.
    pub victims: Vec<Arc<Pod>>,
    /// How many of them a disruption budget protects.
    pub violations: usize,
}

/// The least is the best: few broken budgets; then unimportant victims; then few; then those that have run for the shortest time.
type Cost = (usize, i32, i64, usize, Reverse<i64>);

/// `None` if nobody would go.
fn cost(victims: &[Victim]) -> Option<Cost> {
    let first = victims.iter().min_by_key(|victim| victim.rank())?;
    let sum = victims.iter().map(|victim| i64::from(victim.brief.priority) + (1 << 31)).sum();
    Some((victims.iter().filter(|victim| victim.guarded).count(), first.brief.priority, sum, victims.len(), Reverse(first.brief.started)))
}

pub(super) fn nominated(pod: &Pod) -> Option<&str> {
    pod.status.as_ref().and_then(|s| s.nominated_node_name.as_deref()).filter(|node| !node.is_empty())
}

/// Looks at the cluster as if every waiting pod that has been promised a node, and is not less important than `pod`, were there already.
pub(super) fn with_promised<T>(pod: &Pod, snapshot: &mut Snapshot, look: impl FnOnce(&mut Snapshot) -> T) -> T {
    let counts = |other: &Pod, node: &str| {
        other.metadata.uid != pod.metadata.uid && priority(other) >= priority(pod) && snapshot.node(node).is_some_and(|n| n.node.is_some())
    };
    let promised: Vec<(Arc<Pod>, String)> = snapshot.promised().filter(|(other, node)| counts(other, node)).cloned().collect();
    promised.iter().for_each(|(other, node)| snapshot.assume(other.clone(), node));
    let seen = look(snapshot);
    for (other, _) in promised {
        snapshot.remove_pod(&meta::key(&other.metadata));
        snapshot.upsert_pod(other);
    }
    seen
}

/// Whether the pod may send others away now. Those that it has sent away already get the time to go.
fn may(pod: &Pod, snapshot: &Snapshot) -> bool {
    let leaves = |placed: &Placed| {
        let told = meta::pod_condition(&placed.pod, "DisruptionTarget").filter(|c| c.status == "True");
        let by_us = told.is_some_and(|c| c.reason.as_deref() == Some(REASON));
        by_us && meta::deleting(&placed.pod.metadata) && priority(&placed.pod) < priority(pod)
    };
    let never = pod.spec.as_ref().and_then(|s| s.preemption_policy.as_deref()) == Some("Never");
    let info = nominated(pod).and_then(|node| snapshot.node(node));
    !never && !info.is_some_and(|info| info.pods.iter().filter_map(|key| snapshot.placed(key)).any(leaves))
}

/// The search for the node on which it costs least to make room. It goes a few nodes at a time, so that others can use the snapshot in between.
#[derive(Debug)]
pub struct Search {
    nodes: std::vec::IntoIter<String>,
    /// So many possible nodes are enough.
    enough: usize,
    found: Vec<(Cost, String)>,
}

impl Search {
    /// `None`: the pod may send nobody away now.
    pub fn of(pod: &Pod, snapshot: &Snapshot) -> Option<Self> {
        if !may(pod, snapshot) {
            return None;
        }
        let less = snapshot.lowest_priority().is_some_and(|lowest| lowest < priority(pod));
        let mut nodes: Vec<String> = snapshot.nodes().filter(|_| less).map(|(name, _, _)| name.to_owned()).collect();
        let count = nodes.len().max(1);
        nodes.rotate_left(snapshot.next_start % count);
        Some(Self { nodes: nodes.into_iter(), enough: CANDIDATES.max(count / 10), found: Vec::new() })
    }

    /// Looks at the next nodes; whether there may be more to look at. The snapshot is as before afterwards.
    pub fn step(&mut self, pod: &Pod, snapshot: &mut Snapshot, namespaces: &NamespaceLabels, budgets: &Store<PodDisruptionBudget>) -> bool {
        with_promised(pod, snapshot, |snapshot| {
            let prepared = Prepared::of(pod, snapshot, namespaces);
            for node in self.nodes.by_ref().take(if prepared.needs_only_room() { SUMS_AT_ONCE } else { TRIALS_AT_ONCE }) {
                self.found.extend(cost(&victims::on(&node, &prepared, snapshot, namespaces, budgets)).map(|cost| (cost, node)));
                if self.found.len() >= self.enough {
                    return false;
                }
            }
            self.nodes.len() > 0
        })
    }

    /// The best node as things are now: they may have changed since it was looked at.
    pub fn best(
        mut self,
        pod: &Pod,
        snapshot: &mut Snapshot,
        namespaces: &NamespaceLabels,
        budgets: &Store<PodDisruptionBudget>,
    ) -> Option<Candidate> {
        self.found.sort_by_key(|(cost, _)| *cost);
        with_promised(pod, snapshot, |snapshot| {
            let prepared = Prepared::of(pod, snapshot, namespaces);
            self.found.into_iter().find_map(|(_, node)| {
                let mut victims = victims::on(&node, &prepared, snapshot, namespaces, budgets);
                let (violations, ..) = cost(&victims)?;
                victims.sort_by_key(Victim::rank);
                let victims = victims.iter().filter_map(|victim| Some(snapshot.placed(&victim.key)?.pod.unpack().clone())).collect();
                Some(Candidate { node, victims, violations })
            })
        })
    }
}

/// Makes room for a pod that fits nowhere, if there are less important ones whose going helps. `candidate`: where.
pub fn preempt(pod: &Arc<Pod>, candidate: Option<&Candidate>, snapshot: &mut Snapshot, now: WallMs) -> Plan {
    let mut plan = Plan::nothing();
    let Some(candidate) = candidate else {
        if nominated(pod).is_some() {
            plan.push(nominate(pod, None, snapshot));
        }
        return plan;
    };
    // Whoever is less important and was promised the node looks for another one.
    let outdone = |(other, node): &&(Arc<Pod>, String)| *node == candidate.node && priority(other) < priority(pod);
    let outdone: Vec<Arc<Pod>> = snapshot.promised().filter(outdone).map(|(other, _)| other.clone()).collect();
    outdone.iter().for_each(|other| plan.push(nominate(other, None, snapshot)));
    // Promised before anybody goes: nobody sees the room without the promise.
    plan.push(nominate(pod, Some(&candidate.node), snapshot));
    for victim in candidate.victims.iter().filter(|victim| !meta::deleting(&victim.metadata)) {
        let message = format!("{SCHEDULER}: preempting to accommodate a higher priority pod");
        let conditions = with_condition(victim, "DisruptionTarget", REASON, &message, now);
        plan.push(status_patch(victim, json!({ "conditions": conditions })));
        let (key, uid) = (meta::key(&victim.metadata), meta::uid(&victim.metadata));
        let regarding = Regarding { kind: Kind::Pod, key: key.clone(), uid: uid.clone() };
        plan.push(Action::Delete { kind: Kind::Pod, key, uid, expect: None, grace: None, propagation: None, guards: Vec::new() });
        let message = format!("Preempted by pod {} on node {}", meta::uid(&pod.metadata).0, candidate.node);
        plan.push(Action::Event { regarding, event_type: EventType::Normal, reason: "Preempted", message });
    }
    plan
}

/// Promises the pod a node, or takes the promise back: in the snapshot at once, and in the pod's status.
pub(super) fn nominate(pod: &Arc<Pod>, node: Option<&str>, snapshot: &mut Snapshot) -> Action {
    let mut noted = Pod::clone(pod);
    noted.status.get_or_insert_default().nominated_node_name = node.map(str::to_owned);
    snapshot.upsert_pod(Arc::new(noted));
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Merge,
        // Its conditions have just been written: any version of this pod will do.
        patch: json!({ "metadata": { "uid": pod.metadata.uid }, "status": { "nominatedNodeName": node.map_or(Value::Null, Value::from) } }),
        subresource: "status",
        guards: Vec::new(),
    }
}
