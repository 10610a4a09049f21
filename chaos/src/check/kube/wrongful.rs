//! K6: no controller deletes what a living owner wants: a ReplicaSet that is to have pods, a Job that runs, or a pod of a set that had
//! none too many by any count that a controller may still have believed. Controllers' writes are those made under a term.

use serde_json::Value;

use super::super::times::Times;
use super::super::{Outcome, Tally, Violation};
use super::past::Past;
use super::{PODS, believed_from, deleting, disruption, is, number, owner, steps, terminal, text, uid};
use crate::history::History;

/// The check `K6`.
pub fn judge(history: &History) -> Outcome {
    let (mut tally, times) = (Tally::default(), Times::new(history));
    let (all, pods) = (Past::of(history, "/registry/"), Past::of(history, PODS));
    for step in steps(history, "/registry/") {
        let by_controller = history.fenced.binary_search_by_key(&step.revision, |write| write.revision).is_ok();
        let Some(object) = step.deletes().filter(|_| by_controller) else { continue };
        let Some((kind, owner_uid)) = owner(object) else { continue };
        tally.saw("deletions by controllers");
        let owner_at = |revision| all.at(revision).find(|other| uid(other) == owner_uid && !deleting(other));
        let Some(above) = owner_at(step.revision) else { continue };
        let had_surplus = |revision| {
            let its = pods.at(revision).filter(|pod| owner(pod) == owner(object) && !deleting(pod) && !terminal(pod));
            owner_at(revision).is_some_and(|set| its.count() as i64 > replicas(set))
        };
        let wanted = match kind {
            "Deployment" => replicas(object) > 0,
            "CronJob" => !is(object, "Complete") && !is(object, "Failed") && text(above, "/spec/concurrencyPolicy") != "Replace",
            // An eviction marks the pod in the write that deletes it.
            "ReplicaSet" if disruption(step.after.as_deref().unwrap_or(object)).is_empty() && !terminal(object) => {
                !(believed_from(history, &times, step.revision)..step.revision).rev().any(had_surplus)
            }
            _ => false,
        };
        if wanted {
            let detail = format!("a controller deleted {} at revision {}, and its {kind} wants it", step.key, step.revision);
            tally.fail(Violation::new("K6", detail).revision(step.revision));
        }
    }
    tally.finish("K6", &["deletions by controllers"])
}

fn replicas(set: &Value) -> i64 {
    number(set, "/spec/replicas").unwrap_or(1)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{holds, object, owned, pod, story};
    use super::*;
    use crate::history::{Change, Fenced};

    #[test]
    fn only_a_surplus_is_deleted() {
        let verdict = |wanted: i64, by_controller: i64| {
            let mut history =
                story(&[("replicasets", object("s", json!({"replicas": wanted}))), ("pods", owned(pod("a", "n"), "ReplicaSet"))]);
            history.changes.push(Change::delete(3, "/registry/pods/d/a"));
            history.fenced.push(Fenced { revision: by_controller, term: 1, member: 0 });
            holds(judge(&history))
        };
        assert_eq!([verdict(0, 3), verdict(1, 3), verdict(1, 2)], [Some(true), Some(false), None]);
    }
}
