//! The disruption controller: computes how many more pods each PodDisruptionBudget (PDB) allows to
//! be evicted (Kubernetes `pkg/controller/disruption`).
//!
//! The API server decrements `disruptionsAllowed` for each eviction. If a PDB has changed since it
//! was read, the status update fails and the status is recomputed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kontiki_base::Uid;
use kontiki_base::env::WallMs;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew, SCALE_READING_TTL};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::scale::{self, ScaleError};
use crate::intstr::scaled_value;
use crate::kind::Kind;
use crate::meta::{self, Labels};
use crate::plan::{Action, EventType, PatchType, Plan, Precondition};
use crate::selector;
use crate::suspicion::replica_name;

/// How long a pod in `status.disruptedPods` counts as evicted. If it has not been deleted by then,
/// it counts as healthy again.
const DELETION_TIMEOUT_MS: i64 = 120_000;

/// Type of the PDB condition that says whether any pod may be evicted.
const DISRUPTION_ALLOWED: &str = "DisruptionAllowed";

pub const CONTROLLER: Controller = Controller {
    name: "disruption-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::from_millis(20),
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let mut enqueue_matching = |namespace: &str, labels: Option<&Labels>| {
        let is_match = |pdb: &&Arc<PodDisruptionBudget>| selects_labels(pdb, labels);
        state
            .pdbs
            .in_namespace(namespace)
            .filter(is_match)
            .for_each(|pdb| enqueue.object(&pdb.metadata));
    };
    match delta {
        Delta::PodDisruptionBudget(pair) => pair
            .new
            .iter()
            .for_each(|pdb| enqueue.object(&pdb.metadata)),
        Delta::Pod(pair) if pair.changed(pdb_fields) => {
            pair.both().for_each(|pod| {
                enqueue_matching(meta::namespace(&pod.metadata), pod.metadata.labels.as_ref())
            });
        }
        Delta::Deployment(pair) if pair.changed(|d| d.spec.replicas) => {
            enqueue_for_workload(state, pair, enqueue)
        }
        Delta::ReplicaSet(pair)
            if pair.changed(|rs| (rs.spec.replicas, meta::controller_uid(&rs.metadata))) =>
        {
            enqueue_for_workload(state, pair, enqueue)
        }
        Delta::StatefulSet(pair) if pair.changed(|set| set.spec.replicas) => {
            enqueue_for_workload(state, pair, enqueue)
        }
        Delta::ReplicationController(pair)
            if pair.changed(|rc| rc.spec.as_ref().and_then(|s| s.replicas)) =>
        {
            enqueue_for_workload(state, pair, enqueue)
        }
        Delta::Object { id, old, new } if matches!(id.kind, Kind::Other(_)) => {
            if let Some(entry) = new.as_ref().or(old.as_ref()) {
                enqueue_for_owner(state, &entry.uid, enqueue);
            }
        }
        _ => {}
    }
}

/// Enqueues the PDBs that select a pod of this workload, or of one of its ReplicaSets.
fn enqueue_for_workload<T: Metadata<Ty = ObjectMeta>>(
    state: &ClusterState,
    pair: &OldNew<T>,
    enqueue: &mut Enqueue<'_>,
) {
    let Some(workload) = pair.latest().filter(|_| !state.pdbs.is_empty()) else {
        return;
    };
    let uid = meta::uid(workload.metadata());
    enqueue_for_owner(state, &uid, enqueue);
    for set in state.replica_sets.owned_by(&uid) {
        enqueue_for_owner(state, &meta::uid(&set.metadata), enqueue);
    }
}

