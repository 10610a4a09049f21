//! K23: what the other workloads promise. At each creation: a DaemonSet without surge has one pod for a node, a Job no more than its
//! parallelism, a CronJob that forbids it no two Jobs at work. At a calm end: StatefulSets and DaemonSets have all their pods ready and up
//! to date, a Job has counted each pod that succeeded once, and a bound claim has a volume that is its own.

use std::collections::BTreeSet;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::past::Past;
use super::{PODS, Step, deleting, ended_calmly, is, last, number, owner, serves, steps, terminal, text, uid};
use crate::history::History;

/// The check `K23`.
pub fn judge(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let all = Past::of(history, "/registry/");
    for step in steps(history, PODS).iter().chain(&steps(history, "/registry/jobs/")) {
        creation(step, &all, &mut tally);
    }
    if ended_calmly(history) {
        for (key, object) in last(history, "/registry/").into_iter().filter(|(_, object)| !deleting(object)) {
            for (what, there, wanted) in promises(key.split('/').nth(2).unwrap_or_default(), &object, &all, history) {
                tally.saw("promises");
                if there != wanted {
                    tally.fail(Violation::new("K23", format!("{key} ends with {there} {what}, not {wanted}")).state(object.to_string()));
                }
            }
        }
    }
    tally.finish("K23", &["promises"])
}

fn creation(step: &Step<'_>, all: &Past<'_>, tally: &mut Tally) {
    let Some(new) = step.creates() else { return };
    let Some((kind, above)) = owner(new).and_then(|(kind, id)| Some((kind, all.at(step.revision).find(|o| uid(o) == id)?))) else { return };
    let most = match kind {
        "DaemonSet" if number(above, "/spec/updateStrategy/rollingUpdate/maxSurge") == Some(0) => 1,
        "Job" => number(above, "/spec/parallelism").unwrap_or(1),
        "CronJob" if text(above, "/spec/concurrencyPolicy") == "Forbid" => 1,
        _ => return,
    };
    tally.saw("promises");
    // A DaemonSet says by an affinity which node a pod is for.
    let rivals = all.at(step.revision).filter(|o| owner(o) == owner(new) && o["spec"]["affinity"] == new["spec"]["affinity"]);
    let at_work = rivals.filter(|o| !deleting(o) && !terminal(o) && !is(o, "Complete") && !is(o, "Failed")).count() as i64;
    if at_work > most {
        let detail = format!("with {} its {kind} has {at_work} at work where it may have {most}", step.key);
        tally.fail(Violation::new("K23", detail).revision(step.revision));
    }
}

/// What is counted, how many there are, and how many there should be.
fn promises(folder: &str, object: &Value, all: &Past<'_>, history: &History) -> Vec<(&'static str, i64, i64)> {
    let field = |pointer| number(object, pointer).unwrap_or(0);
    let its = |other: &&Value| owner(other).is_some_and(|(_, id)| id == uid(object));
    let set = |wanted, updated| {
        let ready = all.at(i64::MAX).filter(its).filter(|pod| serves(pod)).count() as i64;
        vec![("ready pods", ready, wanted), ("updated pods", field(updated), wanted)]
    };
    match folder {
        "statefulsets" => set(field("/spec/replicas"), "/status/updatedReplicas"),
        "daemonsets" => set(field("/status/desiredNumberScheduled"), "/status/updatedNumberScheduled"),
        // After a failure a Job waits, maybe beyond the end of the run.
        "jobs" if field("/status/failed") == 0 && field("/status/active") == 0 && object["spec"]["suspend"] != true => {
            let versions = history.objects().iter().filter_map(Option::as_deref).filter(its);
            let succeeded = versions.filter(|pod| text(pod, "/status/phase") == "Succeeded").map(uid).collect::<BTreeSet<_>>().len() as i64;
            let wanted = number(object, "/spec/completions").unwrap_or(succeeded);
            vec![("pods that succeeded", succeeded, wanted), ("counted pods", field("/status/succeeded"), succeeded)]
        }
        "persistentvolumeclaims" if text(object, "/status/phase") == "Bound" => {
            vec![("volumes", all.at(i64::MAX).filter(|volume| text(volume, "/spec/claimRef/uid") == uid(object)).count() as i64, 1)]
        }
        _ => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{holds, object, owned, ready, story};
    use super::*;

    #[test]
    fn one_is_right_and_two_are_too_many() {
        let status = json!({"active": 1, "updatedReplicas": 1, "desiredNumberScheduled": 1, "updatedNumberScheduled": 1});
        for (kind, spec, below) in [
            ("StatefulSet", json!({"replicas": 1}), "pods"),
            ("DaemonSet", json!({"updateStrategy": {"rollingUpdate": {"maxSurge": 0}}}), "pods"),
            ("Job", json!({"parallelism": 1}), "pods"),
            ("CronJob", json!({"concurrencyPolicy": "Forbid"}), "jobs"),
        ] {
            let (folder, mut above) = (kind.to_lowercase() + "s", object("s", spec));
            above["status"] = status.clone();
            let all = [(folder.as_str(), above), (below, owned(ready("a", "n"), kind)), (below, owned(ready("b", "n"), kind))];
            assert_eq!([2, 3].map(|n| holds(judge(&story(&all[..n])))), [Some(true), Some(false)], "{kind}");
        }
    }
}
