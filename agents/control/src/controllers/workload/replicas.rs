//! As many pods as a spec says: what ReplicaSets and ReplicationControllers have in common (Kubernetes `pkg/controller/replicaset`).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Node, Pod};
use kontiki_base::Code;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::Value;

use crate::controllers::claim::{self, Claimant};
use crate::controllers::controller::Wake;
use crate::controllers::input::{Failure, Input};
use crate::controllers::pods::deletion_order;
use crate::controllers::stranded::{Contact, replaceable};
use crate::controllers::template::{self, Names};
use crate::failover::Lease;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Regarding};
use crate::selector;
use crate::world::{Pair, World};

/// At most so many pods are created or deleted by one plan.
const BURST: usize = 500;

/// Either of the two, in the form of a ReplicaSet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Set<'a> {
    /// Which of the two it is.
    pub(super) kind: Kind,
    /// What it says.
    pub(super) set: &'a ReplicaSet,
}

/// One look at one of them. The status is written into `object`, which is the object itself as JSON.
pub(super) fn reconcile(set: Set<'_>, object: impl FnOnce() -> Value, input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let rs = set.set;
    let Some(spec) = &rs.spec else { return plan };
    let claimant = Claimant { kind: set.kind, owner: &rs.metadata, selector: &spec.selector, finalizer: None };
    let pods = claim::pods(&claimant, input.world, &mut plan);
    let terminating = pods.iter().filter(|p| meta::deleting(&p.metadata) && !meta::terminal(p)).count();
    let quota_failure = input.failure.filter(|f| f.code != Code::AlreadyExists);
    let wanted = usize::try_from(wanted(rs)).unwrap_or(0);
    let roll = Roll::call(&pods, wanted, input.world);
    let spawn = if meta::deleting(&rs.metadata) { Vec::new() } else { manage(set, &roll, wanted, input) };
    let mut status = status_of(rs, &roll.counted, terminating, wanted, quota_failure, input.now, &mut plan);
    if set.kind == Kind::ReplicationController {
        // It has no such field.
        status.terminating_replicas = None;
    }
    // The status goes first: where creation fails for lack of quota, the condition that says so must still be written.
    if Some(&status) != rs.status.as_ref() {
        let mut object = object();
        object["status"] = meta::to_json(&status);
        plan.push(Action::Update { kind: set.kind, object, expect: meta::revision(&rs.metadata), subresource: "status" });
    }
    if let Some(failure) = quota_failure {
        plan.push(event(set, EventType::Warning, "FailedCreate", format!("Error creating: {}", failure.message)));
    }
    plan.actions.extend(spawn);
    plan
}

/// `spec.replicas`, which the API server defaults to 1.
pub fn wanted(rs: &ReplicaSet) -> i32 {
    rs.spec.as_ref().and_then(|s| s.replicas).unwrap_or(1).max(0)
}

/// Wakes the owners of this kind whose pods are on a node that falls silent, is given up, or is back.
pub(super) fn wake_for_node(kind: Kind, pair: &Pair<Node>, world: &World, wake: &mut Wake<'_>) {
    let Some(node) = pair.any().filter(|_| pair.changed(Contact::with)) else { return };
    for pod in world.pods_on(meta::name(&node.metadata)) {
        if let Some(owner) = meta::controller_of(&pod.metadata).filter(|owner| owner.kind == kind.word()) {
            wake.key(ObjectKey::new(meta::namespace(&pod.metadata), &owner.name));
        }
    }
}

/// A set's pods, by whether they count.
#[derive(Default)]
struct Roll<'a> {
    /// Its replicas.
    counted: Vec<&'a Arc<Pod>>,
    /// On nodes that nobody hears, with others in their places. They may still serve, so they stay for as long as they tolerate that.
    stranded: Vec<&'a Arc<Pod>>,
    /// Deleted there while their lease lets them run: their places are not free yet.
    leased: usize,
}