/// Enqueues the PDBs that select a pod with this controller. The controller's template does not
/// tell which those are, because operators and webhooks add labels to pods.
fn enqueue_for_owner(state: &ClusterState, owner: &Uid, enqueue: &mut Enqueue<'_>) {
    for class in state.pods.classes_owned_by(owner) {
        for pdb in state.pdbs.in_namespace(&class.namespace) {
            let selector = pdb.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            if selector.is_some_and(|selector| class.matches(selector)) {
                enqueue.object(&pdb.metadata);
            }
        }
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pdbs
        .all()
        .for_each(|pdb| enqueue.object(&pdb.metadata));
}

/// Returns the pod fields that affect a PDB's status, for change detection.
fn pdb_fields(pod: &Pod) -> impl PartialEq + use<> {
    (
        pod.metadata.labels.clone(),
        pod.metadata.uid.clone(),
        meta::controller_uid(&pod.metadata),
        meta::is_pod_ready(pod),
        meta::is_deleting(&pod.metadata),
        replica_name(pod).to_owned(),
    )
}

/// Returns whether the PDB selects pods with these labels. An empty selector selects every pod in
/// the namespace, and a missing one selects none.
fn selects_labels(pdb: &PodDisruptionBudget, labels: Option<&Labels>) -> bool {
    pdb.spec
        .as_ref()
        .and_then(|s| s.selector.as_ref())
        .is_some_and(|s| selector::matches(s, labels))
}

/// A PDB's `expectedPods` and `desiredHealthy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct PodCounts {
    expected: i32,
    desired_healthy: i32,
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pdb) = input.state.pdbs.get(input.key) else {
        return plan;
    };
    let selector = pdb.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    let pods = selector.map_or_else(Vec::new, |selector| {
        let labels = selector.match_labels.as_ref();
        input
            .state
            .pods
            .with_labels(&input.key.namespace, labels, |pod| pod.matches(selector))
    });
    let old = pdb.status.clone().unwrap_or_default();
    let mut events = Vec::new();
    let new = match expected_pod_counts(pdb, &pods, input, &mut events) {
        Ok(counts) => {
            if depends_on_scale(pdb) && pods.iter().any(|pod| scale::needs_polling(pod)) {
                plan.requeue_after(SCALE_READING_TTL);
            }
            let disrupted = disrupted_pods(pdb, &pods, input.now, &mut plan);
            let new = compute_status(pdb, &old, counts, &pods, disrupted);
            let is_allowed = new.disruptions_allowed > Some(0);
            let reason = if is_allowed {
                "SufficientPods"
            } else {
                "InsufficientPods"
            };
            with_condition(new, is_allowed, reason, String::new(), input.now)
        }
        Err(ScaleError::NotRead(owners)) => {
            plan.scale_reads.extend(owners);
            return plan;
        }
        // Fail safe: allow no evictions while the expected pod count is unknown.
        Err(error) => {
            if matches!(error, ScaleError::Unreadable { .. }) {
                plan.requeue_after(SCALE_READING_TTL);
            }
            let message = format!("Failed to calculate the number of expected pods: {error}");
            events.push((
                EventType::Warning,
                "CalculateExpectedPodCountFailed",
                message,
            ));
            let new = PodDisruptionBudgetStatus {
                disruptions_allowed: Some(0),
                ..old
            };
            with_condition(new, false, "SyncFailed", error.to_string(), input.now)
        }
    };
    if Some(&new) == pdb.status.as_ref() {
        return plan;
    }
    let mut object = meta::to_json(pdb.as_ref());
    object["status"] = meta::to_json(&new);
    let expected_revision = meta::revision(&pdb.metadata);
    plan.push(Action::Update {
        kind: Kind::PodDisruptionBudget,
        object,
        expected_revision,
        subresource: "status",
    });
    if pods.is_empty() {
        events.push((
            EventType::Normal,
            "NoPods",
            "No matching pods found".to_owned(),
        ));
    }
    plan.actions
        .extend(events.into_iter().map(|event| event_action(pdb, event)));
    plan
}

