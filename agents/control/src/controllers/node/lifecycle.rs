//! The node lifecycle controller (Kubernetes `pkg/controller/nodelifecycle`): when a node stops
//! sending heartbeats, sets its conditions to Unknown, taints it, and marks its pods not ready.
//!
//! It uses one key for the whole cluster, because the eviction rate depends on how many other nodes
//! are not ready. Only a limited number of nodes per zone get a NoExecute taint in ten seconds, and
//! none do while all nodes appear to be down.
//!
//! A leader that [hears from no node](crate::node_silence) may itself be at fault. It marks the
//! nodes and their pods, as upstream does, but evicts none.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, NodeCondition, Taint};
use kontiki_base::env::WallMs;
use kontiki_base::mutant;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::pods::status_patch;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan};
use crate::taint::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};

/// The conditions that a node reports itself. They become Unknown when it is unresponsive.
const KUBELET_CONDITIONS: [&str; 4] = ["Ready", "MemoryPressure", "DiskPressure", "PIDPressure"];

/// Node conditions, each with the NoSchedule taint that applies while it is True.
const CONDITION_TAINTS: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    (
        "NetworkUnavailable",
        "node.kubernetes.io/network-unavailable",
    ),
];

/// The eviction rate limit: in this period, one node per zone, or a tenth of the zone if that is
/// more, gets a NoExecute taint.
const EVICTION_PERIOD: Duration = Duration::from_secs(10);
/// Replaces [`EVICTION_PERIOD`] while a large zone is partially disrupted.
const SECONDARY_EVICTION_PERIOD: Duration = Duration::from_secs(100);
/// A zone with at most this many nodes stops evictions while it is partially disrupted.
const LARGE_ZONE_THRESHOLD: usize = 50;
/// How long failed writes are repeated for the pods of a node that reports `Ready=False`.
const MARKING_PERIOD_MS: u64 = 3_000;
const MAX_ACTIONS_PER_PLAN: usize = 200;
/// A node with this label does not count toward the health of its zone.
const EXCLUDE_DISRUPTION_LABEL: &str = "node.kubernetes.io/exclude-disruption";

/// The health of a zone, which determines its eviction rate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ZoneState {
    /// The zone is neither partially nor fully disrupted.
    Normal,
    /// More than two nodes, and at least 55 % of the zone, are not ready.
    PartialDisruption,
    /// No node is ready.
    FullDisruption,
}

/// Classifies a zone by its numbers of ready and not-ready nodes.
pub fn zone_state(ready: usize, not_ready: usize) -> ZoneState {
    if ready == 0 && not_ready > 0 {
        ZoneState::FullDisruption
    } else if not_ready > 2 && not_ready * 100 >= (ready + not_ready) * 55 {
        ZoneState::PartialDisruption
    } else {
        ZoneState::Normal
    }
}

/// The nodes that count toward the health of a zone.
#[derive(Debug, Default)]
pub struct Zone {
    pub ready: usize,
    pub not_ready: usize,
    /// When each of the nodes that the rate limit has let through began its eviction or failover,
    /// in milliseconds since the Unix epoch.
    pub(super) start_times_ms: Vec<i64>,
}

impl Zone {
    pub(super) fn count(&mut self, node: &Node, is_ready: bool) {
        if !is_excluded(node) {
            self.ready += usize::from(is_ready);
            self.not_ready += usize::from(!is_ready);
        }
    }

    /// Returns whether the rate limit lets one more node through now, and if so counts that node.
    pub(super) fn try_start(&mut self, now: WallMs, plan: &mut Plan) -> bool {
        let size = self.ready + self.not_ready;
        let period = match zone_state(self.ready, self.not_ready) {
            ZoneState::PartialDisruption if size <= LARGE_ZONE_THRESHOLD => return false,
            ZoneState::PartialDisruption => SECONDARY_EVICTION_PERIOD,
            ZoneState::Normal | ZoneState::FullDisruption => EVICTION_PERIOD,
        };
        let period_ms = i64::try_from(period.as_millis()).unwrap_or(i64::MAX);
        let starts = self.start_times_ms.iter();
        if starts.filter(|t| now.0 - **t < period_ms).count() >= (size / 10).max(1) {
            plan.requeue_after(Duration::from_secs(1));
            return false;
        }
        self.start_times_ms.push(now.0);
        true
    }
}

