//! K14, node lifecycle: a node is suspected or marked unreachable only if a fault could have blocked
//! its heartbeats, and no pod is evicted for a taint before its toleration expires.
//!
//! Neither a fault of a minority of the servers, nor a wrong clock, nor an outage of all servers
//! justifies suspecting a node. After all nodes were silent, each has time to return.

use kontiki_experiment::fault::FaultKind;
use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, SECOND, array_at, disruption_reason, final_objects, find_condition, int_at,
    is_condition_true, namespaced_name, object_changes, recent_faults, str_at,
};
use crate::check::minority::{impairs_servers, is_minority};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{FaultRecord, History, Nanos};

/// The store key prefix of nodes.
pub const NODES_PREFIX: &str = "/registry/minions/";

const SUSPECTED: &str = "kontiki.dev/Suspected";

/// The suspicion period of 6 s, minus the heartbeat interval and a small margin.
const MIN_SILENCE_PERIOD: Nanos = 4 * SECOND;
/// A taint carries the time at which the controller decided to add it, and may be written up to
/// this much later.
const MAX_TAINT_DELAY: Nanos = 25 * SECOND;
/// A node that reaches no server for a shorter time has missed at most one heartbeat.
const MIN_NODE_FAULT_DURATION: Nanos = SECOND;
/// Servers tolerate a clock that differs this much from theirs.
const TOLERATED_CLOCK_ERROR: Nanos = 30 * SECOND;
/// Nodes that return from a full disruption this soon after the first are in time.
const RETURN_PERIOD: Nanos = 10 * SECOND;

