//! Checks of Kubernetes control plane invariants (K1 to K36 and `autoscale`).
//!
//! Each check walks the store's changes in revision order and compares them with what the nodes
//! actually ran. Objects are read from the `/registry/` keys as plain JSON, so the checks use none
//! of Kontiki's own API types.

pub mod admission;
pub mod autoscale;
pub mod binding;
pub mod capacity;
pub mod convergence;
pub mod dataplane;
pub mod device_taints;
pub mod devices;
pub mod endpoints;
pub mod experiments;
pub mod fencing;
pub mod generation;
pub mod harmless;
pub mod idempotency;
pub mod informer;
pub mod load_balancer;
pub mod lost_update;
pub mod mounts;
pub mod node_lifecycle;
pub mod node_restriction;
pub mod object_history;
pub mod one_writer;
pub mod orphan;
pub mod pdb;
pub mod pod_phase;
pub mod rest_watch;
pub mod rollout;
pub mod starvation;
pub mod statefulset;
pub mod storage_migration;
pub mod teardown;
mod unfinished;
pub mod uniqueness;
pub mod workloads;
pub mod wrongful_delete;

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_experiment::fault::FaultKind;
use serde_json::Value;

use super::store::revision_times::RevisionTimes;
use crate::history::{FaultRecord, History, Nanos, NodeActivity};

/// The store key prefix of pods.
pub const PODS_PREFIX: &str = "/registry/pods/";
/// One second on the history's clock.
pub const SECOND: Nanos = 1_000_000_000;
/// How long after a fault has healed a component may still be waiting for a timeout or a retry
/// backoff.
const FAULT_RECOVERY_PERIOD: Nanos = 12 * SECOND;

/// A change to a Kubernetes object.
#[derive(Clone, Debug)]
pub struct ObjectChange<'a> {
    pub revision: i64,
    /// The object's store key.
    pub key: &'a str,
    /// The object before the change, or `None` if it did not exist.
    pub before: Option<Arc<Value>>,
    /// The object after the change, or `None` if it was removed.
    pub after: Option<Arc<Value>>,
}

impl ObjectChange<'_> {
    /// Returns the new object if this change creates one.
    pub fn as_create(&self) -> Option<&Value> {
        self.after.as_deref().filter(|_| self.before.is_none())
    }

    /// Returns the previous object if this change starts its deletion, by removing it or by setting
    /// its `deletionTimestamp`.
    pub fn as_delete(&self) -> Option<&Value> {
        self.before
            .as_deref()
            .filter(|before| !is_deleting(before) && self.after.as_deref().is_none_or(is_deleting))
    }

    /// Returns the old and the new object if both exist and have the same UID.
    pub fn as_update(&self) -> Option<(&Value, &Value)> {
        let before = self.before.as_deref()?;
        let after = self.after.as_deref()?;
        (uid(before) == uid(after)).then_some((before, after))
    }
}

/// Returns the changes to all objects under a key prefix, in order. Values that are not JSON are
/// skipped.
pub fn object_changes<'a>(history: &'a History, prefix: &str) -> Vec<ObjectChange<'a>> {
    let mut objects: BTreeMap<&str, Arc<Value>> = BTreeMap::new();
    let changes = history
        .changes
        .iter()
        .zip(history.objects())
        .filter(|(change, _)| change.key.starts_with(prefix));
    changes
        .filter(|(change, object)| change.value.is_none() || object.is_some())
        .map(|(change, object)| {
            let before = objects.get(change.key.as_str()).cloned();
            let after = object.clone();
            match &after {
                Some(value) => objects.insert(&change.key, Arc::clone(value)),
                None => objects.remove(change.key.as_str()),
            };
            ObjectChange {
                revision: change.revision,
                key: &change.key,
                before,
                after,
            }
        })
        .collect()
}

/// Returns the objects under a key prefix at the end of the run.
pub fn final_objects<'a>(history: &'a History, prefix: &str) -> BTreeMap<&'a str, Arc<Value>> {
    let mut objects = BTreeMap::new();
    for change in object_changes(history, prefix) {
        match change.after {
            Some(value) => objects.insert(change.key, value),
            None => objects.remove(change.key),
        };
    }
    objects
}

/// Returns the string at a JSON pointer, or an empty string if there is none.
pub fn str_at<'v>(object: &'v Value, pointer: &str) -> &'v str {
    object
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// Returns the integer at a JSON pointer.
pub fn int_at(object: &Value, pointer: &str) -> Option<i64> {
    object.pointer(pointer).and_then(Value::as_i64)
}

/// Returns the array at a JSON pointer, or an empty slice if there is none.
pub fn array_at<'v>(object: &'v Value, pointer: &str) -> &'v [Value] {
    object
        .pointer(pointer)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

