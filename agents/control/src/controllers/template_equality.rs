//! Compares pod templates by value, as `equality.Semantic.DeepEqual` compares Go's structs.
//!
//! Go cannot tell the zero value of a field from its absence unless the field is a pointer, and it
//! compares quantities as numbers. Clients therefore write one template in several ways.
//!
//! Template hashes do not use this form, because existing pods carry them in their labels.
//!
//! The registry's test `template_equality` checks the lists below against the schema.

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::Value;

use crate::meta;
use crate::quantity::Quantity;

/// Maps with keys that users choose. An entry counts even if its value is empty.
const STRING_MAPS: &[&str] = &[
    "annotations",
    "labels",
    "matchLabels",
    "nodeSelector",
    "options",
    "userAnnotations",
    "volumeAttributes",
];
const RESOURCE_LISTS: &[&str] = &["limits", "overhead", "requests"];
/// Optional fields other than strings that are not pointers. Decoding fills in the required ones.
const VALUE_FIELDS: &[&str] = &[
    "chapAuthDiscovery",
    "chapAuthSession",
    "divisor",
    "failureThreshold",
    "generation",
    "hostIPC",
    "hostNetwork",
    "hostPID",
    "hostPort",
    "initialDelaySeconds",
    "metadata",
    "partition",
    "periodSeconds",
    "readOnly",
    "resources",
    "spec",
    "sslEnabled",
    "stdin",
    "stdinOnce",
    "successThreshold",
    "timeoutSeconds",
    "tty",
];
/// The pointers to strings for which the empty string is valid and has a meaning of its own.
const STRING_POINTERS: &[&str] = &["storageClassName", "volumeAttributesClassName"];

/// Returns a value that is equal for two templates if they describe the same pods.
pub fn canonical_form(template: &PodTemplateSpec) -> Value {
    let mut value = meta::to_json(template);
    canonicalize("", &mut value);
    value
}

fn canonicalize(field: &str, value: &mut Value) {
    match value {
        Value::Object(_) if STRING_MAPS.contains(&field) => {}
        Value::Object(list) if RESOURCE_LISTS.contains(&field) => {
            list.values_mut().for_each(canonicalize_quantity)
        }
        Value::Object(fields) => fields.retain(|name, value| {
            canonicalize(name, value);
            !equals_absence(name, value) && !is_default(field, name, value)
        }),
        Value::Array(items) => items.iter_mut().for_each(|item| canonicalize("", item)),
        _ if matches!(field, "divisor" | "sizeLimit") => canonicalize_quantity(value),
        _ => {}
    }
}

/// Rounds as the API server does for new content.
fn canonicalize_quantity(value: &mut Value) {
    match value.as_str().map(Quantity::parse) {
        Some(Ok(quantity)) if quantity.is_zero() => *value = 0.into(),
        Some(Ok(quantity)) => *value = format!("{}n", quantity.rounded_to_milli().nanos()).into(),
        _ => {}
    }
}

fn equals_absence(field: &str, value: &Value) -> bool {
    let is_in = |names: &[&str]| names.contains(&field);
    match value {
        Value::Null => true,
        Value::Bool(is_set) => !is_set && is_in(VALUE_FIELDS),
        Value::Number(number) => number.as_i64() == Some(0) && is_in(VALUE_FIELDS),
        Value::String(text) => text.is_empty() && !is_in(STRING_POINTERS),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => {
            fields.is_empty()
                && [VALUE_FIELDS, STRING_MAPS, RESOURCE_LISTS]
                    .into_iter()
                    .any(is_in)
        }
    }
}

/// Returns whether a field has a default that earlier versions of the API server did not set.
fn is_default(parent: &str, field: &str, value: &Value) -> bool {
    match (parent, field) {
        ("fileKeyRef", "optional") => *value == false,
        ("azureDisk", "cachingMode") => value == "ReadWrite",
        ("azureDisk", "fsType") => value == "ext4",
        ("azureDisk", "kind") => value == "Shared",
        ("scaleIO", "fsType") => value == "xfs",
        ("scaleIO", "storageMode") => value == "ThinProvisioned",
        _ => false,
    }
}
