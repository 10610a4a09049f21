//! Strategies and validation for LimitRanges and ResourceQuotas.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, RETURNS_DELETED_OBJECT, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::quantity::Quantity;
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources;
use crate::validation::{names, status};

pub const LIMIT_RANGE: Strategy = Strategy {
    defaults: defaults::cluster::default_limit_range,
    prepare_create: |range| {
        let metadata = &mut range["metadata"];
        if metadata["name"].is_null() {
            metadata["name"] = metadata["uid"].clone();
        }
    },
    validate: validate_limit_range,
    allow_create_on_update: true,
    ..DEFAULT_STRATEGY
};

pub const RESOURCE_QUOTA: Strategy = Strategy {
    defaults: defaults::cluster::default_resource_quota,
    validate: validate_resource_quota,
    validate_status: status::cluster::validate_resource_quota_status,
    validate_update: |new, old, errors| {
        let scopes = |v: &Value| {
            FieldValue::from_field(v, "spec")
                .get("scopes")
                .items()
                .map(|s| s.text().to_string())
                .collect::<BTreeSet<_>>()
        };
        if scopes(new) != scopes(old) {
            errors.invalid(
                &Path::new("spec.scopes"),
                new["spec"]["scopes"].clone(),
                "field is immutable",
            );
        }
    },
    ..RETURNS_DELETED_OBJECT
};

fn validate_limit_range(object: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for limit in FieldValue::from_field(object, "spec").get("limits").items() {
        let limit_type = limit.get("type");
        let details = names::qualified_name(limit_type.text());
        let is_known = limit_type.text().contains('/')
            || ["Pod", "Container", "PersistentVolumeClaim"].contains(&limit_type.text());
        if details.is_empty() && !is_known {
            limit_type.invalid(errors, "must be a standard limit type or fully qualified");
        }
        details
            .into_iter()
            .for_each(|detail| errors.invalid(&limit_type.path, limit_type.text(), detail));
        if !seen.insert(limit_type.text()) {
            limit_type.duplicate(errors);
        }
        validate_limit_range_item(&limit, limit_type.text(), errors);
    }
}

const LIMIT_LISTS: [&str; 5] = [
    "max",
    "min",
    "default",
    "defaultRequest",
    "maxLimitRequestRatio",
];

fn validate_limit_range_item(limit: &FieldValue<'_>, limit_type: &str, errors: &mut Errors) {
    let mut resource_names = BTreeSet::new();
    for list in LIMIT_LISTS {
        let amounts = limit.get(list);
        if limit_type == "Pod" && list.starts_with("default") {
            if amounts.map().is_some_and(|m| !m.is_empty()) {
                amounts.forbidden(errors, "may not be specified when `type` is 'Pod'");
            }
            continue;
        }
        for (name, amount) in amounts.entries() {
            if ["Pod", "Container"].contains(&limit_type) {
                resources::validate_container_resource_name(name, &amount.path, errors);
            } else {
                resources::validate_resource_name(name, &amount.path, errors);
            }
            resource_names.insert(name);
        }
    }
    if limit_type == "PersistentVolumeClaim"
        && ["min", "max"]
            .iter()
            .all(|l| !limit.get(l).get("storage").is_set())
    {
        let detail =
            "either minimum or maximum storage value is required, but neither was provided";
        errors.required(&limit.path.child("limits"), detail);
    }
    resource_names
        .into_iter()
        .for_each(|name| validate_limit_ordering(limit, limit_type, name, errors));
}

