//! Checks ResourceQuota (K16) and Pod Security admission (K19) at the revision of each pod's
//! creation, regardless of which server admitted the pod and which was the leader.
//!
//! - K16: the active pods of the namespace are within the `pods` limit of every unscoped quota in
//!   force.
//! - K19: the pod requests no host namespace and no privileged container if its namespace enforces
//!   a Pod Security level.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::capacity::parse_milli_quantity;
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, array_at, is_deleting, is_terminal, namespaced_name, object_changes, str_at,
};
use crate::history::History;

/// Runs the check `K16`.
pub fn check_quotas(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let quotas = ObjectHistory::new(history, "/registry/resourcequotas/");
    let pods = ObjectHistory::new(history, PODS_PREFIX);
    for change in object_changes(history, PODS_PREFIX) {
        let Some(pod) = change.as_create() else {
            continue;
        };
        let in_namespace =
            |other: &&Value| other["metadata"]["namespace"] == pod["metadata"]["namespace"];
        let is_unscoped = |quota: &&Value| {
            quota["spec"]["scopes"].is_null() && quota["spec"]["scopeSelector"].is_null()
        };
        for quota in quotas
            .at(change.revision)
            .filter(in_namespace)
            .filter(is_unscoped)
        {
            let Some(limit) = quota
                .pointer("/status/hard/pods")
                .and_then(parse_milli_quantity)
                .map(|milli| milli / 1_000)
            else {
                continue;
            };
            let used = pods
                .at(change.revision)
                .filter(in_namespace)
                .filter(|pod| !is_terminal(pod) && !is_deleting(pod))
                .count() as i128;
            tally.add("creations that filled a quota", usize::from(used == limit));
            if used > limit {
                let detail = format!(
                    "creating pod {} brings the namespace to {used} pods, but quota {} allows \
                     {limit}",
                    namespaced_name(pod),
                    namespaced_name(quota)
                );
                tally.fail(Violation::new("K16", detail).revision(change.revision));
            }
        }
    }
    tally.finish("K16", &["creations that filled a quota"])
}

/// Runs the check `K19`.
pub fn check_pod_security(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let namespaces = ObjectHistory::new(history, "/registry/namespaces/");
    let is_enforcing = |ns: &&Value| {
        matches!(
            str_at(ns, "/metadata/labels/pod-security.kubernetes.io~1enforce"),
            "baseline" | "restricted"
        )
    };
    tally.add(
        "Namespace versions that enforce Pod Security",
        object_changes(history, "/registry/namespaces/")
            .iter()
            .filter_map(|s| s.after.as_deref())
            .filter(is_enforcing)
            .count(),
    );
    for change in object_changes(history, PODS_PREFIX) {
        let Some(pod) = change.as_create().filter(|pod| is_privileged(pod)) else {
            continue;
        };
        tally.count("privileged pods");
        if namespaces
            .at(change.revision)
            .filter(is_enforcing)
            .any(|ns| ns["metadata"]["name"] == pod["metadata"]["namespace"])
        {
            let detail = format!(
                "privileged pod {} was stored at revision {}, although its namespace forbids \
                 privileged pods",
                namespaced_name(pod),
                change.revision
            );
            tally.fail(Violation::new("K19", detail).revision(change.revision));
        }
    }
    tally.finish(
        "K19",
        &[
            "Namespace versions that enforce Pod Security",
            "privileged pods",
        ],
    )
}

fn is_privileged(pod: &Value) -> bool {
    ["hostPID", "hostIPC", "hostNetwork"]
        .iter()
        .any(|field| pod["spec"][field] == true)
        || array_at(pod, "/spec/containers")
            .iter()
            .any(|container| container["securityContext"]["privileged"] == true)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{history_of, object, passed, pod};
    use super::*;

    #[test]
    fn quota_may_be_filled_but_not_exceeded() {
        let mut quota = object("q", json!({}));
        quota["status"] = json!({"hard": {"pods": "2"}});
        let writes = [
            ("resourcequotas", quota),
            ("pods", pod("a", "")),
            ("pods", pod("b", "")),
            ("pods", pod("c", "")),
        ];
        assert_eq!(
            [2, 3, 4].map(|n| passed(check_quotas(&history_of(&writes[..n])))),
            [None, Some(true), Some(false)]
        );
    }

    #[test]
    fn pod_security_level_applies_from_its_revision() {
        let level = (
            "namespaces",
            json!({
                "metadata": {
                    "name": "d",
                    "labels": { "pod-security.kubernetes.io/enforce": "baseline" },
                },
            }),
        );
        let pod = ("pods", object("a", json!({"hostPID": true})));
        assert_eq!(
            passed(check_pod_security(&history_of(&[
                pod.clone(),
                level.clone()
            ]))),
            Some(true)
        );
        assert_eq!(
            passed(check_pod_security(&history_of(&[level, pod]))),
            Some(false)
        );
    }
}
