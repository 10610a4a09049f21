//! K6, no wrongful deletion: no controller deletes an object that its owner still needs.
//!
//! This covers a Deployment's ReplicaSet with desired replicas, a CronJob's running Job, and a pod
//! of a ReplicaSet that had no surplus in any state that the controller may have cached. Controller
//! writes are recognized by being fenced with a leader term. Real-process mode cannot see that, so
//! it is checked only if no client deletes such objects.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, controller_of, disruption_reason, int_at, is_condition_true, is_deleting,
    is_terminal, object_changes, oldest_cached_revision, str_at, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::History;

/// Runs the check `K6`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let objects = ObjectHistory::new(history, "/registry/");
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    for change in object_changes(history, "/registry/") {
        let by_controller = history.header.deletions_are_known
            || history
                .fenced_writes
                .binary_search_by_key(&change.revision, |write| write.revision)
                .is_ok();
        let Some(object) = change.as_delete().filter(|_| by_controller) else {
            continue;
        };
        let Some((kind, owner_uid)) = controller_of(object) else {
            continue;
        };
        tally.count("deletions by controllers");
        let owner_at = |revision| {
            objects
                .at(revision)
                .find(|other| uid(other) == owner_uid && !is_deleting(other))
        };
        let Some(parent) = owner_at(change.revision) else {
            continue;
        };
        let had_surplus = |revision| {
            let owned_pods = pods.at(revision).filter(|pod| {
                controller_of(pod) == controller_of(object)
                    && !is_deleting(pod)
                    && !is_terminal(pod)
            });
            owner_at(revision)
                .is_some_and(|replica_set| owned_pods.count() as i64 > replicas(replica_set))
        };
        let is_needed = match kind {
            "Deployment" => replicas(object) > 0,
            "CronJob" => {
                !is_condition_true(object, "Complete")
                    && !is_condition_true(object, "Failed")
                    && str_at(parent, "/spec/concurrencyPolicy") != "Replace"
            }
            // An eviction sets the `DisruptionTarget` condition in the same write that starts the
            // deletion.
            "ReplicaSet"
                if disruption_reason(change.after.as_deref().unwrap_or(object)).is_empty()
                    && !is_terminal(object) =>
            {
                !(oldest_cached_revision(history, &times, change.revision)..change.revision)
                    .rev()
                    .any(had_surplus)
            }
            _ => false,
        };
        if is_needed {
            let detail = format!(
                "a controller deleted {} at revision {}, although its {kind} still needs it",
                change.key, change.revision
            );
            tally.fail(Violation::new("K6", detail).revision(change.revision));
        }
    }
    tally.finish("K6", &["deletions by controllers"])
}

fn replicas(replica_set: &Value) -> i64 {
    int_at(replica_set, "/spec/replicas").unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{history_of, object, passed, pod, with_controller};
    use super::*;
    use crate::history::{Change, FencedWrite};

    #[test]
    fn controller_may_delete_only_surplus_pods() {
        let verdict = |desired: i64, fenced_revision: i64| {
            let mut history = history_of(&[
                ("replicasets", object("s", json!({"replicas": desired}))),
                ("pods", with_controller(pod("a", "n"), "ReplicaSet")),
            ]);
            history
                .changes
                .push(Change::delete(3, "/registry/pods/d/a"));
            history.fenced_writes.push(FencedWrite {
                revision: fenced_revision,
                term: 1,
                member: 0,
            });
            passed(check(&history))
        };
        assert_eq!(
            [verdict(0, 3), verdict(1, 3), verdict(1, 2)],
            [Some(true), Some(false), None]
        );
    }
}