pub fn uid(object: &Value) -> &str {
    str_at(object, "/metadata/uid")
}

/// Returns `namespace/name`.
pub fn namespaced_name(object: &Value) -> String {
    format!(
        "{}/{}",
        str_at(object, "/metadata/namespace"),
        str_at(object, "/metadata/name")
    )
}

/// Returns the kind and UID of the object's controller owner reference.
pub fn controller_of(object: &Value) -> Option<(&str, &str)> {
    let owners = array_at(object, "/metadata/ownerReferences").iter();
    let controller = owners
        .into_iter()
        .find(|o| o.pointer("/controller").and_then(Value::as_bool) == Some(true))?;
    Some((str_at(controller, "/kind"), str_at(controller, "/uid")))
}

/// Returns whether the object has a `deletionTimestamp`.
pub fn is_deleting(object: &Value) -> bool {
    object
        .pointer("/metadata/deletionTimestamp")
        .is_some_and(|t| !t.is_null())
}

/// Returns whether a pod is in the phase Succeeded or Failed.
pub fn is_terminal(pod: &Value) -> bool {
    matches!(str_at(pod, "/status/phase"), "Succeeded" | "Failed")
}

pub fn find_condition<'v>(object: &'v Value, condition_type: &str) -> Option<&'v Value> {
    object["status"]["conditions"]
        .as_array()?
        .iter()
        .find(|c| c["type"] == condition_type)
}

pub fn is_condition_true(object: &Value, condition_type: &str) -> bool {
    find_condition(object, condition_type).is_some_and(|c| c["status"] == "True")
}

/// Returns whether a pod is ready, not being deleted and not terminal.
pub fn is_serving(pod: &Value) -> bool {
    is_condition_true(pod, "Ready") && !is_deleting(pod) && !is_terminal(pod)
}

/// Returns the reason of a pod's `DisruptionTarget` condition, or an empty string if it has none.
pub fn disruption_reason(pod: &Value) -> &str {
    find_condition(pod, "DisruptionTarget").map_or("", |c| str_at(c, "/reason"))
}

/// Returns whether a pod is in the object's namespace and has all the labels in the map at
/// `pointer`.
pub fn selects_pod(object: &Value, pointer: &str, pod: &Value) -> bool {
    let has_labels = |labels: &serde_json::Map<String, Value>| {
        labels
            .iter()
            .all(|(key, value)| pod["metadata"]["labels"][key] == *value)
    };
    object["metadata"]["namespace"] == pod["metadata"]["namespace"]
        && object
            .pointer(pointer)
            .and_then(Value::as_object)
            .is_some_and(has_labels)
}

/// Returns the faults that may delay something at time `at`: those that are active and not yet
/// tolerated, or that healed less than [`FAULT_RECOVERY_PERIOD`] before it.
pub fn recent_faults(history: &History, at: Nanos) -> impl Iterator<Item = &FaultRecord> {
    history.faults.iter().filter(move |fault| {
        fault.took_effect()
            && fault.at <= at
            && !is_tolerated(history, fault, at)
            && at
                < history
                    .heal_time(fault)
                    .saturating_add(FAULT_RECOVERY_PERIOD)
    })
}

/// Returns whether the cluster has had the time to get along without the one server that `fault`
/// is still impairing at time `at`.
pub fn is_tolerated(history: &History, fault: &FaultRecord, at: Nanos) -> bool {
    history.header.members.len() >= 3
        && fault.members.len() == 1
        && (fault.onset().saturating_add(FAULT_RECOVERY_PERIOD)..history.repair_time(fault))
            .contains(&at)
}

/// Returns the oldest revision on which the write at `revision` may have been based.
///
/// That is the revision 2 s before the write or, if a server fault was recent, 2 s before that
/// fault began.
pub fn oldest_cached_revision(history: &History, times: &RevisionTimes, revision: i64) -> i64 {
    let at = times.existed_by(revision).unwrap_or(0);
    let since = recent_faults(history, at)
        .filter(|fault| fault.nodes.is_empty())
        .map(|fault| fault.at)
        .fold(at, Nanos::min);
    times.revision_at(since.saturating_sub(2 * SECOND))
}

/// The interval during which a container ran on a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerRun<'a> {
    /// The pod's UID.
    pub uid: &'a str,
    /// The pod's namespace and name.
    pub pod: &'a str,
    pub container: &'a str,
    pub node: &'a str,
    /// When the container started.
    pub from: Nanos,
    /// When the container stopped, or `Nanos::MAX` if it never did.
    pub until: Nanos,
    /// Whether the container stopped because its node went down.
    pub node_failed: bool,
}

