//! From what containers have used to what they should request.

use serde_json::{Value, json};

use super::history::{History, Record};
use super::object::{Policy, Vpa};
use crate::quantity;
use crate::schedule::resources::{Resources, show};

const RESOURCES: [&str; 2] = ["cpu", "memory"];
const MARGIN: f64 = 1.15;
/// No pod is told to request less, in millicores and bytes: its containers share it.
const LEAST: [f64; 2] = [25.0, 262_144_000.0];
/// Memory is recommended in whole MiB.
const UNITS: [f64; 2] = [1.0, 1_048_576.0];
/// A status is written again when one of its amounts has changed by this share.
const NEWS: f64 = 0.03;

fn recommend(name: &str, record: &Record, policy: &Policy, containers: usize) -> Value {
    let (least, most) = (Resources::of(policy.min_allowed.as_ref()), Resources::of(policy.max_allowed.as_ref()));
    let amounts = |share: f64, doubt: f64, capped: bool| -> Value {
        let each = RESOURCES.into_iter().zip(record.quantiles(share)).enumerate();
        let each = each.filter(|(_, (what, _))| policy.controlled_resources.as_ref().is_none_or(|all| all.iter().any(|one| one == what)));
        let amount = |(index, (what, used)): (usize, (&str, f64))| {
            let wanted = (used * MARGIN * doubt).max(LEAST[index] / containers as f64);
            let wanted = ((wanted / UNITS[index]).ceil() * UNITS[index]) as i64;
            let allowed = wanted.max(least.get(what)).min(Some(most.get(what)).filter(|most| *most > 0).unwrap_or(i64::MAX));
            (what.to_owned(), Value::from(show(what, if capped { allowed } else { wanted })))
        };
        each.map(amount).collect()
    };
    // The bounds close in on the target as the history grows.
    json!({
        "containerName": name,
        "target": amounts(0.9, 1.0, true),
        "uncappedTarget": amounts(0.9, 1.0, false),
        "lowerBound": amounts(0.5, (1.0 + 0.001 / record.days()).powi(-2), true),
        "upperBound": amounts(0.95, 1.0 + 1.0 / record.days(), true),
    })
}

/// The status of an object. `pods`: how many its target has, or why that is not known. `now`: in RFC 3339.
pub fn status(vpa: &Vpa, history: &History, pods: Result<usize, &str>, now: &str) -> Value {
    let each = history.0.iter().map(|(name, record)| (name, record, vpa.policy(name))).filter(|(.., policy)| policy.mode != "Off");
    let each: Vec<Value> = each.map(|(name, record, policy)| recommend(name, record, &policy, history.0.len())).collect();
    let condition = |kind: &str, holds: bool, reason: &str, message: &str| {
        let status = if holds { "True" } else { "False" };
        let before = vpa.status["conditions"].as_array().into_iter().flatten().find(|c| c["type"] == kind && c["status"] == status);
        let since = before.and_then(|before| before["lastTransitionTime"].as_str()).unwrap_or(now);
        json!({"type": kind, "status": status, "reason": reason, "message": message, "lastTransitionTime": since})
    };
    let trouble = match pods {
        Err(why) => Some(("ConfigUnsupported", why)),
        Ok(0) => Some(("NoPodsMatched", "no pod of the target runs")),
        Ok(_) => None,
    };
    let (reason, message) =
        if each.is_empty() { trouble.unwrap_or(("FetchingHistory", "no container was measured yet")) } else { ("", "") };
    let mut conditions = vec![condition("RecommendationProvided", !each.is_empty(), reason, message)];
    conditions.extend(trouble.map(|(kind, why)| condition(kind, true, kind, why)));
    json!({"conditions": conditions, "recommendation": {"containerRecommendations": each}})
}

