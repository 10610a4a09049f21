//! Validation of schema keywords: which OpenAPI keywords a CRD may use, and which combinations of
//! `x-kubernetes-*` extensions are valid.

use kontiki_tree::Value;

use crate::field::{Errors, Path};
use crate::schema::keywords::list_map_keys;
use crate::structural::SCHEMA_LIST_KEYWORDS;

const SUPPORTED_TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];

/// OpenAPI keywords that Kubernetes does not support.
const UNSUPPORTED_KEYWORDS: &[&str] = &[
    "id",
    "additionalItems",
    "patternProperties",
    "definitions",
    "dependencies",
    "$ref",
];

/// The position of a schema node, which determines the keywords that it may use.
#[derive(Clone, Copy, Default)]
struct NodeContext {
    is_root: bool,
    /// Whether the node is at or below the `apiVersion`, `kind` or `metadata` of a resource.
    in_resource_meta: bool,
    /// The end of the error message if the node must not have a default. Empty if a default is
    /// allowed.
    no_default_reason: &'static str,
}

pub(super) fn check(schema: &Value, path: &Path, errors: &mut Errors) {
    check_node(
        schema,
        NodeContext {
            is_root: true,
            ..NodeContext::default()
        },
        path,
        errors,
    );
}

fn keyword_str<'v>(node: &'v Value, keyword: &str) -> &'v str {
    node[keyword].as_str().unwrap_or_default()
}

fn check_node(schema: &Value, context: NodeContext, path: &Path, errors: &mut Errors) {
    check_basic_keywords(schema, context, path, errors);
    if schema["uniqueItems"] == true {
        let detail =
            "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&path.child("uniqueItems"), detail);
    }
    let child_context = NodeContext {
        is_root: false,
        ..context
    };
    let properties = schema["properties"].as_object().filter(|p| !p.is_empty());
    let additional = &schema["additionalProperties"];
    if properties.is_some() && (additional.is_object() || *additional == false) {
        errors.forbidden(
            &path.child("additionalProperties"),
            "additionalProperties and properties are mutual exclusive",
        );
    }
    if additional.is_object() {
        let no_default_reason = if context.in_resource_meta {
            "inside additionalProperties applying to object metadata"
        } else {
            context.no_default_reason
        };
        check_node(
            additional,
            NodeContext {
                no_default_reason,
                ..child_context
            },
            &path.child("additionalProperties"),
            errors,
        );
    }
    for (name, field) in properties.into_iter().flatten() {
        let mut field_context = child_context;
        if (context.is_root || schema["x-kubernetes-embedded-resource"] == true)
            && matches!(name.as_str(), "apiVersion" | "kind" | "metadata")
        {
            field_context.in_resource_meta = true;
            if context.is_root {
                field_context.no_default_reason = match name.as_str() {
                    "apiVersion" => "in top-level apiVersion",
                    "kind" => "in top-level kind",
                    _ => "in top-level metadata",
                };
            }
        }
        check_node(
            field,
            field_context,
            &path.child("properties").key(name),
            errors,
        );
    }
    for keyword in SCHEMA_LIST_KEYWORDS {
        for (i, branch) in schema[keyword].as_array().into_iter().flatten().enumerate() {
            check_node(branch, child_context, &path.child(keyword).index(i), errors);
        }
    }
    for keyword in ["not", "items"] {
        if schema[keyword].is_object() {
            check_node(
                &schema[keyword],
                child_context,
                &path.child(keyword),
                errors,
            );
        }
    }
    check_list_and_map_types(schema, path, errors);
    check_rule_fields(schema, path, errors);
}

