//! The taint eviction controller (Kubernetes `pkg/controller/tainteviction`): deletes a pod
//! immediately if it does not tolerate a NoExecute taint of its node, and otherwise when its
//! `tolerationSeconds` expire.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use kontiki_base::env::WallMs;
use kontiki_base::mutant;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::controllers::pods::{conditions_with, status_patch};
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, Plan, Regarding};
use crate::taint::{NOT_READY, UNREACHABLE, tolerates};

/// When a pod must be evicted from its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionTime {
    Never,
    At(WallMs),
}

/// Returns when the node's NoExecute taints evict the pod. `tolerationSeconds` count from when the
/// taint was added or the pod was scheduled, whichever is later.
pub fn eviction_time(pod: &Pod, node: &Node, state: &ClusterState, now: WallMs) -> EvictionTime {
    let tolerations = pod
        .spec
        .as_ref()
        .and_then(|s| s.tolerations.as_deref())
        .unwrap_or_default();
    let taints = node
        .spec
        .as_ref()
        .and_then(|s| s.taints.as_deref())
        .unwrap_or_default();
    let mut earliest: Option<i64> = None;
    for taint in taints.iter().filter(|t| t.effect == "NoExecute") {
        let Some(toleration) = tolerations.iter().find(|t| tolerates(t, taint)) else {
            return EvictionTime::At(now);
        };
        if let Some(seconds) = toleration.toleration_seconds {
            // An undated taint that no tick has recorded yet counts as added now.
            let since = state
                .tainted_since(meta::name(&node.metadata), taint)
                .unwrap_or(now)
                .0
                .max(scheduled_at_ms(pod));
            let expiry = expiry_after_swap(taint, taints, tolerations, since, seconds)
                .unwrap_or(i64::MIN)
                .max(expiry_ms(since, seconds));
            earliest = Some(earliest.map_or(expiry, |a| a.min(expiry)));
        }
    }
    earliest.map_or(EvictionTime::Never, |earliest| {
        EvictionTime::At(WallMs(earliest))
    })
}

fn expiry_ms(since: i64, seconds: i64) -> i64 {
    since.saturating_add(seconds.max(0).saturating_mul(1000))
}

/// When a node changes between not ready and unreachable, the new NoExecute taint inherits the time
/// of the old one, and the new NoSchedule taint has the time of the change. A pod that tolerated
/// the old taint for longer keeps that time, but for at most `seconds` after the change.
fn expiry_after_swap(
    taint: &Taint,
    taints: &[Taint],
    tolerations: &[Toleration],
    since: i64,
    seconds: i64,
) -> Option<i64> {
    let old_key = match taint.key.as_str() {
        NOT_READY => UNREACHABLE,
        UNREACHABLE => NOT_READY,
        _ => return None,
    };
    let old = Taint {
        key: old_key.into(),
        ..taint.clone()
    };
    let old_seconds = tolerations
        .iter()
        .find(|t| tolerates(t, &old))?
        .toleration_seconds;
    let no_schedule = taints
        .iter()
        .find(|t| t.key == taint.key && t.effect == "NoSchedule")?;
    let changed_at = meta::millis(no_schedule.time_added.as_ref()?);
    Some(expiry_ms(changed_at, seconds).min(expiry_ms(since, old_seconds.unwrap_or(i64::MAX))))
}

/// Returns when the pod was scheduled, or else when it was created, in milliseconds since the Unix
/// epoch.
fn scheduled_at_ms(pod: &Pod) -> i64 {
    let bound = meta::pod_condition(pod, "PodScheduled")
        .filter(|c| c.status == "True")
        .and_then(|c| c.last_transition_time.as_ref());
    bound
        .or(pod.metadata.creation_timestamp.as_ref())
        .map_or(0, meta::millis)
}

pub const CONTROLLER: Controller = Controller {
    name: "taint-eviction-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Node(pair) if pair.changed(|node| node.spec.clone()) => {
            let Some(node) = pair.latest() else { return };
            enqueue_pods(state, node, enqueue);
        }
        Delta::Pod(OldNew { new: Some(pod), .. })
            if state
                .node(meta::node_name(pod))
                .is_some_and(|n| has_no_execute_taint(n)) =>
        {
            enqueue.object(&pod.metadata)
        }
        _ => {}
    }
}

fn has_no_execute_taint(node: &Node) -> bool {
    node.spec
        .iter()
        .flat_map(|s| s.taints.iter().flatten())
        .any(|t| t.effect == "NoExecute")
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .nodes
        .all()
        .for_each(|node| enqueue_pods(state, node, enqueue));
}

fn enqueue_pods(state: &ClusterState, node: &Node, enqueue: &mut Enqueue<'_>) {
    if has_no_execute_taint(node) {
        state
            .pods
            .keys_on_node(meta::name(&node.metadata))
            .for_each(|key| enqueue.key(key.clone()));
    }
}

pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pod) = input
        .state
        .pods
        .get(input.key)
        .filter(|p| !meta::is_deleting(&p.metadata) && !meta::is_terminal(p))
    else {
        return plan;
    };
    let Some(node) = input.state.node(meta::node_name(pod)) else {
        return plan;
    };
    let EvictionTime::At(evict_at) = eviction_time(pod, node, input.state, input.now) else {
        return plan;
    };
    let remaining_ms = evict_at.0 - input.now.0;
    // Mutant M73: evicts the pod before its toleration expires.
    if mutant!("M73", remaining_ms > 0, false) {
        plan.requeue_after(Duration::from_millis(
            u64::try_from(remaining_ms).unwrap_or(0),
        ));
        return plan;
    }
    let message = "Taint manager: deleting due to NoExecute taint";
    let conditions = conditions_with(
        pod,
        "DisruptionTarget",
        "DeletionByTaintManager",
        message,
        input.now,
    );
    plan.push(status_patch(pod, json!({ "conditions": conditions })));
    let key = meta::key(&pod.metadata);
    let uid = meta::uid(&pod.metadata);
    let regarding = Regarding {
        kind: Kind::Pod,
        key: key.clone(),
        uid: uid.clone(),
    };
    let message = format!("Marking for deletion Pod {key}");
    plan.push(Action::Event {
        regarding,
        event_type: EventType::Normal,
        reason: "TaintManagerEviction",
        message,
    });
    plan.push(Action::Delete {
        kind: Kind::Pod,
        key,
        uid,
        expected_revision: None,
        grace_period_seconds: None,
        propagation: None,
        preconditions: Vec::new(),
    });
    plan
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde_json::Value;

    use super::*;
    use crate::cluster_state::Change;

    fn node(taints: &Value) -> Value {
        json!({ "metadata": { "name": "n" }, "spec": { "taints": taints } })
    }

    /// Computes the eviction time at 100 s, for taints first observed at 70 s and a pod scheduled
    /// at `bound_at` seconds.
    fn eviction_time_for(taints: &Value, tolerations: &Value, bound_at: i64) -> EvictionTime {
        let mut state = ClusterState::default();
        state
            .apply(
                Kind::Node,
                Change::Upsert(node(taints).to_string().as_bytes()),
            )
            .unwrap();
        state.tick(WallMs(70_000), BTreeMap::new());
        state.tick(WallMs(90_000), BTreeMap::new());
        let scheduled = json!([{
            "type": "PodScheduled",
            "status": "True",
            "lastTransitionTime": meta::rfc3339(WallMs(bound_at * 1000)),
        }]);
        let pod = json!({
            "metadata": {},
            "spec": { "containers": [], "tolerations": tolerations },
            "status": { "conditions": scheduled },
        });
        eviction_time(
            &serde_json::from_value(pod).unwrap(),
            state.node("n").unwrap(),
            &state,
            WallMs(100_000),
        )
    }

    #[test]
    fn eviction_time_follows_taints_and_tolerations() {
        let dated =
            json!([{ "key": "k", "effect": "NoExecute", "timeAdded": "1970-01-01T00:01:00Z" }]);
        let undated = json!([{ "key": "k", "effect": "NoExecute" }]);
        let two_taints =
            json!([{ "key": "k", "effect": "NoExecute" }, { "key": "l", "effect": "NoExecute" }]);
        let tolerate_for = |seconds: i64| {
            json!([{
                "key": "k",
                "operator": "Exists",
                "tolerationSeconds": seconds,
            }])
        };
        let immediately = EvictionTime::At(WallMs(100_000));
        let never = EvictionTime::Never;
        let table = [
            (&json!([]), json!([]), 0, never),
            (
                &json!([{ "key": "k", "effect": "NoSchedule" }]),
                json!([]),
                0,
                never,
            ),
            (&dated, json!([]), 0, immediately),
            (
                &dated,
                json!([{ "key": "k", "operator": "Exists" }]),
                0,
                never,
            ),
            (&dated, json!([{ "operator": "Exists" }]), 0, never),
            (
                &dated,
                json!([{ "key": "k", "value": "other" }]),
                0,
                immediately,
            ),
            (
                &dated,
                json!([{ "key": "k", "operator": "Exists", "effect": "NoSchedule" }]),
                0,
                immediately,
            ),
            (
                &dated,
                tolerate_for(300),
                0,
                EvictionTime::At(WallMs(360_000)),
            ),
            (
                &dated,
                tolerate_for(-5),
                0,
                EvictionTime::At(WallMs(60_000)),
            ),
            // A taint without `timeAdded` counts from when it was first observed, and does not
            // restart with every tick.
            (
                &undated,
                tolerate_for(300),
                0,
                EvictionTime::At(WallMs(370_000)),
            ),
            // A pod that was scheduled after the taint was added gets its full toleration.
            (
                &dated,
                tolerate_for(300),
                80,
                EvictionTime::At(WallMs(380_000)),
            ),
            (
                &undated,
                tolerate_for(300),
                80,
                EvictionTime::At(WallMs(380_000)),
            ),
            // The earliest expiry wins.
            (
                &two_taints,
                json!([
                    { "key": "k", "operator": "Exists", "tolerationSeconds": 30 },
                    { "operator": "Exists", "tolerationSeconds": 10 },
                ]),
                0,
                EvictionTime::At(WallMs(80_000)),
            ),
        ];
        for (i, (taints, tolerations, bound_at, expected)) in table.into_iter().enumerate() {
            assert_eq!(
                eviction_time_for(taints, &tolerations, bound_at),
                expected,
                "row {i}"
            );
        }
    }
}