/// Whether a status, or a part of one, is worth a write: the bounds move a little with every sample.
pub fn is_news(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Array(old), Value::Array(new)) => old.len() != new.len() || old.iter().zip(new).any(|(old, new)| is_news(old, new)),
        (_, Value::Object(fields)) if fields.keys().all(|key| RESOURCES.contains(&key.as_str())) => RESOURCES.iter().any(|what| {
            let [old, new] = [old, new].map(|amounts| amounts[what].as_str().and_then(quantity::milli).unwrap_or(0) as f64);
            (old - new).abs() > old * NEWS
        }),
        (_, Value::Object(fields)) => fields.iter().any(|(key, new)| is_news(&old[key], new)),
        _ => old != new,
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::from_value;

    use super::super::histogram::DAY_MS;
    use super::super::history::Used;
    use super::*;

    const START: i64 = 20_000 * DAY_MS;

    fn pod(status: &Value) -> Pod {
        let containers = json!([{"name": "app", "resources": {"limits": {"memory": "1000Mi"}}}, {"name": "idle"}]);
        from_value(json!({"spec": {"containers": containers}, "status": status})).unwrap()
    }

    /// A sample a minute: 200 millicores, and 800 for a fifth of the time; 400 MB, and 600 once a day.
    fn observed(minutes: i64) -> History {
        let (mut history, pod) = (History::default(), pod(&json!({})));
        for minute in 0..minutes {
            let (cpu_milli, memory_bytes) =
                (if minute % 5 == 0 { 800 } else { 200 }, if minute % 1_440 == 7 { 600 } else { 400 } * 1_000_000);
            let used = |name: &str| Some(if name == "app" { Used { cpu_milli, memory_bytes } } else { Used::default() });
            history.see(&pod, used, START + minute * 60_000);
        }
        history
    }

    fn told(history: &History, policies: &Value) -> Value {
        let vpa = from_value(json!({"spec": {"resourcePolicy": {"containerPolicies": policies}}})).unwrap();
        status(&vpa, history, Ok(1), "now")["recommendation"]["containerRecommendations"].take()
    }

    fn within(amount: &Value, range: std::ops::Range<f64>) -> bool {
        range.contains(&(quantity::milli(amount.as_str().unwrap()).unwrap() as f64 / 1e3))
    }

    #[test]
    fn the_target_covers_peaks_and_the_bounds_close_in() {
        let (young, old) = (told(&observed(60), &json!([])), told(&observed(8 * 1_440), &json!([])));
        for app in [&young[0], &old[0]] {
            assert!(within(&app["target"]["cpu"], 0.92..0.98) && within(&app["target"]["memory"], 690e6..740e6), "{app}");
            assert!(within(&app["lowerBound"]["cpu"], 0.21..0.26), "{app}");
        }
        assert!(within(&young[0]["upperBound"]["cpu"], 23.0..25.0) && within(&old[0]["upperBound"]["cpu"], 1.03..1.11), "{young} {old}");
        assert_eq!(old[1]["target"], json!({"cpu": "13m", "memory": "125Mi"}), "the least of a pod, shared");
        assert!(is_news(&young, &old) && !is_news(&old, &told(&observed(8 * 1_440 + 30), &json!([]))));
    }

    #[test]
    fn policies_cap_and_leave_out() {
        let app =
            json!({"containerName": "app", "maxAllowed": {"cpu": "500m"}, "minAllowed": {"cpu": "300m"}, "controlledResources": ["cpu"]});
        let all = told(&observed(60), &json!([{"containerName": "*", "mode": "Off"}, app]));
        assert_eq!((&all[0]["target"], &all[0]["lowerBound"], &all[1]), (&json!({"cpu": "500m"}), &json!({"cpu": "300m"}), &Value::Null));
        assert!(within(&all[0]["uncappedTarget"]["cpu"], 0.92..0.98), "{all}");
    }

    #[test]
    fn a_container_that_was_killed_for_its_memory_gets_more_than_its_limit() {
        let mut history: History = serde_json::from_str(&serde_json::to_string(&observed(60)).unwrap()).unwrap();
        let now = kontiki_base::env::WallMs(START + 3_600_000);
        let end = json!({"terminated": {"exitCode": 137, "reason": "OOMKilled", "finishedAt": crate::meta::rfc3339(now)}});
        history.see(&pod(&json!({"containerStatuses": [{"name": "app", "lastState": end}]})), |_| None, now.0);
        let all = told(&history, &json!([]));
        assert!(within(&all[0]["target"]["memory"], 1_447e6..1_540e6) && within(&all[0]["target"]["cpu"], 0.92..0.98), "{all}");
    }
}
