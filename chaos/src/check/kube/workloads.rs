//! K23: the guarantees of StatefulSets, DaemonSets, Jobs, CronJobs and PVCs.
//!
//! At each creation of a pod or Job:
//!
//! - A DaemonSet without surge has at most one pod per node.
//! - A Job has at most `parallelism` active pods.
//! - A CronJob with `concurrencyPolicy: Forbid` has at most one active Job.
//!
//! At the end of a settled run:
//!
//! - All pods of StatefulSets and DaemonSets are ready and up to date.
//! - A Job has counted each succeeded pod exactly once.
//! - A bound PVC has exactly one PV that refers to it.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::object_history::ObjectHistory;
use super::{
    ObjectChange, PODS_PREFIX, controller_of, final_objects, has_settled, int_at,
    is_condition_true, is_deleting, is_serving, is_terminal, object_changes, str_at, uid,
};
use crate::history::History;

/// Runs the check `K23`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let objects = ObjectHistory::new(history, "/registry/");
    for change in object_changes(history, PODS_PREFIX)
        .iter()
        .chain(&object_changes(history, "/registry/jobs/"))
    {
        check_concurrency(change, &objects, &mut tally);
    }
    if has_settled(history) {
        for (key, object) in final_objects(history, "/registry/")
            .into_iter()
            .filter(|(_, object)| !is_deleting(object))
        {
            for (label, actual, expected) in final_counts(
                key.split('/').nth(2).unwrap_or_default(),
                &object,
                &objects,
                history,
            ) {
                tally.count("workload counts checked");
                if actual != expected {
                    tally.fail(
                        Violation::new(
                            "K23",
                            format!("{key} ends with {actual} {label}, expected {expected}"),
                        )
                        .state(object.to_string()),
                    );
                }
            }
        }
    }
    tally.finish("K23", &["workload counts checked"])
}

fn check_concurrency(change: &ObjectChange<'_>, objects: &ObjectHistory<'_>, tally: &mut Tally) {
    let Some(new) = change.as_create() else {
        return;
    };
    let Some((kind, parent)) = controller_of(new)
        .and_then(|(kind, id)| Some((kind, objects.at(change.revision).find(|o| uid(o) == id)?)))
    else {
        return;
    };
    let limit = match kind {
        "DaemonSet" if int_at(parent, "/spec/updateStrategy/rollingUpdate/maxSurge") == Some(0) => {
            1
        }
        "Job" => int_at(parent, "/spec/parallelism").unwrap_or(1),
        "CronJob" if str_at(parent, "/spec/concurrencyPolicy") == "Forbid" => 1,
        _ => return,
    };
    tally.count("workload counts checked");
    // A DaemonSet pod names its target node in its node affinity.
    let siblings = objects.at(change.revision).filter(|o| {
        controller_of(o) == controller_of(new) && o["spec"]["affinity"] == new["spec"]["affinity"]
    });
    let active = siblings
        .filter(|o| {
            !is_deleting(o)
                && !is_terminal(o)
                && !is_condition_true(o, "Complete")
                && !is_condition_true(o, "Failed")
        })
        .count() as i64;
    if active > limit {
        let detail = format!(
            "after the creation of {}, its {kind} has {active} active dependents, but at most \
             {limit} are allowed",
            change.key
        );
        tally.fail(Violation::new("K23", detail).revision(change.revision));
    }
}

/// Returns the counts to verify for an object at the end of the run, each as label, actual value
/// and expected value.
fn final_counts(
    resource: &str,
    object: &Value,
    objects: &ObjectHistory<'_>,
    history: &History,
) -> Vec<(&'static str, i64, i64)> {
    let field = |pointer| int_at(object, pointer).unwrap_or(0);
    let is_owned = |other: &&Value| controller_of(other).is_some_and(|(_, id)| id == uid(object));
    let replica_counts = |expected, updated| {
        let ready = objects
            .at(i64::MAX)
            .filter(is_owned)
            .filter(|pod| is_serving(pod))
            .count() as i64;
        vec![
            ("ready pods", ready, expected),
            ("updated pods", field(updated), expected),
        ]
    };
    match resource {
        "statefulsets" => replica_counts(field("/spec/replicas"), "/status/updatedReplicas"),
        "daemonsets" => replica_counts(
            field("/status/desiredNumberScheduled"),
            "/status/updatedNumberScheduled",
        ),
        // After a pod failure a Job backs off, possibly beyond the end of the run.
        "jobs"
            if field("/status/failed") == 0
                && field("/status/active") == 0
                && object["spec"]["suspend"] != true =>
        {
            let versions = history
                .objects()
                .iter()
                .filter_map(Option::as_deref)
                .filter(is_owned);
            let succeeded = versions
                .filter(|pod| str_at(pod, "/status/phase") == "Succeeded")
                .map(uid)
                .collect::<BTreeSet<_>>()
                .len() as i64;
            let expected = int_at(object, "/spec/completions").unwrap_or(succeeded);
            vec![
                ("pods that succeeded", succeeded, expected),
                ("counted pods", field("/status/succeeded"), succeeded),
            ]
        }
        "persistentvolumeclaims" if str_at(object, "/status/phase") == "Bound" => {
            vec![(
                "volumes",
                objects
                    .at(i64::MAX)
                    .filter(|volume| str_at(volume, "/spec/claimRef/uid") == uid(object))
                    .count() as i64,
                1,
            )]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{history_of, object, passed, ready_pod, with_controller};
    use super::*;

    #[test]
    fn workload_limited_to_one_must_not_have_two() {
        let status = json!({
            "active": 1,
            "updatedReplicas": 1,
            "desiredNumberScheduled": 1,
            "updatedNumberScheduled": 1,
        });
        for (kind, spec, child_resource) in [
            ("StatefulSet", json!({"replicas": 1}), "pods"),
            (
                "DaemonSet",
                json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 0}}}),
                "pods",
            ),
            ("Job", json!({"parallelism": 1}), "pods"),
            ("CronJob", json!({"concurrencyPolicy": "Forbid"}), "jobs"),
        ] {
            let resource = kind.to_lowercase() + "s";
            let mut parent = object("s", spec);
            parent["status"] = status.clone();
            let writes = [
                (resource.as_str(), parent),
                (child_resource, with_controller(ready_pod("a", "n"), kind)),
                (child_resource, with_controller(ready_pod("b", "n"), kind)),
            ];
            assert_eq!(
                [2, 3].map(|n| passed(check(&history_of(&writes[..n])))),
                [Some(true), Some(false)],
                "{kind}"
            );
        }
    }
}
