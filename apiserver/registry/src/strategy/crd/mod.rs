//! The strategy and validation for CustomResourceDefinitions (CRDs).

mod versions;

use std::collections::BTreeSet;

use kontiki_tree::{Value, json};

use super::{Strategy, WITH_SPEC_GENERATION, admission};
use crate::defaults;
use crate::field::{Errors, Path};
use crate::json::{at, ensure_list, list_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names;

pub const STRATEGY: Strategy = Strategy {
    defaults: defaults::cluster::default_crd,
    allow_unconditional_update: false,
    prepare_create: record_stored_version,
    prepare_update: |new, old| {
        record_stored_version(new);
        advance_observed_generation(new, old);
    },
    validate_create: |new, errors| {
        validate_crd(new, errors);
        if errors.is_empty() {
            versions::validate_cel_rules(new, &Value::Null, errors);
        }
    },
    validate_update: |new, old, errors| {
        let mut new_errors = Errors::default();
        validate_crd(new, &mut new_errors);
        // If the error list is full, existing errors may have displaced a new one.
        let is_conclusive = !new_errors.is_full() || new["spec"] == old["spec"];
        if !new_errors.is_empty() && is_conclusive {
            // Ratcheting: ignore errors that the stored CRD already has, so that a CRD accepted by
            // an older release can still be updated.
            let mut old_errors = Errors::default();
            validate_crd(old, &mut old_errors);
            let old_messages: BTreeSet<String> =
                old_errors.0.iter().map(ToString::to_string).collect();
            new_errors
                .0
                .retain(|error| !old_messages.contains(&error.to_string()));
        }
        if new_errors.is_empty() {
            versions::validate_cel_rules(new, old, &mut new_errors);
        }
        errors.0.append(&mut new_errors.0);
        let immutable_paths: &[&[&str]] = &[
            &["spec", "scope"],
            &["spec", "names", "kind"],
            &["spec", "group"],
            &["spec", "names", "plural"],
        ];
        // Kind and scope become immutable once the CRD is established, because objects may exist
        // from then on.
        for path in &immutable_paths[if is_established(old) { 0 } else { 2 }..] {
            errors.immutable(&Path::new(&path.join(".")), at(new, path), at(old, path));
        }
    },
    ..WITH_SPEC_GENERATION
};

/// The CRD controller decides only on names, so the status stays current through any other change.
/// A write just for `observedGeneration` would conflict with the client's next update.
fn advance_observed_generation(new: &mut Value, old: &Value) {
    if let Some(observed) = old["status"]["observedGeneration"].as_i64()
        && old["metadata"]["generation"] == observed
        && new["spec"]["names"] == old["spec"]["names"]
        && new["spec"] != old["spec"]
    {
        new["status"]["observedGeneration"] = json!(observed.saturating_add(1));
    }
}

/// Returns whether the CRD has the `Established` condition, meaning that its kinds are or were
/// served.
pub fn is_established(crd: &Value) -> bool {
    list_at(crd, &["status", "conditions"])
        .iter()
        .any(|c| c["type"] == "Established" && c["status"] == "True")
}

/// Returns the entry of `spec.versions` that is marked as the storage version.
pub fn storage_version(crd: &Value) -> Option<&Value> {
    list_at(crd, &["spec", "versions"])
        .iter()
        .find(|v| v["storage"] == true)
}

/// Adds the storage version to `status.storedVersions`.
fn record_stored_version(crd: &mut Value) {
    let Some(name) = storage_version(crd).map(|v| v["name"].clone()) else {
        return;
    };
    let stored = ensure_list(crd, &["status", "storedVersions"]);
    if !stored.contains(&name) {
        stored.push(name);
    }
}

fn validate_crd(crd: &Value, errors: &mut Errors) {
    let group = str_at(crd, &["spec", "group"]);
    let plural = str_at(crd, &["spec", "names", "plural"]);
    let name = str_at(crd, &["metadata", "name"]);
    if name != format!("{plural}.{group}") {
        errors.invalid(
            &Path::new("metadata.name"),
            name,
            "must be spec.names.plural+\".\"+spec.group",
        );
    }
    let path = Path::new("spec");
    let details = names::dns1123_subdomain(group);
    if group.is_empty() {
        errors.required(&path.child("group"), "");
    } else if !details.is_empty() {
        errors.invalid(&path.child("group"), group, details.join(","));
    } else if !group.contains('.') {
        errors.invalid(
            &path.child("group"),
            group,
            "should be a domain with at least one dot",
        );
    }
    match str_at(crd, &["spec", "scope"]) {
        "" => errors.required(&path.child("scope"), ""),
        "Cluster" | "Namespaced" => {}
        other => errors.unsupported(&path.child("scope"), other, &["Cluster", "Namespaced"]),
    }
    versions::validate_versions(crd, &path, errors);
    let spec_names = &crd["spec"]["names"];
    for field in ["plural", "singular", "kind", "listKind"] {
        if str_at(spec_names, &[field]).is_empty() {
            errors.required(&path.child("names").child(field), "");
        }
    }
    validate_names(spec_names, &path.child("names"), errors);
    validate_conversion(
        &crd["spec"]["conversion"],
        &path.child("conversion"),
        errors,
    );
    validate_stored_versions(crd, errors);
    validate_api_approval(crd, errors);
    if crd["spec"]["preserveUnknownFields"] == true {
        let detail = "cannot set to true, set x-kubernetes-preserve-unknown-fields to true in \
            spec.versions[*].schema instead";
        errors.invalid(&path.child("preserveUnknownFields"), true, detail);
    }
}

fn validate_names(spec_names: &Value, path: &Path, errors: &mut Errors) {
    let mut check_label = |field_path: Path, name: &str, prefix: &str| {
        let details = if prefix.is_empty() {
            names::dns1035_label(name)
        } else {
            names::dns1035_label(&name.to_lowercase())
        };
        if !details.is_empty() {
            errors.invalid(&field_path, name, format!("{prefix}{}", details.join(",")));
        }
    };
    const MIXED_CASE_PREFIX: &str = "may have mixed case, but should otherwise match: ";
    for (field, prefix) in [
        ("plural", ""),
        ("singular", ""),
        ("kind", MIXED_CASE_PREFIX),
        ("listKind", MIXED_CASE_PREFIX),
    ] {
        let name = str_at(spec_names, &[field]);
        if !name.is_empty() {
            check_label(path.child(field), name, prefix);
        }
    }
    for field in ["shortNames", "categories"] {
        for (i, name) in list_at(spec_names, &[field]).iter().enumerate() {
            check_label(
                path.child(field).index(i),
                name.as_str().unwrap_or_default(),
                "",
            );
        }
    }
    let kind = str_at(spec_names, &["kind"]);
    if !kind.is_empty() && kind == str_at(spec_names, &["listKind"]) {
        errors.invalid(
            &path.child("listKind"),
            kind,
            "kind and listKind may not be the same",
        );
    }
}

fn validate_conversion(conversion: &Value, path: &Path, errors: &mut Errors) {
    let strategy = str_at(conversion, &["strategy"]);
    match strategy {
        "None" if !conversion["webhook"].is_null() => {
            errors.forbidden(
                &path.child("webhook"),
                "should not be set when strategy is not set to Webhook",
            );
        }
        "None" => {}
        "Webhook" => {
            let client = &conversion["webhook"]["clientConfig"];
            let field_path = path.child("webhookClientConfig");
            if client.is_null() {
                errors.required(&field_path, "required when strategy is set to Webhook");
            } else {
                admission::validate_webhook_client_config(
                    &FieldValue::new(client, field_path),
                    errors,
                );
            }
            let versions = list_at(conversion, &["webhook", "conversionReviewVersions"]);
            let field_path = path.child("conversionReviewVersions");
            if versions.is_empty() {
                errors.required(&field_path, "");
            } else if !versions.iter().any(|v| v == "v1" || v == "v1beta1") {
                errors.invalid(
                    &field_path,
                    json!(versions),
                    "must include at least one of v1, v1beta1",
                );
            }
        }
        "" if conversion.is_null() => {}
        "" => errors.required(&path.child("strategy"), ""),
        other => errors.unsupported(&path.child("strategy"), other, &["None", "Webhook"]),
    }
}

/// Validates that every version in `status.storedVersions` is still defined. Objects stored in a
/// removed version would be unreadable.
fn validate_stored_versions(crd: &Value, errors: &mut Errors) {
    let path = Path::new("status.storedVersions");
    let stored = list_at(crd, &["status", "storedVersions"]);
    if stored.is_empty() {
        return errors.invalid(&path, json!([]), "must have at least one stored version");
    }
    let defined: BTreeSet<&str> = list_at(crd, &["spec", "versions"])
        .iter()
        .filter_map(|version| version["name"].as_str())
        .collect();
    for (i, version) in stored.iter().enumerate() {
        let name = version.as_str().unwrap_or_default();
        if !defined.contains(name) {
            let detail = format!(
                "missing from spec.versions; {name} was previously a storage version, and must \
                 remain in spec.versions until a storage migration ensures no data remains \
                 persisted in {name} and removes {name} from status.storedVersions"
            );
            errors.invalid(&path.index(i), name, detail);
        }
    }
}

const API_APPROVED_ANNOTATION: &str = "api-approved.kubernetes.io";

/// Validates that a CRD in a `k8s.io` or `kubernetes.io` group, which the Kubernetes project
/// reserves, has the API approval annotation.
fn validate_api_approval(crd: &Value, errors: &mut Errors) {
    let group = str_at(crd, &["spec", "group"]);
    if !["k8s.io", "kubernetes.io"].iter().any(|domain| {
        group
            .strip_suffix(domain)
            .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    }) {
        return;
    }
    let see_also = "see https://github.com/kubernetes/enhancements/pull/1111";
    let path = Path::new("metadata.annotations").key(API_APPROVED_ANNOTATION);
    let annotation = str_at(crd, &["metadata", "annotations", API_APPROVED_ANNOTATION]);
    let is_url = annotation.split_once("://").is_some_and(|(scheme, rest)| {
        !scheme.is_empty() && !rest.is_empty() && !rest.starts_with('/')
    });
    if annotation.is_empty() {
        errors.required(
            &path,
            &format!(
                "protected groups must have approval annotation \
            {API_APPROVED_ANNOTATION:?}, {see_also}"
            ),
        );
    } else if !is_url && !annotation.starts_with("unapproved") {
        let detail = format!(
            "protected groups must have approval annotation {API_APPROVED_ANNOTATION:?} with \
             either a URL or a reason starting with \"unapproved\", {see_also}"
        );
        errors.invalid(&path, annotation, detail);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn valid_crd() -> Value {
        let version = json!({
            "name": "v1",
            "served": true,
            "storage": true,
            "schema": { "openAPIV3Schema": { "type": "object" } },
        });
        let names =
            json!({"plural": "foos", "singular": "foo", "kind": "Foo", "listKind": "FooList"});
        json!({
            "metadata": { "name": "foos.ex.com" },
            "spec": {
                "group": "ex.com",
                "scope": "Namespaced",
                "names": names,
                "versions": [version],
                "conversion": { "strategy": "None" },
            },
            "status": { "storedVersions": ["v1"] },
        })
    }

    fn error_messages(crd: &Value) -> Vec<String> {
        let mut errors = Errors::default();
        validate_crd(crd, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn crd_errors_name_the_invalid_field() {
        assert_eq!(error_messages(&valid_crd()), Vec::<String>::new());
        let second = |storage: bool| {
            json!({
                "name": "v2",
                "served": true,
                "storage": storage,
                "schema": { "openAPIV3Schema": { "type": "object" } },
            })
        };
        let cases: &[(&str, Value, &str)] = &[
            (
                "/spec/group",
                json!("com"),
                "spec.group: Invalid value: \"com\": should be a domain with at least one dot",
            ),
            (
                "/spec/scope",
                json!("Node"),
                "spec.scope: Unsupported value: \"Node\": supported values: \"Cluster\", \
                 \"Namespaced\"",
            ),
            (
                "/spec/names/kind",
                json!("Foo_"),
                "spec.names.kind: Invalid value: \"Foo_\": may have mixed case, but should \
                 otherwise match: ",
            ),
            (
                "/spec/names/listKind",
                json!("Foo"),
                "spec.names.listKind: Invalid value: \"Foo\": kind and listKind may not be the \
                 same",
            ),
            (
                "/spec/versions/0/schema",
                json!(null),
                "spec.versions[0].schema.openAPIV3Schema: Required value: schemas are required",
            ),
            (
                "/spec/versions/0/storage",
                json!(false),
                "must have exactly one version marked as storage version",
            ),
            (
                "/spec/versions/0/name",
                json!("v2"),
                "status.storedVersions[0]: Invalid value: \"v1\": missing from spec.versions; v1 \
                 was ",
            ),
            (
                "/spec/versions/0/name",
                json!("V1"),
                "spec.versions[0].name: Invalid value: \"V1\": a DNS-1035 label must consist of",
            ),
            (
                "/spec/versions",
                json!([valid_crd()["spec"]["versions"][0], second(true)]),
                "must have exactly one version marked as storage version",
            ),
            (
                "/spec/versions",
                json!([
                    valid_crd()["spec"]["versions"][0],
                    valid_crd()["spec"]["versions"][0]
                ]),
                "must contain unique version names",
            ),
            (
                "/spec/conversion/strategy",
                json!("Magic"),
                "spec.conversion.strategy: Unsupported value: \"Magic\"",
            ),
            (
                "/spec/conversion/strategy",
                json!("Webhook"),
                "spec.conversion.webhookClientConfig: Required value: required when",
            ),
        ];
        for (path, value, expected) in cases {
            let mut crd = valid_crd();
            *crd.pointer_mut(path).unwrap() = value.clone();
            let messages = error_messages(&crd);
            assert!(
                messages.iter().any(|text| text.contains(expected)),
                "{path}: {expected}\n{messages:?}"
            );
        }
        let mut crd = valid_crd();
        crd["spec"]["preserveUnknownFields"] = json!(true);
        assert!(
            error_messages(&crd)[0]
                .starts_with("spec.preserveUnknownFields: Invalid value: true: cannot set to true")
        );
    }

    #[test]
    fn conversion_webhook_client_config_is_validated() {
        let path = "spec.conversion.webhookClientConfig";
        let messages_for = |client: Value| {
            let mut crd = valid_crd();
            let webhook = json!({"clientConfig": client, "conversionReviewVersions": ["v1"]});
            crd["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": webhook});
            (STRATEGY.defaults)(&mut crd);
            error_messages(&crd)
        };
        assert_eq!(
            messages_for(json!({"url": "https://a.b:8443/convert"})),
            Vec::<String>::new()
        );
        assert_eq!(
            messages_for(json!({})),
            [format!(
                "{path}: Required value: exactly one of url or service is required"
            )]
        );
        for (url, detail) in [
            (
                "http://a.b/",
                "'https' is the only allowed URL scheme; desired format: https://host[/path]",
            ),
            (
                "https:///c",
                "host must be specified; desired format: https://host[/path]",
            ),
            (
                "https://me:x@a.b/",
                "user information is not permitted in the URL",
            ),
            (
                "https://a.b/?c=d",
                "query parameters are not permitted in the URL",
            ),
            ("https://a.b/#c", "fragments are not permitted in the URL"),
        ] {
            let messages = messages_for(json!({ "url": url }));
            assert!(
                messages.len() == 1
                    && messages[0].starts_with(&format!("{path}.url: Invalid value: "))
                    && messages[0].ends_with(detail),
                "{messages:?}"
            );
        }
        assert_eq!(
            messages_for(json!({"service": {"name": "s"}})),
            [format!("{path}.service.namespace: Required value")]
        );
    }

    #[test]
    fn protected_groups_require_approval_annotation() {
        let mut crd = valid_crd();
        crd["spec"]["group"] = json!("x.k8s.io");
        crd["metadata"]["name"] = json!("foos.x.k8s.io");
        assert!(error_messages(&crd)[0].starts_with(
            "metadata.annotations[api-approved.kubernetes.io]: Required value: protected groups"
        ));
        for (value, is_valid) in [
            ("unapproved, a test", true),
            ("https://github.com/x", true),
            ("yes", false),
        ] {
            crd["metadata"]["annotations"] = json!({API_APPROVED_ANNOTATION: value});
            assert_eq!(error_messages(&crd).is_empty(), is_valid, "{value}");
        }
    }

    #[test]
    fn crd_update_tolerates_existing_errors_and_freezes_scope_once_established() {
        let update = |new: &Value, old: &Value| {
            let mut errors = Errors::default();
            (STRATEGY.validate_update)(new, old, &mut errors);
            errors.0.iter().map(ToString::to_string).collect::<Vec<_>>()
        };
        let mut old = valid_crd();
        old["spec"]["versions"][0]["schema"] = Value::Null;
        let mut new = old.clone();
        new["spec"]["names"]["shortNames"] = json!(["fo"]);
        assert_eq!(update(&new, &old), Vec::<String>::new());
        new["spec"]["versions"][0]["storage"] = json!(false);
        assert!(update(&new, &old)[0].contains("exactly one version"));
        let mut other = valid_crd();
        other["spec"]["scope"] = json!("Cluster");
        assert_eq!(
            update(&other, &valid_crd()),
            Vec::<String>::new(),
            "scope is mutable until the CRD is established"
        );
        let mut established = valid_crd();
        established["status"]["conditions"] = json!([{"type": "Established", "status": "True"}]);
        assert_eq!(
            update(&other, &established),
            ["spec.scope: Invalid value: \"Cluster\": field is immutable"]
        );
    }

    #[test]
    fn crd_update_reports_new_error_when_error_list_is_full() {
        let mut old = valid_crd();
        old["spec"]["names"]["shortNames"] =
            (0..200).map(|index| format!("Invalid{index}")).collect();
        let mut new = old.clone();
        let is_accepted = |new: &Value| {
            let mut errors = Errors::default();
            (STRATEGY.validate_update)(new, &old, &mut errors);
            errors.is_empty()
        };
        new["metadata"]["labels"] = json!({"a": "b"});
        assert!(is_accepted(&new));
        ensure_list(&mut new, &["spec", "names", "shortNames"]).push(json!("New"));
        assert!(!is_accepted(&new));
    }

    #[test]
    fn ill_typed_cel_rule_is_rejected_unless_already_stored() {
        let mut stored = valid_crd();
        stored["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["x-kubernetes-validations"] =
            json!([{"rule": "self.kind == 1"}]);
        let mut errors = Errors::default();
        (STRATEGY.validate_create)(&stored, &mut errors);
        assert_eq!(
            errors.0[0].path.to_string(),
            "spec.validation.openAPIV3Schema.x-kubernetes-validations[0].rule"
        );

        let mut second = stored["spec"]["versions"][0].clone();
        second["name"] = json!("v2");
        second["storage"] = json!(false);
        second["schema"]["openAPIV3Schema"]["properties"] = json!({"spec": {"type": "object"}});
        let mut updated = stored.clone();
        ensure_list(&mut updated, &["spec", "versions"]).push(second);
        for (old, expected_errors) in [(&stored, 0), (&valid_crd(), 2)] {
            let mut errors = Errors::default();
            (STRATEGY.validate_update)(&updated, old, &mut errors);
            assert_eq!(errors.0.len(), expected_errors, "{errors:?}");
        }
    }
}