fn check_basic_keywords(schema: &Value, context: NodeContext, path: &Path, errors: &mut Errors) {
    let schema_type = keyword_str(schema, "type");
    if !schema_type.is_empty() && !SUPPORTED_TYPES.contains(&schema_type) {
        errors.unsupported(&path.child("type"), schema_type, SUPPORTED_TYPES);
    }
    if schema_type == "null" {
        errors.forbidden(
            &path.child("type"),
            "type cannot be set to null, use nullable as an alternative",
        );
    }
    if !schema["default"].is_null() && !context.no_default_reason.is_empty() {
        errors.forbidden(
            &path.child("default"),
            format!("must not be set {}", context.no_default_reason),
        );
    }
    for keyword in UNSUPPORTED_KEYWORDS {
        if !schema[keyword].is_null() && schema[keyword] != "" {
            errors.forbidden(&path.child(keyword), format!("{keyword} is not supported"));
        }
    }
    if schema["items"].is_array() {
        errors.forbidden(
            &path.child("items"),
            "items must be a schema object and not an array",
        );
    }
    if context.in_resource_meta && schema["x-kubernetes-embedded-resource"] == true {
        errors.forbidden(
            &path.child("x-kubernetes-embedded-resource"),
            "must not be used inside of resource meta",
        );
    }
    if schema["x-kubernetes-preserve-unknown-fields"] == false {
        errors.invalid(
            &path.child("x-kubernetes-preserve-unknown-fields"),
            false,
            "must be true or undefined",
        );
    }
}

/// Checks an extension that requires a certain `type` and has a fixed set of allowed values.
fn check_extension(
    schema: &Value,
    keyword: &str,
    required_type: &str,
    allowed: &[&str],
    path: &Path,
    errors: &mut Errors,
) {
    let Some(value) = schema[keyword].as_str() else {
        return;
    };
    match keyword_str(schema, "type") {
        actual if actual == required_type => {}
        "" => errors.required(
            &path.child("type"),
            &format!("must be {required_type} if {keyword} is specified"),
        ),
        other => errors.invalid(
            &path.child("type"),
            other,
            format!("must be {required_type} if {keyword} is specified"),
        ),
    }
    if !allowed.contains(&value) {
        errors.unsupported(&path.child(keyword), value, allowed);
    }
}

fn check_list_and_map_types(schema: &Value, path: &Path, errors: &mut Errors) {
    check_extension(
        schema,
        "x-kubernetes-map-type",
        "object",
        &["atomic", "granular"],
        path,
        errors,
    );
    check_extension(
        schema,
        "x-kubernetes-list-type",
        "array",
        &["atomic", "set", "map"],
        path,
        errors,
    );
    let list_type = keyword_str(schema, "x-kubernetes-list-type");
    let items = &schema["items"];
    let has_keys = list_map_keys(schema).next().is_some();
    if has_keys && list_type != "map" {
        let list_type_path = path.child("x-kubernetes-list-type");
        let detail = "must be map if x-kubernetes-list-map-keys is non-empty";
        if list_type.is_empty() {
            errors.required(&list_type_path, detail)
        } else {
            errors.invalid(&list_type_path, list_type, detail)
        }
    }
    if matches!(list_type, "set" | "map") && items["nullable"] == true {
        errors.forbidden(
            &path.child("items").child("nullable"),
            format!("cannot be nullable when x-kubernetes-list-type is {list_type}"),
        );
    }
    match list_type {
        "set" => {
            let keyword = if keyword_str(items, "type") == "array" {
                "x-kubernetes-list-type"
            } else {
                "x-kubernetes-map-type"
            };
            let is_atomic = keyword_str(items, keyword) == "atomic"
                || keyword_str(items, "type") == "array" && items[keyword].is_null();
            if matches!(keyword_str(items, "type"), "array" | "object") && !is_atomic {
                let detail = "must be atomic as item of a list with x-kubernetes-list-type=set";
                errors.invalid(
                    &path.child("items").child(keyword),
                    items[keyword].clone(),
                    detail,
                );
            }
        }
        "map" => check_map_list_keys(schema, has_keys, path, errors),
        _ => {}
    }
}

