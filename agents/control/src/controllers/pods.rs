//! Pod helpers shared by several controllers: deletion ranking, condition updates and forced
//! deletion.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::WallMs;
use serde_json::{Value, json};

use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType, Precondition};

/// On scale-down, pods with a lower cost are deleted first.
const DELETION_COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Orders pods for scale-down: the lesser pod is deleted first (Kubernetes
/// `ActivePodsWithRanks.Less`).
pub fn deletion_order(
    a: &Pod,
    b: &Pod,
    colocated: &BTreeMap<String, usize>,
    now: WallMs,
) -> Ordering {
    let cost = |p: &Pod| {
        meta::annotation(&p.metadata, DELETION_COST_ANNOTATION)
            .and_then(|c| c.parse::<i32>().ok())
            .unwrap_or(0)
    };
    let rank = |p: &Pod| colocated.get(meta::node_name(p)).copied().unwrap_or(0);

    progress(a)
        .cmp(&progress(b))
        .then_with(|| cost(a).cmp(&cost(b)))
        .then_with(|| rank(b).cmp(&rank(a)))
        .then_with(|| {
            if meta::is_pod_ready(a) {
                age_bucket(meta::ready_since(a), now).cmp(&age_bucket(meta::ready_since(b), now))
            } else {
                Ordering::Equal
            }
        })
        .then_with(|| max_restarts(b).cmp(&max_restarts(a)))
        .then_with(|| age_bucket(created(a), now).cmp(&age_bucket(created(b), now)))
        .then_with(|| a.metadata.uid.cmp(&b.metadata.uid))
}

/// Ranks a Job's pods for scale-down: the least is deleted first (upstream's `ActivePods`). Ages
/// are compared exactly, because a deleted pod loses its work.
pub(crate) fn job_deletion_rank(pod: &Pod) -> impl Ord + use<> {
    let newest_first = |time: Option<i64>| time.map(Reverse);
    (
        progress(pod),
        newest_first(meta::ready_since(pod)),
        Reverse(max_restarts(pod)),
        newest_first(created(pod)),
    )
}

/// Returns how far a pod has come: whether it is scheduled, its phase, and whether it is ready.
fn progress(pod: &Pod) -> (bool, u8, bool) {
    let phase = match meta::phase(pod) {
        "Running" => 2,
        "Unknown" => 1,
        _ => 0,
    };
    (
        !meta::node_name(pod).is_empty(),
        phase,
        meta::is_pod_ready(pod),
    )
}

fn created(pod: &Pod) -> Option<i64> {
    pod.metadata.creation_timestamp.as_ref().map(meta::millis)
}

/// Buckets an age by powers of two, so that deletions spread evenly over pods of similar age. An
/// unknown age is the youngest.
fn age_bucket(since: Option<i64>, now: WallMs) -> u32 {
    let seconds = since.map_or(0, |t| u64::try_from((now.0 - t) / 1000).unwrap_or(0));
    if seconds == 0 { 0 } else { seconds.ilog2() + 1 }
}

/// Returns the highest restart count among regular containers, and the highest among sidecars.
fn max_restarts(pod: &Pod) -> (i32, i32) {
    let Some(status) = &pod.status else {
        return (0, 0);
    };
    let is_sidecar = |name: &str| {
        let mut init = pod.spec.iter().flat_map(|s| &s.init_containers).flatten();
        init.any(|c| c.name == name && c.restart_policy.as_deref() == Some("Always"))
    };
    let regular = status.container_statuses.iter().flatten();
    let init = status.init_container_statuses.iter().flatten();
    let sidecars = init.filter(|c| is_sidecar(&c.name));
    (
        regular.map(|c| c.restart_count).max().unwrap_or(0),
        sidecars.map(|c| c.restart_count).max().unwrap_or(0),
    )
}

/// Returns the pod's conditions as JSON, with the condition `type_` set to True.
pub(crate) fn conditions_with(
    pod: &Pod,
    type_: &str,
    reason: &str,
    message: &str,
    now: WallMs,
) -> Value {
    let mut conditions = pod
        .status
        .as_ref()
        .and_then(|s| s.conditions.clone())
        .unwrap_or_default();
    conditions.retain(|c| c.type_ != type_);
    let mut list = json!(conditions);
    if let Some(list) = list.as_array_mut() {
        list.push(json!({
            "type": type_,
            "status": "True",
            "reason": reason,
            "message": message,
            "observedGeneration": pod.metadata.generation,
            "lastTransitionTime": meta::rfc3339(now),
        }));
    }
    list
}

/// Deletes a pod with a grace period of zero, without waiting for its node.
pub(crate) fn force_delete(pod: &Pod, preconditions: Vec<Precondition>) -> Action {
    delete(pod, Some(0), preconditions)
}

/// Deletes a pod. A grace period of `None` is the pod's own.
pub(crate) fn delete(
    pod: &Pod,
    grace_period_seconds: Option<i64>,
    preconditions: Vec<Precondition>,
) -> Action {
    Action::Delete {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        uid: meta::uid(&pod.metadata),
        expected_revision: None,
        grace_period_seconds,
        propagation: None,
        preconditions,
    }
}

/// Builds a status patch that applies only to this version of the pod.
pub(crate) fn status_patch(pod: &Pod, status: Value) -> Action {
    Action::Patch {
        kind: Kind::Pod,
        key: meta::key(&pod.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": meta::optimistic_lock(&pod.metadata), "status": status }),
        subresource: "status",
        preconditions: Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: WallMs = WallMs(1_700_000_000_000);

    fn pod_of_age(uid: &str, seconds: i64, cost: &str) -> Pod {
        let metadata = json!({
            "uid": uid,
            "creationTimestamp": meta::rfc3339(WallMs(NOW.0 - seconds * 1_000)),
            "annotations": { DELETION_COST_ANNOTATION: cost },
        });
        serde_json::from_value(json!({ "metadata": metadata })).unwrap()
    }

    fn is_deleted_before(a: &Pod, b: &Pod) -> bool {
        deletion_order(a, b, &BTreeMap::new(), NOW).is_lt()
    }

    #[test]
    fn deletion_cost_outranks_age() {
        let young = pod_of_age("a", 10, "0");
        assert!(is_deleted_before(&young, &pod_of_age("b", 10_000, "0")));
        assert!(is_deleted_before(&pod_of_age("b", 10_000, "-1"), &young));
    }

    #[test]
    fn pods_of_similar_age_are_deleted_in_the_order_of_their_uids() {
        let oldest = pod_of_age("a", 800, "0");
        assert!(is_deleted_before(&oldest, &pod_of_age("b", 700, "0")));
        assert!(is_deleted_before(&pod_of_age("b", 300, "0"), &oldest));
    }
}
