//! Whether a schema may stand in a definition.
//!
//! | module | what it asks |
//! |---|---|
//! | `structure` | does every field say its type, outside of `anyOf` and its kin? |
//! | `words` | are there only words that Kubernetes knows, and do they fit each other? |
//! | [`validations`] | are the CEL rules well-typed and affordable? |

mod structure;
pub mod validations;
mod words;

use kontiki_base::limits;
use serde_json::Value;

use super::{Schema, each, keeps_unknown, shape, validate};
use crate::field::{Errors, Path};

/// What may stand at the root of a schema whose `status` is written on its own, as Go calls it.
const AT_ROOT: &[(&str, &str)] = &[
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
    ("x-kubernetes-preserve-unknown-fields", "XPreserveUnknownFields"),
    ("x-kubernetes-validations", "XValidations"),
];

/// Checks `openAPIV3Schema` of a version. `has_status`: the version has the subresource `status`.
pub fn check(schema: &Value, at: &Path, has_status: bool, errors: &mut Errors) {
    let before = errors.0.len();
    root(schema, at, has_status, errors);
    let mut found = structure::check(schema, at);
    if found.is_empty() {
        defaults(schema, at, &mut found);
    }
    errors.0.append(&mut found.0);
    words::check(schema, at, errors);
    if errors.0.len() == before {
        patterns(schema, at, errors);
    }
}

fn root(schema: &Value, at: &Path, has_status: bool, errors: &mut Errors) {
    if schema["nullable"] == true {
        errors.forbidden(&at.child("nullable"), "nullable cannot be true at the root");
    }
    if !has_status {
        return;
    }
    let says = |value: &Value| !crate::val::is_empty(value) && *value != false && *value != "";
    let known = |word: &str| AT_ROOT.iter().any(|(allowed, _)| *allowed == word);
    if schema.as_object().into_iter().flatten().any(|(word, value)| says(value) && !known(word)) {
        let names: Vec<&str> = AT_ROOT.iter().map(|(_, go)| *go).collect();
        let why = format!("only [{}] fields are allowed at the root of the schema if the status subresource is enabled", names.join(" "));
        errors.invalid(at, "", why);
    }
}

/// There is room for so many patterns.
fn patterns(schema: &Value, at: &Path, errors: &mut Errors) {
    let mut all = std::collections::BTreeSet::new();
    each(schema, &mut |node| all.extend(node["pattern"].as_str()));
    if all.len() > limits::PATTERNS {
        errors.invalid(at, "", format!("must not have more than {} different patterns, but has {}", limits::PATTERNS, all.len()));
    }
}

/// A default has no unknown fields, and is valid itself.
fn defaults(schema: &Value, at: &Path, errors: &mut Errors) {
    let compiled = Schema::new(schema);
    default_below(&compiled, schema, at, errors);
}