/// Validates that `min` ≤ default request ≤ default limit ≤ `max` for one resource, and that
/// `maxLimitRequestRatio` is consistent with them.
fn validate_limit_ordering(
    limit: &FieldValue<'_>,
    limit_type: &str,
    name: &str,
    errors: &mut Errors,
) {
    let get = |list: &str| {
        let is_ignored = limit_type == "Pod" && list.starts_with("default");
        limit.get(list).get(name).quantity().filter(|_| !is_ignored)
    };
    let [max, min, default, request, ratio] = LIMIT_LISTS.map(get);
    let mut check_order = |field: &str,
                           reported: &Quantity,
                           low: (&str, &Option<Quantity>),
                           high: (&str, &Option<Quantity>)| {
        if let (Some(low_value), Some(high_value)) = (low.1, high.1)
            && low_value > high_value
        {
            let detail = format!(
                "{} value {low_value} is greater than {} value {high_value}",
                low.0, high.0
            );
            errors.invalid(
                &limit.path.child(field).key(name),
                reported.to_string(),
                detail,
            );
        }
    };
    let zero = Quantity::from_value(0);
    let or_zero = |q: &Option<Quantity>| q.clone().unwrap_or_else(|| zero.clone());
    check_order("min", &or_zero(&min), ("min", &min), ("max", &max));
    check_order(
        "defaultRequest",
        &or_zero(&request),
        ("min", &min),
        ("default request", &request),
    );
    check_order(
        "defaultRequest",
        &or_zero(&request),
        ("default request", &request),
        ("max", &max),
    );
    check_order(
        "defaultRequest",
        &or_zero(&request),
        ("default request", &request),
        ("default limit", &default),
    );
    check_order(
        "default",
        &or_zero(&min),
        ("min", &min),
        ("default", &default),
    );
    check_order(
        "default",
        &or_zero(&max),
        ("default", &default),
        ("max", &max),
    );
    if let Some(ratio) = &ratio {
        let path = limit.path.child("maxLimitRequestRatio").key(name);
        if *ratio < Quantity::from_value(1) {
            errors.invalid(
                &path,
                ratio.to_string(),
                format!("ratio {ratio} is less than 1"),
            );
        }
        if let (Some(min), Some(max)) = (&min, &max)
            && exceeds_quotient(ratio, max, min)
        {
            errors.invalid(
                &path,
                ratio.to_string(),
                format!(
                    "ratio {ratio} is greater than max/min = {:.6}",
                    max.as_f64() / min.as_f64()
                ),
            );
        }
    }
    if let (Some(default), Some(request)) = (&default, &request)
        && !resources::can_overcommit(name)
        && default != request
    {
        let detail = format!(
            "default value {default} must equal to defaultRequest value {request} in {name}"
        );
        errors.invalid(
            &limit.path.child("defaultRequest").key(name),
            request.to_string(),
            detail,
        );
    }
}

/// Returns whether `ratio > max / min`. It uses integers, because `0.3 / 0.1` is less than 3.
fn exceeds_quotient(ratio: &Quantity, max: &Quantity, min: &Quantity) -> bool {
    min.nanos().saturating_mul(ratio.milli_value().into()) > max.nanos().saturating_mul(1000)
}

/// Each quota scope and the standard resources that a quota with that scope can limit.
const SCOPE_RESOURCES: &[(&str, &[&str])] = &[
    ("Terminating", POD_RESOURCES),
    ("NotTerminating", POD_RESOURCES),
    ("BestEffort", &["pods"]),
    ("NotBestEffort", POD_RESOURCES),
    ("PriorityClass", POD_RESOURCES),
    ("CrossNamespacePodAffinity", POD_RESOURCES),
    (
        "VolumeAttributesClass",
        &["persistentvolumeclaims", "requests.storage"],
    ),
];
const POD_RESOURCES: &[&str] = &[
    "pods",
    "cpu",
    "memory",
    "limits.cpu",
    "limits.memory",
    "requests.cpu",
    "requests.memory",
];
const CONFLICTING_SCOPES: [[&str; 2]; 2] = [
    ["BestEffort", "NotBestEffort"],
    ["NotTerminating", "Terminating"],
];

