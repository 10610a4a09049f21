//! K27, terminal phase: a pod on a node that is deleted gracefully reaches the phase Succeeded or
//! Failed before its object is removed, and by the end of a settled run.
//!
//! No pod is in a terminal phase while one of its containers runs, because controllers take that
//! phase as proof that the pod's volumes and identity are free. The pods of a deleted Node are exempt.
//!
//! A run with real processes is not checked if a client may have force-deleted pods, or if agents
//! ran an earlier version.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::node_lifecycle::{NODES_PREFIX, is_abandoned};
use super::object_history::ObjectHistory;
use super::{
    ObjectChange, PODS_PREFIX, SECOND, container_runs, final_objects, has_settled, int_at,
    is_terminal, namespaced_name, object_changes, str_at, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos};

/// How long after its grace period a deleted pod may take to reach a terminal phase.
const PHASE_REPORT_TIMEOUT: Nanos = 10 * SECOND;

/// Runs the check `K27`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    if history.header.mode != "real" || history.header.deletions_are_known {
        let times = RevisionTimes::new(history);
        let changes = object_changes(history, PODS_PREFIX);
        check_deleted_pods(history, &changes, &times, &mut tally);
        check_terminal_pods(history, &changes, &times, &mut tally);
    }
    tally.finish("K27", &["deleted pods", "containers of terminal pods"])
}

fn grace_seconds(pod: &Value) -> Nanos {
    int_at(pod, "/metadata/deletionGracePeriodSeconds")
        .and_then(|seconds| Nanos::try_from(seconds).ok())
        .unwrap_or(0)
}

fn check_deleted_pods(
    history: &History,
    changes: &[ObjectChange<'_>],
    times: &RevisionTimes,
    tally: &mut Tally,
) {
    // The time by which each deleted pod must be terminal, by UID.
    let mut deadlines: BTreeMap<&str, Nanos> = BTreeMap::new();
    for change in changes {
        match (change.before.as_deref(), change.after.as_deref()) {
            (_, Some(pod))
                if grace_seconds(pod) > 0 && !str_at(pod, "/spec/nodeName").is_empty() =>
            {
                let deleted_at = times.existed_by(change.revision).unwrap_or(Nanos::MAX);
                deadlines.entry(uid(pod)).or_insert(
                    deleted_at.saturating_add(grace_seconds(pod) * SECOND + PHASE_REPORT_TIMEOUT),
                );
            }
            (Some(pod), None) if deadlines.contains_key(uid(pod)) && !is_terminal(pod) => {
                let detail = format!(
                    "deleted pod {} was removed in phase {}",
                    namespaced_name(pod),
                    str_at(pod, "/status/phase")
                );
                tally.fail(Violation::new("K27", detail).revision(change.revision));
            }
            _ => {}
        }
    }
    tally.add("deleted pods", deadlines.len());
    let Some(end) = history.ended_at.filter(|_| has_settled(history)) else {
        return;
    };
    for pod in final_objects(history, PODS_PREFIX).values() {
        if !is_terminal(pod)
            && deadlines
                .get(uid(pod))
                .is_some_and(|deadline| *deadline < end)
        {
            let detail = format!(
                "deleted pod {} is still in phase {} at the end",
                namespaced_name(pod),
                str_at(pod, "/status/phase")
            );
            tally.fail(Violation::new("K27", detail).state(pod.to_string()));
        }
    }
}

fn check_terminal_pods(
    history: &History,
    changes: &[ObjectChange<'_>],
    times: &RevisionTimes,
    tally: &mut Tally,
) {
    let runs = container_runs(history);
    let nodes = ObjectHistory::new(history, NODES_PREFIX);
    let mut checked = BTreeSet::new();
    for change in changes {
        let Some(pod) = change
            .after
            .as_deref()
            .filter(|pod| is_terminal(pod) && checked.insert(uid(pod)))
            .filter(|pod| !is_abandoned(&nodes, pod, change.revision))
        else {
            continue;
        };
        let Some(since) = times.existed_by(change.revision) else {
            continue;
        };
        for run in runs.iter().filter(|run| run.uid == uid(pod)) {
            tally.count("containers of terminal pods");
            if run.until > since {
                let detail = format!(
                    "pod {} has been {} since {}, but its container {} ran on {} after that",
                    namespaced_name(pod),
                    str_at(pod, "/status/phase"),
                    format_time(since),
                    run.container,
                    run.node
                );
                tally.fail(
                    Violation::new("K27", detail)
                        .revision(change.revision)
                        .at(since),
                );
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{exit, history_of, passed, pod, start};
    use super::*;
    use crate::history::Change;

    /// Returns a history in which a pod is deleted at 10 s and enters `phase` at 20 s. Its
    /// container exits at `exit_second`.
    fn history(phase: &str, exit_second: Nanos) -> History {
        let mut deleted = pod("a", "n");
        deleted["metadata"]["deletionGracePeriodSeconds"] = json!(30);
        let mut ended = deleted.clone();
        ended["status"]["phase"] = json!(phase);
        let records = vec![start(0, "n", "a"), exit(exit_second * SECOND, "n", "a")];
        History {
            node_records: records,
            ..history_of(&[("pods", deleted), ("pods", ended)])
        }
    }

    #[test]
    fn deleted_pod_must_reach_a_terminal_phase() {
        for (phase, expected) in [
            ("Failed", true),
            ("Succeeded", true),
            ("Running", false),
            ("Pending", false),
        ] {
            let mut history = history(phase, 15);
            assert_eq!(
                passed(check(&history.clone())),
                Some(expected),
                "{phase}, kept by a finalizer"
            );
            history
                .changes
                .push(Change::delete(3, "/registry/pods/d/a"));
            assert_eq!(passed(check(&history)), Some(expected), "{phase}, removed");
        }
    }

    #[test]
    fn terminal_pod_must_have_no_running_container() {
        assert_eq!(passed(check(&history("Failed", 20))), Some(true));
        assert_eq!(passed(check(&history("Failed", 21))), Some(false));
    }
}
