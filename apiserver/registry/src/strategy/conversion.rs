//! Version conversion for kinds that are served in two API versions and stored in one: Events and
//! HorizontalPodAutoscalers.

use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Value, json};

use super::hpa_annotations::{
    CURRENT, TARGET, behavior_to_v1, behavior_to_v2, metrics_to_v1, metrics_to_v2,
};
use crate::json::{at, copy_at, ensure_map, list_at, remove_at, set_at};
use crate::schema::normalize_and_prune;

/// Event fields whose names differ, as (`events.k8s.io/v1` name, core name).
const RENAMED_EVENT_FIELDS: &[(&str, &str)] = &[
    ("regarding", "involvedObject"),
    ("note", "message"),
    ("deprecatedSource", "source"),
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
    ("reportingController", "reportingComponent"),
];

/// Converts an `events.k8s.io/v1` Event to a core Event.
pub fn event_to_core(event: Value) -> Value {
    rename_event_fields(event, "v1", |(new, core)| (new, core))
}

/// Converts a core Event to an `events.k8s.io/v1` Event.
pub fn event_from_core(event: Value) -> Value {
    rename_event_fields(event, "events.k8s.io/v1", |(new, core)| (core, new))
}

fn rename_event_fields(
    event: Value,
    api_version: &str,
    direction: impl Fn((&'static str, &'static str)) -> (&'static str, &'static str),
) -> Value {
    let Value::Object(mut fields) = event else {
        return event;
    };
    let mut converted = Map::new();
    for pair in RENAMED_EVENT_FIELDS {
        let (from, to) = direction(*pair);
        if let Some(value) = fields.remove(from) {
            converted.insert(to.into(), value);
        }
    }
    converted.extend(fields);
    converted.insert("apiVersion".into(), json!(api_version));
    Value::Object(converted)
}

/// Annotations in which `autoscaling/v1` carries the fields that only v2 has.
const METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/metrics";
const CURRENT_METRICS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/current-metrics";
const CONDITIONS_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/conditions";
const BEHAVIOR_ANNOTATION: &str = "autoscaling.alpha.kubernetes.io/behavior";

fn is_cpu_utilization(metric: &Value) -> bool {
    metric["type"] == "Resource"
        && metric["resource"]["name"] == "cpu"
        && !metric["resource"]["target"]["averageUtilization"].is_null()
}

fn is_current_cpu(metric: &Value) -> bool {
    metric["resource"]["name"] == "cpu"
        && !metric["resource"]["current"]["averageUtilization"].is_null()
}

/// Converts a HorizontalPodAutoscaler from `autoscaling/v1` to v2.
pub fn hpa_to_v2(mut hpa: Value) -> Value {
    set_at(&mut hpa, &["apiVersion"], json!("autoscaling/v2"));
    let mut metrics = take_annotation(&mut hpa, METRICS_ANNOTATION, &["spec", "metrics"], |v1| {
        metrics_to_v2(v1, TARGET)
    })
    .and_then(|m| m.as_array().cloned())
    .unwrap_or_default();
    if let Some(percent) = remove_at(&mut hpa, &["spec", "targetCPUUtilizationPercentage"]) {
        let target = json!({"type": "Utilization", "averageUtilization": percent});
        metrics.insert(
            0,
            json!({"type": "Resource", "resource": {"name": "cpu", "target": target}}),
        );
    }
    if !metrics.is_empty() {
        set_at(&mut hpa, &["spec", "metrics"], json!(metrics));
    }
    if let Some(behavior) = take_annotation(
        &mut hpa,
        BEHAVIOR_ANNOTATION,
        &["spec", "behavior"],
        behavior_to_v2,
    ) {
        set_at(&mut hpa, &["spec", "behavior"], behavior);
    }
    let mut current = take_annotation(
        &mut hpa,
        CURRENT_METRICS_ANNOTATION,
        &["status", "currentMetrics"],
        |v1| metrics_to_v2(v1, CURRENT),
    )
    .and_then(|m| m.as_array().cloned())
    .unwrap_or_default();
    if let Some(percent) = remove_at(&mut hpa, &["status", "currentCPUUtilizationPercentage"])
        && !current.iter().any(is_current_cpu)
    {
        let value = json!({"averageUtilization": percent});
        current.insert(
            0,
            json!({"type": "Resource", "resource": {"name": "cpu", "current": value}}),
        );
    }
    if !current.is_empty() {
        set_at(&mut hpa, &["status", "currentMetrics"], json!(current));
    }
    if let Some(conditions) = take_annotation(
        &mut hpa,
        CONDITIONS_ANNOTATION,
        &["status", "conditions"],
        std::convert::identity,
    ) {
        set_at(&mut hpa, &["status", "conditions"], conditions);
    }
    hpa
}

