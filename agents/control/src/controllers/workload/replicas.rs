//! Replica management shared by the ReplicaSet and ReplicationController controllers (Kubernetes
//! `pkg/controller/replicaset`).

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::apps::v1::{ReplicaSet, ReplicaSetCondition, ReplicaSetStatus};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::Value;

use super::spares::{self, Replica};
use crate::cluster_state::{ClusterState, OldNew};
use crate::controllers::controller::Enqueue;
use crate::controllers::controller_ref::{self, Claimant};
use crate::controllers::input::{FAILED_CREATE, FAILED_DELETE, Input, PlanFailure};
use crate::controllers::pod_replacement::Reachability;
use crate::controllers::pods::{delete, deletion_order};
use crate::controllers::template::{self, PodNameGenerator};
use crate::failover::FailoverLease;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::suspicion::{SPARE_ANNOTATION, is_suspected};
use crate::{meta, selector};

/// Maximum number of pods that one plan creates or deletes.
const BURST_REPLICAS: usize = 500;

/// A ReplicaSet, or a ReplicationController converted to a ReplicaSet.
#[derive(Clone, Copy, Debug)]
pub(super) struct ReplicaOwner<'a> {
    /// The kind of the original object.
    pub(super) kind: Kind,
    pub(super) replica_set: &'a ReplicaSet,
}

/// Reconciles one ReplicaSet or ReplicationController. `object` returns the original object as
/// JSON, for the status update.
pub(super) fn reconcile(
    owner: ReplicaOwner<'_>,
    object: impl FnOnce() -> Value,
    input: &Input<'_>,
) -> Plan {
    let mut plan = Plan::empty();
    let rs = owner.replica_set;
    let spec = &rs.spec;
    let claimant = Claimant {
        kind: owner.kind,
        owner: &rs.metadata,
        selector: &spec.selector,
        finalizer: None,
    };
    let pods = controller_ref::claim_pods(&claimant, input.state, &mut plan);
    let terminating = pods
        .iter()
        .filter(|p| meta::is_deleting(&p.metadata) && !meta::is_terminal(p))
        .count();
    let desired = usize::try_from(desired_replicas(rs)).unwrap_or(0);
    let active = Vec::from_iter(pods.iter().copied().filter(|pod| meta::is_active(pod)));
    let replicas = spares::group(&active, &mut plan);
    // Such a pod must not run twice, so it is replaced only when it has terminated.
    let awaiting_lease = pods
        .iter()
        .filter(|pod| meta::is_deleting(&pod.metadata) && !meta::is_terminal(pod))
        .filter(|pod| FailoverLease::from_pod(pod).is_some())
        .count();
    let missing = desired.saturating_sub(replicas.len() + awaiting_lease);
    let pod_actions = if meta::is_deleting(&rs.metadata) {
        Vec::new()
    } else {
        manage_replicas(owner, &replicas, missing, input, &mut plan)
    };
    let mut status = calculate_status(
        rs,
        &Vec::from_iter(replicas.iter().map(Replica::representative)),
        terminating,
        desired,
        input.failure,
        input.now,
        &mut plan,
    );
    if owner.kind == Kind::ReplicationController {
        // ReplicationControllerStatus has no such field.
        status.terminating_replicas = None;
    }
    // The status is written first: if pod creation fails for lack of quota, the `ReplicaFailure`
    // condition must still be recorded.
    if Some(&status) != rs.status.as_ref() {
        if owner.kind == Kind::ReplicaSet {
            // To clients, an absent count means that it is unknown.
            status.terminating_replicas.get_or_insert(0);
        }
        let mut object = object();
        object["status"] = meta::to_json(&status);
        plan.push(Action::Update {
            kind: owner.kind,
            object,
            expected_revision: meta::revision(&rs.metadata),
            subresource: "status",
        });
    }
    if let Some((reason, message)) = input.failure.and_then(|failure| failure.event("")) {
        plan.push(event(owner, EventType::Warning, reason, message));
    }
    plan.actions.extend(pod_actions);
    input.continue_past_refusal(&mut plan);
    plan
}

/// Returns `spec.replicas`, which the API server defaults to 1.
pub fn desired_replicas(rs: &ReplicaSet) -> i32 {
    rs.spec.replicas.unwrap_or(1).max(0)
}

/// Enqueues the ReplicaSets that have pods on a node whose [`Reachability`] has changed.
pub(super) fn enqueue_owners_on_node(
    pair: &OldNew<Node>,
    state: &ClusterState,
    enqueue: &mut Enqueue<'_>,
) {
    if let Some(node) = pair
        .latest()
        .filter(|_| pair.changed(Reachability::of_node))
    {
        enqueue_owners(state.pods_on_node(meta::name(&node.metadata)), enqueue);
    }
}

