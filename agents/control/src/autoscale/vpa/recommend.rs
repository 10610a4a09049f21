//! Computes recommended requests from the usage history, and builds the VPA status.

use std::error::Error;

use serde_json::{Value, json};

use super::history::{ContainerHistory, History};
use super::object::{ContainerPolicy, Vpa};
use crate::quantity;
use crate::resources::{Resources, format_amount};

const RESOURCES: [&str; 2] = ["cpu", "memory"];
const SAFETY_MARGIN: f64 = 1.15;
/// The minimum recommendation for a pod, in millicores and bytes. It is divided among the pod's
/// containers.
const MIN_POD_REQUESTS: [f64; 2] = [25.0, 262_144_000.0];
/// Memory is recommended in whole MiB.
const ROUNDING_UNITS: [f64; 2] = [1.0, 1_048_576.0];
/// The status is rewritten when one of its quantities changes by more than this fraction.
const SIGNIFICANT_CHANGE: f64 = 0.03;

fn recommend_container(
    name: &str,
    record: &ContainerHistory,
    policy: &ContainerPolicy,
    container_count: usize,
) -> Value {
    let min_allowed = Resources::from_quantities(policy.min_allowed.as_ref());
    let max_allowed = Resources::from_quantities(policy.max_allowed.as_ref());
    let amounts = |quantile: f64, confidence_factor: f64, capped: bool| -> Value {
        let usage = RESOURCES
            .into_iter()
            .zip(record.quantiles(quantile))
            .enumerate();
        let usage = usage.filter(|(_, (resource, _))| {
            policy
                .controlled_resources
                .as_ref()
                .is_none_or(|controlled| controlled.iter().any(|candidate| candidate == resource))
        });
        let amount = |(index, (resource, used)): (usize, (&str, f64))| {
            let recommended = (used * SAFETY_MARGIN * confidence_factor)
                .max(MIN_POD_REQUESTS[index] / container_count as f64);
            let recommended =
                ((recommended / ROUNDING_UNITS[index]).ceil() * ROUNDING_UNITS[index]) as i64;
            let allowed = recommended.max(min_allowed.get(resource)).min(
                Some(max_allowed.get(resource))
                    .filter(|max_allowed| *max_allowed > 0)
                    .unwrap_or(i64::MAX),
            );
            let amount = if capped { allowed } else { recommended };
            // A target and its bounds are easier to compare in one unit.
            let text = if resource == "cpu" {
                format!("{amount}m")
            } else {
                format_amount(resource, amount)
            };
            (resource.to_owned(), Value::from(text))
        };
        usage.map(amount).collect()
    };
    // The bounds converge on the target as the history grows.
    json!({
        "containerName": name,
        "target": amounts(0.9, 1.0, true),
        "uncappedTarget": amounts(0.9, 1.0, false),
        "lowerBound": amounts(0.5, (1.0 + 0.001 / record.observed_days()).powi(-2), true),
        "upperBound": amounts(0.95, 1.0 + 1.0 / record.observed_days(), true),
    })
}

/// Returns the status of a VPA. `pods` is the number of pods of its target, or why that is unknown.
/// `now` is in RFC 3339 format.
pub fn compute_status(
    vpa: &Vpa,
    history: &History,
    pods: Result<usize, &dyn Error>,
    now: &str,
) -> Value {
    let per_container = history
        .0
        .iter()
        .map(|(name, record)| (name, record, vpa.container_policy(name)))
        .filter(|(.., policy)| policy.mode != "Off");
    let per_container: Vec<Value> = per_container
        .map(|(name, record, policy)| recommend_container(name, record, &policy, history.0.len()))
        .collect();
    let condition = |kind: &str, is_true: bool, reason: &str, message: &str| {
        let status = if is_true { "True" } else { "False" };
        let previous = vpa.status["conditions"]
            .as_array()
            .into_iter()
            .flatten()
            .find(|c| c["type"] == kind && c["status"] == status);
        let since = previous
            .and_then(|previous| previous["lastTransitionTime"].as_str())
            .unwrap_or(now);
        json!({
            "type": kind,
            "status": status,
            "reason": reason,
            "message": message,
            "lastTransitionTime": since,
        })
    };
    let pods = pods.map_err(ToString::to_string);
    let problem = match &pods {
        Err(detail) => Some(("ConfigUnsupported", detail.as_str())),
        Ok(0) => Some(("NoPodsMatched", "the target has no running pods")),
        Ok(_) => None,
    };
    let (reason, message) = if per_container.is_empty() {
        problem.unwrap_or(("FetchingHistory", "no container has usage samples yet"))
    } else {
        ("", "")
    };
    let mut conditions = vec![condition(
        "RecommendationProvided",
        !per_container.is_empty(),
        reason,
        message,
    )];
    conditions.extend(problem.map(|(kind, detail)| condition(kind, true, kind, detail)));
    json!({"conditions": conditions, "recommendation": {"containerRecommendations": per_container}})
}

