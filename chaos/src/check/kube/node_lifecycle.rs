//! K14, node lifecycle: a node is marked unreachable only if a fault could have blocked its
//! heartbeats for the grace period, and no pod is evicted for a taint before its toleration
//! expires.
//!
//! Neither a fault of one of three servers, nor a wrong clock, nor an outage of all servers
//! justifies marking a node unreachable.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, SECOND, array_at, disruption_reason, find_condition, int_at, namespaced_name,
    object_changes, recent_faults, str_at,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{FaultRecord, History, Nanos};

/// The store key prefix of nodes.
pub const NODES_PREFIX: &str = "/registry/minions/";

/// The grace period of 6 s, minus the heartbeat interval and a small margin.
const MIN_SILENCE_PERIOD: Nanos = 4 * SECOND;
/// A taint carries the time at which the controller decided to add it, and may be written up to
/// this much later.
const MAX_TAINT_DELAY: Nanos = 25 * SECOND;
/// Faults that delay no heartbeat, whichever servers they hit.
const UNRELATED_FAULTS: &[&str] = &["clock-jump", "wall-jump", "dependency", "reconcile-bug"];
/// The simulator's faults that make one server slow. Its nodes may keep their sessions with it.
const SLOW_SERVER_FAULTS: &[&str] = &[
    "slow-member",
    "lossy-member",
    "delayed-member",
    "narrow-member",
    "flapping",
    "slow-disk",
];

/// Runs the check `K14`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    for change in object_changes(history, NODES_PREFIX) {
        tally.count("changes of nodes");
        let Some((_, node)) = change
            .as_update()
            .filter(|(before, after)| !is_unreachable(before) && is_unreachable(after))
        else {
            continue;
        };
        let (name, Some(at)) = (
            str_at(node, "/metadata/name"),
            times.existed_by(change.revision),
        ) else {
            continue;
        };
        tally.count("nodes declared unreachable");
        if !may_miss_heartbeats(history, name, at) {
            let fault_kinds: Vec<&str> = recent_faults(history, at)
                .map(|fault| fault.kind.as_str())
                .collect();
            let detail = format!(
                "node {name} was marked unreachable at {}, but no fault justifies that; recent \
                 faults: {fault_kinds:?}",
                format_time(at)
            );
            tally.fail(
                Violation::new("K14", detail)
                    .revision(change.revision)
                    .at(at),
            );
        }
    }
    // Tolerations are measured on the wall clock, and a simulated leader keeps leading with a wrong
    // one.
    if !history.faults.iter().any(|fault| fault.kind == "wall-jump") {
        check_taint_evictions(history, &times, &mut tally);
    }
    tally.finish("K14", &["changes of nodes"])
}

/// Returns whether the node's condition `Ready` is `Unknown`.
pub fn is_unreachable(node: &Value) -> bool {
    find_condition(node, "Ready").is_some_and(|c| c["status"] == "Unknown")
}

fn may_miss_heartbeats(history: &History, node: &str, at: Nanos) -> bool {
    let affects_node = |fault: &&FaultRecord| {
        fault.nodes.is_empty() || fault.nodes.iter().any(|affected| affected == node)
    };
    let faults: Vec<_> = recent_faults(history, at)
        .filter(affects_node)
        .filter(|fault| !UNRELATED_FAULTS.contains(&fault.kind.as_str()))
        .collect();
    match faults[..] {
        [] => false,
        [node_fault] if !node_fault.nodes.is_empty() => at >= node_fault.at + MIN_SILENCE_PERIOD,
        [outage] if outage.kind == "power-all" => false,
        // Nodes avoid a single server that fails by connecting to another one.
        [first, ..] => {
            history.header.members.len() < 3
                || first.members.len() != 1
                || faults.iter().any(|fault| {
                    fault.members != first.members
                        || SLOW_SERVER_FAULTS.contains(&fault.kind.as_str())
                })
        }
    }
}

fn check_taint_evictions(history: &History, times: &RevisionTimes, tally: &mut Tally) {
    let nodes = ObjectHistory::new(history, NODES_PREFIX);
    let is_evicted = |pod: &Value| disruption_reason(pod) == "DeletionByTaintManager";
    for change in object_changes(history, PODS_PREFIX) {
        let Some((_, pod)) = change
            .as_update()
            .filter(|(before, after)| !is_evicted(before) && is_evicted(after))
        else {
            continue;
        };
        let Some(at) = times.existed_by(change.revision) else {
            continue;
        };
        tally.count("evictions for a taint");
        let is_toleration_expired = |revision: i64| {
            let node = nodes
                .at(revision)
                .filter(|node| node["metadata"]["name"] == pod["spec"]["nodeName"]);
            node.flat_map(|node| array_at(node, "/spec/taints"))
                .filter(|taint| taint["effect"] == "NoExecute")
                .any(|taint| {
                    let toleration = array_at(pod, "/spec/tolerations")
                        .iter()
                        .find(|t| t["key"] == taint["key"]);
                    let seconds = toleration
                        .and_then(|t| Nanos::try_from(int_at(t, "/tolerationSeconds")?).ok())
                        .unwrap_or(0);
                    times.existed_by(revision).is_some_and(|since| {
                        since.saturating_add(seconds.saturating_mul(SECOND)) <= at + MAX_TAINT_DELAY
                    })
                })
        };
        if !nodes
            .change_revisions(0..=change.revision)
            .into_iter()
            .any(is_toleration_expired)
        {
            let detail = format!(
                "pod {} was evicted at {}, before its toleration expired",
                namespaced_name(pod),
                format_time(at)
            );
            tally.fail(
                Violation::new("K14", detail)
                    .revision(change.revision)
                    .at(at),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{disrupted, history_of, node_cut, object, passed, pod};
    use super::*;

    #[test]
    fn node_is_unreachable_only_after_missed_heartbeats() {
        let verdict = |fault| {
            let healthy = object("n", json!({}));
            let mut unreachable = object("n", json!({}));
            unreachable["status"] = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
            let mut history = History {
                faults: vec![fault],
                ..history_of(&[("minions", healthy), ("minions", unreachable)])
            };
            history.header.members = vec![String::new(); 3];
            passed(check(&history)) == Some(true)
        };
        assert!(verdict(node_cut(14, "n")));
        assert!(!verdict(node_cut(19, "n")), "too early");
        assert!(!verdict(node_cut(14, "other")));
        let server_fault = |kind: &str, members: &[usize]| FaultRecord {
            kind: kind.into(),
            members: members.into(),
            nodes: vec![],
            ..node_cut(14, "")
        };
        for kind in ["pause", "port-block", "hang", "disk-full", "loss"] {
            assert!(!verdict(server_fault(kind, &[0])), "{kind}");
            assert!(verdict(server_fault(kind, &[0, 1])), "{kind}");
        }
        assert!(!verdict(server_fault("clock-jump", &[0, 1, 2])));
    }

    #[test]
    fn eviction_must_wait_for_toleration() {
        let verdict = |seconds: i64| {
            let mut pod = pod("a", "n");
            pod["spec"]["tolerations"] = json!([{"key": "k", "tolerationSeconds": seconds}]);
            let node = object(
                "n",
                json!({"taints": [{"key": "k", "effect": "NoExecute"}]}),
            );
            passed(check(&history_of(&[
                ("minions", node),
                ("pods", pod.clone()),
                ("pods", disrupted(pod, "DeletionByTaintManager")),
            ])))
        };
        assert_eq!([verdict(20), verdict(300)], [Some(true), Some(false)]);
    }
}