fn validate_resource_quota(object: &Value, errors: &mut Errors) {
    for amounts in [
        FieldValue::from_field(object, "spec").get("hard"),
        FieldValue::from_field(object, "status").get("hard"),
        FieldValue::from_field(object, "status").get("used"),
    ] {
        for (name, amount) in amounts.entries() {
            resources::validate_quota_resource_name(name, &amount.path, errors);
            resources::validate_resource_quantity(name, &amount, errors);
        }
    }
    let spec = FieldValue::from_field(object, "spec");
    let limited: Vec<&str> = spec
        .get("hard")
        .entries()
        .map(|(name, _)| name)
        .filter(|name| {
            resources::STANDARD_QUOTA_RESOURCES.contains(name)
                || resources::is_quota_huge_pages(name)
        })
        .collect();
    let scopes = spec.get("scopes");
    let scope_names: Vec<&str> = scopes.items().map(|s| s.text()).collect();
    for scope in &scope_names {
        validate_scope(scope, &scopes, &scopes, &limited, errors);
    }
    validate_no_conflicting_scopes(&scope_names, &scopes, &scopes, errors);
    let selector = spec.get("scopeSelector");
    let expressions = selector.get("matchExpressions");
    let mut selected_scopes = Vec::new();
    for requirement in expressions.items() {
        let scope = requirement.get("scopeName").text();
        // Upstream reports these errors at the path of the list, not of the element.
        validate_scope(
            scope,
            &FieldValue::new(
                requirement.get("scopeName").value,
                expressions.path.child("scopeName"),
            ),
            &FieldValue::new(selector.value, expressions.path.clone()),
            &limited,
            errors,
        );
        validate_scope_requirement(&requirement, &expressions, errors);
        selected_scopes.push(scope);
    }
    validate_no_conflicting_scopes(&selected_scopes, &expressions, &scopes, errors);
}

/// Validates that `scope` is known and supports every standard resource in `limited`. The two
/// failures are reported at `unknown_at` and `unsupported_at`.
fn validate_scope(
    scope: &str,
    unknown_at: &FieldValue<'_>,
    unsupported_at: &FieldValue<'_>,
    limited: &[&str],
    errors: &mut Errors,
) {
    let Some((_, supported)) = SCOPE_RESOURCES.iter().find(|(s, _)| *s == scope) else {
        return unknown_at.invalid(errors, "unsupported scope");
    };
    if limited.iter().any(|name| !supported.contains(name)) {
        unsupported_at.invalid(errors, "unsupported scope applied to resource");
    }
}

fn validate_no_conflicting_scopes(
    scope_names: &[&str],
    field: &FieldValue<'_>,
    reported: &FieldValue<'_>,
    errors: &mut Errors,
) {
    let has_both = |pair: &&[&str; 2]| pair.iter().all(|s| scope_names.contains(s));
    CONFLICTING_SCOPES
        .iter()
        .filter(has_both)
        .for_each(|_| errors.invalid(&field.path, reported.value.clone(), "conflicting scopes"));
}

fn validate_scope_requirement(
    requirement: &FieldValue<'_>,
    expressions: &FieldValue<'_>,
    errors: &mut Errors,
) {
    let operator = FieldValue::new(
        requirement.get("operator").value,
        expressions.path.child("operator"),
    );
    let values = FieldValue::new(
        requirement.get("values").value,
        expressions.path.child("values"),
    );
    if !["PriorityClass", "VolumeAttributesClass"].contains(&requirement.get("scopeName").text())
        && operator.text() != "Exists"
    {
        let detail = "must be 'Exists' when scope is any of ResourceQuotaScopeTerminating, \
            ResourceQuotaScopeNotTerminating, ResourceQuotaScopeBestEffort, \
            ResourceQuotaScopeNotBestEffort or ResourceQuotaScopeCrossNamespacePodAffinity";
        operator.invalid(errors, detail);
    }
    match operator.text() {
        "In" | "NotIn" if values.list().is_empty() => {
            values.required(
                errors,
                "must be at least one value when `operator` is 'In' or 'NotIn' for scope selector",
            );
        }
        "Exists" | "DoesNotExist" if !values.list().is_empty() => {
            values.invalid(
                errors,
                "must be no value when `operator` is 'Exist' or 'DoesNotExist' for scope selector",
            );
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => operator.invalid(errors, "not a valid selector operator"),
    }
}
