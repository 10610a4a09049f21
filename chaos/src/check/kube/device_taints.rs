//! K32, device taints from DeviceTaintRules.
//!
//! - No device is allocated while it has a taint that the request does not tolerate.
//! - A pod is evicted only if one of its devices has an untolerated `NoExecute` taint.
//! - At the end of a settled run no such pod is left, and every rule reports that no eviction is in
//!   progress.
//!
//! The scheduler and the controller may act on any state that they may have cached. Tolerations are
//! matched by key, and have no time limit.

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, array_at, disruption_reason, find_condition, has_settled, is_deleting,
    is_terminal, namespaced_name, object_changes, oldest_cached_revision, str_at, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::History;

const CLAIMS_PREFIX: &str = "/registry/resourceclaims/";
const RULES_PREFIX: &str = "/registry/devicetaintrules/";
const EVICTIONS: &str = "evictions for device taints";

fn results(claim: &Value) -> &[Value] {
    array_at(claim, "/status/allocation/devices/results")
}

/// Returns whether the rule gives an allocated device an untolerated taint with one of `effects`.
fn taints(rule: &Value, result: &Value, effects: &[&str]) -> bool {
    let taint = &rule["spec"]["taint"];
    let selects = |selector: &serde_json::Map<String, Value>| {
        selector.iter().all(|(field, name)| result[field] == *name)
    };
    let is_tolerated = array_at(result, "/tolerations").iter().any(|toleration| {
        toleration["key"] == taint["key"] && toleration["effect"] == taint["effect"]
    });
    effects.contains(&str_at(taint, "/effect"))
        && rule["spec"]["deviceSelector"]
            .as_object()
            .is_some_and(selects)
        && !is_tolerated
}

struct Objects<'a> {
    claims: ObjectHistory<'a>,
    rules: ObjectHistory<'a>,
}

impl Objects<'_> {
    /// Returns whether the rules at one revision evict a pod with its claims at another.
    fn evicts(&self, pod: &Value, rules_revision: i64, claims_revision: i64) -> bool {
        let is_reserved = |claim: &&Value| {
            let consumers = array_at(claim, "/status/reservedFor");
            consumers.iter().any(|consumer| consumer["uid"] == uid(pod))
        };
        let claims = self.claims.at(claims_revision).filter(is_reserved);
        claims.flat_map(results).any(|result| {
            let mut rules = self.rules.at(rules_revision);
            rules.any(|rule| taints(rule, result, &["NoExecute"]))
        })
    }
}

/// Runs the check `K32`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let times = RevisionTimes::new(history);
    let objects = Objects {
        claims: ObjectHistory::new(history, CLAIMS_PREFIX),
        rules: ObjectHistory::new(history, RULES_PREFIX),
    };
    let cached_revisions = |revision| {
        let oldest = oldest_cached_revision(history, &times, revision).min(revision);
        objects.rules.change_revisions(oldest..=revision)
    };
    for change in object_changes(history, CLAIMS_PREFIX) {
        let allocation = change
            .as_update()
            .filter(|(old, _)| results(old).is_empty());
        for result in allocation.into_iter().flat_map(|(_, claim)| results(claim)) {
            let was_tainted = |revision| {
                let mut rules = objects.rules.at(revision);
                rules.any(|rule| taints(rule, result, &["NoSchedule", "NoExecute"]))
            };
            if cached_revisions(change.revision)
                .into_iter()
                .all(was_tainted)
            {
                let device = str_at(result, "/device");
                let detail = format!("{} was allocated the tainted device {device}", change.key);
                tally.fail(Violation::new("K32", detail).revision(change.revision));
            }
        }
    }
    for change in object_changes(history, PODS_PREFIX) {
        let is_evicted = |pod: &Value| disruption_reason(pod) == "DeletionByDeviceTaintManager";
        let Some((_, pod)) = change
            .as_update()
            .filter(|(old, new)| !is_evicted(old) && is_evicted(new))
        else {
            continue;
        };
        tally.count(EVICTIONS);
        let mut revisions = cached_revisions(change.revision).into_iter();
        if !revisions.any(|revision| objects.evicts(pod, revision, change.revision)) {
            let name = namespaced_name(pod);
            let detail = format!("pod {name} was evicted without an untolerated NoExecute taint");
            tally.fail(Violation::new("K32", detail).revision(change.revision));
        }
    }
    if has_settled(history) {
        check_end(history, &objects, &mut tally);
    }
    tally.finish("K32", &[EVICTIONS])
}

fn check_end(history: &History, objects: &Objects<'_>, tally: &mut Tally) {
    for pod in ObjectHistory::new(history, PODS_PREFIX).at(i64::MAX) {
        if !is_deleting(pod) && !is_terminal(pod) && objects.evicts(pod, i64::MAX, i64::MAX) {
            let name = namespaced_name(pod);
            let detail = format!("pod {name} still uses a device with a NoExecute taint");
            tally.fail(Violation::new("K32", detail));
        }
    }
    for rule in objects.rules.at(i64::MAX) {
        let is_final = find_condition(rule, "EvictionInProgress").is_some_and(|condition| {
            condition["status"] == "False"
                && condition["observedGeneration"] == rule["metadata"]["generation"]
        });
        if !is_final {
            let name = str_at(rule, "/metadata/name");
            let detail = format!("DeviceTaintRule {name} does not report that eviction is over");
            tally.fail(Violation::new("K32", detail).state(rule.to_string()));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::{disrupted, history_of, object, passed, pod};
    use super::*;

    fn rule(device: &str, effect: &str, in_progress: &str) -> (&'static str, Value) {
        let taint = json!({"key": "k", "effect": effect});
        let mut rule = object(
            "r",
            json!({"deviceSelector": {"device": device}, "taint": taint}),
        );
        rule["status"]["conditions"] =
            json!([{"type": "EvictionInProgress", "status": in_progress}]);
        ("devicetaintrules", rule)
    }

    fn claim(device: Option<&str>) -> (&'static str, Value) {
        let mut claim = object("c", json!({}));
        if let Some(device) = device {
            claim["status"] = json!({
                "allocation": { "devices": { "results": [{ "device": device }] } },
                "reservedFor": [{ "uid": "p" }],
            });
        }
        ("resourceclaims", claim)
    }

    #[test]
    fn pod_is_evicted_exactly_if_its_device_is_tainted() {
        let verdict = |rule, last_pod| {
            passed(check(&history_of(&[
                claim(Some("x")),
                ("pods", pod("p", "n")),
                rule,
                ("pods", last_pod),
            ])))
        };
        let evicted = || disrupted(pod("p", "n"), "DeletionByDeviceTaintManager");
        assert_eq!(
            [
                verdict(rule("x", "NoExecute", "False"), evicted()),
                verdict(rule("x", "NoExecute", "True"), evicted()),
                verdict(rule("y", "NoExecute", "False"), evicted()),
                verdict(rule("x", "NoSchedule", "False"), evicted()),
                verdict(rule("x", "NoExecute", "False"), pod("p", "n")),
                verdict(rule("x", "NoSchedule", "False"), pod("p", "n")),
            ],
            [
                Some(true),
                Some(false),
                Some(false),
                Some(false),
                Some(false),
                None
            ]
        );
    }

    #[test]
    fn tainted_device_is_not_allocated() {
        let verdict = |device| {
            let writes = [
                rule("x", "NoSchedule", "False"),
                claim(None),
                claim(Some(device)),
            ];
            passed(check(&history_of(&writes)))
        };
        assert_eq!([verdict("x"), verdict("y")], [Some(false), None]);
    }
}
