//! K8, accurate endpoints: while an EndpointSlice lists a pod as ready, a container of that pod ran
//! within the last 2 s, or 8 s if its node went down. Then the last endpoints of a slice, and those
//! with a DNS name of their own, may stay until the node is marked unreachable.
//!
//! The state of the slices at a given time is taken from the highest revision observed by then. The
//! actual state can only be newer, so a slice that is corrected at the last moment is not reported.

use std::collections::BTreeMap;

use kontiki_experiment::fault::FaultKind;
use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::object_history::ObjectHistory;
use super::{
    SECOND, array_at, container_runs, is_tolerated, namespaced_name, object_changes, recent_faults,
    str_at,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{FaultRecord, History, Nanos};

/// Returns the revision ranges in which each pod is ready, by slice key and pod UID.
fn ready_spans(history: &History) -> BTreeMap<(String, String), Vec<(i64, i64)>> {
    let mut spans: BTreeMap<(String, String), Vec<(i64, i64)>> = BTreeMap::new();
    for change in object_changes(history, "/registry/endpointslices/") {
        let mut ready_uids: Vec<String> = Vec::new();
        for endpoint in change
            .after
            .iter()
            .flat_map(|slice| array_at(slice, "/endpoints"))
        {
            let is_ready = endpoint
                .pointer("/conditions/ready")
                .and_then(serde_json::Value::as_bool)
                .unwrap_or(true);
            if is_ready && str_at(endpoint, "/targetRef/kind") == "Pod" {
                ready_uids.push(str_at(endpoint, "/targetRef/uid").to_owned());
            }
        }
        for ((_, uid), spans) in spans.iter_mut().filter(|((key, _), _)| key == change.key) {
            if let Some(open) = spans
                .last_mut()
                .filter(|span| span.1 == i64::MAX && !ready_uids.contains(uid))
            {
                open.1 = change.revision;
            }
        }
        for uid in ready_uids {
            let spans = spans.entry((change.key.to_owned(), uid)).or_default();
            if spans.last().is_none_or(|span| span.1 != i64::MAX) {
                spans.push((change.revision, i64::MAX));
            }
        }
    }
    spans
}

/// Returns whether the slice lists the pod with a hostname, or lists no ready pod that is on none
/// of the `failed` nodes.
fn is_irreplaceable(slice: &Value, pod_uid: &str, failed: &[&str]) -> bool {
    let mut endpoints = array_at(slice, "/endpoints").iter();
    let is_named = |e: &Value| e["targetRef"]["uid"] == pod_uid && e["hostname"].is_string();
    let is_substitute =
        |e: &Value| e["conditions"]["ready"] != false && !failed.contains(&str_at(e, "/nodeName"));
    endpoints.clone().any(is_named) || !endpoints.any(is_substitute)
}

/// Runs the check `K8`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let end = history.end_time();
    let slices = ObjectHistory::new(history, "/registry/endpointslices/");
    let mut runs_by_pod: BTreeMap<&str, Vec<(Nanos, Nanos, bool, &str)>> = BTreeMap::new();
    for run in container_runs(history) {
        runs_by_pod.entry(run.uid).or_default().push((
            run.from,
            run.until,
            run.node_failed,
            run.node,
        ));
    }
    let is_disturbed = |node: &str, from: Nanos, until: Nanos| {
        // A slice cannot be corrected while the store cannot write or a running node cannot report,
        // so the limit applies only after such a fault has healed.
        //
        // A simulated node that loses power is no excuse. A real one is, because the harness learns
        // of its containers' exits only from the restarted containerd, and cannot time them.
        let blocks_update = |f: &FaultRecord| {
            let is_timed = history.is_simulated() && f.kind == FaultKind::PowerLoss;
            f.nodes.is_empty() || (!is_timed && f.nodes.iter().any(|affected| affected == node))
        };
        history.faults.iter().any(|f| {
            f.took_effect()
                && blocks_update(f)
                && !(is_tolerated(history, f, from) && is_tolerated(history, f, until))
                && f.at < until
                && history.heal_time(f) + 5 * SECOND > from
        })
    };
    for ((slice, uid), spans) in ready_spans(history) {
        let Some(runs) = runs_by_pod.get(uid.as_str()) else {
            continue;
        };
        for (_, stopped, node_failed, node) in
            runs.iter().filter(|(_, until, ..)| *until != Nanos::MAX)
        {
            tally.count("exits of containers behind an endpoint");
            let suspected_at = stopped.saturating_add(8 * SECOND);
            let faults = recent_faults(history, suspected_at);
            let failed = Vec::from_iter(faults.flat_map(|f| &f.nodes).map(String::as_str));
            // A substitute that has only just become ready must be observed first.
            let may_stay = [suspected_at - 2 * SECOND, suspected_at]
                .into_iter()
                .any(|at| {
                    let mut current = slices.at(times.revision_at(at));
                    let found =
                        current.find(|s| slice.ends_with(&format!("/{}", namespaced_name(s))));
                    found.is_some_and(|found| is_irreplaceable(found, &uid, &failed))
                });
            let grace = match (*node_failed, may_stay) {
                (true, true) => 52 * SECOND,
                (true, false) => 8 * SECOND,
                (false, _) => 2 * SECOND,
            };
            let deadline = stopped.saturating_add(grace);
            let runs_again = runs.iter().any(|(from, until, ..)| {
                *from <= deadline && *until > *stopped && *from >= *stopped
            });
            if deadline > end || runs_again || is_disturbed(node, *stopped, deadline) {
                continue;
            }
            let revision = times.revision_at(deadline);
            if let Some((since, _)) = spans
                .iter()
                .find(|(from, until)| *from <= revision && revision < *until)
            {
                let detail = format!(
                    "{slice} has listed pod {uid} as ready since revision {since} and still does \
                     at revision {revision} ({}), but its container stopped at {}",
                    format_time(deadline),
                    format_time(*stopped)
                );
                tally.fail(
                    Violation::new("K8", detail)
                        .revision(*since)
                        .revision(revision)
                        .at(*stopped)
                        .at(deadline),
                );
            }
        }
    }
    tally.finish("K8", &["exits of containers behind an endpoint"])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::super::Verdict;
    use super::super::tests::{exit, put, start};
    use super::*;
    use crate::history::MemberSample;

    #[test]
    fn stopped_pod_must_leave_endpoint_slices() {
        let slice = |ready: bool| {
            let endpoints =
                json!([{"conditions": {"ready": ready}, "targetRef": {"kind": "Pod", "uid": "a"}}]);
            json!({"metadata": {"name": "s", "namespace": "d"}, "endpoints": endpoints})
        };
        // The container stops at 1 s. `samples` gives the store's observed revision at each time.
        let verdict = |samples: &[(Nanos, i64)]| {
            let changes = vec![
                put(2, "endpointslices", &slice(true)),
                put(5, "endpointslices", &slice(false)),
            ];
            let samples = samples
                .iter()
                .map(|(at, revision)| MemberSample {
                    at: *at,
                    revision: *revision,
                    ..MemberSample::default()
                })
                .collect();
            let records = vec![start(1, "n", "a"), exit(SECOND, "n", "a")];
            check(&History {
                changes,
                samples,
                node_records: records,
                ended_at: Some(9 * SECOND),
                ..History::default()
            })
            .verdict
        };
        assert_eq!(verdict(&[(0, 2), (2 * SECOND, 5)]), Verdict::Pass);
        assert!(matches!(
            verdict(&[(0, 2), (3 * SECOND - 1, 4), (5 * SECOND, 5)]),
            Verdict::Fail(_)
        ));
    }
}
