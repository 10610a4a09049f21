//! K17, pod teardown: a pod's containers have stopped when its object is removed, unless its node
//! was down or deleted, or the pod was force-deleted (with a grace period of 0, or without a graceful
//! deletion first).
//!
//! Only an upper bound on the time of the removal is known. A violation is a container that was
//! still running after the removal had been observed.

use std::collections::BTreeMap;

use super::super::{Outcome, Tally, Violation, format_time};
use super::node_lifecycle::{NODES_PREFIX, is_abandoned};
use super::object_history::ObjectHistory;
use super::{int_at, is_deleting, namespaced_name, object_changes, uid, unfrozen_container_runs};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::History;

/// Runs the check `K17`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let nodes = ObjectHistory::new(history, NODES_PREFIX);
    let mut removed: BTreeMap<String, (i64, String)> = BTreeMap::new();
    for change in object_changes(history, "/registry/pods/") {
        let (Some(pod), None) = (change.before.as_deref(), change.after.as_deref()) else {
            continue;
        };
        if is_abandoned(&nodes, pod, change.revision) {
            continue;
        }
        let is_forced =
            !is_deleting(pod) || int_at(pod, "/metadata/deletionGracePeriodSeconds") == Some(0);
        // The agent itself finishes a graceful deletion with a grace period of 0. In that case the
        // pod was already being deleted and has container statuses.
        let has_container_statuses = pod.pointer("/status/containerStatuses").is_some();
        if !is_forced || has_container_statuses && is_deleting(pod) {
            removed.insert(uid(pod).to_owned(), (change.revision, namespaced_name(pod)));
        }
    }
    for run in unfrozen_container_runs(history)
        .into_iter()
        .filter(|run| !run.node_failed)
    {
        let Some((revision, name)) = removed.get(run.uid) else {
            continue;
        };
        tally.count("containers of deleted pods");
        if let Some(removed_by) = times.existed_by(*revision)
            && run.from < removed_by
            && run.until > removed_by
        {
            let detail = format!(
                "pod {name} was removed at revision {revision}, no later than {}, but its \
                 container {} ran on {} until {}",
                format_time(removed_by),
                run.container,
                run.node,
                format_time(run.until)
            );
            tally.fail(
                Violation::new("K17", detail)
                    .revision(*revision)
                    .at(removed_by)
                    .at(run.until),
            );
        }
    }
    tally.finish("K17", &["containers of deleted pods"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::{exit, node_record, pod, put, start};
    use super::*;
    use crate::history::{Change, MemberSample, NodeActivity};

    #[test]
    fn containers_must_stop_before_pod_is_removed() {
        let verdict = |last_record, grace: i64| {
            let mut deleted_pod = pod("a", "n");
            deleted_pod["metadata"]["deletionTimestamp"] = json!("2026-01-01T00:00:00Z");
            deleted_pod["metadata"]["deletionGracePeriodSeconds"] = json!(grace);
            let changes = vec![
                put(2, "pods", &deleted_pod),
                Change::delete(3, "/registry/pods/d/a"),
            ];
            let samples = vec![MemberSample {
                at: 10,
                revision: 3,
                ..MemberSample::default()
            }];
            check(&History {
                changes,
                samples,
                node_records: vec![start(1, "n", "a"), last_record],
                ..History::default()
            })
            .verdict
        };
        assert_eq!(verdict(exit(9, "n", "a"), 30), Verdict::Pass);
        assert!(matches!(verdict(exit(11, "n", "a"), 30), Verdict::Fail(_)));
        assert!(
            !matches!(verdict(exit(11, "n", "a"), 0), Verdict::Fail(_)),
            "the pod was force-deleted"
        );
        assert!(
            !matches!(
                verdict(node_record(11, "n", NodeActivity::Down), 30),
                Verdict::Fail(_)
            ),
            "the node went down"
        );
    }
}
