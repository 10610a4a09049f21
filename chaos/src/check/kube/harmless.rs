//! K35, no harm on suspicion: nothing happens to the pods of a silent node that Kubernetes would not
//! do in the same time.
//!
//! - A node is marked unreachable only after faults that can have silenced it for 50 s.
//! - A controller takes a pod's readiness only if the pod's node is not `Ready`.
//! - A ReplicaSet does not delete a pod to make room for its spare.
//! - No EndpointSlice withdraws a ready pod unless its Service has another.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::node_lifecycle::{NODES_PREFIX, is_suspected, is_unreachable};
use super::object_history::ObjectHistory;
use super::{
    FAULT_RECOVERY_PERIOD, PODS_PREFIX, SECOND, array_at, controller_of, disruption_reason,
    find_condition, int_at, is_condition_true, is_deleting, is_serving, is_terminal,
    namespaced_name, object_changes, oldest_cached_revision, str_at, uid,
};
use crate::check::minority::impairs_servers;
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos};

const NAME: &str = "K35";
const SLICES_PREFIX: &str = "/registry/endpointslices/";
/// Upstream's grace period of 50 s, minus the heartbeat interval and a small margin.
const MIN_SILENCE: Nanos = 47 * SECOND;

/// Runs the check `K35`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    for change in object_changes(history, NODES_PREFIX) {
        let Some((before, node)) = change.as_update() else {
            continue;
        };
        if !is_suspected(before) && is_suspected(node) {
            tally.count("suspicions");
        }
        let name = str_at(node, "/metadata/name");
        let is_verdict = !is_unreachable(before) && is_unreachable(node);
        let Some(at) = times.existed_by(change.revision).filter(|_| is_verdict) else {
            continue;
        };
        tally.count("nodes marked unreachable");
        if !may_be_silent_since(history, name, at.saturating_sub(MIN_SILENCE), at) {
            let time = format_time(at);
            let detail = format!("node {name} was marked unreachable at {time}, within 50 s");
            tally.fail(
                Violation::new(NAME, detail)
                    .revision(change.revision)
                    .at(at),
            );
        }
    }
    check_pods(history, &times, &mut tally);
    check_last_endpoints(history, &times, &mut tally);
    tally.finish(NAME, &["suspicions"])
}

/// Returns whether the faults of the node and of the servers leave no gap from `from` to `until`.
fn may_be_silent_since(history: &History, node: &str, from: Nanos, until: Nanos) -> bool {
    let faults = history.faults.iter();
    let relevant = faults.filter(|f| impairs_servers(f) || f.nodes.iter().any(|n| n == node));
    let mut spans = Vec::from_iter(relevant.map(|f| (f.at, history.heal_time(f))));
    spans.sort_unstable();
    let mut covered = from;
    for (start, end) in spans {
        if start <= covered {
            covered = covered.max(end.saturating_add(FAULT_RECOVERY_PERIOD));
        }
    }
    covered >= until
}

fn spare_for(pod: &Value) -> Option<&str> {
    pod["metadata"]["annotations"]["kontiki.dev/spare-for"].as_str()
}

fn check_pods(history: &History, times: &RevisionTimes, tally: &mut Tally) {
    let nodes = ObjectHistory::new(history, NODES_PREFIX);
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    let sets = ObjectHistory::new(history, "/registry/replicasets/");
    let is_marked =
        |pod| find_condition(pod, "Ready").is_some_and(|c| c["reason"] == "NodeNotReady");
    let changes = object_changes(history, PODS_PREFIX);
    for change in &changes {
        let revision = change.revision;
        let cached = || oldest_cached_revision(history, times, revision)..revision;
        let mut fail = |pod: &Value, what: &str| {
            let detail = format!("pod {} {what} at revision {revision}", namespaced_name(pod));
            tally.fail(Violation::new(NAME, detail).revision(revision));
        };
        if let Some((before, pod)) = change.as_update()
            && is_marked(pod)
            && !is_marked(before)
        {
            let is_own = |node: &&Value| node["metadata"]["name"] == pod["spec"]["nodeName"];
            let was_not_ready = |at| {
                let node = nodes.at(at).find(is_own);
                node.is_none_or(|node| !is_condition_true(node, "Ready"))
            };
            if !cached().rev().any(was_not_ready) {
                fail(pod, "was marked not ready although its node was Ready");
            }
        }
        let writes = &history.fenced_writes;
        let by_controller = history.header.deletions_are_known
            || writes
                .binary_search_by_key(&revision, |w| w.revision)
                .is_ok();
        let Some(pod) = change.as_delete().filter(|_| by_controller) else {
            continue;
        };
        let is_evicted = !disruption_reason(change.after.as_deref().unwrap_or(pod)).is_empty();
        let Some(("ReplicaSet", owner)) = controller_of(pod) else {
            continue;
        };
        let siblings = |at| {
            pods.at(at).filter(move |other| {
                controller_of(other) == controller_of(pod)
                    && !is_deleting(other)
                    && !is_terminal(other)
            })
        };
        let name = str_at(pod, "/metadata/name");
        if is_evicted || !siblings(revision).any(|other| spare_for(other) == Some(name)) {
            continue;
        }
        let was_scaled_down = |at| {
            let set = sets.at(at).find(|s| uid(s) == owner && !is_deleting(s));
            let desired = set.map_or(0, |set| int_at(set, "/spec/replicas").unwrap_or(1));
            siblings(at).filter(|pod| spare_for(pod).is_none()).count() as i64 > desired
        };
        // A pod that does not recover after its node has returned may give way.
        if is_serving(pod) && !cached().rev().any(was_scaled_down) {
            fail(pod, "was deleted in favor of its spare");
        }
    }
}

fn check_last_endpoints(history: &History, times: &RevisionTimes, tally: &mut Tally) {
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    let is_ready = |endpoint: &&Value| endpoint["conditions"]["ready"] != false;
    let mut slices: BTreeMap<&str, Arc<Value>> = BTreeMap::new();
    for change in object_changes(history, SLICES_PREFIX) {
        match &change.after {
            Some(slice) => slices.insert(change.key, Arc::clone(slice)),
            None => slices.remove(change.key),
        };
        let Some((before, slice)) = change.as_update() else {
            continue;
        };
        let mut of_service = slices
            .values()
            .filter(|other| controller_of(other) == controller_of(slice));
        if of_service.any(|s| array_at(s, "/endpoints").iter().any(|e| is_ready(&e))) {
            continue;
        }
        let was_ready = array_at(before, "/endpoints").iter().filter(is_ready);
        for target in was_ready.map(|endpoint| str_at(endpoint, "/targetRef/uid")) {
            let mut listed = array_at(slice, "/endpoints").iter();
            let is_up = |at| pods.at(at).any(|pod| uid(pod) == target && is_serving(pod));
            let mut cached =
                oldest_cached_revision(history, times, change.revision)..change.revision;
            if listed.any(|e| str_at(e, "/targetRef/uid") == target)
                && is_up(change.revision)
                && cached.all(is_up)
            {
                let detail = format!(
                    "{} lost its last ready endpoint at revision {}, although the pod was ready",
                    change.key, change.revision
                );
                tally.fail(Violation::new(NAME, detail).revision(change.revision));
            }
        }
    }
}
