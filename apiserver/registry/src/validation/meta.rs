//! Validation of `ObjectMeta` on create and update: names, labels, annotations, owner references
//! and finalizers (apimachinery `pkg/api/validation/objectmeta.go`).

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::names::{self, NameRule};
use crate::field::{Errors, Path, excerpt};
use crate::json::{go_quote, list_at, map_at, semantic_eq, str_at};

/// Maximum total size of all annotation keys and values.
pub(crate) const MAX_ANNOTATIONS_BYTES: usize = 256 * 1024;

/// The properties of a resource type that decide which metadata is valid.
#[derive(Clone, Copy, Debug)]
pub struct MetaRules {
    /// The required syntax of `metadata.name`.
    pub name_rule: NameRule,
    pub namespaced: bool,
    /// Whether a finalizer needs a domain prefix. Upstream does not require one of custom
    /// resources, nor of some built-in kinds.
    pub needs_finalizer_domain: bool,
}

/// Validates the metadata of an object of any kind.
pub fn validate_object_meta(rules: MetaRules, obj: &Value, errors: &mut Errors) {
    let metadata = &obj["metadata"];
    let path = Path::new("metadata");
    let generate_name = str_at(metadata, &["generateName"]);
    if !generate_name.is_empty() {
        for message in rules.name_rule.check(generate_name, true) {
            errors.invalid(&path.child("generateName"), generate_name, message);
        }
    }
    match str_at(metadata, &["name"]) {
        "" => errors.required(&path.child("name"), "name or generateName is required"),
        name => {
            for message in rules.name_rule.check(name, false) {
                errors.invalid(&path.child("name"), name, message);
            }
        }
    }
    match str_at(metadata, &["namespace"]) {
        "" if rules.namespaced => errors.required(&path.child("namespace"), ""),
        ns if rules.namespaced => {
            for message in names::dns1123_label(ns) {
                errors.invalid(&path.child("namespace"), ns, message);
            }
        }
        "" => {}
        _ => errors.forbidden(&path.child("namespace"), "not allowed on this type"),
    }
    if metadata["generation"].as_i64().is_some_and(|g| g < 0) {
        errors.invalid(
            &path.child("generation"),
            metadata["generation"].clone(),
            "must be greater than or equal to 0",
        );
    }
    validate_mutable_fields(metadata, &path, errors);
    validate_finalizers(rules, metadata, &path.child("finalizers"), errors);
}

/// Validates labels, annotations and owner references, which are checked on both create and update.
fn validate_mutable_fields(metadata: &Value, path: &Path, errors: &mut Errors) {
    validate_labels(&metadata["labels"], &path.child("labels"), errors);
    validate_annotations(&metadata["annotations"], &path.child("annotations"), errors);
    validate_owner_references(metadata, &path.child("ownerReferences"), errors);
}

/// Validates the syntax of label keys and values.
pub fn validate_labels(map: &Value, path: &Path, errors: &mut Errors) {
    for (key, value) in map.as_object().into_iter().flatten() {
        if errors.is_full() {
            return;
        }
        for message in names::qualified_name(key) {
            errors.invalid(path, key.as_str(), message);
        }
        let value = value.as_str().unwrap_or("");
        for message in names::label_value(value) {
            errors.invalid(path, value, message);
        }
    }
}

/// Validates the syntax of annotation keys and the total size of the annotations.
pub fn validate_annotations(map: &Value, path: &Path, errors: &mut Errors) {
    let mut total_bytes = 0;
    for (key, value) in map.as_object().into_iter().flatten() {
        // Keys are lowercased first, because old annotations have uppercase letters in their
        // prefix.
        for message in names::qualified_name(&key.to_lowercase()) {
            errors.invalid(path, key.as_str(), message);
        }
        total_bytes += key.len() + value.as_str().map_or(0, str::len);
    }
    if total_bytes > MAX_ANNOTATIONS_BYTES {
        errors.too_long(path, MAX_ANNOTATIONS_BYTES);
    }
}

fn validate_owner_references(metadata: &Value, path: &Path, errors: &mut Errors) {
    let mut controller: Option<String> = None;
    // Upstream's errors name the list without the index of the element.
    for owner in list_at(metadata, &["ownerReferences"]) {
        if errors.is_full() {
            return;
        }
        let field = |f: &str| str_at(owner, &[f]);
        let api_version = field("apiVersion");
        if api_version.is_empty() || api_version.matches('/').count() > 1 {
            errors.invalid(
                &path.child("apiVersion"),
                api_version,
                "version must not be empty",
            );
        }
        for name in ["kind", "name", "uid"] {
            if field(name).is_empty() {
                errors.invalid(&path.child(name), "", "must not be empty");
            }
        }
        if field("kind") == "Event"
            && (api_version == "v1" || api_version.starts_with("events.k8s.io/"))
        {
            errors.invalid(
                path,
                owner.clone(),
                format!("{api_version}, Kind=Event is disallowed from being an owner"),
            );
        }
        if owner["controller"] == true {
            let current = format!("{}/{}", field("kind"), field("name"));
            if let Some(first) = &controller {
                let message = format!(
                    "Only one reference can have Controller set to true. Found \"true\" in \
                     references for {first} and {current}"
                );
                errors.invalid(path, excerpt(&metadata["ownerReferences"]), message);
            } else {
                controller = Some(current);
            }
        }
    }
}