/// Returns whether a status, or a part of one, changed enough to be written. The bounds move
/// slightly with every sample.
pub fn has_significant_change(old: &Value, new: &Value) -> bool {
    match (old, new) {
        (Value::Array(old), Value::Array(new)) => {
            old.len() != new.len()
                || old
                    .iter()
                    .zip(new)
                    .any(|(old, new)| has_significant_change(old, new))
        }
        (_, Value::Object(fields))
            if fields.keys().all(|key| RESOURCES.contains(&key.as_str())) =>
        {
            RESOURCES.iter().any(|resource| {
                let [old, new] = [old, new].map(|amounts| {
                    amounts[resource]
                        .as_str()
                        .and_then(quantity::parse_milli)
                        .unwrap_or(0) as f64
                });
                (old - new).abs() > old * SIGNIFICANT_CHANGE
            })
        }
        (_, Value::Object(fields)) => fields
            .iter()
            .any(|(key, new)| has_significant_change(&old[key], new)),
        _ => old != new,
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::Pod;
    use serde_json::from_value;

    use super::super::histogram::DAY_MS;
    use super::super::history::ContainerUsage;
    use super::*;

    const START: i64 = 20_000 * DAY_MS;

    fn pod(status: &Value) -> Pod {
        let containers = json!([
            { "name": "app", "resources": { "limits": { "memory": "1000Mi" } } },
            { "name": "idle" },
        ]);
        from_value(json!({"spec": {"containers": containers}, "status": status})).unwrap()
    }

    /// Returns a history with one sample per minute. CPU is 200 millicores, or 800 for a fifth of
    /// the time. Memory is 400 MB, with one 600 MB peak per day.
    fn history_for(minutes: i64) -> History {
        let mut history = History::default();
        let pod = pod(&json!({}));
        for minute in 0..minutes {
            let cpu_milli = if minute % 5 == 0 { 800 } else { 200 };
            let memory_bytes = if minute % 1_440 == 7 { 600 } else { 400 } * 1_000_000;
            let used = |name: &str| {
                Some(if name == "app" {
                    ContainerUsage {
                        cpu_milli,
                        memory_bytes,
                    }
                } else {
                    ContainerUsage::default()
                })
            };
            history.add_samples(&pod, used, START + minute * 60_000);
        }
        history
    }

    fn recommendations(history: &History, policies: &Value) -> Value {
        let vpa = from_value(json!({"spec": {"resourcePolicy": {"containerPolicies": policies}}}))
            .unwrap();
        compute_status(&vpa, history, Ok(1), "now")["recommendation"]["containerRecommendations"]
            .take()
    }

    fn is_in_range(amount: &Value, range: std::ops::Range<f64>) -> bool {
        range.contains(&(quantity::parse_milli(amount.as_str().unwrap()).unwrap() as f64 / 1e3))
    }

    #[test]
    fn target_covers_peaks_and_bounds_converge() {
        let young = recommendations(&history_for(60), &json!([]));
        let old = recommendations(&history_for(8 * 1_440), &json!([]));
        for app in [&young[0], &old[0]] {
            assert!(
                is_in_range(&app["target"]["cpu"], 0.92..0.98)
                    && is_in_range(&app["target"]["memory"], 690e6..740e6),
                "{app}"
            );
            assert!(is_in_range(&app["lowerBound"]["cpu"], 0.21..0.26), "{app}");
        }
        assert!(
            is_in_range(&young[0]["upperBound"]["cpu"], 23.0..25.0)
                && is_in_range(&old[0]["upperBound"]["cpu"], 1.03..1.11),
            "{young} {old}"
        );
        assert_eq!(
            old[1]["target"],
            json!({"cpu": "13m", "memory": "125Mi"}),
            "the pod minimum is split among its containers"
        );
        assert!(
            has_significant_change(&young, &old)
                && !has_significant_change(
                    &old,
                    &recommendations(&history_for(8 * 1_440 + 30), &json!([]))
                )
        );
    }

    #[test]
    fn container_policies_cap_and_exclude_recommendations() {
        let app = json!({
            "containerName": "app",
            "maxAllowed": { "cpu": "500m" },
            "minAllowed": { "cpu": "300m" },
            "controlledResources": ["cpu"],
        });
        let result = recommendations(
            &history_for(60),
            &json!([{"containerName": "*", "mode": "Off"}, app]),
        );
        assert_eq!(
            (&result[0]["target"], &result[0]["lowerBound"], &result[1]),
            (
                &json!({"cpu": "500m"}),
                &json!({"cpu": "300m"}),
                &Value::Null
            )
        );
        assert!(
            is_in_range(&result[0]["uncappedTarget"]["cpu"], 0.92..0.98),
            "{result}"
        );
    }

    #[test]
    fn oom_killed_container_gets_more_than_its_limit() {
        let mut history: History =
            serde_json::from_str(&serde_json::to_string(&history_for(60)).unwrap()).unwrap();
        let now = kontiki_base::env::WallMs(START + 3_600_000);
        let terminated = json!({
            "terminated": {
                "exitCode": 137,
                "reason": "OOMKilled",
                "finishedAt": crate::meta::rfc3339(now),
            },
        });
        history.add_samples(
            &pod(&json!({"containerStatuses": [{"name": "app", "lastState": terminated}]})),
            |_| None,
            now.0,
        );
        let result = recommendations(&history, &json!([]));
        assert!(
            is_in_range(&result[0]["target"]["memory"], 1_447e6..1_540e6)
                && is_in_range(&result[0]["target"]["cpu"], 0.92..0.98),
            "{result}"
        );
    }
}
