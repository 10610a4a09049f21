//! Strategies and validation for RBAC objects: Roles, ClusterRoles and their bindings.

use kontiki_tree::{Map, Value, json};

use super::{DEFAULT_STRATEGY, Strategy};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{is_semantically_empty, semantic_eq, str_at};
use crate::selector::LabelSelector;
use crate::validation::field_value::FieldValue;
use crate::validation::meta::validate_label_selector;
use crate::validation::names::{self, NameRule};

const RBAC_GROUP: &str = "rbac.authorization.k8s.io";

/// Serves both Roles and ClusterRoles.
pub const ROLE: Strategy = Strategy {
    name_rule: NameRule::PathSegment,
    validate: validate_role,
    allow_create_on_update: true,
    ..DEFAULT_STRATEGY
};

/// Serves both RoleBindings and ClusterRoleBindings.
pub const ROLE_BINDING: Strategy = Strategy {
    name_rule: NameRule::PathSegment,
    defaults: defaults::cluster::default_role_binding,
    validate: validate_role_binding,
    validate_update: |new, old, errors| {
        if !semantic_eq(&new["roleRef"], &old["roleRef"]) {
            let mut reported = Map::new();
            for (go_name, field) in [("APIGroup", "apiGroup"), ("Kind", "kind"), ("Name", "name")] {
                reported.insert(go_name.into(), json!(str_at(new, &["roleRef", field])));
            }
            errors.invalid(
                &Path::new("roleRef"),
                Value::Object(reported),
                "cannot change roleRef",
            );
        }
    },
    allow_create_on_update: true,
    ..DEFAULT_STRATEGY
};

fn validate_role(object: &Value, errors: &mut Errors) {
    for rule in FieldValue::from_field(object, "rules").items() {
        let urls = rule.get("nonResourceURLs");
        if is_semantically_empty(rule.get("verbs").value) {
            rule.get("verbs")
                .required(errors, "verbs must contain at least one value");
        }
        if !is_semantically_empty(urls.value) {
            if object["kind"] == "Role" {
                urls.invalid(errors, "namespaced rules cannot apply to non-resource URLs");
            }
            if ["apiGroups", "resources", "resourceNames"]
                .iter()
                .any(|f| !is_semantically_empty(rule.get(f).value))
            {
                urls.invalid(
                    errors,
                    "rules cannot apply to both regular resources and non-resource URLs",
                );
            }
            continue;
        }
        for (field, detail) in [
            (
                "apiGroups",
                "resource rules must supply at least one api group",
            ),
            (
                "resources",
                "resource rules must supply at least one resource",
            ),
        ] {
            if is_semantically_empty(rule.get(field).value) {
                rule.get(field).required(errors, detail);
            }
        }
    }
    let aggregation = FieldValue::from_field(object, "aggregationRule");
    let selectors = aggregation.get("clusterRoleSelectors");
    if aggregation.is_set() && selectors.list().is_empty() {
        selectors.required(
            errors,
            "at least one clusterRoleSelector required if aggregationRule is non-nil",
        );
    }
    for selector in selectors.items() {
        validate_label_selector(selector.value, &selector.path, errors);
        if LabelSelector::from_object(selector.value).is_err() {
            errors.invalid(&selector.path, Value::Null, "invalid label selector.");
        }
    }
}

fn validate_role_binding(binding: &Value, errors: &mut Errors) {
    let role_ref = FieldValue::from_field(binding, "roleRef");
    if role_ref.get("apiGroup").text() != RBAC_GROUP {
        role_ref.get("apiGroup").unsupported(errors, &[RBAC_GROUP]);
    }
    let kinds: &[&str] = if binding["kind"] == "RoleBinding" {
        &["ClusterRole", "Role"]
    } else {
        &["ClusterRole"]
    };
    if !kinds.contains(&role_ref.get("kind").text()) {
        errors.unsupported(
            &role_ref.path.child("kind"),
            role_ref.get("kind").text(),
            kinds,
        );
    }
    role_ref
        .get("name")
        .check_required_format(errors, |s| names::path_segment(s, false));
    for subject in FieldValue::from_field(binding, "subjects").items() {
        let kind = subject.get("kind");
        let name = subject.get("name");
        let group = subject.get("apiGroup");
        let namespace = subject.get("namespace");
        name.check_required(errors);
        match kind.text() {
            "ServiceAccount" => {
                name.check_format_if_set(errors, names::dns1123_subdomain);
                if !group.text().is_empty() {
                    group.unsupported(errors, &[""]);
                }
                // In a RoleBinding, the namespace defaults to that of the binding.
                if binding["kind"] == "ClusterRoleBinding" {
                    namespace.check_required(errors);
                }
            }
            "User" | "Group" if group.text() != RBAC_GROUP => {
                group.unsupported(errors, &[RBAC_GROUP])
            }
            "User" | "Group" => {}
            other => errors.unsupported(&kind.path, other, &["Group", "ServiceAccount", "User"]),
        }
    }
}
