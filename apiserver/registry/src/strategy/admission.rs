//! Strategies and validation for `admissionregistration.k8s.io`: webhook configurations, admission
//! policies and their bindings.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, GenerationPolicy, Strategy};
use crate::cel::policy::POLICY_VARIABLES;
use crate::cel::{Program, check};
use crate::defaults;
use crate::field::Errors;
use crate::validation::field_value::FieldValue;
use crate::validation::meta::validate_label_selector;
use crate::validation::names;

pub const VALIDATING_WEBHOOKS: Strategy = Strategy {
    defaults: defaults::cluster::default_validating_webhooks,
    validate: validate_webhook_configuration,
    ..BASE
};
pub const MUTATING_WEBHOOKS: Strategy = Strategy {
    defaults: defaults::cluster::default_mutating_webhooks,
    validate: validate_webhook_configuration,
    ..BASE
};
/// Serves both ValidatingAdmissionPolicies and MutatingAdmissionPolicies.
pub const POLICY: Strategy = Strategy {
    defaults: defaults::cluster::default_admission_policy,
    validate: validate_admission_policy,
    ..BASE
};
/// Serves both validating and mutating admission policy bindings.
pub const BINDING: Strategy = Strategy {
    defaults: defaults::cluster::default_admission_policy_binding,
    validate: validate_policy_binding,
    ..BASE
};

const BASE: Strategy = Strategy {
    generation: GenerationPolicy::Content,
    allow_unconditional_update: false,
    ..DEFAULT_STRATEGY
};

fn validate_webhook_configuration(config: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for webhook in FieldValue::from_field(config, "webhooks").items() {
        let name = webhook.get("name");
        validate_fully_qualified_name(&name, errors);
        if !name.text().is_empty() && !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        webhook
            .get("rules")
            .items()
            .for_each(|r| validate_rule_with_operations(&r, true, errors));
        validate_policies_and_selectors(&webhook, errors);
        let side_effects = webhook.get("sideEffects");
        if !side_effects.is_set() {
            side_effects.required(errors, "must specify one of None, NoneOnDryRun");
        }
        side_effects.check_one_of_if_set(errors, &["None", "NoneOnDryRun"]);
        let timeout = webhook.get("timeoutSeconds");
        if timeout.int().is_some_and(|n| !(1..=30).contains(&n)) {
            timeout.invalid(errors, "the timeout value must be between 1 and 30 seconds");
        }
        webhook
            .get("reinvocationPolicy")
            .check_one_of_if_set(errors, &["IfNeeded", "Never"]);
        validate_webhook_client_config(&webhook.get("clientConfig"), errors);
        validate_match_conditions(&webhook.get("matchConditions"), WEBHOOK_VARIABLES, errors);
        validate_admission_review_versions(&webhook.get("admissionReviewVersions"), errors);
    }
}

/// Validates a required DNS subdomain name with at least three segments.
fn validate_fully_qualified_name(name: &FieldValue<'_>, errors: &mut Errors) {
    if !name.check_required(errors) {
        return;
    }
    let details = names::dns1123_subdomain(name.text());
    if details.is_empty() && name.text().split('.').count() < 3 {
        name.invalid(
            errors,
            "should be a domain with at least three segments separated by dots",
        );
    }
    details
        .into_iter()
        .for_each(|detail| name.invalid(errors, detail));
}

/// Validates the failure policy, match policy and label selectors, which webhooks and
/// `matchResources` share.
fn validate_policies_and_selectors(parent: &FieldValue<'_>, errors: &mut Errors) {
    parent
        .get("failurePolicy")
        .check_one_of_if_set(errors, &["Fail", "Ignore"]);
    parent
        .get("matchPolicy")
        .check_one_of_if_set(errors, &["Equivalent", "Exact"]);
    for selector in ["namespaceSelector", "objectSelector"].map(|f| parent.get(f)) {
        validate_label_selector(selector.value, &selector.path, errors);
    }
}

/// Validates a webhook's `clientConfig`, which must have either a URL or a Service reference.
pub fn validate_webhook_client_config(config: &FieldValue<'_>, errors: &mut Errors) {
    let url = config.get("url");
    let service = config.get("service");
    match (url.is_set(), service.is_set()) {
        (true, false) => validate_webhook_url(&url, errors),
        (false, true) => validate_webhook_service(&service, errors),
        _ => config.required(errors, "exactly one of url or service is required"),
    }
}

