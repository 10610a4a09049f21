//! Strategies and validation for flow control (API Priority and Fairness): FlowSchemas and
//! PriorityLevelConfigurations.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::{Strategy, WITH_SPEC_GENERATION};
use crate::defaults;
use crate::field::Errors;
use crate::json::{is_semantically_empty, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names;

pub const FLOW_SCHEMA: Strategy = Strategy {
    defaults: defaults::cluster::default_flow_schema,
    validate: validate_flow_schema,
    validate_status,
    ..WITH_SPEC_GENERATION
};
pub const PRIORITY_LEVEL: Strategy = Strategy {
    defaults: defaults::cluster::default_priority_level,
    validate: validate_priority_level,
    validate_status,
    ..WITH_SPEC_GENERATION
};

/// The name of the FlowSchema and of the priority level that are never throttled.
const EXEMPT_NAME: &str = "exempt";
const MAX_MATCHING_PRECEDENCE: i64 = 10_000;

fn validate_flow_schema(s: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(s, "spec");
    let precedence = spec.get("matchingPrecedence");
    match precedence.int().unwrap_or(0) {
        n if n <= 0 => precedence.invalid(errors, "must be a positive value"),
        n if n > MAX_MATCHING_PRECEDENCE => precedence.invalid(
            errors,
            format!("must not be greater than {MAX_MATCHING_PRECEDENCE}"),
        ),
        1 if str_at(s, &["metadata", "name"]) != EXEMPT_NAME => {
            precedence.invalid(
                errors,
                "only the schema named 'exempt' may have matchingPrecedence 1",
            );
        }
        _ => {}
    }
    if spec.get("distinguisherMethod").is_set() {
        spec.get("distinguisherMethod")
            .get("type")
            .check_one_of(errors, &["ByNamespace", "ByUser"]);
    }
    let level_name = spec.get("priorityLevelConfiguration").get("name");
    if level_name.text().is_empty() {
        level_name.required(errors, "must reference a priority level");
    }
    level_name.check_format_if_set(errors, names::dns1123_subdomain);
    for rule in spec.get("rules").items() {
        if rule.get("subjects").list().is_empty() {
            rule.get("subjects")
                .required(errors, "subjects must contain at least one value");
        }
        rule.get("subjects")
            .items()
            .for_each(|s| validate_subject(&s, errors));
        if is_semantically_empty(rule.get("resourceRules").value)
            && is_semantically_empty(rule.get("nonResourceRules").value)
        {
            rule.required(
                errors,
                "at least one of resourceRules and nonResourceRules has to be non-empty",
            );
        }
        rule.get("resourceRules")
            .items()
            .for_each(|r| validate_resource_rule(&r, errors));
        for r in rule.get("nonResourceRules").items() {
            validate_verbs(&r.get("verbs"), errors);
            validate_wildcard_list(
                &r.get("nonResourceURLs"),
                "nonResourceURLs must contain at least one value",
                "non-resource URLs",
                errors,
            );
            for url in r.get("nonResourceURLs").items() {
                validate_url_pattern(&url, errors);
            }
        }
    }
}

fn validate_url_pattern(url: &FieldValue<'_>, errors: &mut Errors) {
    let text = url.text();
    let prefix = text.strip_suffix("/*").unwrap_or(text);
    let is_path = text.starts_with('/') && !text.contains("//") && !prefix.contains([' ', '*']);
    if !is_path && text != "*" {
        url.invalid(errors, "must be a path, such as '/healthz' or '/healthz/*'");
    }
}

fn validate_status(new: &Value, _old: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    let conditions = FieldValue::from_field(new, "status").get("conditions");
    for name in conditions.items().map(|condition| condition.get("type")) {
        if name.check_required(errors) && !seen.insert(name.text()) {
            name.duplicate(errors);
        }
    }
}

/// Each subject kind and the field that describes it.
const SUBJECT_KINDS: &[(&str, &str)] = &[
    ("ServiceAccount", "serviceAccount"),
    ("User", "user"),
    ("Group", "group"),
];

fn validate_subject(s: &FieldValue<'_>, errors: &mut Errors) {
    let kind = s.get("kind");
    if !SUBJECT_KINDS.iter().any(|(k, _)| *k == kind.text()) {
        return errors.unsupported(
            &kind.path,
            kind.text(),
            &["Group", "ServiceAccount", "User"],
        );
    }
    for (name, field) in SUBJECT_KINDS {
        let identity = s.get(field);
        match (*name == kind.text(), identity.is_set()) {
            (true, false) => identity.required(
                errors,
                &format!("{field} is required when subject kind is '{name}'"),
            ),
            (false, true) => identity.forbidden(
                errors,
                &format!("{field} is forbidden when subject kind is not '{name}'"),
            ),
            (false, false) => {}
            (true, true) => {
                identity.get("name").check_required(errors);
                if *name == "ServiceAccount" {
                    if identity.get("name").text() != "*" {
                        identity
                            .get("name")
                            .check_format_if_set(errors, names::dns1123_subdomain);
                    }
                    let namespace = identity.get("namespace");
                    if namespace.text().is_empty() {
                        namespace.required(errors, "must specify namespace for service account");
                    }
                    namespace.check_format_if_set(errors, names::dns1123_label);
                }
            }
        }
    }
}

/// Validates that a list is not empty and that `*`, if present, is its only entry. Returns whether
/// it contains `*`.
fn validate_wildcard_list(
    values: &FieldValue<'_>,
    empty_detail: &str,
    plural_noun: &str,
    errors: &mut Errors,
) -> bool {
    let has_wildcard = values.list().iter().any(|v| v == "*");
    if values.list().is_empty() {
        values.required(errors, empty_detail);
    } else if has_wildcard && values.list().len() > 1 {
        values.invalid(
            errors,
            format!("if '*' is present, must not specify other {plural_noun}"),
        );
    }
    has_wildcard
}

const VERBS: &[&str] = &[
    "*",
    "create",
    "delete",
    "deletecollection",
    "get",
    "list",
    "patch",
    "proxy",
    "update",
    "watch",
];

fn validate_verbs(values: &FieldValue<'_>, errors: &mut Errors) {
    let has_wildcard = validate_wildcard_list(
        values,
        "verbs must contain at least one value",
        "verbs",
        errors,
    );
    if !has_wildcard && values.items().any(|v| !VERBS.contains(&v.text())) {
        values.unsupported(errors, VERBS);
    }
}

fn validate_resource_rule(rule: &FieldValue<'_>, errors: &mut Errors) {
    validate_verbs(&rule.get("verbs"), errors);
    validate_wildcard_list(
        &rule.get("apiGroups"),
        "resource rules must supply at least one api group",
        "api groups",
        errors,
    );
    validate_wildcard_list(
        &rule.get("resources"),
        "resource rules must supply at least one resource",
        "resources",
        errors,
    );
    let namespaces = rule.get("namespaces");
    if namespaces.list().is_empty() && rule.get("clusterScope").is_true() {
        return;
    }
    let has_wildcard = validate_wildcard_list(
        &namespaces,
        "resource rules that are not cluster scoped must supply at least one namespace",
        "namespaces",
        errors,
    );
    for namespace in namespaces.items().filter(|_| !has_wildcard) {
        for detail in names::dns1123_label(namespace.text()) {
            namespace.invalid(
                errors,
                format!("each member of this list must be '*' or a DNS-1123 label; {detail}"),
            );
        }
    }
}

fn validate_priority_level(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    let level_type = spec.get("type");
    let limited = spec.get("limited");
    let exempt = spec.get("exempt");
    if (str_at(object, &["metadata", "name"]) == EXEMPT_NAME) != (level_type.text() == "Exempt") {
        errors.invalid(
            &level_type.path,
            level_type.text(),
            "type must be 'Exempt' if and only if name is 'exempt'",
        );
    }
    match level_type.text() {
        "Exempt" if limited.is_set() => {
            limited.forbidden(errors, "must be nil if the type is not Limited")
        }
        "Limited" if exempt.is_set() => {
            exempt.forbidden(errors, "must be nil if the type is Limited")
        }
        "Limited" if !limited.is_set() => {
            limited.required(errors, "must not be empty when type is Limited")
        }
        "Limited" => validate_limited_config(&limited, errors),
        "Exempt" => {}
        other => errors.unsupported(&level_type.path, other, &["Exempt", "Limited"]),
    }
    for config in [&limited, &exempt] {
        config
            .get("nominalConcurrencyShares")
            .check_non_negative(errors);
        config.get("lendablePercent").check_range(errors, 0, 100);
    }
}

const MAX_QUEUES: i64 = 10_000_000;
/// The bits of a flow's hash from which shuffle sharding chooses its queues.
const MAX_HASH_BITS: f64 = 60.0;

fn validate_limited_config(limited: &FieldValue<'_>, errors: &mut Errors) {
    limited
        .get("borrowingLimitPercent")
        .check_non_negative(errors);
    let response_type = limited.get("limitResponse").get("type");
    let queuing = limited.get("limitResponse").get("queuing");
    match response_type.text() {
        "Reject" if queuing.is_set() => queuing.forbidden(
            errors,
            "must be nil if limited.limitResponse.type is not Limited",
        ),
        "Queue" if !queuing.is_set() => queuing.required(
            errors,
            "must not be empty if limited.limitResponse.type is Limited",
        ),
        "Reject" | "Queue" => {}
        other => return errors.unsupported(&response_type.path, other, &["Queue", "Reject"]),
    }
    if !queuing.is_set() {
        return;
    }
    let queues = queuing.get("queues");
    let hand_size = queuing.get("handSize");
    let length_limit = queuing.get("queueLengthLimit");
    for setting in [&length_limit, &queues, &hand_size] {
        if setting.int().unwrap_or(0) <= 0 {
            setting.invalid(errors, "must be positive");
        }
    }
    if queues.int().is_some_and(|n| n > MAX_QUEUES) {
        queues.invalid(errors, format!("must not be greater than {MAX_QUEUES}"));
    }
    if let (Some(count), Some(chosen)) = (queues.value.as_f64(), hand_size.value.as_f64())
        && count.log2() * chosen > MAX_HASH_BITS
    {
        hand_size.invalid(
            errors,
            format!("handSize times log2(queues) must be at most {MAX_HASH_BITS}"),
        );
    }
    if hand_size.int() > queues.int() {
        hand_size.invalid(
            errors,
            format!(
                "should not be greater than queues ({})",
                queues.int().unwrap_or(0)
            ),
        );
    }
}