/// Returns whether the node has sent no heartbeat for longer than its grace period.
fn is_unresponsive(state: &ClusterState, node: &Node) -> bool {
    let Some(liveness) = state.liveness.get(meta::name(&node.metadata)) else {
        return false;
    };
    let never_reported = liveness.heartbeat_age_ms.is_none()
        && meta::node_condition_status(node, "Ready").is_empty();
    let grace = if never_reported {
        state.settings.node_startup_grace_period
    } else {
        // Mutant M119: a node is marked unreachable as soon as it is suspected.
        mutant!(
            "M119",
            state.grace_period(node),
            state.suspicion_period(node)
        )
    };
    is_silent_for(state, node, grace) && !state.returned_nodes.contains(meta::name(&node.metadata))
}

/// Returns whether the node's silence says little about the node: no node is heard, or none was
/// until recently.
pub(super) fn leader_may_be_at_fault(state: &ClusterState, node: &Node) -> bool {
    let may_still_return = |silence| state.silence.may_still_return(silence);
    state.silence.is_total() || state.node_silence(node).is_some_and(may_still_return)
}

/// Returns whether the leader has received no heartbeat from the node for longer than `grace`.
pub(super) fn is_silent_for(state: &ClusterState, node: &Node, grace: Duration) -> bool {
    let Some(liveness) = state.liveness.get(meta::name(&node.metadata)) else {
        return false;
    };
    let is_new = |created| {
        let age_ms = state.last_tick.0.abs_diff(meta::millis(created));
        u128::from(age_ms) <= grace.as_millis()
    };
    // A node reports its status before its first heartbeat reaches the leader.
    if liveness.heartbeat_age_ms.is_none()
        && node
            .metadata
            .creation_timestamp
            .as_ref()
            .is_some_and(is_new)
    {
        return false;
    }
    // Mutant M72: a new leader gives nodes no grace period.
    u128::from(mutant!(
        "M72",
        liveness.unresponsive_ms(),
        liveness.heartbeat_age_ms.unwrap_or(u64::MAX)
    )) > grace.as_millis()
}

/// Returns whether any node is unresponsive but not yet marked Unknown.
fn has_newly_unresponsive_node(state: &ClusterState) -> bool {
    state.nodes.all().any(|node| {
        is_unresponsive(state, node) && meta::node_condition_status(node, "Ready") != "Unknown"
    })
}

/// Returns whether the node's `Ready` condition is Unknown.
fn is_status_unknown(state: &ClusterState, node: &str) -> bool {
    state
        .node(node)
        .is_some_and(|node| meta::node_condition_status(node, "Ready") == "Unknown")
}

pub const CONTROLLER: Controller = Controller {
    name: "node-lifecycle-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Node(pair)
            if pair.changed(|node| {
                (
                    node.spec.clone(),
                    conditions(node),
                    zone_of(node),
                    is_excluded(node),
                    outdated_beta_labels(node),
                )
            }) =>
        {
            enqueue.singleton()
        }
        // A pod on an unreachable node must not stay ready.
        Delta::Pod(OldNew { new: Some(pod), .. })
            if meta::is_pod_ready(pod) && is_status_unknown(state, meta::node_name(pod)) =>
        {
            enqueue.singleton()
        }
        Delta::Tick { .. } if has_newly_unresponsive_node(state) => enqueue.singleton(),
        _ => {}
    }
}

fn is_excluded(node: &Node) -> bool {
    meta::label(&node.metadata, EXCLUDE_DISRUPTION_LABEL).is_some()
}

