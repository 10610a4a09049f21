//! Pruning and defaulting of custom resources: removes the fields that the schema does not declare,
//! and fills in its defaults.

use kontiki_base::limits;
use kontiki_tree::Value;

use super::{RESOURCE_META_FIELDS, preserves_unknown_fields};
use crate::schema::json::{LazyPath, MAX_REPORTED_FIELDS};
use crate::schema::keywords::field_schema;
use crate::schema::normalize::{NormalizeError, normalize_object_meta};

/// Why an object cannot be pruned and defaulted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PruneError {
    #[error(transparent)]
    Normalize(#[from] NormalizeError),
    #[error(
        "the schema's defaults would grow the object by more than {} bytes",
        limits::MAX_DEFAULTING_BYTES
    )]
    DefaultsTooLarge,
}

/// The problems found while pruning an object.
#[derive(Debug, Default)]
struct PruneReport {
    /// The paths of the first [`MAX_REPORTED_FIELDS`] unknown fields.
    unknown_fields: Vec<String>,
    /// The first error from decoding the metadata of an embedded resource.
    metadata_error: Option<NormalizeError>,
}

/// Prunes an object, and returns the paths of the pruned fields.
pub(super) fn prune_object(object: &mut Value, schema: &Value) -> Result<Vec<String>, PruneError> {
    let mut report = PruneReport::default();
    prune(object, schema, &LazyPath::Root, &mut report);
    report
        .metadata_error
        .map_or(Ok(report.unknown_fields), |error| Err(error.into()))
}

/// Like [`prune_object`], and fills in the defaults. After an error, the object is still processed
/// as far as possible.
pub(super) fn prune_and_default(
    object: &mut Value,
    schema: &Value,
) -> Result<Vec<String>, PruneError> {
    let pruned = prune_object(object, schema);
    let mut remaining_bytes = limits::MAX_DEFAULTING_BYTES;
    if !apply_defaults(object, schema, &mut remaining_bytes) {
        return Err(PruneError::DefaultsTooLarge);
    }
    pruned
}

/// Calls `visit` with each field that [`prune_and_default`] would add.
pub(super) fn for_each_default(
    value: &Value,
    schema: &Value,
    remaining_bytes: &mut usize,
    visit: &mut dyn FnMut(&str, &Value),
) -> Result<(), PruneError> {
    for item in value.as_array().into_iter().flatten() {
        for_each_default(item, &schema["items"], remaining_bytes, visit)?;
    }
    let Some(map) = value.as_object() else {
        return Ok(());
    };
    for (key, property) in schema["properties"].as_object().into_iter().flatten() {
        if let Some(default) = missing_default(map.get(key), property) {
            *remaining_bytes = remaining_bytes
                .checked_sub(key.len() + approximate_size(default))
                .ok_or(PruneError::DefaultsTooLarge)?;
            visit(key, default);
            for_each_default(default, property, remaining_bytes, visit)?;
        }
    }
    for (key, value) in map {
        if let Some(property) = field_schema(schema, key) {
            for_each_default(value, property, remaining_bytes, visit)?;
        }
    }
    Ok(())
}

/// Returns the default of a field, unless it has a value.
fn missing_default<'a>(value: Option<&Value>, property: &'a Value) -> Option<&'a Value> {
    let is_missing = value.is_none_or(|value| value.is_null() && property["nullable"] != true);
    property.get("default").filter(|_| is_missing)
}

/// Prunes a value that is not a whole resource. Returns whether it had unknown fields.
pub(super) fn prune_nested_value(value: &mut Value, schema: &Value) -> bool {
    let mut report = PruneReport::default();
    prune(
        value,
        schema,
        &LazyPath::Key(&LazyPath::Root, ""),
        &mut report,
    );
    !report.unknown_fields.is_empty()
}

/// Removes the fields that the schema does not declare, and nulls in fields that are neither
/// nullable nor defaulted.
fn prune(value: &mut Value, schema: &Value, path: &LazyPath<'_>, report: &mut PruneReport) {
    let is_embedded = schema["x-kubernetes-embedded-resource"] == true;
    if is_embedded && value["metadata"].is_object() {
        match normalize_object_meta(value, path) {
            Ok(unknown) => report.unknown_fields.extend(
                unknown
                    .into_iter()
                    .take(MAX_REPORTED_FIELDS.saturating_sub(report.unknown_fields.len())),
            ),
            Err(error) => report.metadata_error = report.metadata_error.take().or(Some(error)),
        }
    }
    match value {
        Value::Object(map) => map.retain(|key, value| {
            if (is_embedded || matches!(path, LazyPath::Root))
                && RESOURCE_META_FIELDS.contains(&key.as_str())
            {
                return true;
            }
            let field_path = LazyPath::Key(path, key);
            let Some(property) = field_schema(schema, key) else {
                let keep =
                    preserves_unknown_fields(schema) || schema["additionalProperties"] == true;
                if !keep && report.unknown_fields.len() < MAX_REPORTED_FIELDS {
                    report.unknown_fields.push(field_path.to_string());
                }
                return keep;
            };
            if value.is_null() && property["nullable"] != true {
                return property.get("default").is_some();
            }
            prune(value, property, &field_path, report);
            true
        }),
        // A node that preserves unknown fields and has no `items` accepts a list of arbitrary
        // values.
        Value::Array(_) if schema["items"].is_null() && preserves_unknown_fields(schema) => {}
        Value::Array(items) => {
            for (i, item) in items.iter_mut().enumerate() {
                prune(item, &schema["items"], &LazyPath::Index(path, i), report);
            }
        }
        _ => {}
    }
}