/// Finalizers that do not need a domain prefix.
const STANDARD_FINALIZERS: &[&str] = &["orphan", "foregroundDeletion", "kubernetes"];

fn validate_finalizers(rules: MetaRules, metadata: &Value, path: &Path, errors: &mut Errors) {
    let entries: Vec<&str> = list_at(metadata, &["finalizers"])
        .iter()
        .filter_map(Value::as_str)
        .collect();
    for (i, finalizer) in entries.iter().enumerate() {
        names::qualified_name(finalizer)
            .into_iter()
            .for_each(|message| errors.invalid(path, *finalizer, message));
        // Many controllers of custom resources have finalizers without a domain.
        if rules.needs_finalizer_domain {
            validate_finalizer_domain(finalizer, &path.index(i), errors);
        }
    }
    if entries.contains(&"orphan") && entries.contains(&"foregroundDeletion") {
        let message = "finalizer orphan and foregroundDeletion cannot be both set";
        errors.invalid(path, kontiki_tree::json!(entries), message);
    }
}

/// Validates a finalizer name: it must be a qualified name with a domain prefix, unless it is a
/// standard finalizer.
pub fn validate_finalizer_name(finalizer: &str, path: &Path, errors: &mut Errors) {
    for message in names::qualified_name(finalizer) {
        errors.invalid(path, finalizer, message);
    }
    validate_finalizer_domain(finalizer, path, errors);
}

fn validate_finalizer_domain(finalizer: &str, path: &Path, errors: &mut Errors) {
    if !finalizer.contains('/')
        && !STANDARD_FINALIZERS.contains(&finalizer)
        && names::qualified_name(finalizer).is_empty()
    {
        errors.invalid(
            path,
            finalizer,
            "name is neither a standard finalizer name nor is it fully qualified",
        );
    }
}

/// Validates the metadata changes of an update. The caller has already restored the read-only
/// fields, such as the generation and timestamps.
pub fn validate_object_meta_update(
    rules: MetaRules,
    new: &Value,
    old: &Value,
    errors: &mut Errors,
) {
    let metadata = &new["metadata"];
    let old_metadata = &old["metadata"];
    let path = Path::new("metadata");
    if old_metadata["deletionTimestamp"].is_string() {
        let old_finalizers: BTreeSet<&str> = list_at(old_metadata, &["finalizers"])
            .iter()
            .filter_map(Value::as_str)
            .collect();
        let mut added: Vec<&str> = list_at(metadata, &["finalizers"])
            .iter()
            .filter_map(Value::as_str)
            .filter(|finalizer| !old_finalizers.contains(finalizer))
            .collect();
        added.sort_unstable();
        if !added.is_empty() {
            let quoted: Vec<String> = added.iter().map(|finalizer| go_quote(finalizer)).collect();
            let message = format!(
                "no new finalizers can be added if the object is being deleted, found new \
                 finalizers []string{{{}}}",
                quoted.join(", ")
            );
            errors.forbidden(&path.child("finalizers"), message);
        }
    }
    for field in [
        "name",
        "namespace",
        "uid",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
    ] {
        if !semantic_eq(&metadata[field], &old_metadata[field])
            && (field != "namespace" || rules.namespaced)
        {
            errors.invalid(
                &path.child(field),
                metadata[field].clone(),
                "field is immutable",
            );
        }
    }
    validate_mutable_fields(metadata, &path, errors);
    // Upstream validates finalizer names only on create. Here an update is also rejected if it sets
    // a finalizer that no controller could own.
    if !semantic_eq(&metadata["finalizers"], &old_metadata["finalizers"]) {
        validate_finalizers(rules, metadata, &path.child("finalizers"), errors);
    }
}

/// Validates a `metav1.LabelSelector`.
pub fn validate_label_selector(selector: &Value, path: &Path, errors: &mut Errors) {
    if let Some(pairs) = map_at(selector, &["matchLabels"]) {
        validate_labels(
            &Value::Object(pairs.clone()),
            &path.child("matchLabels"),
            errors,
        );
    }
    for (i, requirement) in list_at(selector, &["matchExpressions"]).iter().enumerate() {
        let path = path.child("matchExpressions").index(i);
        let values = list_at(requirement, &["values"]);
        match str_at(requirement, &["operator"]) {
            "In" | "NotIn" if values.is_empty() => {
                errors.required(
                    &path.child("values"),
                    "must be specified when `operator` is 'In' or 'NotIn'",
                );
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                errors.forbidden(
                    &path.child("values"),
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                );
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            other => errors.invalid(
                &path.child("operator"),
                other,
                "not a valid selector operator",
            ),
        }
        let key = str_at(requirement, &["key"]);
        for message in names::qualified_name(key) {
            errors.invalid(&path.child("key"), key, message);
        }
        for (j, value) in values.iter().enumerate() {
            let value = value.as_str().unwrap_or("");
            for message in names::label_value(value) {
                errors.invalid(&path.child("values").index(j), value, message);
            }
        }
    }
}