fn default_below(schema: &Schema, node: &Value, at: &Path, errors: &mut Errors) {
    if let Some(default) = node.get("default").filter(|d| !d.is_null()) {
        let at = at.child("default");
        let mut pruned = default.clone();
        if shape::prune_part(&mut pruned, node) || pruned != *default {
            errors.invalid(&at, default.clone(), "must not have unknown fields");
        }
        errors.0.extend(validate::part(schema, default, node).0.into_iter().map(|mut error| {
            error.path = at.join(&error.path);
            error
        }));
    }
    if node["items"].is_object() {
        default_below(schema, &node["items"], &at.child("items"), errors);
    }
    for (name, below) in node["properties"].as_object().into_iter().flatten() {
        default_below(schema, below, &at.child("properties").key(name), errors);
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn texts(schema: &Value, has_status: bool) -> Vec<String> {
        let mut errors = Errors::default();
        check(schema, &Path::new("s"), has_status, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    /// A schema with one field.
    fn field(schema: Value) -> Value {
        json!({"type": "object", "properties": {"a": schema}})
    }

    #[test]
    fn schemas_of_real_definitions_pass() {
        let schema = json!({"type": "object", "description": "A", "required": ["spec"], "properties": {
            "metadata": {"type": "object", "properties": {"name": {"type": "string", "maxLength": 20}}},
            "spec": {"type": "object", "properties": {
                "port": {"x-kubernetes-int-or-string": true, "anyOf": [{"type": "integer"}, {"type": "string"}], "pattern": "^\\d+$"},
                "mode": {"type": "string", "enum": ["a", "b"], "default": "a"},
                "any": {"x-kubernetes-preserve-unknown-fields": true},
                "one": {"type": "object", "properties": {"x": {"type": "string"}, "y": {"type": "string"}},
                        "oneOf": [{"required": ["x"]}, {"required": ["y"]}]},
                "list": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["k"],
                         "items": {"type": "object", "required": ["k"], "properties": {"k": {"type": "string"}}}},
            }},
        }});
        assert_eq!(texts(&schema, true), Vec::<String>::new());
    }

    #[test]
    fn every_mistake_has_its_place_and_text() {
        let table = [
            (json!({"properties": {"a": {}}}), "s.properties[a].type: Required value: must not be empty for specified object fields"),
            (json!({"properties": {"a": {}}}), "s.type: Required value: must not be empty at the root"),
            (json!({"type": "string"}), "s.type: Invalid value: \"string\": must be object at the root"),
            (json!({"type": "object", "nullable": true}), "s.nullable: Forbidden: nullable cannot be true at the root"),
            (json!({"type": "object", "additionalProperties": true}), "s.additionalProperties: Forbidden: must not be used at the root"),
            (field(json!({"type": "array"})), "s.properties[a].items: Required value: must be specified"),
            (
                field(json!({"type": "text"})),
                "s.properties[a].type: Unsupported value: \"text\": supported values: \"array\", \"boolean\", \"integer\", \"number\", \"object\", \"string\"",
            ),
            (field(json!({"type": "string", "pattern": "("})), "must be a valid regular expression, but isn't: "),
            (
                field(json!({"type": "string", "anyOf": [{"type": "string"}]})),
                "s.properties[a].anyOf[0].type: Forbidden: must be empty to be structural",
            ),
            (
                field(json!({"type": "object", "anyOf": [{"properties": {"b": {"minimum": 1}}}]})),
                "s.properties[a].properties[b]: Required value: because it is defined in s.properties[a].anyOf[0].properties[b]",
            ),
            (field(json!({"$ref": "x", "type": "string"})), "s.properties[a].$ref: Forbidden: $ref is not supported"),
            (field(json!({"type": "array", "uniqueItems": true, "items": {"type": "string"}})), "s.properties[a].uniqueItems: Forbidden: "),
            (
                field(json!({"type": "object", "properties": {"b": {"type": "string"}}, "additionalProperties": {"type": "string"}})),
                "s.properties[a].additionalProperties: Forbidden: additionalProperties and properties are mutual exclusive",
            ),
            (field(json!({"type": "integer", "default": "x"})), "s.properties[a].default: Invalid value: \"string\": "),
            (
                field(json!({"type": "object", "default": {"b": 1}})),
                "s.properties[a].default: Invalid value: {\"b\":1}: must not have unknown fields",
            ),
            (
                json!({"type": "object", "properties": {"metadata": {"type": "object", "properties": {"labels": {"type": "object"}}}}}),
                "s.properties[metadata]: Forbidden: must not specify anything other than name and generateName, but metadata is implicitly specified",
            ),
            (field(json!({"type": "object", "x-kubernetes-embedded-resource": true})), "s.properties[a].properties: Required value: "),
            (
                field(json!({"type": "array", "x-kubernetes-list-type": "map", "items": {"type": "object"}})),
                "s.properties[a].x-kubernetes-list-map-keys: Required value: must not be empty if x-kubernetes-list-type is map",
            ),
            (
                field(json!({"type": "array", "x-kubernetes-list-type": "set", "items": {"type": "object"}})),
                "s.properties[a].items.x-kubernetes-map-type: Invalid value: null: must be atomic as item of a list with x-kubernetes-list-type=set",
            ),
        ];
        for (schema, expected) in table {
            let found = texts(&schema, false);
            assert!(found.iter().any(|text| text.contains(expected)), "{expected}\n{found:?}");
        }
        assert!(texts(&json!({"type": "object", "maxProperties": 3}), true)[0].contains("fields are allowed at the root"));
    }
}
