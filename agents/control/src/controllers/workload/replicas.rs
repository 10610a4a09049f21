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

use crate::cluster_state::{ClusterState, OldNew};
use crate::controllers::controller::Enqueue;
use crate::controllers::controller_ref::{self, Claimant};
use crate::controllers::input::{FAILED_CREATE, FAILED_DELETE, Input, PlanFailure};
use crate::controllers::pod_replacement::{Reachability, check_replaceable};
use crate::controllers::pods::deletion_order;
use crate::controllers::template::{self, PodNameGenerator};
use crate::failover::FailoverLease;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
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
    let classified = ClassifiedPods::classify(&pods, desired, input.state);
    let pod_actions = if meta::is_deleting(&rs.metadata) {
        Vec::new()
    } else {
        manage_replicas(owner, &classified, desired, input)
    };
    let mut status = calculate_status(
        rs,
        &classified.active,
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

/// Enqueues the owners of this kind that have pods on a node whose [`Reachability`] has changed.
pub(super) fn enqueue_owners_on_node(
    kind: Kind,
    pair: &OldNew<Node>,
    state: &ClusterState,
    enqueue: &mut Enqueue<'_>,
) {
    let Some(node) = pair
        .latest()
        .filter(|_| pair.changed(Reachability::of_node))
    else {
        return;
    };
    enqueue_owners(
        kind,
        state.pods_on_node(meta::name(&node.metadata)),
        enqueue,
    );
}

/// Enqueues the owners of this kind that have a pod with this PVC on an unreachable node. The
/// PVC's access modes decide whether that pod is replaced.
pub(super) fn enqueue_owners_with_pvc(
    kind: Kind,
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
    enqueue_owners(kind, pods, enqueue);
}

fn enqueue_owners<'a>(
    kind: Kind,
    pods: impl Iterator<Item = &'a Arc<Pod>>,
    enqueue: &mut Enqueue<'_>,
) {
    for pod in pods {
        if let Some(owner) =
            meta::controller_of(&pod.metadata).filter(|owner| owner.kind == kind.name())
        {
            enqueue.key(ObjectKey::new(meta::namespace(&pod.metadata), &owner.name));
        }
    }
}

/// An owner's pods, grouped by whether they count as replicas.
#[derive(Default)]
struct ClassifiedPods<'a> {
    /// Pods that count as replicas.
    active: Vec<&'a Arc<Pod>>,
    /// Pods on unreachable nodes that other pods replace. They may still be serving, so they are
    /// kept for as long as their tolerations allow.
    replaced: Vec<&'a Arc<Pod>>,
    /// The number of deleted pods on unreachable nodes whose failover lease still lets them run.
    /// They must not be replaced yet.
    awaiting_lease: usize,
}

impl<'a> ClassifiedPods<'a> {
    fn classify(pods: &[&'a Arc<Pod>], desired: usize, state: &ClusterState) -> Self {
        let mut classified = Self::default();
        let mut unreachable = Vec::new();
        for &pod in pods.iter().filter(|pod| !meta::is_terminal(pod)) {
            let reachability = Reachability::of_pod(pod, state);
            if meta::is_deleting(&pod.metadata) {
                classified.awaiting_lease += usize::from(
                    reachability != Reachability::Reachable
                        && FailoverLease::from_pod(pod).is_some(),
                );
            } else if reachability == Reachability::Reachable
                || check_replaceable(pod, state).is_err()
            {
                classified.active.push(pod);
            } else if reachability == Reachability::Lost {
                classified.replaced.push(pod);
            } else {
                unreachable.push(pod);
            }
        }
        // A node that is unreachable but not yet lost is no reason to start a replacement, nor to
        // delete one.
        classified.replaced.extend(
            unreachable.split_off(
                desired
                    .saturating_sub(classified.active.len())
                    .min(unreachable.len()),
            ),
        );
        classified.active.extend(unreachable);
        classified
    }
}

fn manage_replicas(
    owner: ReplicaOwner<'_>,
    classified: &ClassifiedPods<'_>,
    desired: usize,
    input: &Input<'_>,
) -> Vec<Action> {
    let mut actions = Vec::new();
    // An owner never has more than twice its desired number of pods, and has none if that number is
    // zero.
    // Mutant M75: a replica on an unreachable node is deleted when it is replaced.
    for (pods, limit) in [
        (&classified.active, desired),
        (
            &classified.replaced,
            kontiki_base::mutant!("M75", desired, 0),
        ),
    ] {
        actions.extend(delete_pods(
            owner,
            pods,
            pods.len().saturating_sub(limit).min(BURST_REPLICAS),
            input,
        ));
    }
    actions.extend(create_pods(
        owner,
        desired
            .saturating_sub(classified.active.len() + classified.awaiting_lease)
            .min(BURST_REPLICAS),
        input.state,
    ));
    actions
}

fn create_pods(owner: ReplicaOwner<'_>, count: usize, state: &ClusterState) -> Vec<Action> {
    let rs = owner.replica_set;
    let Some(template) = rs.spec.template.as_ref() else {
        return Vec::new();
    };
    if count == 0 || !state.is_namespace_active(meta::namespace(&rs.metadata)) {
        return Vec::new();
    }
    let count = template::burst_size(template, count);
    let mut actions = Vec::with_capacity(count * 2);
    let mut names = PodNameGenerator::new(&rs.metadata, state);
    let base = format!("{}-", meta::name(&rs.metadata));
    for _ in 0..count {
        let pod_name = names.next(&base);
        let message = format!("Created pod: {pod_name}");
        let object = meta::to_json(&template::pod_from_template(
            template,
            owner.kind,
            &rs.metadata,
            &pod_name,
        ));
        actions.push(Action::Create {
            kind: Kind::Pod,
            object,
            preconditions: Vec::new(),
        });
        actions.push(event(owner, EventType::Normal, "SuccessfulCreate", message));
    }
    actions
}

fn delete_pods(
    owner: ReplicaOwner<'_>,
    active: &[&Arc<Pod>],
    count: usize,
    input: &Input<'_>,
) -> Vec<Action> {
    if count == 0 {
        return Vec::new();
    }
    let pods_per_node = related_pods_per_node(owner.replica_set, input.state);
    let mut ranked: Vec<&Arc<Pod>> = active.to_vec();
    ranked.sort_by(|a, b| deletion_order(a, b, &pods_per_node, input.now));
    let mut actions = Vec::with_capacity(count * 2);
    for pod in &ranked[..count.min(ranked.len())] {
        actions.push(Action::Delete {
            kind: Kind::Pod,
            key: meta::key(&pod.metadata),
            uid: meta::uid(&pod.metadata),
            expected_revision: None,
            grace_period_seconds: None,
            propagation: None,
            preconditions: Vec::new(),
        });
        actions.push(event(
            owner,
            EventType::Normal,
            "SuccessfulDelete",
            format!("Deleted pod: {}", meta::name(&pod.metadata)),
        ));
    }
    actions
}

/// Counts the active pods on each node, over all ReplicaSets of the same Deployment.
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
    let mut counts = BTreeMap::new();
    for pod in related_uids
        .iter()
        .flat_map(|uid| state.pods.owned_by(uid))
        .filter(|p| meta::is_active(p))
    {
        *counts.entry(meta::node_name(pod).to_owned()).or_default() += 1;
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
