//! Rules of HorizontalPodAutoscalers.

use serde_json::Value;

use super::{OPEN, Rules, convert};
use crate::defaults;
use crate::field::Errors;
use crate::validate::meta::label_selector;
use crate::validate::names;
use crate::validate::part::Part;
use crate::validate::status;

/// `autoscaling/v2`.
pub const V2: Rules =
    Rules { defaults: defaults::cluster::autoscaler_v2, validate: autoscaler, validate_status: status::workload::autoscaler, ..OPEN };

/// `autoscaling/v1`.
pub const V1: Rules = Rules {
    defaults: defaults::cluster::autoscaler_v1,
    to_stored: Some(convert::autoscaler_to_v2),
    from_stored: Some(convert::autoscaler_from_v2),
    ..V2
};

fn autoscaler(a: &Value, e: &mut Errors) {
    let spec = Part::of(a, "spec");
    let (min, max) = (spec.get("minReplicas"), spec.get("maxReplicas"));
    let lowest = min.int().unwrap_or(1);
    if lowest < 0 {
        min.invalid(e, "must be greater than or equal to 0");
    }
    match max.int().unwrap_or(0) {
        0 => max.required(e, "must be set and greater than 0"),
        n if n < 0 => max.invalid(e, "must be greater than or equal to 1"),
        _ => {}
    }
    if max.int().unwrap_or(0) < lowest {
        e.invalid(&max.path, max.int().unwrap_or(0), "must be greater than or equal to `minReplicas`");
    }
    let target = spec.get("scaleTargetRef");
    reference(&target, e);
    if !target.get("apiVersion").text().contains('/') && target.get("kind").text() != "ReplicationController" {
        e.invalid(&target.path.child("apiVersion"), target.get("apiVersion").text(), "apiVersion must specify API group");
    }
    let metrics = spec.get("metrics");
    metrics.items().for_each(|m| metric(&m, e));
    if lowest == 0 && !metrics.items().any(|m| ["External", "Object"].contains(&m.get("type").text())) {
        metrics.forbidden(e, "must specify at least one Object or External metric to support scaling to zero replicas");
    }
    for way in ["scaleUp", "scaleDown"] {
        scaling_rules(&spec.get("behavior").get(way), e);
    }
}

fn reference(r: &Part<'_>, e: &mut Errors) {
    for field in ["kind", "name"] {
        r.get(field).need_form(e, |s| names::path_segment(s, false));
    }
    let version = r.get("apiVersion");
    if version.text().matches('/').count() > 1 {
        version.invalid(e, format!("unexpected GroupVersion string: {}", version.text()));
    }
}

/// Types of metrics, in the order in which they are looked at, and the fields that describe them.
const SOURCES: &[(&str, &str)] = &[
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

fn metric(m: &Part<'_>, e: &mut Errors) {
    let kind = m.get("type");
    if kind.text().is_empty() {
        kind.required(e, "must specify a metric source type");
    }
    let expected = SOURCES.iter().find(|(k, _)| *k == kind.text()).map(|(_, field)| *field);
    if expected.is_none() {
        e.unsupported(&kind.path, kind.text(), &["ContainerResource", "External", "Object", "Pods", "Resource"]);
    }
    let present: Vec<&str> = SOURCES.iter().map(|(_, field)| *field).filter(|f| m.get(f).is_set()).collect();
    if let Some(first) = present.first() {
        source(first, &m.get(first), e);
    }
    if let Some(field) = expected.filter(|f| !present.contains(f)) {
        m.get(field).required(e, "must populate information for the given metric source");
    }
    if present.len() != 1 {
        for other in present.iter().filter(|f| Some(**f) != expected) {
            m.get(other).forbidden(e, "must populate the given metric source only");
        }
    }
}

fn source(kind: &str, s: &Part<'_>, e: &mut Errors) {
    if kind == "object" {
        reference(&s.get("describedObject"), e);
    }
    match kind {
        "containerResource" => {
            s.get("container").need(e);
            s.get("name").need(e);
        }
        "resource" => {
            s.get("name").need(e);
        }
        _ => {
            let metric = s.get("metric");
            metric.get("name").need_form(e, |n| names::path_segment(n, false));
            label_selector(metric.get("selector").v, &metric.path.child("selector"), e);
        }
    }
    let target = s.get("target");
    metric_target(&target, e);
    let (value, average, share) = (target.get("value"), target.get("averageValue"), target.get("averageUtilization"));
    match kind {
        "object" if !value.is_set() && !average.is_set() => average.required(e, "must set either a target value or averageValue"),
        "external" if !value.is_set() && !average.is_set() => {
            average.required(e, "must set either a target value for metric or a per-pod target");
        }
        "external" if value.is_set() && average.is_set() => {
            value.forbidden(e, "may not set both a target value for metric and a per-pod target");
        }
        "pods" if average.quantity().is_none_or(|q| q.nanos() <= 0) => {
            average.required(e, "must specify a positive target averageValue");
        }
        "resource" | "containerResource" => match (average.is_set(), share.is_set()) {
            (false, false) => share.required(e, "must set either a target raw value or a target utilization"),
            (true, true) => average.forbidden(e, "may not set both a target raw value and a target utilization"),
            _ => {}
        },
        _ => {}
    }
}

fn metric_target(t: &Part<'_>, e: &mut Errors) {
    let kind = t.get("type");
    if kind.text().is_empty() {
        kind.required(e, "must specify a metric target type");
    }
    if !["Utilization", "Value", "AverageValue"].contains(&kind.text()) {
        e.invalid(&kind.path, kind.text(), "must be either Utilization, Value, or AverageValue");
    }
    for field in ["value", "averageValue"].map(|f| t.get(f)) {
        if field.quantity().is_some_and(|q| q.nanos() <= 0) {
            field.invalid(e, "must be positive");
        }
    }
    if t.get("averageUtilization").int().is_some_and(|n| n < 1) {
        t.get("averageUtilization").invalid(e, "must be greater than 0");
    }
}

/// Bounds of scaling rules, in seconds.
const WINDOW: i64 = 3600;
const PERIOD: i64 = 1800;

fn scaling_rules(r: &Part<'_>, e: &mut Errors) {
    if !r.is_set() {
        return;
    }
    let window = r.get("stabilizationWindowSeconds");
    match window.int().unwrap_or(0) {
        n if n < 0 => window.invalid(e, "must be greater than or equal to zero"),
        n if n > WINDOW => window.invalid(e, format!("must be less than or equal to {WINDOW}")),
        _ => {}
    }
    r.get("selectPolicy").one_of_if_set(e, &["Disabled", "Max", "Min"]);
    let policies = r.get("policies");
    if policies.list().is_empty() {
        policies.required(e, "must specify at least one Policy");
    }
    for p in policies.items() {
        let kind = p.get("type");
        if !["Percent", "Pods"].contains(&kind.text()) {
            e.unsupported(&kind.path, kind.text(), &["Percent", "Pods"]);
        }
        for field in ["value", "periodSeconds"].map(|f| p.get(f)) {
            if field.int().unwrap_or(0) <= 0 {
                e.invalid(&field.path, field.int().unwrap_or(0), "must be greater than zero");
            }
        }
        if p.get("periodSeconds").int().is_some_and(|n| n > PERIOD) {
            p.get("periodSeconds").invalid(e, format!("must be less than or equal to {PERIOD}"));
        }
    }
    r.get("tolerance").non_negative_quantity(e);
}
