//! K27: a pod that is deleted gracefully on a node reaches the phase Succeeded or Failed before its object goes, and by the end of a calm run.
//! No pod has such a phase while one of its containers runs: controllers take the phase as proof that volumes and identity are free.
//!
//! Only simulations are judged. With real processes, a user's command may delete pods by force, and agents may be of an earlier version.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation, clock};
use super::{PODS, SECOND, Step, ended_calmly, full_name, last, number, runs, steps, terminal, text, uid};
use crate::history::{At, History};

/// After its grace period, a deleted pod has so long to reach its phase before the end of a run.
const REPORT_TIME: At = 10 * SECOND;

/// The check `K27`.
pub fn judge(history: &History) -> Outcome {
    let mut tally = Tally::default();
    if history.header.world != "real" {
        let times = Times::new(history);
        let steps = steps(history, PODS);
        deleted_pods(history, &steps, &times, &mut tally);
        terminal_pods(history, &steps, &times, &mut tally);
    }
    tally.finish("K27", &["deleted pods", "containers of terminal pods"])
}

fn grace_seconds(pod: &Value) -> At {
    number(pod, "/metadata/deletionGracePeriodSeconds").and_then(|seconds| At::try_from(seconds).ok()).unwrap_or(0)
}

fn deleted_pods(history: &History, steps: &[Step<'_>], times: &Times, tally: &mut Tally) {
    // By uid, when the pod must have its phase at the latest.
    let mut deadlines: BTreeMap<&str, At> = BTreeMap::new();
    for step in steps {
        match (step.before.as_deref(), step.after.as_deref()) {
            (_, Some(pod)) if grace_seconds(pod) > 0 && !text(pod, "/spec/nodeName").is_empty() => {
                let deleted_at = times.there_by(step.revision).unwrap_or(At::MAX);
                deadlines.entry(uid(pod)).or_insert(deleted_at.saturating_add(grace_seconds(pod) * SECOND + REPORT_TIME));
            }
            (Some(pod), None) if deadlines.contains_key(uid(pod)) && !terminal(pod) => {
                let detail = format!("deleted pod {} was removed in phase {}", full_name(pod), text(pod, "/status/phase"));
                tally.fail(Violation::new("K27", detail).revision(step.revision));
            }
            _ => {}
        }
    }
    tally.add("deleted pods", deadlines.len());
    let Some(end) = history.ended.filter(|_| ended_calmly(history)) else { return };
    for pod in last(history, PODS).values() {
        if !terminal(pod) && deadlines.get(uid(pod)).is_some_and(|deadline| *deadline < end) {
            let detail = format!("deleted pod {} is still in phase {} at the end", full_name(pod), text(pod, "/status/phase"));
            tally.fail(Violation::new("K27", detail).state(pod.to_string()));
        }
    }
}

fn terminal_pods(history: &History, steps: &[Step<'_>], times: &Times, tally: &mut Tally) {
    let runs = runs(history);
    let mut judged = BTreeSet::new();
    for step in steps {
        let Some(pod) = step.after.as_deref().filter(|pod| terminal(pod) && judged.insert(uid(pod))) else { continue };
        let Some(since) = times.there_by(step.revision) else { continue };
        for run in runs.iter().filter(|run| run.uid == uid(pod)) {
            tally.saw("containers of terminal pods");
            if run.until > since {
                let detail = format!(
                    "pod {} is {} since {}, and its container {} ran on {} after that",
                    full_name(pod),
                    text(pod, "/status/phase"),
                    clock(since),
                    run.container,
                    run.node
                );
                tally.fail(Violation::new("K27", detail).revision(step.revision).at(since));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{exit, holds, pod, start, story};
    use super::*;
    use crate::history::Change;

    /// A pod that is deleted at 10 s and has this phase from 20 s on. Its container ends at `exit_second`.
    fn history(phase: &str, exit_second: At) -> History {
        let mut deleted = pod("a", "n");
        deleted["metadata"]["deletionGracePeriodSeconds"] = json!(30);
        let mut ended = deleted.clone();
        ended["status"]["phase"] = json!(phase);
        let nodes = vec![start(0, "n", "a"), exit(exit_second * SECOND, "n", "a")];
        History { nodes, ..story(&[("pods", deleted), ("pods", ended)]) }
    }

    #[test]
    fn deleted_pod_must_reach_a_terminal_phase() {
        for (phase, expected) in [("Failed", true), ("Succeeded", true), ("Running", false), ("Pending", false)] {
            let mut history = history(phase, 15);
            assert_eq!(holds(judge(&history.clone())), Some(expected), "{phase}, kept by a finalizer");
            history.changes.push(Change::delete(3, "/registry/pods/d/a"));
            assert_eq!(holds(judge(&history)), Some(expected), "{phase}, removed");
        }
    }

    #[test]
    fn terminal_pod_must_have_no_running_container() {
        assert_eq!(holds(judge(&history("Failed", 20))), Some(true));
        assert_eq!(holds(judge(&history("Failed", 21))), Some(false));
    }
}
