//! K30, experiments: through changes of the leader, a chaos experiment keeps the pods that it
//! chose, deletes those that it reports, finishes, and leaves no cordon.
//!
//! The time bound holds for the experiments of the simulation, which last 2 s and have no probes.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::unfinished::check_end;
use super::{
    PODS_PREFIX, array_at, int_at, is_condition_true, namespaced_name, object_changes, str_at, uid,
};
use crate::history::History;

const EXPERIMENTS_PREFIX: &str = "/registry/chaos.kontiki.dev/";
const CORDON_ANNOTATION: &str = "chaos.kontiki.dev/cordoned-until";

/// Runs the check `K30`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    check_injections(history, &mut tally);
    check_end(
        history,
        &mut tally,
        "K30",
        EXPERIMENTS_PREFIX,
        "is not finished",
        |experiment| !is_condition_true(experiment, "Finished"),
    );
    check_end(
        history,
        &mut tally,
        "K30",
        "/registry/minions/",
        "is still cordoned",
        |node| node["metadata"]["annotations"][CORDON_ANNOTATION].is_string(),
    );
    tally.finish("K30", &["pods deleted by experiments"])
}

fn check_injections(history: &History, tally: &mut Tally) {
    let pod_changes = object_changes(history, PODS_PREFIX);
    let deleted: BTreeSet<&str> = pod_changes
        .iter()
        .filter_map(|change| change.as_delete().map(uid))
        .collect();
    for change in object_changes(history, EXPERIMENTS_PREFIX) {
        let Some((before, after)) = change.as_update() else {
            continue;
        };
        let mut problems = Vec::new();
        for old in array_at(before, "/status/injections") {
            let mut injections = array_at(after, "/status/injections").iter();
            if !injections.any(|new| new["index"] == old["index"] && new["pods"] == old["pods"]) {
                problems.push(format!(
                    "has forgotten the pods of injection {}",
                    old["index"]
                ));
            }
        }
        let has_finished =
            is_condition_true(after, "Finished") && !is_condition_true(before, "Finished");
        let is_deletion = |injection: &&Value| {
            has_finished
                && injection["fault"] == "pod-delete"
                && int_at(injection, "/hits") > Some(0)
        };
        for injection in array_at(after, "/status/injections")
            .iter()
            .filter(is_deletion)
        {
            for pod in array_at(injection, "/pods") {
                tally.count("pods deleted by experiments");
                if !deleted.contains(str_at(pod, "/uid")) {
                    problems.push(format!("did not delete pod {}", str_at(pod, "/name")));
                }
            }
        }
        for problem in problems {
            let detail = format!("experiment {} {problem}", namespaced_name(after));
            tally.fail(Violation::new("K30", detail).revision(change.revision));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{disrupted, history_of, object, passed};
    use super::*;

    const RESOURCE: &str = "chaos.kontiki.dev/experiments";

    fn experiment(pod: &str, finished: &str) -> (&'static str, Value) {
        let mut experiment = object("e", json!({}));
        experiment["status"] = json!({
            "conditions": [{ "type": "Finished", "status": finished }],
            "injections": [{"index": 0, "fault": "pod-delete", "hits": 1, "pods": [{"uid": pod}]}],
        });
        (RESOURCE, experiment)
    }

    #[test]
    fn experiment_must_keep_its_pods_and_finish() {
        let verdict = |writes: &[(&str, Value)]| {
            let pod = object("a", json!({}));
            let deletion = [("pods", pod.clone()), ("pods", disrupted(pod, ""))];
            passed(check(&history_of(&[&deletion, writes].concat())))
        };
        let good = [experiment("a", "False"), experiment("a", "True")];
        assert_eq!(verdict(&good), Some(true));
        assert_eq!(
            verdict(&[experiment("b", "False"), experiment("a", "True")]),
            Some(false)
        );
        assert_eq!(
            verdict(&[experiment("b", "False"), experiment("b", "True")]),
            Some(false)
        );
        assert_eq!(verdict(&[experiment("a", "False")]), Some(false));
        let mut node = object("n", json!({}));
        node["metadata"]["annotations"][CORDON_ANNOTATION] = json!("1");
        assert_eq!(
            verdict(&[&good[..], &[("minions", node)]].concat()),
            Some(false)
        );
    }
}