fn conditions(node: &Node) -> Option<Vec<NodeCondition>> {
    node.status
        .as_ref()
        .map(|s| s.conditions.clone().unwrap_or_default())
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    if !state.nodes.is_empty() {
        enqueue.singleton();
    }
}

/// Reconciles all nodes.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan {
        independent: true,
        ..Plan::default()
    };
    let mut zones = summarize_zones(input.state);
    let all_disrupted =
        zones.values().all(|zone| zone.ready == 0) && zones.values().any(|zone| zone.not_ready > 0);
    let mut unreachable = Vec::new();
    for node in input.state.nodes.all() {
        if plan.actions.len() >= MAX_ACTIONS_PER_PLAN {
            break;
        }
        let unresponsive = is_unresponsive(input.state, node);
        if unresponsive && mark_unknown(node, input.now, &mut plan) {
            // The next reconcile derives the taints from the conditions that this write sets.
            continue;
        }
        let is_unknown = meta::node_condition_status(node, "Ready") == "Unknown";
        let is_lost = unresponsive && !leader_may_be_at_fault(input.state, node);
        if is_unknown && !is_lost {
            // No object changes when the doubt ends, so nothing else would enqueue this key.
            plan.requeue_after(Duration::from_secs(1));
        }
        if let Some(zone) = zones.get_mut(&zone_of(node)) {
            sync_taints(
                node,
                zone,
                if all_disrupted {
                    EvictionHold::All
                } else {
                    eviction_hold(input.state, node)
                },
                input.now,
                &mut plan,
            );
        }
        if (is_unknown && unresponsive) || has_just_reported_not_ready(node, input.now) {
            unreachable.push(node);
        }
    }
    // Nodes come first, so that in a large outage none stays schedulable while the pods of others
    // are updated.
    for node in unreachable {
        if plan.actions.len() < MAX_ACTIONS_PER_PLAN || has_just_reported_not_ready(node, input.now)
        {
            mark_pods_not_ready(input.state, node, input.now, &mut plan);
        }
    }
    let label_patches = input
        .state
        .nodes
        .all()
        .filter_map(|node| sync_beta_labels(node));
    let limit = MAX_ACTIONS_PER_PLAN.saturating_sub(plan.actions.len());
    plan.actions.extend(label_patches.take(limit));
    if plan.actions.len() >= MAX_ACTIONS_PER_PLAN {
        plan.requeue_after(Duration::from_millis(100));
    }
    if plan.actions.is_empty() && plan.requeue_delay.is_none() {
        Plan::empty()
    } else {
        plan
    }
}

/// Returns whether the node reports `Ready=False`, and was tainted for it just now or not yet. As
/// upstream, its pods are marked not ready only then: a node that knows better sets them back.
fn has_just_reported_not_ready(node: &Node, now: WallMs) -> bool {
    let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
    let is_old = |taint: &Taint| {
        let added = taint.time_added.as_ref().map(meta::millis);
        taint.key == NOT_READY && added.is_none_or(|at| now.0.abs_diff(at) >= MARKING_PERIOD_MS)
    };
    meta::node_condition_status(node, "Ready") == "False" && !taints.any(is_old)
}

/// Returns the values that the node's deprecated labels lack. Old manifests still select by them.
fn outdated_beta_labels(node: &Node) -> BTreeMap<&'static str, String> {
    let label = |key| meta::label(&node.metadata, key);
    ["beta.kubernetes.io/arch", "beta.kubernetes.io/os"]
        .into_iter()
        .filter_map(|beta| {
            let value = label(beta.strip_prefix("beta.")?)?;
            (label(beta) != Some(value)).then(|| (beta, value.to_owned()))
        })
        .collect()
}

