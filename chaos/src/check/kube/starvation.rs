//! K29, no scheduler starvation: a pod that fits on any node is bound within 2 s of its creation,
//! even if many older pods are pending.
//!
//! A pod is checked only if, for that whole time, the servers had no fault and some node was
//! schedulable. With real processes, the store must also have answered its own clients promptly: on
//! a host that needs a second for each request, a late binding says nothing about the scheduler.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation, format_time};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, SECOND, array_at, is_condition_true, namespaced_name, object_changes,
    recent_faults, str_at, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos};

const MAX_WAIT: Nanos = 2 * SECOND;
/// The latency of the store up to which a binding fits into [`MAX_WAIT`]. It takes several requests
/// in a row, each behind those that are already in progress.
const MAX_STORE_LATENCY: Nanos = MAX_WAIT / 4;
/// Minimum number of pending pods that counts as a backlog.
const MIN_BACKLOG: usize = 20;

/// Runs the check `K29`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    let nodes = ObjectHistory::new(history, "/registry/minions/");
    for change in object_changes(history, PODS_PREFIX) {
        let Some(pod) = change
            .as_create()
            .filter(|pod| needs_scheduling(pod) && fits_anywhere(pod))
        else {
            continue;
        };
        let Some(created) = times.existed_by(change.revision) else {
            continue;
        };
        let deadline = created + MAX_WAIT;
        let at_deadline = times.revision_at(deadline);
        let backlog = pods
            .at(change.revision)
            .filter(|other| needs_scheduling(other) && !fits_anywhere(other))
            .count();
        let is_disturbed = |at| recent_faults(history, at).any(|fault| fault.nodes.is_empty());
        let has_schedulable_node = |revision: &i64| nodes.at(*revision).any(is_schedulable);
        if backlog < MIN_BACKLOG
            || deadline > history.ended_at.unwrap_or(0)
            || is_disturbed(created)
            || is_disturbed(deadline)
            || !nodes
                .change_revisions(change.revision..=at_deadline)
                .iter()
                .all(has_schedulable_node)
        {
            continue;
        }
        if is_host_overloaded(history, created, deadline) {
            tally.count("pods not timed on an overloaded host");
            continue;
        }
        tally.count("pods behind a backlog");
        if pods
            .at(at_deadline)
            .any(|later| uid(later) == uid(pod) && needs_scheduling(later))
        {
            let detail = format!(
                "pod {}, created at {} behind {backlog} pending pods, is still unbound 2 s later",
                namespaced_name(pod),
                format_time(created)
            );
            tally.fail(
                Violation::new("K29", detail)
                    .revision(change.revision)
                    .at(created)
                    .at(deadline),
            );
        }
    }
    tally.finish("K29", &["pods behind a backlog"])
}

/// Returns whether a request to the store was slow at some time from `from` to `until`. Such requests
/// involve neither the scheduler nor the API server.
fn is_host_overloaded(history: &History, from: Nanos, until: Nanos) -> bool {
    let mut ops = (history.ops.iter()).filter(|op| op.call < until && from < op.ret);
    history.header.mode == "real" && ops.any(|op| op.ret - op.call > MAX_STORE_LATENCY)
}

/// Returns whether the scheduler has to find a node for the pod.
fn needs_scheduling(pod: &Value) -> bool {
    str_at(pod, "/spec/nodeName").is_empty() && array_at(pod, "/spec/schedulingGates").is_empty()
}

/// Returns whether the pod requests no resources and has no scheduling constraints.
fn fits_anywhere(pod: &Value) -> bool {
    let constraints = [
        "affinity",
        "nodeSelector",
        "resourceClaims",
        "resources",
        "topologySpreadConstraints",
        "volumes",
    ];
    let is_unconstrained = |container: &Value| {
        container["resources"]["requests"].is_null() && container["ports"].is_null()
    };
    constraints.iter().all(|field| pod["spec"][field].is_null())
        && array_at(pod, "/spec/containers")
            .iter()
            .all(is_unconstrained)
}

fn is_schedulable(node: &Value) -> bool {
    is_condition_true(node, "Ready")
        && array_at(node, "/spec/taints").is_empty()
        && node["spec"]["unschedulable"] != true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{node_cut, object, passed, put, ready_pod};
    use super::*;
    use crate::history::{FaultRecord, Op, OpRequest, OpResponse};

    /// A small pod is created at 10 s behind `backlog` large ones, and bound at `bound_second`.
    fn history(backlog: usize, bound_second: Nanos) -> History {
        let large = json!({"containers": [{"resources": {"requests": {"cpu": "64"}}}]});
        let mut changes = vec![put(1, "minions", &ready_pod("n", ""))];
        changes.extend(
            (0..backlog)
                .map(|index| put(2, "pods", &object(&format!("large-{index}"), large.clone()))),
        );
        changes.extend([
            put(2, "pods", &object("small", json!({}))),
            put(3, "pods", &object("small", json!({"nodeName": "n"}))),
        ]);
        let applied = vec![(0, 1), (10 * SECOND, 2), (bound_second * SECOND, 3)];
        History {
            changes,
            applied,
            ended_at: Some(100 * SECOND),
            ..History::default()
        }
    }

    #[test]
    fn pod_is_not_timed_while_the_host_delays_the_store() {
        let passes = |mode: &str, call_second: Nanos, latency: Nanos| {
            let mut history = history(30, 15);
            history.header.mode = mode.into();
            history.ops.push(Op {
                client: 0,
                member: 0,
                call: call_second * SECOND,
                ret: call_second * SECOND + latency,
                request: OpRequest::Put {
                    key: "k".into(),
                    value: "v".into(),
                },
                response: OpResponse::Written { revision: 2 },
            });
            passed(check(&history))
        };
        assert_eq!(passes("real", 11, SECOND), None);
        assert_eq!(passes("real", 11, SECOND / 10), Some(false));
        assert_eq!(passes("real", 13, SECOND), Some(false));
        assert_eq!(passes("sim", 11, SECOND), Some(false));
    }

    #[test]
    fn small_pod_must_be_bound_promptly_behind_a_backlog() {
        assert_eq!(passed(check(&history(30, 12))), Some(true));
        assert_eq!(passed(check(&history(30, 13))), Some(false));
        assert_eq!(passed(check(&history(3, 13))), None);
        let server_fault = FaultRecord {
            nodes: Vec::new(),
            ..node_cut(11, "")
        };
        assert_eq!(
            passed(check(&History {
                faults: vec![server_fault],
                ..history(30, 13)
            })),
            None
        );
    }
}
