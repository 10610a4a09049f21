//! K14: a node is declared unreachable only if a fault can have kept it silent for its grace. The loss of one server among three is no such
//! fault, nor is an outage of all. And no pod is evicted for a taint before its toleration ends.

use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation, clock};
use super::past::Past;
use super::{PODS, SECOND, condition, disruption, faults_before, full_name, list, number, steps, text};
use crate::history::{At, Fault, History};

const NODES: &str = "/registry/minions/";

/// The grace of 6 s, less the time between two heartbeats and a little.
const SILENCE: At = 4 * SECOND;
/// A taint bears the time at which it was decided, and may be written so much later.
const TAINT_DELAY: At = 25 * SECOND;
/// Faults of one server, which nodes get round by going to another.
const AVOIDABLE: &[&str] = &["kill", "crash", "stop", "pause", "power", "power-loss", "partition"];

/// The check `K14`.
pub fn judge(history: &History) -> Outcome {
    let (mut tally, times) = (Tally::default(), Times::new(history));
    let unknown = |node: &Value| condition(node, "Ready").is_some_and(|c| c["status"] == "Unknown");
    for step in steps(history, NODES) {
        tally.saw("changes of nodes");
        let Some((_, node)) = step.lives_on().filter(|(before, after)| !unknown(before) && unknown(after)) else { continue };
        let (name, Some(at)) = (text(node, "/metadata/name"), times.there_by(step.revision)) else { continue };
        tally.saw("nodes declared unreachable");
        if !may_be_silent(history, name, at) {
            let around: Vec<&str> = faults_before(history, at).map(|fault| fault.kind.as_str()).collect();
            let detail = format!("node {name} is declared unreachable at {} without need; faults then: {around:?}", clock(at));
            tally.fail(Violation::new("K14", detail).revision(step.revision).at(at));
        }
    }
    // Tolerations go by the wall clock.
    if !history.faults.iter().any(|fault| fault.kind.ends_with("-jump")) {
        evictions(history, &times, &mut tally);
    }
    tally.finish("K14", &["changes of nodes"])
}

fn may_be_silent(history: &History, node: &str, at: At) -> bool {
    let concerns = |fault: &&Fault| fault.nodes.is_empty() || fault.nodes.iter().any(|hit| hit == node);
    match faults_before(history, at).filter(concerns).collect::<Vec<_>>()[..] {
        [] => false,
        [own] if !own.nodes.is_empty() => at >= own.at + SILENCE,
        [outage] if outage.kind == "power-all" => false,
        [one] => history.header.members.len() < 3 || one.members.len() != 1 || !AVOIDABLE.contains(&one.kind.as_str()),
        _ => true,
    }
}

fn evictions(history: &History, times: &Times, tally: &mut Tally) {
    let nodes = Past::of(history, NODES);
    let evicted = |pod: &Value| disruption(pod) == "DeletionByTaintManager";
    for step in steps(history, PODS) {
        let Some((_, pod)) = step.lives_on().filter(|(before, after)| !evicted(before) && evicted(after)) else { continue };
        let Some(at) = times.there_by(step.revision) else { continue };
        tally.saw("evictions for a taint");
        let is_over = |revision: i64| {
            let node = nodes.at(revision).filter(|node| node["metadata"]["name"] == pod["spec"]["nodeName"]);
            node.flat_map(|node| list(node, "/spec/taints")).filter(|taint| taint["effect"] == "NoExecute").any(|taint| {
                let toleration = list(pod, "/spec/tolerations").iter().find(|t| t["key"] == taint["key"]);
                let seconds = toleration.and_then(|t| At::try_from(number(t, "/tolerationSeconds")?).ok()).unwrap_or(0);
                times.there_by(revision).is_some_and(|since| since.saturating_add(seconds.saturating_mul(SECOND)) <= at + TAINT_DELAY)
            })
        };
        if !nodes.moments(0..=step.revision).into_iter().any(is_over) {
            let detail = format!("pod {} is evicted at {}, before its toleration has ended", full_name(pod), clock(at));
            tally.fail(Violation::new("K14", detail).revision(step.revision).at(at));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{disrupted, fault, holds, object, pod, story};
    use super::*;

    #[test]
    fn only_a_silent_node_is_given_up() {
        let verdict = |fault| {
            let (well, mut lost) = (object("n", json!({})), object("n", json!({})));
            lost["status"] = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
            let mut history = History { faults: vec![fault], ..story(&[("minions", well), ("minions", lost)]) };
            history.header.members = vec![String::new(); 3];
            holds(judge(&history)) == Some(true)
        };
        assert!(verdict(fault(14, "n")));
        assert!(!verdict(fault(19, "n")), "too early");
        assert!(!verdict(fault(14, "other")));
        assert!(!verdict(Fault { kind: "pause".into(), members: vec![0], nodes: vec![], ..fault(14, "") }));
    }

    #[test]
    fn a_toleration_is_waited_for() {
        let verdict = |seconds: i64| {
            let mut pod = pod("a", "n");
            pod["spec"]["tolerations"] = json!([{"key": "k", "tolerationSeconds": seconds}]);
            let node = object("n", json!({"taints": [{"key": "k", "effect": "NoExecute"}]}));
            holds(judge(&story(&[("minions", node), ("pods", pod.clone()), ("pods", disrupted(pod, "DeletionByTaintManager"))])))
        };
        assert_eq!([verdict(20), verdict(300)], [Some(true), Some(false)]);
    }
}