fn sync_beta_labels(node: &Node) -> Option<Action> {
    let labels = outdated_beta_labels(node);
    (!labels.is_empty()).then(|| Action::Patch {
        kind: Kind::Node,
        key: meta::key(&node.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": { "uid": node.metadata.uid, "labels": labels } }),
        subresource: "",
        preconditions: Vec::new(),
    })
}

/// Which evictions are suspended for a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum EvictionHold {
    None,
    /// No NoExecute taint is added, but an existing one is kept.
    New,
    /// No NoExecute taint is added, and an existing one is removed.
    All,
}

/// Decides which evictions to suspend for a node that is marked Unknown but may not be lost.
///
/// A node that sends heartbeats again is about to update its conditions, so its NoExecute taint is
/// removed. A node for which a new grace period is still running keeps its taint: otherwise every
/// election would restart the `tolerationSeconds` of its pods.
fn eviction_hold(state: &ClusterState, node: &Node) -> EvictionHold {
    let is_lost = is_unresponsive(state, node) && !leader_may_be_at_fault(state, node);
    if is_lost || meta::node_condition_status(node, "Ready") != "Unknown" {
        return EvictionHold::None;
    }
    if state.has_heartbeat_within(node, state.grace_period(node)) {
        EvictionHold::All
    } else {
        EvictionHold::New
    }
}

/// Returns the key of a node's zone, in the form that upstream's metrics have.
pub fn zone_of(node: &Node) -> String {
    let label = |names: [&str; 2]| {
        names
            .iter()
            .find_map(|name| meta::label(&node.metadata, name))
            .unwrap_or_default()
    };
    let region = label([
        "failure-domain.beta.kubernetes.io/region",
        "topology.kubernetes.io/region",
    ]);
    let zone = label([
        "failure-domain.beta.kubernetes.io/zone",
        "topology.kubernetes.io/zone",
    ]);
    if region.is_empty() && zone.is_empty() {
        return String::new();
    }
    format!("{region}:\0:{zone}")
}

/// Returns whether the node has a NoExecute taint because it is not ready.
pub fn is_evicting(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
    taints.any(is_eviction_taint)
}

/// Returns each zone by its [key](zone_of).
pub fn summarize_zones(state: &ClusterState) -> BTreeMap<String, Zone> {
    let mut zones: BTreeMap<_, Zone> = BTreeMap::new();
    for node in state.nodes.all() {
        let zone = zones.entry(zone_of(node)).or_default();
        // An unresponsive node counts as not ready immediately, even before its conditions are
        // updated.
        zone.count(
            node,
            meta::is_node_ready(node) && !is_unresponsive(state, node),
        );
        let taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
        let eviction_times = taints
            .filter(|t| is_eviction_taint(t))
            .filter_map(|t| t.time_added.as_ref())
            .map(meta::millis);
        zone.start_times_ms.extend(eviction_times);
    }
    zones
}

fn is_eviction_taint(taint: &Taint) -> bool {
    taint.effect == "NoExecute" && (taint.key == NOT_READY || taint.key == UNREACHABLE)
}

/// Sets the node's conditions to Unknown. Returns false if they already are.
fn mark_unknown(node: &Node, now: WallMs, plan: &mut Plan) -> bool {
    let mut conditions = node
        .status
        .as_ref()
        .and_then(|s| s.conditions.clone())
        .unwrap_or_default();
    let mut changed = false;
    for type_ in KUBELET_CONDITIONS {
        let never_posted_message = "Kubelet never posted node status.";
        match conditions.iter_mut().find(|c| c.type_ == type_) {
            Some(c) if c.status == "Unknown" => {}
            Some(c) => {
                changed = true;
                c.status = "Unknown".into();
                c.reason = Some("NodeStatusUnknown".into());
                c.message = Some("Kubelet stopped posting node status.".into());
                c.last_transition_time = Some(meta::time(now));
            }
            None => {
                changed = true;
                conditions.push(NodeCondition {
                    type_: type_.into(),
                    status: "Unknown".into(),
                    reason: Some("NodeStatusNeverUpdated".into()),
                    message: Some(never_posted_message.into()),
                    last_transition_time: Some(meta::time(now)),
                    last_heartbeat_time: node.metadata.creation_timestamp.clone(),
                });
            }
        }
    }
    if changed {
        plan.push(conditions_patch(node, &conditions));
        plan.push(not_ready_event(
            node,
            format!(
                "Node {} status is now: NodeNotReady",
                meta::name(&node.metadata)
            ),
        ));
    }
    changed
}

