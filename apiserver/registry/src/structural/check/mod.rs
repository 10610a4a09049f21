//! Validation of a CRD's `openAPIV3Schema` when the CRD is created or updated.
//!
//! - `structure`: the schema is structural, that is, every field has a type outside of `allOf`,
//!   `anyOf`, `oneOf` and `not`.
//! - `keywords`: the schema uses only keywords that Kubernetes supports, in valid combinations.
//! - [`validations`]: the CEL rules are well-typed and within the cost limits.

mod keywords;
mod structure;
pub mod validations;

use kontiki_base::limits;
use kontiki_tree::Value;

use super::{StructuralSchema, preserves_unknown_fields, pruning, validate, visit_schemas};
use crate::field::{Errors, Path};

/// The keywords that are allowed at the root of a schema with the `status` subresource, each with
/// the Go field name that the error message uses.
const ALLOWED_ROOT_KEYWORDS: &[(&str, &str)] = &[
    ("description", "Description"),
    ("type", "Type"),
    ("format", "Format"),
    ("title", "Title"),
    ("maximum", "Maximum"),
    ("exclusiveMaximum", "ExclusiveMaximum"),
    ("minimum", "Minimum"),
    ("exclusiveMinimum", "ExclusiveMinimum"),
    ("maxLength", "MaxLength"),
    ("minLength", "MinLength"),
    ("pattern", "Pattern"),
    ("maxItems", "MaxItems"),
    ("minItems", "MinItems"),
    ("uniqueItems", "UniqueItems"),
    ("multipleOf", "MultipleOf"),
    ("required", "Required"),
    ("items", "Items"),
    ("properties", "Properties"),
    ("externalDocs", "ExternalDocs"),
    ("example", "Example"),
    (
        "x-kubernetes-preserve-unknown-fields",
        "XPreserveUnknownFields",
    ),
    ("x-kubernetes-validations", "XValidations"),
];

/// Validates the `openAPIV3Schema` of a version. `has_status` is true if the version has the
/// `status` subresource.
pub fn check(schema: &Value, path: &Path, has_status: bool, errors: &mut Errors) {
    let errors_before = errors.0.len();
    check_root(schema, path, has_status, errors);
    let mut structural_errors = structure::check(schema, path);
    if structural_errors.is_empty() {
        check_defaults(schema, path, &mut structural_errors);
    }
    errors.0.append(&mut structural_errors.0);
    keywords::check(schema, path, errors);
    if errors.0.len() == errors_before {
        check_pattern_count(schema, path, errors);
    }
}

fn check_root(schema: &Value, path: &Path, has_status: bool, errors: &mut Errors) {
    if schema["nullable"] == true {
        errors.forbidden(
            &path.child("nullable"),
            "nullable cannot be true at the root",
        );
    }
    if !has_status {
        return;
    }
    let is_set = |value: &Value| {
        !crate::json::is_semantically_empty(value) && *value != false && *value != ""
    };
    let is_allowed = |keyword: &str| {
        ALLOWED_ROOT_KEYWORDS
            .iter()
            .any(|(allowed, _)| *allowed == keyword)
    };
    if schema
        .as_object()
        .into_iter()
        .flatten()
        .any(|(keyword, value)| (is_set(value) || keyword == "default") && !is_allowed(keyword))
    {
        let names: Vec<&str> = ALLOWED_ROOT_KEYWORDS
            .iter()
            .map(|(_, go_name)| *go_name)
            .collect();
        let detail = format!(
            "only [{}] fields are allowed at the root of the schema if the status subresource is \
             enabled",
            names.join(" ")
        );
        errors.invalid(path, "", detail);
    }
}

/// Checks that the schema has at most [`limits::MAX_SCHEMA_PATTERNS`] distinct patterns.
fn check_pattern_count(schema: &Value, path: &Path, errors: &mut Errors) {
    let mut distinct = std::collections::BTreeSet::new();
    visit_schemas(schema, &mut |node| {
        distinct.extend(node["pattern"].as_str())
    });
    if distinct.len() > limits::MAX_SCHEMA_PATTERNS {
        errors.invalid(
            path,
            "",
            format!(
                "must not have more than {} different patterns, but has {}",
                limits::MAX_SCHEMA_PATTERNS,
                distinct.len()
            ),
        );
    }
}

/// Checks that each default has no unknown fields and is valid against its schema.
fn check_defaults(schema: &Value, path: &Path, errors: &mut Errors) {
    let compiled = StructuralSchema::new(schema);
    check_defaults_recursively(&compiled, schema, path, errors);
}