impl<'a> Roll<'a> {
    fn call(pods: &[&'a Arc<Pod>], wanted: usize, world: &World) -> Self {
        let (mut roll, mut silent) = (Self::default(), Vec::new());
        for &pod in pods.iter().filter(|pod| !meta::terminal(pod)) {
            let contact = Contact::of(pod, world);
            if meta::deleting(&pod.metadata) {
                roll.leased += usize::from(contact != Contact::Heard && Lease::of(pod).is_some());
            } else if contact == Contact::Heard || replaceable(pod, world).is_err() {
                roll.counted.push(pod);
            } else if contact == Contact::Lost {
                roll.stranded.push(pod);
            } else {
                silent.push(pod);
            }
        }
        // Mere silence is neither a reason to start a pod nor one to end a replacement.
        roll.stranded.extend(silent.split_off(wanted.saturating_sub(roll.counted.len()).min(silent.len())));
        roll.counted.extend(silent);
        roll
    }
}

fn manage(set: Set<'_>, roll: &Roll<'_>, wanted: usize, input: &Input<'_>) -> Vec<Action> {
    let mut actions = Vec::new();
    // A set never has more than twice what it wants, and none when it wants none.
    for (pods, most) in [(&roll.counted, wanted), (&roll.stranded, kontiki_base::mutant!("M75", wanted, 0))] {
        actions.extend(delete(set, pods, pods.len().saturating_sub(most).min(BURST), input));
    }
    actions.extend(create(set, wanted.saturating_sub(roll.counted.len() + roll.leased).min(BURST), input.world));
    actions
}

fn create(set: Set<'_>, count: usize, world: &World) -> Vec<Action> {
    let rs = set.set;
    let Some(template) = rs.spec.as_ref().and_then(|s| s.template.as_ref()) else { return Vec::new() };
    if count == 0 || !world.namespace_active(meta::namespace(&rs.metadata)) {
        return Vec::new();
    }
    let mut actions = Vec::with_capacity(count * 2);
    let (mut names, base) = (Names::new(&rs.metadata, world), format!("{}-", meta::name(&rs.metadata)));
    for _ in 0..count {
        let pod_name = names.next(&base);
        let message = format!("Created pod: {pod_name}");
        let object = meta::to_json(&template::pod(template, set.kind, &rs.metadata, &pod_name));
        actions.push(Action::Create { kind: Kind::Pod, object, guards: Vec::new() });
        actions.push(event(set, EventType::Normal, "SuccessfulCreate", message));
    }
    actions
}

fn delete(set: Set<'_>, active: &[&Arc<Pod>], count: usize, input: &Input<'_>) -> Vec<Action> {
    if count == 0 {
        return Vec::new();
    }
    let neighbours = colocated(set.set, input.world);
    let mut ranked: Vec<&Arc<Pod>> = active.to_vec();
    ranked.sort_by(|a, b| deletion_order(a, b, &neighbours, input.now));
    let mut actions = Vec::with_capacity(count * 2);
    for pod in &ranked[..count.min(ranked.len())] {
        actions.push(Action::Delete {
            kind: Kind::Pod,
            key: meta::key(&pod.metadata),
            uid: meta::uid(&pod.metadata),
            expect: None,
            grace: None,
            propagation: None,
            guards: Vec::new(),
        });
        actions.push(event(set, EventType::Normal, "SuccessfulDelete", format!("Deleted pod: {}", meta::name(&pod.metadata))));
    }
    actions
}

/// How many active pods of all ReplicaSets of the same Deployment run on each node.
fn colocated(rs: &ReplicaSet, world: &World) -> BTreeMap<String, usize> {
    let mut family: Vec<_> = match meta::controller_uid(&rs.metadata) {
        Some(owner) => world.replica_sets.owned_by(&owner).map(|rs| meta::uid(&rs.metadata)).collect(),
        None => Vec::new(),
    };
    let own = meta::uid(&rs.metadata);
    if !family.contains(&own) {
        family.push(own);
    }
    let mut counts = BTreeMap::new();
    for pod in family.iter().flat_map(|uid| world.pods.owned_by(uid)).filter(|p| meta::active(p)) {
        *counts.entry(meta::node_of(pod).to_owned()).or_default() += 1;
    }
    counts
}

fn status_of(
    rs: &ReplicaSet,
    active: &[&Arc<Pod>],
    terminating: usize,
    wanted: usize,
    failure: Option<&Failure>,
    now: WallMs,
    plan: &mut Plan,
) -> ReplicaSetStatus {
    let spec = rs.spec.as_ref();
    let template_labels = spec.and_then(|s| s.template.as_ref()?.metadata.as_ref()?.labels.clone()).unwrap_or_default();
    let min_ready = spec.and_then(|s| s.min_ready_seconds).unwrap_or(0);
    let (mut labeled, mut ready, mut available) = (0, 0, 0);
    for pod in active {
        labeled += i32::from(selector::contains(pod.metadata.labels.as_ref(), &template_labels));
        ready += i32::from(meta::pod_ready(pod));
        match meta::available(pod, min_ready, now) {
            Ok(()) => available += 1,
            Err(Some(left)) => plan.recheck_in(Duration::from_millis(u64::try_from(left).unwrap_or(0))),
            Err(None) => {}
        }
    }
    let old = rs.status.clone().unwrap_or_default();
    let positive = |n: i32| (n != 0).then_some(n);
    let count = i32::try_from(active.len()).unwrap_or(i32::MAX);
    let short = active.len() < wanted;
    ReplicaSetStatus {
        replicas: count,
        fully_labeled_replicas: positive(labeled),
        ready_replicas: positive(ready),
        available_replicas: positive(available),
        terminating_replicas: same_or(old.terminating_replicas, i32::try_from(terminating).unwrap_or(i32::MAX)),
        observed_generation: rs.metadata.generation,
        conditions: conditions(old.conditions, failure.filter(|_| short), short, now),
    }
}

/// Absent and zero are the same count: what was written stays as it was.
fn same_or(old: Option<i32>, new: i32) -> Option<i32> {
    if old.unwrap_or(0) == new { old } else { Some(new) }
}

fn conditions(
    old: Option<Vec<ReplicaSetCondition>>,
    failure: Option<&Failure>,
    short: bool,
    now: WallMs,
) -> Option<Vec<ReplicaSetCondition>> {
    let is_failure = |c: &ReplicaSetCondition| c.type_ == "ReplicaFailure";
    match failure {
        Some(failure) => {
            let mut list = old.unwrap_or_default();
            if !list.iter().any(|c| is_failure(c) && c.message.as_deref() == Some(&failure.message)) {
                list.retain(|c| !is_failure(c));
                list.push(ReplicaSetCondition {
                    type_: "ReplicaFailure".into(),
                    status: "True".into(),
                    reason: Some("FailedCreate".into()),
                    message: Some(failure.message.clone()),
                    last_transition_time: Some(meta::time(now)),
                });
            }
            Some(list)
        }
        // The condition stays until the missing pods have been created.
        None if short => old,
        None => old.map(|list| list.into_iter().filter(|c| !is_failure(c)).collect::<Vec<_>>()).filter(|list| !list.is_empty()),
    }
}

fn event(set: Set<'_>, event_type: EventType, reason: &'static str, message: String) -> Action {
    let meta = &set.set.metadata;
    let regarding = Regarding { kind: set.kind, key: meta::key(meta), uid: meta::uid(meta) };
    Action::Event { regarding, event_type, reason, message }
}
