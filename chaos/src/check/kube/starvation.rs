//! K29: a pod that fits any node is bound within 2 s of its creation, although many older pods wait for a node. It is judged if the servers
//! had no fault and some node was open to it for all of that time.

use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation, clock};
use super::past::Past;
use super::{PODS, SECOND, faults_before, full_name, is, list, steps, text, uid};
use crate::history::{At, History};

const MAX_WAIT: At = 2 * SECOND;
/// Fewer waiting pods than this are no backlog.
const MIN_BACKLOG: usize = 20;

/// The check `K29`.
pub fn judge(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = Times::new(history);
    let pods = Past::of(history, PODS);
    let nodes = Past::of(history, "/registry/minions/");
    for step in steps(history, PODS) {
        let Some(pod) = step.creates().filter(|pod| waits(pod) && fits_anywhere(pod)) else { continue };
        let Some(created) = times.there_by(step.revision) else { continue };
        let deadline = created + MAX_WAIT;
        let at_deadline = times.at_least(deadline);
        let backlog = pods.at(step.revision).filter(|other| waits(other) && !fits_anywhere(other)).count();
        let is_disturbed = |at| faults_before(history, at).any(|fault| fault.nodes.is_empty());
        let has_open_node = |revision: &i64| nodes.at(*revision).any(is_open);
        if backlog < MIN_BACKLOG
            || deadline > history.ended.unwrap_or(0)
            || is_disturbed(created)
            || is_disturbed(deadline)
            || !nodes.moments(step.revision..=at_deadline).iter().all(has_open_node)
        {
            continue;
        }
        tally.saw("pods behind a backlog");
        if pods.at(at_deadline).any(|later| uid(later) == uid(pod) && waits(later)) {
            let detail = format!("pod {}, created at {} behind {backlog} others, has no node 2 s later", full_name(pod), clock(created));
            tally.fail(Violation::new("K29", detail).revision(step.revision).at(created).at(deadline));
        }
    }
    tally.finish("K29", &["pods behind a backlog"])
}

/// Whether the scheduler has to find a node for the pod.
fn waits(pod: &Value) -> bool {
    text(pod, "/spec/nodeName").is_empty() && list(pod, "/spec/schedulingGates").is_empty()
}

/// Whether the pod requests nothing and has no constraints.
fn fits_anywhere(pod: &Value) -> bool {
    let constraints = ["affinity", "nodeSelector", "resourceClaims", "resources", "topologySpreadConstraints", "volumes"];
    let is_modest = |container: &Value| container["resources"]["requests"].is_null() && container["ports"].is_null();
    constraints.iter().all(|field| pod["spec"][field].is_null()) && list(pod, "/spec/containers").iter().all(is_modest)
}

fn is_open(node: &Value) -> bool {
    is(node, "Ready") && list(node, "/spec/taints").is_empty() && node["spec"]["unschedulable"] != true
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{fault, holds, object, put, ready};
    use super::*;
    use crate::history::Fault;

    /// A small pod is created at 10 s behind `backlog` large ones, and bound at `bound_second`.
    fn history(backlog: usize, bound_second: At) -> History {
        let large = json!({"containers": [{"resources": {"requests": {"cpu": "64"}}}]});
        let mut changes = vec![put(1, "minions", &ready("n", ""))];
        changes.extend((0..backlog).map(|index| put(2, "pods", &object(&format!("large-{index}"), large.clone()))));
        changes.extend([put(2, "pods", &object("small", json!({}))), put(3, "pods", &object("small", json!({"nodeName": "n"})))]);
        let applied = vec![(0, 1), (10 * SECOND, 2), (bound_second * SECOND, 3)];
        History { changes, applied, ended: Some(100 * SECOND), ..History::default() }
    }

    #[test]
    fn small_pod_must_be_bound_promptly_behind_a_backlog() {
        assert_eq!(holds(judge(&history(30, 12))), Some(true));
        assert_eq!(holds(judge(&history(30, 13))), Some(false));
        assert_eq!(holds(judge(&history(3, 13))), None);
        let server_fault = Fault { nodes: Vec::new(), ..fault(11, "") };
        assert_eq!(holds(judge(&History { faults: vec![server_fault], ..history(30, 13) })), None);
    }
}
