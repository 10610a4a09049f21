//! Strategies and validation for HorizontalPodAutoscalers.

use kontiki_tree::Value;

use super::{GenerationPolicy, STATUS_WRITES_METADATA, Strategy, conversion};
use crate::defaults;
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources::validate_container_resource_name;
use crate::validation::{names, status};

/// The strategy for `autoscaling/v2`, the storage version.
pub const V2: Strategy = Strategy {
    generation: GenerationPolicy::Spec,
    defaults: defaults::cluster::default_hpa_v2,
    validate: validate_hpa,
    validate_status: status::workload::validate_hpa_status,
    ..STATUS_WRITES_METADATA
};

/// The strategy for `autoscaling/v1`, which is converted to and from v2.
pub const V1: Strategy = Strategy {
    defaults: defaults::cluster::default_hpa_v1,
    validate: |hpa, errors| validate_hpa(&to_defaulted_v2(hpa.clone()), errors),
    prepare_status: |hpa, _| conversion::derive_current_metrics(hpa),
    to_stored: Some(to_defaulted_v2),
    from_stored: Some(conversion::hpa_from_v2),
    ..V2
};

fn to_defaulted_v2(v1: Value) -> Value {
    let mut hpa = conversion::hpa_to_v2(v1);
    defaults::cluster::default_hpa_v2(&mut hpa);
    hpa
}

fn validate_hpa(hpa: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(hpa, "spec");
    let min = spec.get("minReplicas");
    let max = spec.get("maxReplicas");
    let min_replicas = min.int().unwrap_or(1);
    if min_replicas < 0 {
        min.invalid(errors, "must be greater than or equal to 0");
    }
    match max.int().unwrap_or(0) {
        0 => max.required(errors, "must be set and greater than 0"),
        n if n < 0 => max.invalid(errors, "must be greater than or equal to 1"),
        _ => {}
    }
    if max.int().unwrap_or(0) < min_replicas {
        errors.invalid(
            &max.path,
            max.int().unwrap_or(0),
            "must be greater than or equal to `minReplicas`",
        );
    }
    let target = spec.get("scaleTargetRef");
    validate_cross_version_reference(&target, errors);
    if !target.get("apiVersion").text().contains('/')
        && target.get("kind").text() != "ReplicationController"
    {
        errors.invalid(
            &target.path.child("apiVersion"),
            target.get("apiVersion").text(),
            "apiVersion must specify API group",
        );
    }
    let metrics = spec.get("metrics");
    metrics
        .items()
        .for_each(|m| validate_metric_spec(&m, errors));
    if min_replicas == 0
        && !metrics
            .items()
            .any(|m| ["External", "Object"].contains(&m.get("type").text()))
    {
        metrics.forbidden(
            errors,
            "must specify at least one Object or External metric to support \
            scaling to zero replicas",
        );
    }
    for direction in ["scaleUp", "scaleDown"] {
        validate_scaling_rules(&spec.get("behavior").get(direction), errors);
    }
}

fn validate_cross_version_reference(object_ref: &FieldValue<'_>, errors: &mut Errors) {
    for field in ["kind", "name"] {
        object_ref
            .get(field)
            .check_required_format(errors, |s| names::path_segment(s, false));
    }
    let version = object_ref.get("apiVersion");
    if version.text().matches('/').count() > 1 {
        version.invalid(
            errors,
            format!("unexpected GroupVersion string: {}", version.text()),
        );
    }
}

/// Each metric source type and the field that describes it, in the order in which they are checked.
const METRIC_SOURCES: &[(&str, &str)] = &[
    ("Object", "object"),
    ("External", "external"),
    ("Pods", "pods"),
    ("Resource", "resource"),
    ("ContainerResource", "containerResource"),
];

fn validate_metric_spec(metric_spec: &FieldValue<'_>, errors: &mut Errors) {
    let source_type = metric_spec.get("type");
    if source_type.text().is_empty() {
        source_type.required(errors, "must specify a metric source type");
    }
    let expected = METRIC_SOURCES
        .iter()
        .find(|(k, _)| *k == source_type.text())
        .map(|(_, field)| *field);
    if expected.is_none() {
        errors.unsupported(
            &source_type.path,
            source_type.text(),
            &[
                "ContainerResource",
                "External",
                "Object",
                "Pods",
                "Resource",
            ],
        );
    }
    let present: Vec<&str> = METRIC_SOURCES
        .iter()
        .map(|(_, field)| *field)
        .filter(|f| metric_spec.get(f).is_set())
        .collect();
    if let Some(first) = present.first() {
        validate_metric_source(first, &metric_spec.get(first), errors);
    }
    if let Some(field) = expected.filter(|f| !present.contains(f)) {
        metric_spec.get(field).required(
            errors,
            "must populate information for the given metric source",
        );
    }
    if present.len() != 1 {
        for other in present.iter().filter(|f| Some(**f) != expected) {
            metric_spec
                .get(other)
                .forbidden(errors, "must populate the given metric source only");
        }
    }
}