type PendingEvent = (EventType, &'static str, String);

fn event_action(pdb: &PodDisruptionBudget, (event_type, reason, message): PendingEvent) -> Action {
    let meta = &pdb.metadata;
    Action::event(Kind::PodDisruptionBudget, meta, event_type, reason, message)
}

fn depends_on_scale(pdb: &PodDisruptionBudget) -> bool {
    pdb.spec.as_ref().is_some_and(|spec| {
        spec.max_unavailable.is_some() || matches!(spec.min_available, Some(IntOrString::String(_)))
    })
}

/// Computes the expected and desired healthy pod counts. An integer `minAvailable` is compared with
/// the existing pods. `maxUnavailable` and percentages are relative to the scale of the pods'
/// controllers.
fn expected_pod_counts(
    pdb: &PodDisruptionBudget,
    pods: &[&Arc<Pod>],
    input: &Input<'_>,
    events: &mut Vec<PendingEvent>,
) -> Result<PodCounts, ScaleError> {
    let Some(spec) = &pdb.spec else {
        return Ok(PodCounts {
            expected: 0,
            desired_healthy: 0,
        });
    };
    match (&spec.max_unavailable, &spec.min_available) {
        (Some(max_unavailable), _) => {
            let expected = expected_scale(pods, input, events)?;
            Ok(PodCounts {
                expected,
                desired_healthy: (expected - scaled_value(max_unavailable, expected, true)).max(0),
            })
        }
        (None, Some(IntOrString::Int(min_available))) => Ok(PodCounts {
            expected: i32::try_from(pods.len()).unwrap_or(i32::MAX),
            desired_healthy: *min_available,
        }),
        (None, Some(min_available)) => {
            let expected = expected_scale(pods, input, events)?;
            Ok(PodCounts {
                expected,
                desired_healthy: scaled_value(min_available, expected, true),
            })
        }
        (None, None) => Ok(PodCounts {
            expected: 0,
            desired_healthy: 0,
        }),
    }
}

/// Sums the desired replicas of the pods' controllers. Pods without a controller are not counted.
fn expected_scale(
    pods: &[&Arc<Pod>],
    input: &Input<'_>,
    events: &mut Vec<PendingEvent>,
) -> Result<i32, ScaleError> {
    let mut scales = BTreeMap::new();
    let mut unmanaged = false;
    let mut unread = Vec::new();
    for pod in pods {
        match scale::of_pod(input.state, pod, input.now) {
            Ok(Some(scale)) => drop(scales.insert(scale.owner, scale.replicas)),
            Ok(None) => unmanaged = true,
            Err(ScaleError::NotRead(owners)) => unread.extend(owners),
            Err(error) => return Err(error),
        }
    }
    if !unread.is_empty() {
        return Err(ScaleError::NotRead(unread));
    }
    if unmanaged {
        let message = "Pods selected by this PodDisruptionBudget were found to be unmanaged. As a \
            result, the status of the PDB cannot be calculated correctly, which may result in \
            undefined behavior. To account for these pods please set \".spec.minAvailable\" field \
            of the PDB to an integer value.";
        events.push((EventType::Warning, "UnmanagedPods", message.to_owned()));
    }
    Ok(scales.into_values().fold(0, i32::saturating_add))
}

/// Returns the entries of `status.disruptedPods` whose deletion has not been observed yet, and
/// plans the removal of expired entries.
fn disrupted_pods(
    pdb: &PodDisruptionBudget,
    pods: &[&Arc<Pod>],
    now: WallMs,
    plan: &mut Plan,
) -> BTreeMap<String, Time> {
    let listed = pdb
        .status
        .as_ref()
        .and_then(|status| status.disrupted_pods.as_ref());
    let mut still_disrupted = BTreeMap::new();
    for pod in pods.iter().filter(|pod| !meta::is_deleting(&pod.metadata)) {
        let name = meta::name(&pod.metadata);
        let Some(since) = listed.and_then(|pods| pods.get(name)) else {
            continue;
        };
        let remaining_ms = meta::millis(since)
            .saturating_add(DELETION_TIMEOUT_MS)
            .saturating_sub(now.0);
        match u64::try_from(remaining_ms) {
            Ok(remaining_ms) => plan.requeue_after(Duration::from_millis(remaining_ms + 1)),
            Err(_) => {
                plan.push(remove_disrupted_pod(pdb, pod));
                plan.push(not_deleted_event(pdb, pod));
            }
        }
        still_disrupted.insert(name.to_owned(), since.clone());
    }
    still_disrupted
}

/// Removes a pod from `status.disruptedPods`, provided that the API server confirms that it still
/// exists and is not being deleted. The entry's time comes from another server's clock, and the
/// cached pod may be stale.
fn remove_disrupted_pod(pdb: &PodDisruptionBudget, pod: &Pod) -> Action {
    let pod_alive = Precondition::Alive {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        uid: meta::uid(&pod.metadata),
    };
    Action::Patch {
        kind: Kind::PodDisruptionBudget,
        key: meta::key(&pdb.metadata),
        patch_type: PatchType::Merge,
        patch: json!({
            "metadata": meta::optimistic_lock(&pdb.metadata),
            "status": { "disruptedPods": { meta::name(&pod.metadata): null } },
        }),
        subresource: "status",
        preconditions: vec![pod_alive],
    }
}

fn not_deleted_event(pdb: &PodDisruptionBudget, pod: &Pod) -> Action {
    let pdb = meta::key(&pdb.metadata);
    let message = format!("PDB {pdb} allowed the eviction of this pod, but it was not deleted");
    Action::event(
        Kind::Pod,
        &pod.metadata,
        EventType::Warning,
        "NotDeleted",
        message,
    )
}

fn compute_status(
    pdb: &PodDisruptionBudget,
    old: &PodDisruptionBudgetStatus,
    counts: PodCounts,
    pods: &[&Arc<Pod>],
    disrupted: BTreeMap<String, Time>,
) -> PodDisruptionBudgetStatus {
    let is_disrupted = |pod: &Pod| {
        meta::is_deleting(&pod.metadata) || disrupted.contains_key(meta::name(&pod.metadata))
    };
    // Mutant M76: counts pods that are being evicted as healthy.
    let healthy = pods
        .iter()
        .filter(|pod| {
            kontiki_base::mutant!("M76", !is_disrupted(pod), true) && meta::is_pod_ready(pod)
        })
        // A spare is deleted if its pod's node returns, so the two count as one.
        .map(|pod| replica_name(pod))
        .collect::<BTreeSet<_>>();
    let healthy = i32::try_from(healthy.len()).unwrap_or(i32::MAX);
    // A PDB that expects no pods allows no disruptions, because the first pods may appear before
    // they are counted.
    let allowed = if counts.expected > 0 {
        healthy.saturating_sub(counts.desired_healthy).max(0)
    } else {
        0
    };
    PodDisruptionBudgetStatus {
        conditions: old.conditions.clone(),
        current_healthy: Some(healthy),
        desired_healthy: Some(counts.desired_healthy),
        disrupted_pods: (!disrupted.is_empty()).then_some(disrupted),
        disruptions_allowed: Some(allowed),
        expected_pods: Some(counts.expected),
        observed_generation: pdb.metadata.generation,
    }
}

/// Sets the `DisruptionAllowed` condition. Its `lastTransitionTime` changes only when its status
/// does.
fn with_condition(
    mut status: PodDisruptionBudgetStatus,
    allowed: bool,
    reason: &str,
    message: String,
    now: WallMs,
) -> PodDisruptionBudgetStatus {
    let condition_status = if allowed { "True" } else { "False" };
    let list = status.conditions.get_or_insert_default();
    let since = list
        .iter()
        .find(|c| c.type_ == DISRUPTION_ALLOWED && c.status == condition_status)
        .map(|c| c.last_transition_time.clone());
    let condition = Condition {
        type_: DISRUPTION_ALLOWED.into(),
        status: condition_status.into(),
        reason: reason.into(),
        message,
        observed_generation: status.observed_generation,
        last_transition_time: since.unwrap_or_else(|| meta::time(now)),
    };
    match list.iter_mut().find(|c| c.type_ == DISRUPTION_ALLOWED) {
        Some(old) => *old = condition,
        None => list.push(condition),
    }
    status
}