/// Checks that the keys of a map list are scalar fields that every element has.
fn check_map_list_keys(schema: &Value, has_keys: bool, path: &Path, errors: &mut Errors) {
    let keyword = "x-kubernetes-list-map-keys";
    let items = &schema["items"];
    if !has_keys {
        errors.required(
            &path.child(keyword),
            "must not be empty if x-kubernetes-list-type is map",
        );
    }
    let item_path = path.child("items");
    if items.is_null() {
        return errors.required(
            &item_path,
            "must have a schema if x-kubernetes-list-type is map",
        );
    }
    if keyword_str(items, "type") != "object" {
        let detail = "must be object if parent array's x-kubernetes-list-type is map";
        return errors.invalid(&item_path.child("type"), keyword_str(items, "type"), detail);
    }
    let mut seen = Vec::new();
    for key in list_map_keys(schema) {
        if seen.contains(&key) {
            errors.invalid(
                &path.child(keyword),
                schema[keyword].clone(),
                "must not contain duplicate entries",
            );
        }
        seen.push(key);
        let Some(field) = items["properties"].get(key) else {
            errors.invalid(
                &path.child(keyword),
                schema[keyword].clone(),
                "entries must all be names of item properties",
            );
            continue;
        };
        let item_path = item_path.child("properties").key(key);
        if matches!(keyword_str(field, "type"), "array" | "object") {
            let detail = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&item_path.child("type"), keyword_str(field, "type"), detail);
        }
        let is_required = items["required"]
            .as_array()
            .is_some_and(|r| r.iter().any(|name| name == key));
        if !is_required && field["default"].is_null() {
            let detail = "this property is in x-kubernetes-list-map-keys, so it must have a \
                default or be a required property";
            errors.required(&item_path.child("default"), detail);
        }
        if field["nullable"] == true {
            errors.forbidden(
                &item_path.child("nullable"),
                "this property is in x-kubernetes-list-map-keys, so it cannot be nullable",
            );
        }
    }
}

const SUPPORTED_REASONS: &[&str] = &[
    "FieldValueDuplicate",
    "FieldValueForbidden",
    "FieldValueInvalid",
    "FieldValueRequired",
];

/// Checks the fields of each CEL validation rule, without parsing its expressions.
fn check_rule_fields(schema: &Value, path: &Path, errors: &mut Errors) {
    for (i, rule) in schema["x-kubernetes-validations"]
        .as_array()
        .into_iter()
        .flatten()
        .enumerate()
    {
        let path = path.child("x-kubernetes-validations").index(i);
        let has_line_breaks =
            |keyword: &str| keyword_str(rule, keyword).trim().contains(['\n', '\r']);
        let message = keyword_str(rule, "message");
        let expression = keyword_str(rule, "rule").trim();
        if expression.is_empty() {
            errors.required(&path.child("rule"), "rule is not specified");
        } else if !message.is_empty() && message.trim().is_empty() {
            errors.invalid(
                &path.child("message"),
                message,
                "message must be non-empty if specified",
            );
        } else if has_line_breaks("message") {
            errors.invalid(
                &path.child("message"),
                message,
                "message must not contain line breaks",
            );
        } else if has_line_breaks("rule") && message.is_empty() {
            errors.required(
                &path.child("message"),
                "message must be specified if rule contains line breaks",
            );
        }
        for keyword in ["messageExpression", "fieldPath"] {
            if !keyword_str(rule, keyword).is_empty()
                && keyword_str(rule, keyword).trim().is_empty()
            {
                errors.required(
                    &path.child(keyword),
                    &format!("{keyword} must be non-empty if specified"),
                );
            }
        }
        if has_line_breaks("fieldPath") {
            errors.invalid(
                &path.child("fieldPath"),
                keyword_str(rule, "fieldPath"),
                "fieldPath must not contain line breaks",
            );
        }
        let reason = keyword_str(rule, "reason");
        if !reason.is_empty() && !SUPPORTED_REASONS.contains(&reason) {
            errors.unsupported(&path.child("reason"), reason, SUPPORTED_REASONS);
        }
    }
}