/// Runs the check `K14`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    for change in object_changes(history, NODES_PREFIX) {
        tally.count("Node changes");
        let Some((_, node)) = change
            .as_update()
            .filter(|(before, after)| !is_silent(before) && is_silent(after))
        else {
            continue;
        };
        let (name, Some(at)) = (
            str_at(node, "/metadata/name"),
            times.existed_by(change.revision),
        ) else {
            continue;
        };
        tally.count("silent nodes");
        if !may_miss_heartbeats(history, name, at) {
            let fault_kinds: Vec<&str> = recent_faults(history, at)
                .map(|fault| fault.kind.name())
                .collect();
            let detail = format!(
                "node {name} was marked as silent at {}, but no fault justifies that; recent \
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
    check_taint_evictions(history, &times, &mut tally);
    check_full_disruption(history, &times, &mut tally);
    tally.finish("K14", &["Node changes"])
}

/// Returns whether the node's condition `Ready` is `Unknown`.
pub fn is_unreachable(node: &Value) -> bool {
    find_condition(node, "Ready").is_some_and(|c| c["status"] == "Unknown")
}

/// Returns whether traffic should avoid the node.
pub fn is_suspected(node: &Value) -> bool {
    is_condition_true(node, SUSPECTED)
}

/// Returns whether any condition says that the leader does not hear the node.
pub fn is_silent(node: &Value) -> bool {
    is_unreachable(node) || find_condition(node, SUSPECTED).is_some_and(|c| c["status"] != "False")
}

pub fn has_failover_lease(pod: &Value) -> bool {
    find_condition(pod, "kontiki.dev/FailoverLease").is_some()
}

/// Returns whether the pod was given up because its Node is deleted. As in Kubernetes, its containers
/// may still run then, unless it has a failover lease.
pub fn is_abandoned(nodes: &ObjectHistory<'_>, pod: &Value, revision: i64) -> bool {
    let is_own = |node: &Value| node["metadata"]["name"] == pod["spec"]["nodeName"];
    disruption_reason(pod) == "DeletionByPodGC"
        && !has_failover_lease(pod)
        && !nodes.at(revision).any(is_own)
}

fn may_miss_heartbeats(history: &History, node: &str, at: Nanos) -> bool {
    let is_of_node = |fault: &&FaultRecord| fault.nodes.iter().any(|affected| affected == node);
    let of_node: Vec<_> = recent_faults(history, at).filter(is_of_node).collect();
    let of_servers = recent_faults(history, at).filter(|fault| impairs_servers(fault));
    let of_servers: Vec<_> = of_servers.collect();
    match (&of_node[..], &of_servers[..]) {
        ([], []) => false,
        ([fault], []) => {
            at >= fault.at + MIN_SILENCE_PERIOD
                && history.heal_time(fault) >= fault.at + MIN_NODE_FAULT_DURATION
        }
        // The next leader gives every node a full grace period.
        ([], [fault]) if is_full_outage(history, fault) => false,
        // Nodes avoid servers that fail by connecting to the others.
        ([], _) => !is_minority(history, of_servers.into_iter()),
        _ => true,
    }
}

fn is_full_outage(history: &History, fault: &FaultRecord) -> bool {
    fault.kind == FaultKind::PowerLoss && fault.members.len() >= history.header.members.len()
}

/// Returns how early an eviction at `at` may be, because tolerations are measured on the leader's
/// wall clock. A server whose clock most others contradict must not evict.
fn clock_error(history: &History, at: Nanos) -> Nanos {
    let is_jump = |fault: &&FaultRecord| fault.kind == FaultKind::ClockJump && fault.at <= at;
    let mut jumps = history.faults.iter().filter(is_jump).peekable();
    if jumps.peek().is_none() {
        return 0;
    }
    let others = recent_faults(history, at).filter(|fault| impairs_servers(fault));
    if is_minority(history, jumps.chain(others)) {
        TOLERATED_CLOCK_ERROR
    } else {
        Nanos::MAX
    }
}

/// If all nodes were partitioned at once and returned one by one, none may be suspected
/// while it is still away.
fn check_full_disruption(history: &History, times: &RevisionTimes, tally: &mut Tally) {
    let nodes = final_objects(history, NODES_PREFIX).len();
    // Only the simulator's partition always silences a node. A real one may drop just its traffic
    // with other nodes.
    let is_cut = |fault: &&FaultRecord| {
        history.is_simulated() && fault.kind == FaultKind::Partition && !fault.nodes.is_empty()
    };
    let cuts: Vec<_> = history.faults.iter().filter(is_cut).collect();
    let disruptions = cuts.chunk_by(|a, b| b.at.abs_diff(a.at) < SECOND / 2);
    for cuts in disruptions.filter(|cuts| cuts.len() == nodes && nodes > 1) {
        let returns = cuts.iter().map(|cut| history.heal_time(cut));
        let deadline = returns.min().unwrap_or(0).saturating_add(RETURN_PERIOD);
        let is_earlier = |fault: &&FaultRecord| fault.at < deadline && !cuts.contains(fault);
        let first_other = history.faults.iter().find(is_earlier);
        let until = first_other.map_or(deadline, |fault| fault.at);
        tally.count("full disruptions");
        for change in object_changes(history, NODES_PREFIX) {
            let (Some((before, node)), Some(at)) =
                (change.as_update(), times.existed_by(change.revision))
            else {
                continue;
            };
            let name = str_at(node, "/metadata/name");
            let is_away = |cut: &&FaultRecord| {
                cut.nodes == [name]
                    && (cut.at + SECOND..history.heal_time(cut).min(until)).contains(&at)
            };
            if !is_suspected(before) && is_suspected(node) && cuts.iter().any(is_away) {
                let detail = format!(
                    "node {name} was suspected at {}, although all nodes had been silent and it \
                     still had time to return",
                    format_time(at)
                );
                tally.fail(Violation::new("K14", detail).at(at));
            }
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
        let latest = (at + MAX_TAINT_DELAY).saturating_add(clock_error(history, at));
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
                        since.saturating_add(seconds.saturating_mul(SECOND)) <= latest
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
        let server_fault = |kind, members: &[usize]| FaultRecord {
            kind,
            members: members.into(),
            nodes: vec![],
            ..node_cut(14, "")
        };
        for kind in [
            FaultKind::Pause,
            FaultKind::PortBlock,
            FaultKind::Hang,
            FaultKind::DiskFull,
            FaultKind::Delay,
        ] {
            assert!(!verdict(server_fault(kind, &[0])), "{kind}");
            assert!(verdict(server_fault(kind, &[0, 1])), "{kind}");
        }
        assert!(!verdict(server_fault(FaultKind::PowerLoss, &[0, 1, 2])));
        assert!(verdict(server_fault(FaultKind::PowerLoss, &[0, 1])));
        assert!(!verdict(server_fault(FaultKind::ClockJump, &[0, 1, 2])));
        assert!(!verdict(server_fault(FaultKind::Compact, &[])));
    }

    #[test]
    fn clock_jump_excuses_an_early_eviction() {
        for (kind, excuses) in [(FaultKind::ClockJump, true), (FaultKind::Pause, false)] {
            let mut history = History::default();
            history.faults.push(FaultRecord::new(kind));
            assert_eq!(clock_error(&history, SECOND) > 0, excuses, "{kind}");
        }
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