/// Applies defaults recursively below the values that are present. Returns `false` if they do not
/// all fit into `remaining_bytes`.
fn apply_defaults(value: &mut Value, schema: &Value, remaining_bytes: &mut usize) -> bool {
    match value {
        Value::Object(map) => {
            for (key, property) in schema["properties"].as_object().into_iter().flatten() {
                if let Some(default) = missing_default(map.get(key), property) {
                    let Some(remaining) =
                        remaining_bytes.checked_sub(key.len() + approximate_size(default))
                    else {
                        return false;
                    };
                    *remaining_bytes = remaining;
                    map.insert(key.clone(), default.clone());
                }
            }
            map.iter_mut().all(|(key, value)| {
                field_schema(schema, key)
                    .is_none_or(|property| apply_defaults(value, property, remaining_bytes))
            })
        }
        Value::Array(items) => items
            .iter_mut()
            .all(|item| apply_defaults(item, &schema["items"], remaining_bytes)),
        _ => true,
    }
}

/// Returns the approximate size of a value in bytes.
fn approximate_size(value: &Value) -> usize {
    8 + match value {
        Value::String(text) => text.len(),
        Value::Array(items) => items.iter().map(approximate_size).sum(),
        Value::Object(map) => map
            .iter()
            .map(|(key, value)| key.len() + approximate_size(value))
            .sum(),
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::{Map, json};

    use super::*;

    fn schema() -> Value {
        json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "properties": {
                        "replicas": { "type": "integer" },
                        "mode": { "type": "string", "default": "a" },
                        "any": { "type": "object", "x-kubernetes-preserve-unknown-fields": true },
                        "map": { "type": "object", "additionalProperties": { "type": "integer" } },
                        "json": { "x-kubernetes-preserve-unknown-fields": true },
                        "items": {
                            "type": "array",
                            "items": {
                                "type": "object",
                                "properties": { "name": { "type": "string" } },
                            },
                        },
                        "template": {
                            "type": "object",
                            "x-kubernetes-embedded-resource": true,
                            "x-kubernetes-preserve-unknown-fields": true,
                        },
                    },
                },
            },
        })
    }

    #[test]
    fn unknown_fields_are_pruned_and_defaults_applied() {
        let mut object = json!({
            "apiVersion": "x/v1",
            "kind": "F",
            "metadata": { "name": "f" },
            "extra": 1,
            "spec": {
                "replicas": 2,
                "mode": null,
                "unknown": 1,
                "any": { "x": [1] },
                "map": { "k": 1 },
                "items": [{ "name": "a", "v": 1 }],
            },
        });
        assert_eq!(
            prune_and_default(&mut object, &schema()).unwrap(),
            ["extra", "spec.items[0].v", "spec.unknown"]
        );
        let spec = json!({
            "replicas": 2,
            "mode": "a",
            "any": { "x": [1] },
            "map": { "k": 1 },
            "items": [{ "name": "a" }],
        });
        assert_eq!(
            object,
            json!({"apiVersion": "x/v1", "kind": "F", "metadata": {"name": "f"}, "spec": spec})
        );
    }

    #[test]
    fn preserve_unknown_fields_keeps_arbitrary_json() {
        for json in [
            json!([{"a": [{"b": 1}]}, null]),
            json!({"a": [{"b": null}]}),
            json!(1),
        ] {
            let object = json!({"spec": {"mode": "b", "json": json}});
            let mut pruned = object.clone();
            assert_eq!(
                (prune_and_default(&mut pruned, &schema()), pruned),
                (Ok(Vec::new()), object)
            );
        }
    }

    #[test]
    fn embedded_resource_metadata_is_coerced_to_object_meta() {
        let template = |metadata: Value| {
            json!({
                "spec": { "mode": "a", "template": { "kind": "P", "x": 1, "metadata": metadata } },
            })
        };
        let mut object = template(json!({"name": "a", "nope": 1}));
        assert_eq!(
            prune_and_default(&mut object, &schema()).unwrap(),
            ["spec.template.metadata.nope"]
        );
        assert_eq!(object, template(json!({"name": "a"})));
        let error = prune_and_default(&mut template(json!({"labels": {"v": 1}})), &schema())
            .unwrap_err()
            .to_string();
        assert_eq!(
            error,
            "json: cannot unmarshal number into Go struct field ObjectMeta.labels of type string"
        );
    }

    #[test]
    fn defaulting_is_limited_in_size() {
        let item = json!({
            "type": "object",
            "properties": { "a": { "type": "string", "default": "x".repeat(1 << 16) } },
        });
        let schema =
            json!({"type": "object", "properties": {"l": {"type": "array", "items": item}}});
        let mut object = json!({"l": vec![json!({}); 1 << 12]});
        assert!(prune_and_default(&mut object, &schema).is_err());
        assert!(approximate_size(&object) < limits::MAX_DEFAULTING_BYTES + (1 << 17));
    }

    #[test]
    fn reported_unknown_fields_are_capped() {
        let fields: Map = (0..2 * MAX_REPORTED_FIELDS)
            .map(|i| (format!("x{i}"), Value::from("x")))
            .collect();
        let mut object = json!({"spec": fields});
        assert_eq!(
            prune_and_default(&mut object, &schema()).unwrap().len(),
            MAX_REPORTED_FIELDS
        );
        assert_eq!(
            object,
            json!({"spec": {"mode": "a"}}),
            "unknown fields are pruned even if they are not reported"
        );
    }
}