/// Returns every run of every container, from the nodes' records.
pub fn container_runs(history: &History) -> Vec<ContainerRun<'_>> {
    let mut runs: Vec<ContainerRun<'_>> = Vec::new();
    for record in &history.node_records {
        let is_running =
            |run: &&mut ContainerRun<'_>| run.node == record.node && run.until == Nanos::MAX;
        match &record.activity {
            NodeActivity::Start {
                uid,
                pod,
                container,
            } => {
                runs.push(ContainerRun {
                    uid,
                    pod,
                    container,
                    node: &record.node,
                    from: record.at,
                    until: Nanos::MAX,
                    node_failed: false,
                });
            }
            NodeActivity::Exit { uid, container } => {
                let mut matching = runs
                    .iter_mut()
                    .filter(is_running)
                    .filter(|run| run.uid == uid && run.container == container);
                if let Some(run) = matching.next_back() {
                    run.until = record.at;
                }
            }
            NodeActivity::Down => runs
                .iter_mut()
                .filter(is_running)
                .for_each(|run| (run.until, run.node_failed) = (record.at, true)),
            NodeActivity::Up | NodeActivity::Route { .. } | NodeActivity::DnsRecord { .. } => {}
            NodeActivity::File { .. }
            | NodeActivity::Token { .. }
            | NodeActivity::Certificate { .. }
            | NodeActivity::Attempt { .. }
            | NodeActivity::Refused => {}
        }
    }
    runs
}

/// Like [`container_runs`], but a container that is killed as soon as its frozen node resumes counts
/// as stopped since the freeze. The node's watchdog was frozen too, and could not act earlier.
fn unfrozen_container_runs(history: &History) -> Vec<ContainerRun<'_>> {
    const MAX_KILL_DELAY: Nanos = SECOND;
    let mut runs = container_runs(history);
    let faults = history.faults.iter();
    for freeze in faults.filter(|fault| fault.took_effect() && fault.kind == FaultKind::NodeFreeze)
    {
        let frozen = freeze.at..history.heal_time(freeze).saturating_add(MAX_KILL_DELAY);
        for run in &mut runs {
            if frozen.contains(&run.until) && freeze.nodes.iter().any(|node| node == run.node) {
                run.until = freeze.at.max(run.from);
            }
        }
    }
    runs
}

/// Returns whether the run ended normally with no fault in its last 10 s, so that all controllers
/// must have converged.
pub fn has_settled(history: &History) -> bool {
    history
        .ended_at
        .is_some_and(|end| end >= history.last_heal_time().saturating_add(10_000_000_000))
}

#[cfg(test)]
pub(super) mod tests {
    use serde_json::json;

    use super::*;
    use crate::check::{Outcome, Verdict};
    use crate::history::{Change, FaultOutcome, NodeRecord};

    /// Returns a change that stores an object under the key derived from `resource` and the
    /// object's name.
    pub(in super::super) fn put(revision: i64, resource: &str, object: &Value) -> Change {
        let namespace = str_at(object, "/metadata/namespace");
        let slash = if namespace.is_empty() { "" } else { "/" };
        Change::put(
            revision,
            format!(
                "/registry/{resource}/{namespace}{slash}{}",
                str_at(object, "/metadata/name")
            ),
            object.to_string(),
        )
    }

    /// Returns a running pod on `node` whose UID equals its name.
    pub(in super::super) fn pod(name: &str, node: &str) -> Value {
        json!({
            "metadata": { "name": name, "namespace": "d", "uid": name },
            "spec": { "nodeName": node },
            "status": { "phase": "Running" },
        })
    }

    /// Returns an object whose UID equals its name.
    pub(super) fn object(name: &str, spec: Value) -> Value {
        json!({
            "metadata": { "name": name, "namespace": "d", "uid": name, "labels": { "app": "x" } },
            "spec": spec,
        })
    }

    pub(super) fn ready_pod(name: &str, node: &str) -> Value {
        let mut pod = object(name, json!({"nodeName": node}));
        pod["status"] = json!({
            "podIP": format!("ip-{name}"),
            "conditions": [{ "type": "Ready", "status": "True" }],
        });
        pod
    }

    /// Sets the object's controller to the owner with the UID `s`.
    pub(super) fn with_controller(mut object: Value, kind: &str) -> Value {
        object["metadata"]["ownerReferences"] =
            json!([{"kind": kind, "uid": "s", "controller": true}]);
        object
    }

    pub(super) fn disrupted(mut pod: Value, reason: &str) -> Value {
        pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
        pod["status"]["conditions"] = json!([{"type": "DisruptionTarget", "reason": reason}]);
        pod
    }