fn check_defaults_recursively(
    schema: &StructuralSchema,
    node: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    if let Some(default) = node.get("default").filter(|d| !d.is_null()) {
        let path = path.child("default");
        let mut pruned = default.clone();
        if pruning::prune_nested_value(&mut pruned, node) || pruned != *default {
            errors.invalid(&path, default.clone(), "must not have unknown fields");
        }
        errors.0.extend(
            validate::validate_nested_value(schema, default, node)
                .0
                .into_iter()
                .map(|mut error| {
                    error.path = path.join(&error.path);
                    error
                }),
        );
    }
    if node["items"].is_object() {
        check_defaults_recursively(schema, &node["items"], &path.child("items"), errors);
    }
    for (name, property) in node["properties"].as_object().into_iter().flatten() {
        check_defaults_recursively(
            schema,
            property,
            &path.child("properties").key(name),
            errors,
        );
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn error_messages(schema: &Value, has_status: bool) -> Vec<String> {
        let mut errors = Errors::default();
        check(schema, &Path::new("s"), has_status, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    /// Returns an object schema whose only field, `a`, has the given schema.
    fn schema_with_field(schema: Value) -> Value {
        json!({"type": "object", "properties": {"a": schema}})
    }

    #[test]
    fn realistic_crd_schema_is_accepted() {
        let schema = json!({
            "type": "object",
            "description": "A",
            "required": ["spec"],
            "properties": {
                "metadata": {
                    "type": "object",
                    "properties": { "name": { "type": "string", "maxLength": 20 } },
                },
                "spec": {
                    "type": "object",
                    "properties": {
                        "port": {
                            "x-kubernetes-int-or-string": true,
                            "anyOf": [{ "type": "integer" }, { "type": "string" }],
                            "pattern": "^\\d+$",
                        },
                        "mode": { "type": "string", "enum": ["a", "b"], "default": "a" },
                        "any": { "x-kubernetes-preserve-unknown-fields": true },
                        "one": {
                            "type": "object",
                            "properties": { "x": { "type": "string" }, "y": { "type": "string" } },
                            "oneOf": [{ "required": ["x"] }, { "required": ["y"] }],
                        },
                        "list": {
                            "type": "array",
                            "x-kubernetes-list-type": "map",
                            "x-kubernetes-list-map-keys": ["k"],
                            "items": {
                                "type": "object",
                                "required": ["k"],
                                "properties": { "k": { "type": "string" } },
                            },
                        },
                    },
                },
            },
        });
        assert_eq!(error_messages(&schema, true), Vec::<String>::new());
    }

    #[test]
    fn schema_errors_have_expected_path_and_message() {
        let table = [
            (
                json!({"properties": {"a": {}}}),
                "s.properties[a].type: Required value: must not be empty for specified object \
                 fields",
            ),
            (
                json!({"properties": {"a": {}}}),
                "s.type: Required value: must not be empty at the root",
            ),
            (
                json!({"type": "string"}),
                "s.type: Invalid value: \"string\": must be object at the root",
            ),
            (
                json!({"type": "object", "nullable": true}),
                "s.nullable: Forbidden: nullable cannot be true at the root",
            ),
            (
                json!({"type": "object", "additionalProperties": true}),
                "s.additionalProperties: Forbidden: must not be used at the root",
            ),
            (
                schema_with_field(json!({"type": "array"})),
                "s.properties[a].items: Required value: must be specified",
            ),
            (
                schema_with_field(json!({"type": "text"})),
                "s.properties[a].type: Unsupported value: \"text\": supported values: \"array\", \
                 \"boolean\", \"integer\", \"number\", \"object\", \"string\"",
            ),
            (
                schema_with_field(json!({"type": "string", "pattern": "("})),
                "must be a valid regular expression, but isn't: ",
            ),
            (
                schema_with_field(json!({"type": "string", "anyOf": [{"type": "string"}]})),
                "s.properties[a].anyOf[0].type: Forbidden: must be empty to be structural",
            ),
            (
                schema_with_field(
                    json!({"type": "object", "anyOf": [{"properties": {"b": {"minimum": 1}}}]}),
                ),
                "s.properties[a].properties[b]: Required value: because it is defined in \
                 s.properties[a].anyOf[0].properties[b]",
            ),
            (
                schema_with_field(json!({"$ref": "x", "type": "string"})),
                "s.properties[a].$ref: Forbidden: $ref is not supported",
            ),
            (
                schema_with_field(
                    json!({"type": "array", "uniqueItems": true, "items": {"type": "string"}}),
                ),
                "s.properties[a].uniqueItems: Forbidden: ",
            ),
            (
                schema_with_field(json!({
                    "type": "object",
                    "properties": { "b": { "type": "string" } },
                    "additionalProperties": { "type": "string" },
                })),
                "s.properties[a].additionalProperties: Forbidden: additionalProperties and \
                 properties are mutual exclusive",
            ),
            (
                schema_with_field(json!({"type": "integer", "default": "x"})),
                "s.properties[a].default: Invalid value: \"string\": ",
            ),
            (
                schema_with_field(json!({"type": "object", "default": {"b": 1}})),
                "s.properties[a].default: Invalid value: {\"b\":1}: must not have unknown fields",
            ),
            (
                json!({
                    "type": "object",
                    "properties": {
                        "metadata": {
                            "type": "object",
                            "properties": { "labels": { "type": "object" } },
                        },
                    },
                }),
                "s.properties[metadata]: Forbidden: must not specify anything other than name and \
                 generateName, but metadata is implicitly specified",
            ),
            (
                schema_with_field(
                    json!({"type": "object", "x-kubernetes-embedded-resource": true}),
                ),
                "s.properties[a].properties: Required value: ",
            ),
            (
                schema_with_field(json!({
                    "type": "array",
                    "x-kubernetes-list-type": "map",
                    "items": { "type": "object" },
                })),
                "s.properties[a].x-kubernetes-list-map-keys: Required value: must not be empty if \
                 x-kubernetes-list-type is map",
            ),
            (
                schema_with_field(json!({
                    "type": "array",
                    "x-kubernetes-list-type": "set",
                    "items": { "type": "object" },
                })),
                "s.properties[a].items.x-kubernetes-map-type: Invalid value: null: must be atomic \
                 as item of a list with x-kubernetes-list-type=set",
            ),
        ];
        for (schema, expected) in table {
            let errors = error_messages(&schema, false);
            assert!(
                errors.iter().any(|text| text.contains(expected)),
                "{expected}\n{errors:?}"
            );
        }
        assert!(
            error_messages(&json!({"type": "object", "maxProperties": 3}), true)[0]
                .contains("fields are allowed at the root")
        );
    }
}