/// Replaces the conditions of this version of the node.
pub(super) fn conditions_patch(node: &Node, conditions: &[NodeCondition]) -> Action {
    Action::Patch {
        kind: Kind::Node,
        key: meta::key(&node.metadata),
        patch_type: PatchType::Merge,
        patch: json!({
            "metadata": meta::optimistic_lock(&node.metadata),
            "status": { "conditions": conditions },
        }),
        subresource: "status",
        preconditions: Vec::new(),
    }
}

fn not_ready_event(node: &Node, message: String) -> Action {
    // Upstream's node events carry the node's name in place of a UID. This event carries the UID.
    Action::event(
        Kind::Node,
        &node.metadata,
        EventType::Normal,
        "NodeNotReady",
        message,
    )
}

/// Adds and removes the taints that follow from the node's conditions. Other taints are left
/// unchanged.
fn sync_taints(node: &Node, zone: &mut Zone, hold: EvictionHold, now: WallMs, plan: &mut Plan) {
    let current = node
        .spec
        .as_ref()
        .and_then(|s| s.taints.clone())
        .unwrap_or_default();
    let is_managed = |t: &Taint| {
        let has_managed_key = [NOT_READY, UNREACHABLE, UNSCHEDULABLE].contains(&t.key.as_str())
            || CONDITION_TAINTS.iter().any(|(_, key)| *key == t.key);
        is_eviction_taint(t) || (has_managed_key && t.effect == "NoSchedule")
    };
    let mut desired: Vec<(&str, &str)> = Vec::new();
    let not_ready_key = match meta::node_condition_status(node, "Ready") {
        "False" => Some(NOT_READY),
        "Unknown" => Some(UNREACHABLE),
        // A node that has not reported a status yet is not ready, but is not evicted during its
        // startup grace period.
        "" => {
            desired.push((NOT_READY, "NoSchedule"));
            None
        }
        _ => None,
    };
    if let Some(key) = not_ready_key {
        desired.push((key, "NoSchedule"));
        if hold != EvictionHold::All
            && (is_evicting(node) || (hold == EvictionHold::None && zone.try_start(now, plan)))
        {
            desired.push((key, "NoExecute"));
        }
    }
    for (condition, key) in CONDITION_TAINTS {
        if meta::node_condition_status(node, condition) == "True" {
            desired.push((key, "NoSchedule"));
        }
    }
    if node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true) {
        desired.push((UNSCHEDULABLE, "NoSchedule"));
    }
    // A node that alternates between not ready and unreachable must not keep its pods forever.
    let evicting_since = current
        .iter()
        .find(|t| is_eviction_taint(t))
        .and_then(|t| t.time_added.clone());
    let new_taint = |key: &str, effect: &str| Taint {
        key: key.to_owned(),
        effect: effect.to_owned(),
        value: None,
        time_added: evicting_since
            .clone()
            .filter(|_| effect == "NoExecute")
            .or(Some(meta::time(now))),
    };
    let has_key_and_effect =
        |t: &Taint, (key, effect): (&str, &str)| t.key == key && t.effect == effect;
    let mut taints: Vec<Taint> = current
        .iter()
        .filter(|t| {
            !is_managed(t)
                || desired
                    .iter()
                    .any(|key_effect| has_key_and_effect(t, *key_effect))
        })
        .cloned()
        .collect();
    for key_effect in desired {
        if !taints.iter().any(|t| has_key_and_effect(t, key_effect)) {
            taints.push(new_taint(key_effect.0, key_effect.1));
        }
    }
    if taints == current {
        return;
    }
    plan.push(Action::Patch {
        kind: Kind::Node,
        key: meta::key(&node.metadata),
        patch_type: PatchType::Merge,
        patch: json!({
            "metadata": meta::optimistic_lock(&node.metadata),
            "spec": { "taints": taints },
        }),
        subresource: "",
        preconditions: Vec::new(),
    });
}

