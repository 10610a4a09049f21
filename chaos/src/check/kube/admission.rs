//! What is let in, judged at the revision of each pod's creation, whichever server decided and whoever led.
//!
//! K16: the living pods of its namespace are within the `pods` of every unscoped quota that was in force. K19: it asks for no namespace of
//! the host and no privileges if its namespace enforces a level of pod security.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::capacity::quantity;
use super::past::Past;
use super::{PODS, deleting, full_name, list, steps, terminal, text};
use crate::history::History;

/// The check `K16`.
pub fn quotas(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let (quotas, pods) = (Past::of(history, "/registry/resourcequotas/"), Past::of(history, PODS));
    for step in steps(history, PODS) {
        let Some(pod) = step.creates() else { continue };
        let beside = |other: &&Value| other["metadata"]["namespace"] == pod["metadata"]["namespace"];
        let unscoped = |quota: &&Value| quota["spec"]["scopes"].is_null() && quota["spec"]["scopeSelector"].is_null();
        for quota in quotas.at(step.revision).filter(beside).filter(unscoped) {
            let Some(most) = quota.pointer("/status/hard/pods").and_then(quantity).map(|milli| milli / 1_000) else { continue };
            let used = pods.at(step.revision).filter(beside).filter(|pod| !terminal(pod) && !deleting(pod)).count() as i128;
            tally.add("creations that filled a quota", usize::from(used == most));
            if used > most {
                let detail = format!("with {} there are {used} pods, quota {} allows {most}", full_name(pod), full_name(quota));
                tally.fail(Violation::new("K16", detail).revision(step.revision));
            }
        }
    }
    tally.finish("K16", &["creations that filled a quota"])
}

/// The check `K19`.
pub fn guards(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let namespaces = Past::of(history, "/registry/namespaces/");
    let guarded = |ns: &&Value| matches!(text(ns, "/metadata/labels/pod-security.kubernetes.io~1enforce"), "baseline" | "restricted");
    tally.add(
        "guarded namespaces",
        steps(history, "/registry/namespaces/").iter().filter_map(|s| s.after.as_deref()).filter(guarded).count(),
    );
    for step in steps(history, PODS) {
        let Some(pod) = step.creates().filter(|pod| is_privileged(pod)) else { continue };
        tally.saw("privileged pods");
        if namespaces.at(step.revision).filter(guarded).any(|ns| ns["metadata"]["name"] == pod["metadata"]["namespace"]) {
            let detail = format!("pod {} is stored at revision {}, and its namespace forbids it", full_name(pod), step.revision);
            tally.fail(Violation::new("K19", detail).revision(step.revision));
        }
    }
    tally.finish("K19", &["guarded namespaces", "privileged pods"])
}

fn is_privileged(pod: &Value) -> bool {
    ["hostPID", "hostIPC", "hostNetwork"].iter().any(|field| pod["spec"][field] == true)
        || list(pod, "/spec/containers").iter().any(|container| container["securityContext"]["privileged"] == true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{holds, object, pod, story};
    use super::*;

    #[test]
    fn a_quota_is_filled_and_no_more() {
        let mut quota = object("q", json!({}));
        quota["status"] = json!({"hard": {"pods": "2"}});
        let all = [("resourcequotas", quota), ("pods", pod("a", "")), ("pods", pod("b", "")), ("pods", pod("c", ""))];
        assert_eq!([2, 3, 4].map(|n| holds(quotas(&story(&all[..n])))), [None, Some(true), Some(false)]);
    }

    #[test]
    fn a_level_holds_from_its_revision_on() {
        let level = ("namespaces", json!({"metadata": {"name": "d", "labels": {"pod-security.kubernetes.io/enforce": "baseline"}}}));
        let pod = ("pods", object("a", json!({"hostPID": true})));
        assert_eq!(holds(guards(&story(&[pod.clone(), level.clone()]))), Some(true));
        assert_eq!(holds(guards(&story(&[level, pod]))), Some(false));
    }
}