fn validate_metric_source(source_field: &str, metric_source: &FieldValue<'_>, errors: &mut Errors) {
    if source_field == "object" {
        validate_cross_version_reference(&metric_source.get("describedObject"), errors);
    }
    match source_field {
        "containerResource" => {
            metric_source
                .get("container")
                .check_required_format(errors, names::dns1123_label);
            let name = metric_source.get("name");
            if name.check_required(errors) {
                validate_container_resource_name(name.text(), &name.path, errors);
            }
        }
        "resource" => {
            metric_source.get("name").check_required(errors);
        }
        _ => {
            let metric = metric_source.get("metric");
            metric
                .get("name")
                .check_required_format(errors, |n| names::path_segment(n, false));
        }
    }
    let target = metric_source.get("target");
    validate_metric_target(&target, errors);
    let value = target.get("value");
    let average = target.get("averageValue");
    let utilization = target.get("averageUtilization");
    match source_field {
        "object" if !value.is_set() && !average.is_set() => {
            average.required(errors, "must set either a target value or averageValue")
        }
        "external" if !value.is_set() && !average.is_set() => {
            average.required(
                errors,
                "must set either a target value for metric or a per-pod target",
            );
        }
        "external" if value.is_set() && average.is_set() => {
            value.forbidden(
                errors,
                "may not set both a target value for metric and a per-pod target",
            );
        }
        "pods" if average.quantity().is_none_or(|q| q.nanos() <= 0) => {
            average.required(errors, "must specify a positive target averageValue");
        }
        "resource" | "containerResource" => match (average.is_set(), utilization.is_set()) {
            (false, false) => utilization.required(
                errors,
                "must set either a target raw value or a target utilization",
            ),
            (true, true) => average.forbidden(
                errors,
                "may not set both a target raw value and a target utilization",
            ),
            _ => {}
        },
        _ => {}
    }
}

fn validate_metric_target(target: &FieldValue<'_>, errors: &mut Errors) {
    let target_type = target.get("type");
    if target_type.text().is_empty() {
        target_type.required(errors, "must specify a metric target type");
    }
    if !["Utilization", "Value", "AverageValue"].contains(&target_type.text()) {
        errors.invalid(
            &target_type.path,
            target_type.text(),
            "must be either Utilization, Value, or AverageValue",
        );
    }
    for field in ["value", "averageValue"].map(|f| target.get(f)) {
        if field.quantity().is_some_and(|q| q.nanos() <= 0) {
            field.invalid(errors, "must be positive");
        }
    }
    if target
        .get("averageUtilization")
        .int()
        .is_some_and(|n| n < 1)
    {
        target
            .get("averageUtilization")
            .invalid(errors, "must be greater than 0");
    }
}

const MAX_STABILIZATION_WINDOW_SECONDS: i64 = 3600;
const MAX_PERIOD_SECONDS: i64 = 1800;

fn validate_scaling_rules(rules: &FieldValue<'_>, errors: &mut Errors) {
    if !rules.is_set() {
        return;
    }
    let window = rules.get("stabilizationWindowSeconds");
    match window.int().unwrap_or(0) {
        n if n < 0 => window.invalid(errors, "must be greater than or equal to zero"),
        n if n > MAX_STABILIZATION_WINDOW_SECONDS => window.invalid(
            errors,
            format!("must be less than or equal to {MAX_STABILIZATION_WINDOW_SECONDS}"),
        ),
        _ => {}
    }
    rules
        .get("selectPolicy")
        .check_one_of_if_set(errors, &["Disabled", "Max", "Min"]);
    let policies = rules.get("policies");
    if policies.list().is_empty() {
        policies.required(errors, "must specify at least one Policy");
    }
    for policy in policies.items() {
        let policy_type = policy.get("type");
        if !["Percent", "Pods"].contains(&policy_type.text()) {
            errors.unsupported(&policy_type.path, policy_type.text(), &["Percent", "Pods"]);
        }
        for field in ["value", "periodSeconds"].map(|f| policy.get(f)) {
            if field.int().unwrap_or(0) <= 0 {
                errors.invalid(
                    &field.path,
                    field.int().unwrap_or(0),
                    "must be greater than zero",
                );
            }
        }
        if policy
            .get("periodSeconds")
            .int()
            .is_some_and(|n| n > MAX_PERIOD_SECONDS)
        {
            policy.get("periodSeconds").invalid(
                errors,
                format!("must be less than or equal to {MAX_PERIOD_SECONDS}"),
            );
        }
    }
    rules.get("tolerance").check_non_negative_quantity(errors);
}