    /// Returns a history with one write every 10 s, starting at revision 1, that ends settled.
    pub(super) fn history_of(writes: &[(&str, Value)]) -> History {
        let changes = writes
            .iter()
            .zip(1..)
            .map(|((resource, object), revision)| put(revision, resource, object))
            .collect();
        let applied = (1..10)
            .map(|revision| (revision as Nanos * 10 * SECOND, revision))
            .collect();
        History {
            changes,
            applied,
            ended_at: Some(100 * SECOND),
            ..History::default()
        }
    }

    /// Returns a fault that disconnects a node and never heals.
    pub(super) fn node_cut(second: Nanos, node: &str) -> FaultRecord {
        let outcome = FaultOutcome::Installed {
            proof: String::new(),
        };
        FaultRecord {
            at: second * SECOND,
            nodes: vec![node.into()],
            outcome,
            ..FaultRecord::new(FaultKind::Partition)
        }
    }

    /// Returns whether the check passed, or `None` if it was vacuous.
    pub(in super::super) fn passed(outcome: Outcome) -> Option<bool> {
        (!matches!(outcome.verdict, Verdict::Vacuous(_)))
            .then_some(outcome.verdict == Verdict::Pass)
    }

    pub(in super::super) fn node_record(
        at: Nanos,
        node: &str,
        activity: NodeActivity,
    ) -> NodeRecord {
        NodeRecord {
            at,
            node: node.into(),
            activity,
        }
    }

    pub(in super::super) fn start(at: Nanos, node: &str, uid: &str) -> NodeRecord {
        node_record(
            at,
            node,
            NodeActivity::Start {
                uid: uid.into(),
                pod: format!("d/{uid}"),
                container: "c".into(),
            },
        )
    }

    pub(in super::super) fn exit(at: Nanos, node: &str, uid: &str) -> NodeRecord {
        node_record(
            at,
            node,
            NodeActivity::Exit {
                uid: uid.into(),
                container: "c".into(),
            },
        )
    }

    #[test]
    fn fault_of_one_server_excuses_only_its_start_and_its_repair() {
        let excused = |members: Vec<usize>| {
            let fault = FaultRecord {
                members,
                nodes: Vec::new(),
                in_effect: Some((10 * SECOND, 60 * SECOND)),
                ..node_cut(5, "")
            };
            let mut history = History {
                faults: vec![fault],
                ended_at: Some(70 * SECOND),
                ..History::default()
            };
            history.header.members = vec![String::new(); 3];
            [4, 21, 22, 59, 60].map(|second| recent_faults(&history, second * SECOND).count())
        };
        assert_eq!(excused(vec![0]), [0, 1, 0, 0, 1]);
        assert_eq!(excused(vec![0, 1]), [0, 1, 1, 1, 1]);
    }

    #[test]
    fn frozen_container_has_stopped_only_if_it_is_killed_when_it_resumes() {
        let end = |exit_at| {
            let history = History {
                node_records: vec![start(1, "n", "a"), exit(exit_at, "n", "a")],
                faults: vec![FaultRecord {
                    kind: FaultKind::NodeFreeze,
                    ..node_cut(10, "n")
                }],
                heals: vec![crate::history::HealRecord {
                    id: 0,
                    at: 60 * SECOND,
                    detail: String::new(),
                }],
                ..History::default()
            };
            unfrozen_container_runs(&history)[0].until / SECOND
        };
        assert_eq!([60 * SECOND + 5, 62 * SECOND].map(end), [10, 62]);
    }

    #[test]
    fn container_runs_end_on_exit_or_node_failure() {
        let records = vec![
            start(1, "n", "a"),
            start(2, "n", "b"),
            exit(3, "n", "a"),
            node_record(5, "n", NodeActivity::Down),
            start(6, "m", "a"),
        ];
        let history = History {
            node_records: records,
            ..History::default()
        };
        let ends: Vec<_> = container_runs(&history)
            .iter()
            .map(|r| (r.uid.to_owned(), r.until, r.node_failed))
            .collect();
        assert_eq!(
            ends,
            [
                ("a".into(), 3, false),
                ("b".into(), 5, true),
                ("a".into(), Nanos::MAX, false)
            ]
        );
    }

    #[test]
    fn object_changes_include_previous_version() {
        let changes = vec![
            put(2, "pods", &pod("a", "")),
            put(3, "pods", &pod("a", "n")),
            Change::delete(4, "/registry/pods/d/a"),
        ];
        let history = History {
            changes,
            ..History::default()
        };
        let pod_changes = object_changes(&history, "/registry/pods/");
        assert_eq!(
            pod_changes
                .iter()
                .map(|s| (s.before.is_some(), s.after.is_some()))
                .collect::<Vec<_>>(),
            [(false, true), (true, true), (true, false)]
        );
        assert!(final_objects(&history, "/registry/").is_empty());
    }
}
