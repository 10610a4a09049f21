//! K5, no orphans: at the end of a settled run, every controller owner reference names an existing
//! UID, every object's namespace exists, and every running container belongs to an existing pod.

use std::collections::BTreeSet;

use super::super::{Outcome, Tally, Violation, format_time};
use super::{container_runs, controller_of, final_objects, has_settled, str_at, uid};
use crate::history::{History, Nanos};

/// Runs the check `K5`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    if has_settled(history) {
        tally.count("fault-free period at the end");
        let objects = final_objects(history, "/registry/");
        let uids: BTreeSet<&str> = objects.values().map(|object| uid(object)).collect();
        let namespaces: BTreeSet<&str> = objects
            .keys()
            .filter_map(|key| key.strip_prefix("/registry/namespaces/"))
            .collect();
        for (key, object) in &objects {
            if let Some((kind, owner)) = controller_of(object) {
                tally.count("owned objects");
                if !uids.contains(owner) {
                    tally.fail(Violation::new(
                        "K5",
                        format!("{key} is controlled by {kind} {owner}, which does not exist"),
                    ));
                }
            }
            let namespace = str_at(object, "/metadata/namespace");
            if !namespace.is_empty() && !namespaces.is_empty() && !namespaces.contains(namespace) {
                tally.fail(Violation::new(
                    "K5",
                    format!("{key} is in namespace {namespace}, which does not exist"),
                ));
            }
        }
        for run in container_runs(history)
            .into_iter()
            .filter(|run| run.until == Nanos::MAX)
        {
            tally.count("containers that run at the end");
            if !uids.contains(run.uid) {
                let detail = format!(
                    "container {} of pod {} ({}) has been running on {} since {}, but the pod \
                     does not exist",
                    run.container,
                    run.pod,
                    run.uid,
                    run.node,
                    format_time(run.from)
                );
                tally.fail(Violation::new("K5", detail).at(run.from));
            }
        }
    }
    tally.finish("K5", &["fault-free period at the end", "owned objects"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::{exit, pod, put, start};
    use super::*;

    #[test]
    fn orphaned_objects_and_containers_are_violations() {
        let verdict = |owner: &str, namespace: &str, records| {
            let mut owned_pod = pod("a", "n");
            owned_pod["metadata"]["ownerReferences"] =
                json!([{"kind": "ReplicaSet", "uid": owner, "controller": true}]);
            let changes = vec![
                put(
                    2,
                    "namespaces",
                    &json!({"metadata": {"name": namespace, "uid": "ns"}}),
                ),
                put(
                    3,
                    "replicasets",
                    &json!({"metadata": {"name": "s", "namespace": namespace, "uid": "s"}}),
                ),
                put(4, "pods", &owned_pod),
            ];
            check(&History {
                changes,
                node_records: records,
                ended_at: Some(20_000_000_000),
                ..History::default()
            })
            .verdict
        };
        assert_eq!(
            verdict(
                "s",
                "d",
                vec![start(1, "n", "a"), start(1, "n", "b"), exit(2, "n", "b")]
            ),
            Verdict::Pass
        );
        assert!(
            matches!(verdict("t", "d", vec![]), Verdict::Fail(_)),
            "no such owner"
        );
        assert!(
            matches!(verdict("s", "e", vec![]), Verdict::Fail(_)),
            "no such namespace"
        );
        assert!(
            matches!(
                verdict("s", "d", vec![start(1, "n", "b")]),
                Verdict::Fail(_)
            ),
            "no such pod"
        );
    }
}