/// Converts a HorizontalPodAutoscaler from `autoscaling/v2` to v1.
pub fn hpa_from_v2(mut hpa: Value) -> Value {
    set_at(&mut hpa, &["apiVersion"], json!("autoscaling/v1"));
    let metrics = list_at(&hpa, &["spec", "metrics"]).to_vec();
    remove_at(&mut hpa, &["spec", "metrics"]);
    let cpu_index = metrics.iter().position(is_cpu_utilization);
    if let Some(i) = cpu_index {
        let percent = at(&metrics[i], &["resource", "target", "averageUtilization"]).clone();
        set_at(
            &mut hpa,
            &["spec", "targetCPUUtilizationPercentage"],
            percent,
        );
    }
    let other_metrics: Vec<&Value> = metrics
        .iter()
        .enumerate()
        .filter(|(i, _)| Some(*i) != cpu_index)
        .map(|(_, metric)| metric)
        .collect();
    set_annotation_unless_empty(
        &mut hpa,
        METRICS_ANNOTATION,
        metrics_to_v1(json!(other_metrics), TARGET),
    );
    let behavior = remove_at(&mut hpa, &["spec", "behavior"]).unwrap_or_default();
    set_annotation_unless_empty(&mut hpa, BEHAVIOR_ANNOTATION, behavior_to_v1(behavior));
    let current = list_at(&hpa, &["status", "currentMetrics"]).to_vec();
    remove_at(&mut hpa, &["status", "currentMetrics"]);
    if let Some(metric) = current.iter().find(|metric| is_current_cpu(metric)) {
        let percent = metric["resource"]["current"]["averageUtilization"].clone();
        set_at(
            &mut hpa,
            &["status", "currentCPUUtilizationPercentage"],
            percent,
        );
    }
    set_annotation_unless_empty(
        &mut hpa,
        CURRENT_METRICS_ANNOTATION,
        metrics_to_v1(json!(current), CURRENT),
    );
    let conditions = remove_at(&mut hpa, &["status", "conditions"]).unwrap_or_default();
    set_annotation_unless_empty(&mut hpa, CONDITIONS_ANNOTATION, conditions);
    hpa
}

/// Sets the annotation that a read of this v1 status will have, so that the response to its write
/// has it too.
pub(super) fn derive_current_metrics(v1: &mut Value) {
    let read = hpa_from_v2(hpa_to_v2(v1.clone()));
    let path = ["metadata", "annotations", CURRENT_METRICS_ANNOTATION];
    copy_at(v1, &read, &path);
}

/// Removes and decodes the annotation that holds the v2 field at `path`. As in Kubernetes, an
/// annotation that does not decode as that field is dropped, because storing it would make the
/// object unreadable for typed clients.
fn take_annotation(
    hpa: &mut Value,
    key: &str,
    path: &[&str],
    to_v2: fn(Value) -> Value,
) -> Option<Value> {
    let text = remove_at(hpa, &["metadata", "annotations", key])?;
    if hpa["metadata"]["annotations"]
        .as_object()
        .is_some_and(Map::is_empty)
    {
        remove_at(hpa, &["metadata", "annotations"]);
    }
    let mut v2 = json!({});
    set_at(
        &mut v2,
        path,
        to_v2(serde_json::from_str(text.as_str()?).ok()?),
    );
    normalize_and_prune(
        &Gvk::from_api_version("autoscaling/v2", "HorizontalPodAutoscaler"),
        &mut v2,
    )
    .ok()?;
    remove_at(&mut v2, path)
}

fn set_annotation_unless_empty(hpa: &mut Value, key: &str, value: Value) {
    if !crate::json::is_semantically_empty(&value) {
        ensure_map(hpa, &["metadata", "annotations"]).insert(key.into(), json!(value.to_string()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::str_at;

    #[test]
    fn event_conversion_round_trips() {
        let core = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": "e" },
            "involvedObject": { "kind": "Pod" },
            "message": "m",
            "source": { "component": "c" },
            "count": 2,
            "reportingComponent": "r",
            "reason": "x",
            "type": "Normal",
        });
        let new = event_from_core(core.clone());
        assert_eq!(
            (str_at(&new, &["apiVersion"]), str_at(&new, &["note"])),
            ("events.k8s.io/v1", "m")
        );
        assert_eq!(new["regarding"]["kind"], "Pod");
        assert_eq!(event_to_core(new), core);
    }

    #[test]
    fn hpa_annotation_of_wrong_type_is_dropped() {
        let annotations = json!({
            METRICS_ANNOTATION: "[{\"type\": 7}]",
            BEHAVIOR_ANNOTATION: "[]",
            CONDITIONS_ANNOTATION: "{}",
        });
        let v2 = hpa_to_v2(
            json!({"metadata": {"annotations": annotations}, "spec": {"maxReplicas": 3}}),
        );
        assert_eq!(
            v2,
            json!({"apiVersion": "autoscaling/v2", "metadata": {}, "spec": {"maxReplicas": 3}})
        );
    }

    #[test]
    fn hpa_conversion_round_trips() {
        let cpu = json!({
            "type": "Resource",
            "resource": {
                "name": "cpu",
                "target": { "type": "Utilization", "averageUtilization": 70 },
            },
        });
        let memory = json!({
            "type": "Resource",
            "resource": {
                "name": "memory",
                "target": { "type": "AverageValue", "averageValue": "1Gi" },
            },
        });
        let v2 = json!({
            "apiVersion": "autoscaling/v2",
            "kind": "HorizontalPodAutoscaler",
            "metadata": { "name": "h" },
            "spec": {
                "maxReplicas": 3,
                "metrics": [cpu, memory],
                "behavior": { "scaleUp": { "selectPolicy": "Max" } },
            },
            "status": { "conditions": [{ "type": "AbleToScale", "status": "True" }] },
        });
        let v1 = hpa_from_v2(v2.clone());
        assert_eq!(
            v1["spec"],
            json!({"maxReplicas": 3, "targetCPUUtilizationPercentage": 70})
        );
        assert_eq!(v1["metadata"]["annotations"].as_object().unwrap().len(), 3);
        assert_eq!(hpa_to_v2(v1), v2);
    }
}