/// Enqueues the ReplicaSets that have a pod with this PVC on a silent node. The PVC's access modes
/// decide whether that pod gets a spare.
pub(super) fn enqueue_owners_with_pvc(
    pair: &OldNew<PersistentVolumeClaim>,
    state: &ClusterState,
    enqueue: &mut Enqueue<'_>,
) {
    let access_modes = |pvc: &PersistentVolumeClaim| pvc.spec.as_ref()?.access_modes.clone();
    let Some(pvc) = pair.latest().filter(|_| pair.changed(access_modes)) else {
        return;
    };
    let pods = state
        .volume_index
        .pods(&meta::key(&pvc.metadata))
        .filter_map(|key| state.pods.get(key))
        .filter(|pod| Reachability::of_pod(pod, state) != Reachability::Reachable);
    enqueue_owners(pods, enqueue);
}

/// Enqueues the ReplicaSets of the pods.
pub(super) fn enqueue_owners<'a>(
    pods: impl Iterator<Item = &'a Arc<Pod>>,
    enqueue: &mut Enqueue<'_>,
) {
    for pod in pods {
        let owner = meta::controller_of(&pod.metadata);
        if let Some(owner) = owner.filter(|owner| owner.kind == Kind::ReplicaSet.name()) {
            enqueue.key(ObjectKey::new(meta::namespace(&pod.metadata), &owner.name));
        }
    }
}