const URL_FORMAT_HINT: &str = "; desired format: https://host[/path]";

fn validate_webhook_url(url: &FieldValue<'_>, errors: &mut Errors) {
    let Some((scheme, rest)) = url.text().split_once("://") else {
        let detail = if url.text().is_empty() {
            "host must be specified"
        } else {
            "url must be a valid URL"
        };
        return url.invalid(errors, format!("{detail}{URL_FORMAT_HINT}"));
    };
    if !scheme.eq_ignore_ascii_case("https") {
        errors.invalid(
            &url.path,
            scheme,
            format!("'https' is the only allowed URL scheme{URL_FORMAT_HINT}"),
        );
    }
    let host = rest.split(['/', '?', '#']).next().unwrap_or("");
    if host.is_empty() {
        errors.invalid(
            &url.path,
            "",
            format!("host must be specified{URL_FORMAT_HINT}"),
        );
    }
    if host.contains('@') {
        errors.invalid(
            &url.path,
            host.split('@').next().unwrap_or(""),
            "user information is not permitted in the URL",
        );
    }
    let (rest, fragment) = rest.split_once('#').unwrap_or((rest, ""));
    let query = rest.split_once('?').map_or("", |(_, query)| query);
    for (text, component) in [(fragment, "fragments"), (query, "query parameters")] {
        if !text.is_empty() {
            errors.invalid(
                &url.path,
                text,
                format!("{component} are not permitted in the URL"),
            );
        }
    }
}

fn validate_webhook_service(service: &FieldValue<'_>, errors: &mut Errors) {
    service.get("name").check_required(errors);
    service.get("namespace").check_required(errors);
    service.get("port").check_port(errors);
    let path = service.get("path");
    if path.text().is_empty() || path.text() == "/" {
        return;
    }
    if !path.text().starts_with('/') {
        return path.invalid(errors, "must start with a '/'");
    }
    let trimmed = path.text().strip_suffix('/').unwrap_or(path.text());
    for (i, segment) in trimmed.split('/').enumerate().skip(1) {
        if segment.is_empty() {
            path.invalid(errors, format!("segment[{}] may not be empty", i - 1));
        } else {
            for detail in names::dns1123_subdomain(segment) {
                path.invalid(errors, format!("segment[{}]: {detail}", i - 1));
            }
        }
    }
}

fn validate_admission_review_versions(list: &FieldValue<'_>, errors: &mut Errors) {
    if list.list().is_empty() {
        return list.required(errors, "must specify one of v1, v1beta1");
    }
    let mut seen = BTreeSet::new();
    for version in list.items() {
        if !seen.insert(version.text()) {
            version.invalid(errors, "duplicate version");
        } else {
            version.check_format(errors, names::dns1035_label);
        }
    }
    if !list
        .list()
        .iter()
        .any(|version| version == "v1" || version == "v1beta1")
    {
        list.invalid(errors, "must include at least one of v1, v1beta1");
    }
}

/// Validates that a list is not empty and that `*`, if present, is its only entry.
fn validate_wildcard_list(list: &FieldValue<'_>, plural_noun: &str, errors: &mut Errors) {
    if list.list().is_empty() {
        list.required(errors, "");
    } else if list.list().len() > 1 && list.list().iter().any(|v| v == "*") {
        list.invalid(
            errors,
            format!("if '*' is present, must not specify other {plural_noun}"),
        );
    }
}

/// Validates a rule that selects requests. Its `resources` are validated only if
/// `allow_subresources` is set.
fn validate_rule_with_operations(
    r: &FieldValue<'_>,
    allow_subresources: bool,
    errors: &mut Errors,
) {
    let operations = r.get("operations");
    validate_wildcard_list(&operations, "operations", errors);
    operations.items().for_each(|operation| {
        operation.check_one_of_if_set(errors, &["*", "CONNECT", "CREATE", "DELETE", "UPDATE"])
    });
    validate_wildcard_list(&r.get("apiGroups"), "API groups", errors);
    validate_wildcard_list(&r.get("apiVersions"), "API versions", errors);
    r.get("apiVersions")
        .items()
        .filter(|v| v.text().is_empty())
        .for_each(|v| v.required(errors, ""));
    r.get("scope")
        .check_one_of_if_set(errors, &["*", "Cluster", "Namespaced"]);
    if allow_subresources {
        validate_resources(&r.get("resources"), errors);
    }
}

