//! The node suspicion controller: maintains the [`Suspicion`] of each node from its heartbeats.
//!
//! It uses one key for the whole cluster. Failover starts at the rate at which the node lifecycle
//! controller starts evictions: many silent nodes point to a fault of the servers or the network,
//! which a spare for each of their pods would make worse.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kontiki_base::env::WallMs;

use super::lifecycle::{
    Zone, ZoneState, conditions_patch, is_silent_for, leader_may_be_at_fault, zone_of, zone_state,
};
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan};
use crate::suspicion::{self, CONDITION, Suspicion};

/// How long a node that returns has to correct the status of its pods, which may have stopped,
/// before they get traffic again.
const RETURN_DELAY_MS: u64 = 2_000;
const MAX_ACTIONS_PER_PLAN: usize = 200;

pub const CONTROLLER: Controller = Controller {
    name: "node-suspicion-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    if !matches!(delta, Delta::Tick { .. }) {
        return;
    }
    let is_mass_silence = is_mass_silence(state);
    let desired = |node: &Node| desired(state, node, is_mass_silence, state.last_tick);
    if state
        .nodes
        .all()
        .any(|node| desired(node) != Suspicion::of(node))
    {
        enqueue.singleton();
    }
}

/// Returns whether so many nodes are silent that the others might not bear their traffic. Nodes that
/// lose contact together are suspected at slightly different times, so half the period counts.
fn is_mass_silence(state: &ClusterState) -> bool {
    let mut cluster = Zone::default();
    for node in state.nodes.all() {
        let period = state.suspicion_period(node) / 2;
        cluster.count(node, !is_silent_for(state, node, period));
    }
    zone_state(cluster.ready, cluster.not_ready) != ZoneState::Normal
}

/// The next tick enqueues the key if there is work.
fn enqueue_all(_: &ClusterState, _: &mut Enqueue<'_>) {}

fn is_silent(state: &ClusterState, node: &Node) -> bool {
    let has_reported = !meta::node_condition_status(node, "Ready").is_empty();
    has_reported && is_silent_for(state, node, state.suspicion_period(node))
}

/// Returns the state that the node should have if the rate limit allows it.
fn desired(state: &ClusterState, node: &Node, is_mass_silence: bool, now: WallMs) -> Suspicion {
    let current = Suspicion::of(node);
    if is_silent(state, node) {
        return match current {
            _ if !is_mass_silence && !leader_may_be_at_fault(state, node) => Suspicion::FailingOver,
            Suspicion::Cleared | Suspicion::MostSilent => Suspicion::MostSilent,
            _ => Suspicion::Waiting,
        };
    }
    // A node that a new leader has not heard yet keeps its state.
    let is_heard = state.has_heartbeat_within(node, state.suspicion_period(node) / 2);
    let is_recent = |at: i64| now.0.abs_diff(at) < RETURN_DELAY_MS;
    match current {
        _ if !is_heard => current,
        Suspicion::Waiting | Suspicion::FailingOver => Suspicion::Returning,
        Suspicion::Returning if suspicion::changed_at_ms(node).is_some_and(is_recent) => current,
        _ => Suspicion::Cleared,
    }
}

/// Reconciles all nodes.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let state = input.state;
    let mut plan = Plan::empty();
    let is_mass_silence = is_mass_silence(state);
    let mut zones: BTreeMap<String, Zone> = BTreeMap::new();
    for node in state.nodes.all() {
        let zone = zones.entry(zone_of(node)).or_default();
        zone.count(node, meta::is_node_ready(node) && !is_silent(state, node));
        if Suspicion::of(node) == Suspicion::FailingOver {
            zone.start_times_ms.extend(suspicion::changed_at_ms(node));
        }
    }
    for node in state.nodes.all() {
        if plan.actions.len() >= MAX_ACTIONS_PER_PLAN {
            plan.requeue_after(Duration::from_millis(100));
            break;
        }
        let current = Suspicion::of(node);
        let mut next = desired(state, node, is_mass_silence, input.now);
        if next != current && next == Suspicion::FailingOver {
            let zone = zones.entry(zone_of(node)).or_default();
            if !zone.try_start(input.now, &mut plan) {
                next = Suspicion::Waiting;
            }
        }
        if next != current {
            plan.independent = true;
            set_state(node, next, input.now, &mut plan);
        }
    }
    plan
}

fn set_state(node: &Node, next: Suspicion, now: WallMs, plan: &mut Plan) {
    let condition = next.to_condition(node, now);
    let is_newly_suspected = condition.status == "True" && !suspicion::is_suspected(node);
    let current = node.status.iter().flat_map(|s| &s.conditions).flatten();
    // Scripts read `Ready` as the last condition.
    let others = current.filter(|c| c.type_ != CONDITION);
    let conditions = Vec::from_iter(std::iter::once(condition).chain(others.cloned()));
    plan.push(conditions_patch(node, &conditions));
    if is_newly_suspected {
        let name = meta::name(&node.metadata);
        plan.push(Action::event(
            Kind::Node,
            &node.metadata,
            EventType::Warning,
            "NodeSuspected",
            format!("Node {name} sends no heartbeats; traffic and new pods go to other nodes"),
        ));
    }
}