fn manage_replicas(
    owner: ReplicaOwner<'_>,
    replicas: &[Replica<'_>],
    missing: usize,
    input: &Input<'_>,
    plan: &mut Plan,
) -> Vec<Action> {
    let state = input.state;
    let desired = usize::try_from(desired_replicas(owner.replica_set)).unwrap_or(0);
    let excess = replicas.len().saturating_sub(desired);
    let mut ranked = Vec::from_iter(replicas);
    if excess > 0 {
        let pods_per_node = related_pods_per_node(owner.replica_set, state);
        ranked.sort_by(|a, b| {
            deletion_order(
                a.representative(),
                b.representative(),
                &pods_per_node,
                input.now,
            )
        });
    }
    let (removed, kept) = ranked.split_at(excess);
    let mut deleted = Vec::from_iter(removed.iter().flat_map(|replica| replica.pods()));
    for replica in kept {
        deleted.extend(replica.surplus(state, input.now, plan));
    }
    let deleted = deleted.into_iter().take(BURST_REPLICAS);
    let mut actions = Vec::from_iter(deleted.flat_map(|pod| delete_pod(owner, pod)));
    let spares = kept.iter().filter_map(|replica| replica.needs_spare(state));
    let new_pods = std::iter::repeat_n(None, missing).chain(spares.map(Some));
    let new_pods = Vec::from_iter(new_pods.take(BURST_REPLICAS));
    actions.extend(create_pods(owner, &new_pods, state));
    actions
}

/// Creates a pod for each entry of `spare_for`: a spare if the entry names a pod, or else a replica.
fn create_pods(
    owner: ReplicaOwner<'_>,
    spare_for: &[Option<&str>],
    state: &ClusterState,
) -> Vec<Action> {
    let rs = owner.replica_set;
    let Some(template) = rs.spec.template.as_ref() else {
        return Vec::new();
    };
    if spare_for.is_empty() || !state.is_namespace_active(meta::namespace(&rs.metadata)) {
        return Vec::new();
    }
    let count = template::burst_size(template, spare_for.len());
    let mut actions = Vec::with_capacity(count * 2);
    let mut names = PodNameGenerator::new(&rs.metadata, state);
    let base = format!("{}-", meta::name(&rs.metadata));
    for original in spare_for.iter().take(count) {
        let pod_name = names.next(&base);
        let message = format!("Created pod: {pod_name}");
        let mut pod = template::pod_from_template(template, owner.kind, &rs.metadata, &pod_name);
        let annotations = &mut pod.metadata.annotations;
        match original {
            Some(name) => {
                let annotations = annotations.get_or_insert_default();
                annotations.insert(SPARE_ANNOTATION.into(), (*name).into());
            }
            // The template may be the copy of a spare.
            None => _ = annotations.as_mut().map(|a| a.remove(SPARE_ANNOTATION)),
        }
        let object = meta::to_json(&pod);
        actions.push(Action::Create {
            kind: Kind::Pod,
            object,
            preconditions: Vec::new(),
        });
        actions.push(event(owner, EventType::Normal, "SuccessfulCreate", message));
    }
    actions
}

fn delete_pod(owner: ReplicaOwner<'_>, pod: &Pod) -> [Action; 2] {
    let message = format!("Deleted pod: {}", meta::name(&pod.metadata));
    [
        delete(pod, None, Vec::new()),
        event(owner, EventType::Normal, "SuccessfulDelete", message),
    ]
}

/// Counts the active pods on each node, over all ReplicaSets of the same Deployment. A suspected node
/// gets the highest count, so that a scale-down keeps the pods that are known to work.
fn related_pods_per_node(rs: &ReplicaSet, state: &ClusterState) -> BTreeMap<String, usize> {
    let mut related_uids: Vec<_> = match meta::controller_uid(&rs.metadata) {
        Some(deployment_uid) => state
            .replica_sets
            .owned_by(&deployment_uid)
            .map(|rs| meta::uid(&rs.metadata))
            .collect(),
        None => Vec::new(),
    };
    let own_uid = meta::uid(&rs.metadata);
    if !related_uids.contains(&own_uid) {
        related_uids.push(own_uid);
    }
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for pod in related_uids
        .iter()
        .flat_map(|uid| state.pods.owned_by(uid))
        .filter(|p| meta::is_active(p))
    {
        *counts.entry(meta::node_name(pod).to_owned()).or_default() += 1;
    }
    for (node, count) in &mut counts {
        if state.node(node).is_some_and(|node| is_suspected(node)) {
            *count = usize::MAX;
        }
    }
    counts
}

fn calculate_status(
    rs: &ReplicaSet,
    active: &[&Arc<Pod>],
    terminating: usize,
    desired: usize,
    failure: Option<&PlanFailure>,
    now: WallMs,
    plan: &mut Plan,
) -> ReplicaSetStatus {
    let spec = &rs.spec;
    let template_labels = spec
        .template
        .as_ref()
        .and_then(|template| template.metadata.as_ref()?.labels.clone())
        .unwrap_or_default();
    let min_ready = spec.min_ready_seconds.unwrap_or(0);
    let mut labeled = 0;
    let mut ready = 0;
    let mut available = 0;
    for pod in active {
        labeled += i32::from(selector::contains_all(
            pod.metadata.labels.as_ref(),
            &template_labels,
        ));
        ready += i32::from(meta::is_pod_ready(pod));
        match meta::check_available(pod, min_ready, now) {
            Ok(()) => available += 1,
            Err(Some(remaining_ms)) => plan.requeue_after(Duration::from_millis(
                u64::try_from(remaining_ms).unwrap_or(0),
            )),
            Err(None) => {}
        }
    }
    let old = rs.status.clone().unwrap_or_default();
    let non_zero = |n: i32| (n != 0).then_some(n);
    let count = i32::try_from(active.len()).unwrap_or(i32::MAX);
    let pending_reason = match active.len().cmp(&desired) {
        Ordering::Less => Some(FAILED_CREATE),
        Ordering::Equal => None,
        Ordering::Greater => Some(FAILED_DELETE),
    };
    ReplicaSetStatus {
        replicas: count,
        fully_labeled_replicas: non_zero(labeled),
        ready_replicas: non_zero(ready),
        available_replicas: non_zero(available),
        terminating_replicas: keep_if_equal(
            old.terminating_replicas,
            i32::try_from(terminating).unwrap_or(i32::MAX),
        ),
        observed_generation: rs.metadata.generation,
        conditions: update_failure_condition(old.conditions, failure, pending_reason, now),
    }
}

/// Returns the new count, or the stored value if they are equal. An absent count equals zero, so
/// this avoids a needless status write.
fn keep_if_equal(old: Option<i32>, new: i32) -> Option<i32> {
    if old.unwrap_or(0) == new {
        old
    } else {
        Some(new)
    }
}

/// `pending_reason` is the reason that applies if the write that the replicas need now fails.
fn update_failure_condition(
    old: Option<Vec<ReplicaSetCondition>>,
    failure: Option<&PlanFailure>,
    pending_reason: Option<&str>,
    now: WallMs,
) -> Option<Vec<ReplicaSetCondition>> {
    let is_failure = |c: &ReplicaSetCondition| c.type_.as_deref() == Some("ReplicaFailure");
    let is_pending = |reason| pending_reason == Some(reason);
    let failure = failure.filter(|f| f.event("").is_some_and(|(reason, _)| is_pending(reason)));
    // The condition stays until the pods have been created or deleted.
    let is_current = |c: &ReplicaSetCondition| {
        pending_reason.is_some()
            && c.reason.as_deref() == pending_reason
            && failure.is_none_or(|failure| c.message.as_deref() == Some(&failure.message))
    };
    let mut list = old.unwrap_or_default();
    list.retain(|c| !is_failure(c) || is_current(c));
    if let Some(failure) = failure.filter(|_| !list.iter().any(is_failure)) {
        list.push(ReplicaSetCondition {
            type_: Some("ReplicaFailure".into()),
            status: Some("True".into()),
            reason: pending_reason.map(str::to_owned),
            message: Some(failure.message.clone()),
            last_transition_time: Some(meta::time(now)),
        });
    }
    Some(list).filter(|list| !list.is_empty())
}

fn event(
    owner: ReplicaOwner<'_>,
    event_type: EventType,
    reason: &'static str,
    message: String,
) -> Action {
    let meta = &owner.replica_set.metadata;
    Action::event(owner.kind, meta, event_type, reason, message)
}