fn validate_resources(list: &FieldValue<'_>, errors: &mut Errors) {
    if list.list().is_empty() {
        list.required(errors, "");
    }
    let mut wildcard_resources = BTreeSet::new();
    let mut wildcard_subresources = BTreeSet::new();
    for entry in list.items() {
        let text = entry.text();
        if text.is_empty() {
            entry.required(errors, "");
        }
        let Some((resource, subresource)) = text.split_once('/') else {
            continue;
        };
        if wildcard_resources.contains(resource) {
            entry.invalid(
                errors,
                format!("if '{resource}/*' is present, must not specify {text}"),
            );
        }
        if wildcard_subresources.contains(subresource) {
            entry.invalid(
                errors,
                format!("if '*/{subresource}' is present, must not specify {text}"),
            );
        }
        if subresource == "*" {
            wildcard_resources.insert(resource);
        }
        if resource == "*" {
            wildcard_subresources.insert(subresource);
        }
    }
    let any_entry = |predicate: fn(&str) -> bool| list.items().any(|entry| predicate(entry.text()));
    if list.list().len() > 1 && any_entry(|entry| entry == "*/*") {
        list.invalid(
            errors,
            "if '*/*' is present, must not specify other resources",
        );
    }
    // Upstream looks only at the last entry without a subresource.
    let last = list
        .list()
        .iter()
        .filter_map(Value::as_str)
        .rfind(|entry| !entry.contains('/'));
    if any_entry(|entry| entry == "*") && last != Some("*") {
        list.invalid(
            errors,
            "if '*' is present, must not specify other resources without subresources",
        );
    }
}

const MAX_MATCH_CONDITIONS: usize = 64;
/// The CEL variables available to a webhook's match conditions.
const WEBHOOK_VARIABLES: &[&str] = &["object", "oldObject", "request", "authorizer"];

/// Validates that a CEL expression parses, type-checks, and can return one of `result_types`. An
/// empty `result_types` allows any type.
fn validate_cel_expression(
    expression: &FieldValue<'_>,
    variables: &[&str],
    result_types: &[&str],
    errors: &mut Errors,
) {
    if expression.text().trim().is_empty() {
        return;
    }
    let details = match Program::new(expression.text()) {
        Err(error) => vec![error.to_string()],
        Ok(program) => check::check_lenient_returning(
            &program,
            &variables
                .iter()
                .map(|name| (*name, None))
                .collect::<Vec<_>>(),
            result_types,
        ),
    };
    if !details.is_empty() {
        expression.invalid(
            errors,
            format!("compilation failed: {}", details.join("\n")),
        );
    }
}

fn validate_match_conditions(list: &FieldValue<'_>, variables: &[&str], errors: &mut Errors) {
    list.check_max_items(errors, MAX_MATCH_CONDITIONS);
    let mut seen = BTreeSet::new();
    for condition in list.items() {
        let name = condition.get("name");
        if condition.get("expression").text().trim().is_empty() {
            condition.get("expression").required(errors, "");
        }
        validate_cel_expression(&condition.get("expression"), variables, &["bool"], errors);
        name.check_required_format(errors, names::qualified_name);
        if !name.text().is_empty() && !seen.insert(name.text()) {
            name.duplicate(errors);
        }
    }
}

fn validate_match_resources(selection: &FieldValue<'_>, is_mutating: bool, errors: &mut Errors) {
    validate_policies_and_selectors(selection, errors);
    for list in ["resourceRules", "excludeResourceRules"] {
        for rule in selection.get(list).items() {
            validate_rule_with_operations(&rule, true, errors);
            let mut seen = BTreeSet::new();
            for name in rule.get("resourceNames").items() {
                name.check_format(errors, |name| names::path_segment(name, false));
                if !seen.insert(name.text()) {
                    name.duplicate(errors);
                }
            }
        }
    }
    if is_mutating {
        selection
            .get("resourceRules")
            .items()
            .flat_map(|rule| rule.get("operations").items())
            .filter(|operation| operation.text() == "DELETE")
            .for_each(|delete| delete.unsupported(errors, &["*", "CONNECT", "CREATE", "UPDATE"]));
    }
}

