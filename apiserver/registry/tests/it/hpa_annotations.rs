//! The annotations in which an `autoscaling/v1` HPA carries the fields that only v2 has.

use kontiki_registry::resource_table::Registry;
use kontiki_registry::strategy::conversion::{hpa_from_v2, hpa_to_v2};
use kontiki_tree::{Value, json};

use crate::validation_cases::{create, update_status};

fn annotated(name: &str, value: &Value) -> Value {
    let key = format!("autoscaling.alpha.kubernetes.io/{name}");
    json!({"metadata": {"name": "h", "annotations": {key: value.to_string()}}})
}

/// Checks both directions.
fn assert_converts(name: &str, [part, field]: [&str; 2], v1: &Value, v2: &Value) {
    let converted = hpa_from_v2(json!({"metadata": {"name": "h"}, part: {field: v2}}));
    assert_eq!(converted["metadata"], annotated(name, v1)["metadata"]);
    assert_eq!(hpa_to_v2(converted)[part][field], *v2);
}

#[test]
fn metrics_have_the_format_of_v1() {
    let object = json!({"kind": "Service", "name": "s"});
    let v1 = json!([
        {"resource": {"name": "memory", "targetAverageUtilization": 50}},
        {"containerResource": {"name": "cpu", "container": "c", "targetAverageValue": "2"}},
        {"pods": {"metricName": "m", "selector": {}, "targetAverageValue": "2"}},
        {"object": {"target": object, "metricName": "m", "targetValue": "0", "averageValue": "2"}},
        {"external": {"metricName": "m", "metricSelector": {}, "targetValue": "3"}},
    ]);
    let average = json!({"type": "AverageValue", "averageValue": "2"});
    let utilization = json!({"type": "Utilization", "averageUtilization": 50});
    let metric = json!({"name": "m", "selector": {}});
    let v2 = json!([
        {"resource": {"name": "memory", "target": utilization}},
        {"containerResource": {"name": "cpu", "container": "c", "target": average}},
        {"pods": {"metric": metric, "target": average}},
        {"object": {"describedObject": object, "metric": {"name": "m"}, "target": average}},
        {"external": {"metric": metric, "target": {"type": "Value", "value": "3"}}},
    ]);
    assert_converts("metrics", ["spec", "metrics"], &v1, &v2);
}

#[test]
fn current_metrics_include_the_cpu_usage() {
    let v1 = json!([
        {"resource": {"name": "cpu", "currentAverageUtilization": 5, "currentAverageValue": "1"}},
        {"external": {"metricName": "m", "currentValue": "0"}},
    ]);
    let v2 = json!([
        {"resource": {"name": "cpu", "current": {"averageUtilization": 5, "averageValue": "1"}}},
        {"external": {"metric": {"name": "m"}, "current": {"value": "0"}}},
    ]);
    assert_converts("current-metrics", ["status", "currentMetrics"], &v1, &v2);
}

#[test]
fn behavior_has_the_field_names_of_go() {
    let v1 = json!({"ScaleUp": {"Policies": [{"PeriodSeconds": 5}]}});
    let v2 = json!({"scaleUp": {"policies": [{"periodSeconds": 5}]}});
    assert_converts("behavior", ["spec", "behavior"], &v1, &v2);
}

#[test]
fn validation_sees_the_metrics_in_the_annotation() {
    let hpas = Registry::builtin()
        .resource("autoscaling", "v1", "horizontalpodautoscalers")
        .unwrap();
    for (value, min_replicas, is_valid) in [("1", 0, true), ("-1", 1, false)] {
        let source = json!({"metricName": "m", "targetValue": value});
        let mut hpa = annotated(
            "metrics",
            &json!([{"type": "External", "external": source}]),
        );
        hpa["spec"] = json!({
            "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"},
            "minReplicas": min_replicas,
            "maxReplicas": 2,
        });
        assert_eq!(create(&hpas, hpa).is_ok(), is_valid, "{value}");
    }
}

#[test]
fn written_status_has_the_annotations_of_a_later_read() {
    let hpas = Registry::builtin()
        .resource("autoscaling", "v1", "horizontalpodautoscalers")
        .unwrap();
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let spec = json!({"scaleTargetRef": target, "maxReplicas": 2});
    let stored = create(&hpas, json!({"metadata": {"name": "h"}, "spec": spec})).unwrap();
    let change = "/status/currentCPUUtilizationPercentage=1";
    let written = update_status(&hpas, &stored, change).unwrap();
    let read = hpa_from_v2(hpa_to_v2(written.clone()));
    assert_eq!(written["metadata"], read["metadata"]);
}