/// Sets `Ready` to False on the pods of a node that is not ready, because their readiness is no longer
/// known.
fn mark_pods_not_ready(state: &ClusterState, node: &Node, now: WallMs, plan: &mut Plan) {
    for pod in state.pods.ready_on_node(meta::name(&node.metadata)) {
        let mut conditions = pod
            .status
            .as_ref()
            .and_then(|s| s.conditions.clone())
            .unwrap_or_default();
        for c in conditions.iter_mut().filter(|c| c.type_ == "Ready") {
            c.status = "False".into();
            c.reason = Some("NodeNotReady".into());
            c.last_transition_time = Some(meta::time(now));
        }
        plan.push(status_patch(pod, json!({ "conditions": conditions })));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_state::{Change, NodeLiveness};

    #[test]
    fn zone_state_follows_disruption_thresholds() {
        let table = [
            (5, 0, ZoneState::Normal),
            (0, 1, ZoneState::FullDisruption),
            (1, 2, ZoneState::Normal),
            (2, 3, ZoneState::PartialDisruption),
            (3, 3, ZoneState::Normal),
            (9, 11, ZoneState::PartialDisruption),
            (0, 0, ZoneState::Normal),
        ];
        for (ready, not_ready, expected) in table {
            assert_eq!(
                zone_state(ready, not_ready),
                expected,
                "{ready} {not_ready}"
            );
        }
    }

    /// Adds a node that was created at the Unix epoch.
    fn state_with_node(labels: &serde_json::Value) -> ClusterState {
        let created = "1970-01-01T00:00:00Z";
        let metadata = json!({"name": "n", "creationTimestamp": created, "labels": labels});
        let node = json!({ "metadata": metadata }).to_string();
        let mut state = ClusterState::default();
        state
            .apply(Kind::Node, Change::Upsert(node.as_bytes()))
            .unwrap();
        state
    }

    #[test]
    fn startup_grace_period_begins_with_the_creation_of_the_node() {
        let mut state = state_with_node(&json!({}));
        let silent = NodeLiveness {
            heartbeat_age_ms: None,
            since_leader_ms: 3_600_000,
        };
        for (now, expected) in [(1_000, false), (600_000, true)] {
            state.tick(WallMs(now), [("n".to_owned(), silent)].into());
            assert_eq!(has_newly_unresponsive_node(&state), expected);
        }
    }

    #[test]
    fn node_that_has_just_registered_has_time_for_its_first_heartbeat() {
        let mut state = state_with_node(&json!({}));
        let mut node = Node::clone(state.node("n").unwrap());
        let status = json!({"conditions": [{"type": "Ready", "status": "False"}]});
        node.status = serde_json::from_value(status).unwrap();
        let silent = NodeLiveness {
            heartbeat_age_ms: None,
            since_leader_ms: 3_600_000,
        };
        for (now, expected) in [(1_000, false), (60_000, true)] {
            state.tick(WallMs(now), [("n".to_owned(), silent)].into());
            assert_eq!(is_unresponsive(&state, &node), expected);
        }
    }

    #[test]
    fn excluded_node_does_not_count_toward_its_zone() {
        for (labels, expected) in [(json!({}), 1), (json!({EXCLUDE_DISRUPTION_LABEL: ""}), 0)] {
            let (_, zone) = summarize_zones(&state_with_node(&labels))
                .pop_first()
                .unwrap();
            assert_eq!(zone.not_ready, expected);
        }
    }
}
