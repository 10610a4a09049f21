//! K3, StatefulSet identity: containers of two pods with the same StatefulSet ordinal never run at
//! the same time.
//!
//! An overlap is allowed if a user force-deleted the first pod (grace period 0) or its node was
//! marked out of service. A failover does not allow an overlap.

use std::collections::{BTreeMap, BTreeSet};

use super::super::{Outcome, Tally, Violation, format_time};
use super::{
    ContainerRun, controller_of, disruption_reason, int_at, namespaced_name, object_changes, uid,
    unfrozen_container_runs,
};
use crate::history::History;

/// Runs the check `K3`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let mut names_by_uid: BTreeMap<String, String> = BTreeMap::new();
    let mut force_deleted: BTreeSet<String> = BTreeSet::new();
    for change in object_changes(history, "/registry/pods/") {
        let Some(pod) = change.after.as_deref() else {
            if let Some(pod) = change.before.as_deref()
                && int_at(pod, "/metadata/deletionGracePeriodSeconds").unwrap_or(0) == 0
                && disruption_reason(pod) != "FailedOver"
            {
                // The pod was removed without a grace period, so it was force-deleted.
                force_deleted.insert(uid(pod).to_owned());
            }
            continue;
        };
        if controller_of(pod).is_some_and(|(kind, _)| kind == "StatefulSet") {
            names_by_uid.insert(uid(pod).to_owned(), namespaced_name(pod));
        }
    }
    let mut by_name: BTreeMap<&str, Vec<ContainerRun<'_>>> = BTreeMap::new();
    for run in unfrozen_container_runs(history) {
        if let Some(name) = names_by_uid.get(run.uid) {
            tally.count("StatefulSet containers");
            by_name.entry(name).or_default().push(run);
        }
    }
    for (name, mut runs) in by_name {
        runs.sort_by_key(|run| run.from);
        for (i, first) in runs.iter().enumerate() {
            for second in runs[i + 1..]
                .iter()
                .take_while(|second| second.from < first.until)
            {
                if second.uid != first.uid && !force_deleted.contains(first.uid) {
                    let detail = format!(
                        "two instances of pod {name} overlap: {} ran on {} until {}, and {} ran \
                         on {} from {}",
                        first.uid,
                        first.node,
                        format_time(first.until),
                        second.uid,
                        second.node,
                        format_time(second.from)
                    );
                    tally.fail(Violation::new("K3", detail).at(first.from).at(second.from));
                }
            }
        }
    }
    tally.finish("K3", &["StatefulSet containers"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::{exit, pod, put, start};
    use super::*;
    use crate::history::Change;

    #[test]
    fn statefulset_ordinal_runs_at_most_once() {
        let verdict = |records, grace: i64| {
            let replica = |uid: &str, grace: i64| {
                let mut pod = pod("web-0", "n");
                pod["metadata"]["uid"] = json!(uid);
                pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
                pod["metadata"]["ownerReferences"] =
                    json!([{"kind": "StatefulSet", "uid": "s", "controller": true}]);
                pod
            };
            let changes = vec![
                put(2, "pods", &replica("a", grace)),
                Change::delete(3, "/registry/pods/d/web-0"),
                put(4, "pods", &replica("b", 0)),
            ];
            check(&History {
                changes,
                node_records: records,
                ..History::default()
            })
            .verdict
        };
        assert_eq!(
            verdict(
                vec![start(1, "n", "a"), exit(2, "n", "a"), start(3, "m", "b")],
                30
            ),
            Verdict::Pass
        );
        let overlapping = || vec![start(1, "n", "a"), start(2, "m", "b"), exit(3, "n", "a")];
        assert!(matches!(verdict(overlapping(), 30), Verdict::Fail(_)));
        assert_eq!(
            verdict(overlapping(), 0),
            Verdict::Pass,
            "the first pod was force-deleted"
        );
        assert!(matches!(verdict(vec![], 30), Verdict::Vacuous(_)));
    }
}