fn validate_param_kind(param_kind: &FieldValue<'_>, errors: &mut Errors) {
    param_kind
        .get("apiVersion")
        .check_required_format(errors, |text| {
            let (group, version) = text.split_once('/').unwrap_or(("", text));
            let mut details = names::dns1035_label(version);
            if !group.is_empty() {
                details.extend(names::dns1123_subdomain(group));
            }
            details
        });
    param_kind
        .get("kind")
        .check_required_format(errors, |kind| names::dns1035_label(&kind.to_lowercase()));
}

fn is_identifier(name: &str) -> bool {
    name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
}

fn validate_admission_policy(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    spec.get("failurePolicy")
        .check_one_of_if_set(errors, &["Fail", "Ignore"]);
    let param_kind = spec.get("paramKind");
    if param_kind.is_set() {
        validate_param_kind(&param_kind, errors);
    }
    let is_mutating = object["kind"] == "MutatingAdmissionPolicy";
    let constraints = spec.get("matchConstraints");
    if !constraints.is_set() {
        constraints.required(errors, "");
    } else {
        validate_match_resources(&constraints, is_mutating, errors);
        if constraints.get("resourceRules").list().is_empty() {
            constraints.get("resourceRules").required(errors, "");
        }
    }
    // The `params` variable exists only if the policy has a `paramKind`.
    let variables: Vec<&str> = POLICY_VARIABLES
        .iter()
        .copied()
        .filter(|name| *name != "params" || param_kind.is_set())
        .collect();
    validate_match_conditions(&spec.get("matchConditions"), &variables, errors);
    if is_mutating {
        validate_mutations(&spec, &variables, errors);
    } else {
        validate_validations(&spec, &variables, errors);
    }
    for variable in spec.get("variables").items() {
        let name = variable.get("name");
        if name.check_required(errors) && !is_identifier(name.text()) {
            name.invalid(errors, "must be a CEL identifier");
        }
        if variable.get("expression").text().trim().is_empty() {
            variable
                .get("expression")
                .required(errors, "expression is not specified");
        }
        validate_cel_expression(&variable.get("expression"), &variables, &[], errors);
    }
    validate_variable_references(&spec, errors);
}

/// Checks that each of `spec.variables` is defined before its use, in the order of evaluation.
fn validate_variable_references(spec: &FieldValue<'_>, errors: &mut Errors) {
    let mut defined = BTreeSet::new();
    for (list, path) in [
        ("matchConditions", "expression"),
        ("variables", "expression"),
        ("validations", "expression"),
        ("validations", "messageExpression"),
        ("auditAnnotations", "valueExpression"),
        ("mutations", "applyConfiguration.expression"),
        ("mutations", "jsonPatch.expression"),
    ] {
        for item in spec.get(list).items() {
            let expression = path
                .split('.')
                .fold(item.clone(), |parent, field| parent.get(field));
            if expression.text().contains("variables")
                && let Ok(program) = Program::new(expression.text())
                && let Some(name) = program
                    .selected_fields("variables")
                    .find(|name| !defined.contains(*name))
            {
                let detail = format!("compilation failed: variables.{name} is not defined here");
                expression.invalid(errors, detail);
            }
            if list == "variables" {
                defined.insert(item.get("name").text());
            }
        }
    }
}

const SUPPORTED_REASONS: &[&str] = &[
    "Forbidden",
    "Invalid",
    "RequestEntityTooLarge",
    "Unauthorized",
];

