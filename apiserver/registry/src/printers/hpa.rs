//! The table printer for HorizontalPodAutoscalers, in both `autoscaling/v1` and v2.

use kontiki_tree::{Value, json};

use super::format::{
    NONE, UNKNOWN, UNSET, age, format_quantity, format_scalar_or, int_or_zero, name,
};
use super::{AGE, NAME, Printer, row, text};
use crate::json::{at, list_at, str_at};

pub(super) const HPA: Printer = Printer {
    columns: &[
        NAME,
        text("Reference"),
        text("Targets"),
        text("MinPods"),
        text("MaxPods"),
        text("Replicas"),
        AGE,
    ],
    cells: |hpa, now| {
        let target = at(hpa, &["spec", "scaleTargetRef"]);
        row![
            name(hpa),
            format!(
                "{}/{}",
                str_at(target, &["kind"]),
                str_at(target, &["name"])
            ),
            format_targets(hpa),
            format_scalar_or(at(hpa, &["spec", "minReplicas"]), UNSET),
            int_or_zero(hpa, &["spec", "maxReplicas"]),
            int_or_zero(hpa, &["status", "currentReplicas"]),
            age(hpa, now),
        ]
    },
};

fn format_targets(hpa: &Value) -> String {
    let (specs, statuses) = match at(hpa, &["spec", "targetCPUUtilizationPercentage"]) {
        Value::Null => (
            list_at(hpa, &["spec", "metrics"]).to_vec(),
            list_at(hpa, &["status", "currentMetrics"]).to_vec(),
        ),
        percent => v1_cpu_metric(
            percent,
            at(hpa, &["status", "currentCPUUtilizationPercentage"]),
        ),
    };
    if specs.is_empty() {
        return NONE.into();
    }
    let metrics: Vec<String> = specs
        .iter()
        .enumerate()
        .map(|(i, spec)| format_metric(spec, statuses.get(i).unwrap_or(&Value::Null)))
        .collect();
    let shown = metrics
        .iter()
        .take(2)
        .cloned()
        .collect::<Vec<_>>()
        .join(", ");
    if metrics.len() > 2 {
        format!("{shown} + {} more...", metrics.len() - 2)
    } else {
        shown
    }
}

/// Expresses the CPU utilization target of `autoscaling/v1`, its only metric, as v2 metric specs
/// and statuses.
fn v1_cpu_metric(percent: &Value, current: &Value) -> (Vec<Value>, Vec<Value>) {
    let spec = json!({
        "type": "Resource",
        "resource": { "name": "cpu", "target": { "averageUtilization": percent } },
    });
    let status =
        json!({"type": "Resource", "resource": {"current": {"averageUtilization": current}}});
    (vec![spec], vec![status])
}

fn format_metric(spec: &Value, status: &Value) -> String {
    let (source, is_resource_metric) = match str_at(spec, &["type"]) {
        "Resource" => ("resource", true),
        "ContainerResource" => ("containerResource", true),
        "Pods" => ("pods", false),
        "Object" => ("object", false),
        "External" => ("external", false),
        _ => return "<unknown type>".into(),
    };
    let target = at(spec, &[source, "target"]);
    let current = at(status, &[source, "current"]);
    let quantity_or_unknown = |v: &Value| {
        if v.is_null() {
            UNKNOWN.into()
        } else {
            format_quantity(v)
        }
    };
    let average = at(target, &["averageValue"]);
    if is_resource_metric {
        let resource = str_at(spec, &[source, "name"]);
        if !average.is_null() {
            return format!(
                "{resource}: {}/{}",
                quantity_or_unknown(at(current, &["averageValue"])),
                format_quantity(average)
            );
        }
        let percent = |v: &Value, fallback: &str| {
            v.as_i64()
                .map_or_else(|| fallback.to_owned(), |n| format!("{n}%"))
        };
        let current_percent = percent(at(current, &["averageUtilization"]), UNKNOWN);
        return format!(
            "{resource}: {current_percent}/{}",
            percent(at(target, &["averageUtilization"]), "<auto>")
        );
    }
    match (source, average) {
        ("pods", _) => format!(
            "{}/{}",
            quantity_or_unknown(at(current, &["averageValue"])),
            format_quantity(average)
        ),
        (_, Value::Null) => format!(
            "{}/{}",
            quantity_or_unknown(at(current, &["value"])),
            format_quantity(at(target, &["value"]))
        ),
        _ => format!(
            "{}/{} (avg)",
            quantity_or_unknown(at(current, &["averageValue"])),
            format_quantity(average)
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hpa_targets_are_formatted_for_each_metric_source() {
        let hpa = json!({
            "spec": {
                "metrics": [
                    { "type": "External", "external": { "target": { "averageValue": "1" } } },
                    { "type": "Object", "object": { "target": { "value": "10" } } },
                    { "type": "Pods", "pods": { "target": { "averageValue": "3" } } },
                ],
            },
            "status": {
                "currentMetrics": [
                    { "external": { "current": { "averageValue": "2" } } },
                    { "object": { "current": { "value": "500m" } } },
                ],
            },
        });
        assert_eq!(format_targets(&hpa), "2/1 (avg), 500m/10 + 1 more...");
        assert_eq!(
            format_targets(&json!({"spec": {"metrics": [{"type": "X"}]}})),
            "<unknown type>"
        );
        assert_eq!(format_targets(&json!({})), NONE);
    }
}
