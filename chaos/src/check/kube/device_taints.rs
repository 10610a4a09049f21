//! K32, device taints from DeviceTaintRules.
//!
//! - No device is allocated while it has a taint that the request does not tolerate.
//! - A pod is evicted only if one of its devices has an untolerated `NoExecute` taint.
//! - At the end of a settled run no such pod is left, and every rule reports that no eviction is in
//!   progress. As in Kubernetes, eviction begins at the taint's `timeAdded`, which is in the future
//!   if the clock of the server that set it was ahead.
//!
//! The scheduler and the controller may act on any state that they may have cached. Tolerations are
//! matched by key, and have no time limit.

use jiff::Timestamp;
use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::object_history::ObjectHistory;
use super::{
    PODS_PREFIX, SECOND, array_at, disruption_reason, find_condition, has_settled, is_deleting,
    is_terminal, namespaced_name, object_changes, oldest_cached_revision, str_at, uid,
};
use crate::check::store::revision_times::RevisionTimes;
use crate::history::{History, Nanos};

const CLAIMS_PREFIX: &str = "/registry/resourceclaims/";
const RULES_PREFIX: &str = "/registry/devicetaintrules/";
const EVICTIONS: &str = "evictions for device taints";

/// The controller updates a rule's condition at most every 10 s.
const REPORT_DELAY: Nanos = 12 * SECOND;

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
    /// Returns whether a rule evicts a pod with its claims at a revision.
    fn evicts(&self, rule: &Value, pod: &Value, claims_revision: i64) -> bool {
        let is_reserved = |claim: &&Value| {
            let consumers = array_at(claim, "/status/reservedFor");
            consumers.iter().any(|consumer| consumer["uid"] == uid(pod))
        };
        let claims = self.claims.at(claims_revision).filter(is_reserved);
        claims
            .flat_map(results)
            .any(|result| taints(rule, result, &["NoExecute"]))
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
        let revisions = cached_revisions(change.revision).into_iter();
        let mut rules = revisions.flat_map(|revision| objects.rules.at(revision));
        if !rules.any(|rule| objects.evicts(rule, pod, change.revision)) {
            let name = namespaced_name(pod);
            let detail = format!("pod {name} was evicted without an untolerated NoExecute taint");
            tally.fail(Violation::new("K32", detail).revision(change.revision));
        }
    }
    if has_settled(history) {
        check_end(history, &times, &objects, &mut tally);
    }
    tally.finish("K32", &[EVICTIONS])
}

/// Returns how far a rule's `timeAdded` was ahead of the controller's clock at its last report, or
/// `None` if it was not ahead.
fn time_until_eviction(rule: &Value) -> Option<Nanos> {
    let condition = current_condition(rule)?;
    let reported: Timestamp = str_at(condition, "/lastTransitionTime").parse().ok()?;
    let added: Timestamp = str_at(rule, "/spec/taint/timeAdded").parse().ok()?;
    let ahead = Nanos::try_from(added.as_nanosecond() - reported.as_nanosecond()).ok()?;
    (ahead > 0).then_some(ahead)
}

fn current_condition(rule: &Value) -> Option<&Value> {
    find_condition(rule, "EvictionInProgress")
        .filter(|condition| condition["observedGeneration"] == rule["metadata"]["generation"])
}

fn check_end(history: &History, times: &RevisionTimes, objects: &Objects<'_>, tally: &mut Tally) {
    let last_change = objects.rules.change_revisions(0..=i64::MAX).pop();
    let reported_by = last_change.and_then(|revision| times.existed_by(revision));
    let elapsed = reported_by.map_or(0, |at| history.end_time().saturating_sub(at));
    let is_due = |rule: &&Value| {
        time_until_eviction(rule).is_none_or(|wait| wait.saturating_add(REPORT_DELAY) <= elapsed)
    };
    let rules: Vec<&Value> = objects.rules.at(i64::MAX).filter(is_due).collect();
    for pod in ObjectHistory::new(history, PODS_PREFIX).at(i64::MAX) {
        let is_tainted = rules.iter().any(|rule| objects.evicts(rule, pod, i64::MAX));
        if is_tainted && !is_deleting(pod) && !is_terminal(pod) {
            let name = namespaced_name(pod);
            let detail = format!("pod {name} still uses a device with a NoExecute taint");
            tally.fail(Violation::new("K32", detail));
        }
    }
    for rule in rules {
        let is_final =
            current_condition(rule).is_some_and(|condition| condition["status"] == "False");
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
    fn eviction_is_not_required_before_the_time_of_its_taint() {
        let verdict = |time_added: &str| {
            let (resource, mut rule) = rule("x", "NoExecute", "True");
            rule["spec"]["taint"]["timeAdded"] = json!(time_added);
            rule["status"]["conditions"][0]["lastTransitionTime"] = json!("2026-01-01T00:00:00Z");
            let writes = [claim(Some("x")), ("pods", pod("p", "n")), (resource, rule)];
            passed(check(&history_of(&writes)))
        };
        assert_eq!(verdict("2026-01-01T01:00:00Z"), None);
        assert_eq!(verdict("2026-01-01T00:00:30Z"), Some(false));
        assert_eq!(verdict("2026-01-01T00:00:00Z"), Some(false));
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