fn validate_validations(spec: &FieldValue<'_>, variables: &[&str], errors: &mut Errors) {
    let rules = spec.get("validations");
    let audit_annotations = spec.get("auditAnnotations");
    if rules.list().is_empty() && audit_annotations.list().is_empty() {
        let detail = "validations or auditAnnotations must contain at least one item";
        rules.required(errors, detail);
        audit_annotations.required(errors, detail);
    }
    for validation in rules.items() {
        if validation.get("expression").text().trim().is_empty() {
            validation
                .get("expression")
                .required(errors, "expression is not specified");
        }
        validate_cel_expression(&validation.get("expression"), variables, &["bool"], errors);
        validate_cel_expression(
            &validation.get("messageExpression"),
            variables,
            &["string"],
            errors,
        );
        let message = validation.get("message");
        if message.is_set() && message.text().trim().is_empty() {
            message.invalid(errors, "message must be non-empty if specified");
        }
        if message.text().trim().contains('\n') {
            message.invalid(errors, "message must not contain line breaks");
        }
        validation
            .get("reason")
            .check_one_of_if_set(errors, SUPPORTED_REASONS);
    }
    let mut seen = BTreeSet::new();
    for annotation in audit_annotations.items() {
        let key = annotation.get("key");
        key.check_required_format(errors, names::qualified_name);
        if key.text().contains('/') {
            key.invalid(errors, "must not have a prefix: the policy's name is added");
        }
        if !seen.insert(key.text()) {
            key.duplicate(errors);
        }
        annotation.get("valueExpression").check_required(errors);
        validate_cel_expression(
            &annotation.get("valueExpression"),
            variables,
            &["string", "null_type"],
            errors,
        );
    }
}

fn validate_mutations(spec: &FieldValue<'_>, variables: &[&str], errors: &mut Errors) {
    spec.get("reinvocationPolicy")
        .check_one_of(errors, &["IfNeeded", "Never"]);
    if spec.get("mutations").list().is_empty() {
        spec.get("mutations")
            .required(errors, "mutations must contain at least one item");
    }
    for mutation in spec.get("mutations").items() {
        let patch_type = mutation.get("patchType");
        patch_type.check_one_of(errors, &["ApplyConfiguration", "JSONPatch"]);
        for (name, field) in [
            ("ApplyConfiguration", "applyConfiguration"),
            ("JSONPatch", "jsonPatch"),
        ] {
            let patch = mutation.get(field);
            match (patch_type.text() == name, patch.is_set()) {
                (true, false) => patch.required(
                    errors,
                    &format!("must be specified when patchType is {name}"),
                ),
                (true, true) => {
                    patch.get("expression").check_required(errors);
                    validate_cel_expression(
                        &patch.get("expression"),
                        variables,
                        &["list", "map"],
                        errors,
                    );
                }
                (false, true) => patch.forbidden(
                    errors,
                    &format!(
                        "must not be specified when patchType is {}",
                        patch_type.text()
                    ),
                ),
                (false, false) => {}
            }
        }
    }
}

fn validate_policy_binding(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    spec.get("policyName")
        .check_required_format(errors, names::dns1123_subdomain);
    let param_ref = spec.get("paramRef");
    if param_ref.is_set() {
        let name = param_ref.get("name");
        name.check_format(errors, |name| names::path_segment(name, false));
        let selector = param_ref.get("selector");
        let not_found_action = param_ref.get("parameterNotFoundAction");
        match (name.text().is_empty(), selector.is_set()) {
            (true, false) => {
                param_ref.required(errors, "one of name or selector must be specified")
            }
            (false, true) => name.forbidden(errors, "name and selector are mutually exclusive"),
            _ => {}
        }
        validate_label_selector(selector.value, &selector.path, errors);
        if not_found_action.is_set() {
            not_found_action.check_one_of(errors, &["Allow", "Deny"])
        } else {
            not_found_action.required(errors, "")
        }
    }
    let is_mutating = object["kind"] == "MutatingAdmissionPolicyBinding";
    if spec.get("matchResources").is_set() {
        validate_match_resources(&spec.get("matchResources"), is_mutating, errors);
    }
    if is_mutating {
        return;
    }
    let actions = spec.get("validationActions");
    if actions.list().is_empty() {
        actions.required(errors, "");
    }
    let mut seen = BTreeSet::new();
    for a in actions.items() {
        a.check_one_of_if_set(errors, &["Audit", "Deny", "Warn"]);
        if !seen.insert(a.text()) {
            a.duplicate(errors);
        }
    }
    let has_action = |action: &str| actions.list().iter().any(|a| a == action);
    if has_action("Deny") && has_action("Warn") {
        let detail = "must not contain both Deny and Warn (repeating the same validation failure \
            information in the API response and headers serves no purpose)";
        actions.invalid(errors, detail);
    }
}
