//! K4, convergence: at the end of a settled run, every Deployment and ReplicaSet has observed its
//! latest generation and reports exactly the desired replicas, and every ReplicaSet controls
//! exactly that many active pods.

use std::sync::Arc;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::{
    controller_of, final_objects, has_settled, int_at, is_deleting, is_terminal, namespaced_name,
    uid,
};
use crate::history::History;

/// Runs the check `K4`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    if has_settled(history) {
        tally.count("fault-free period at the end");
        let pods: Vec<Arc<Value>> = final_objects(history, "/registry/pods/")
            .into_values()
            .filter(|pod| !is_deleting(pod) && !is_terminal(pod))
            .collect();
        for replica_set in final_objects(history, "/registry/replicasets/").into_values() {
            let desired = int_at(&replica_set, "/spec/replicas").unwrap_or(1);
            let actual = pods
                .iter()
                .filter(|pod| {
                    controller_of(pod).is_some_and(|(_, owner_uid)| owner_uid == uid(&replica_set))
                })
                .count() as i64;
            if actual != desired && !is_deleting(&replica_set) {
                fail(
                    "ReplicaSet",
                    &replica_set,
                    format!("has {actual} pods, expected {desired}"),
                    &mut tally,
                );
            }
            if desired > 0 {
                check_status(
                    "ReplicaSet",
                    &replica_set,
                    &[
                        ("/status/replicas", desired),
                        ("/status/readyReplicas", desired),
                    ],
                    &mut tally,
                );
            }
        }
        for deployment in final_objects(history, "/registry/deployments/").into_values() {
            let desired = int_at(&deployment, "/spec/replicas").unwrap_or(1);
            let fields = [
                "/status/replicas",
                "/status/updatedReplicas",
                "/status/readyReplicas",
                "/status/availableReplicas",
            ];
            check_status(
                "Deployment",
                &deployment,
                &fields.map(|field| (field, desired)),
                &mut tally,
            );
        }
    }
    tally.finish(
        "K4",
        &[
            "fault-free period at the end",
            "workload statuses at the end",
        ],
    )
}

fn fail(kind: &str, object: &Value, problem: String, tally: &mut Tally) {
    tally.fail(
        Violation::new(
            "K4",
            format!("{kind} {}: {problem}", namespaced_name(object)),
        )
        .state(object.to_string()),
    );
}

fn check_status(kind: &str, object: &Value, fields: &[(&str, i64)], tally: &mut Tally) {
    if is_deleting(object) {
        return;
    }
    tally.count("workload statuses at the end");
    let generation = int_at(object, "/metadata/generation").unwrap_or(0);
    let observed_generation = int_at(object, "/status/observedGeneration").unwrap_or(0);
    if observed_generation != generation {
        fail(
            kind,
            object,
            format!(
                "the generation is {generation}, but observedGeneration is {observed_generation}"
            ),
            tally,
        );
    }
    for (field, desired) in fields {
        let actual = int_at(object, field).unwrap_or(0);
        if actual != *desired {
            fail(
                kind,
                object,
                format!("{field} is {actual}, expected {desired}"),
                tally,
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::{pod, put};
    use super::*;

    fn verdict(pods: usize, status: i64, observed: i64, ended_at: Option<u64>) -> Verdict {
        let status =
            json!({"observedGeneration": observed, "replicas": status, "readyReplicas": status});
        let replica_set = json!({
            "metadata": { "name": "s", "namespace": "d", "uid": "s", "generation": 2 },
            "spec": { "replicas": 2 },
            "status": status,
        });
        let mut changes = vec![put(2, "replicasets", &replica_set)];
        for i in 0..pods {
            let mut new_pod = pod(&format!("p{i}"), "n");
            new_pod["metadata"]["ownerReferences"] =
                json!([{"kind": "ReplicaSet", "uid": "s", "controller": true}]);
            changes.push(put(3 + i as i64, "pods", &new_pod));
        }
        check(&History {
            changes,
            ended_at,
            ..History::default()
        })
        .verdict
    }

    #[test]
    fn replicas_must_converge_by_end_of_run() {
        let end = Some(20_000_000_000);
        assert_eq!(verdict(2, 2, 2, end), Verdict::Pass);
        assert!(
            matches!(verdict(1, 2, 2, end), Verdict::Fail(_)),
            "a pod is missing"
        );
        assert!(
            matches!(verdict(3, 2, 2, end), Verdict::Fail(_)),
            "one too many"
        );
        assert!(
            matches!(verdict(2, 1, 2, end), Verdict::Fail(_)),
            "the status is wrong"
        );
        assert!(
            matches!(verdict(2, 2, 1, end), Verdict::Fail(_)),
            "the generation was not observed"
        );
        assert!(
            matches!(verdict(1, 2, 2, None), Verdict::Vacuous(_)),
            "the run did not end"
        );
    }
}
