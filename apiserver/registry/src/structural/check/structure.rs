//! Checks that a schema is structural (upstream's `ValidateStructural`).
//!
//! Types are declared once, in the tree of `properties` and `items`. The logical junctors `allOf`,
//! `anyOf`, `oneOf` and `not` may only restrict values.

use kontiki_tree::{Text, Value, json};

use super::preserves_unknown_fields;
use crate::field::{Errors, Path};
use crate::schema::pattern;

/// The position of a node in the schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Level {
    Root,
    Field,
    Item,
}

/// Returns all errors, sorted by their text and without duplicates.
pub(super) fn check(schema: &Value, path: &Path) -> Errors {
    let mut errors = Errors::default();
    check_node(schema, Level::Root, path, &mut errors);
    check_completeness(schema, schema, path, path, &mut errors);
    errors.0.sort_by_cached_key(ToString::to_string);
    errors.0.dedup();
    errors
}

fn keyword_str<'v>(node: &'v Value, keyword: &str) -> &'v str {
    node[keyword].as_str().unwrap_or_default()
}

fn properties(node: &Value) -> impl Iterator<Item = (&Text, &Value)> {
    node["properties"].as_object().into_iter().flatten()
}

fn check_node(schema: &Value, level: Level, path: &Path, errors: &mut Errors) {
    if keyword_str(schema, "type") == "array" && schema["items"].is_null() {
        errors.required(&path.child("items"), "must be specified");
    }
    if schema["items"].is_object() {
        check_node(&schema["items"], Level::Item, &path.child("items"), errors);
    }
    for (name, property) in properties(schema) {
        check_node(
            property,
            Level::Field,
            &path.child("properties").key(name),
            errors,
        );
    }
    let additional = &schema["additionalProperties"];
    if !additional.is_null() && level == Level::Root {
        errors.forbidden(
            &path.child("additionalProperties"),
            "must not be used at the root",
        );
    }
    if additional.is_object() {
        check_node(
            additional,
            Level::Field,
            &path.child("additionalProperties"),
            errors,
        );
    }
    check_value_validations(schema, false, path, errors);
    check_type(schema, level, path, errors);
    check_metadata(schema, level, path, errors);
}

fn check_type(schema: &Value, level: Level, path: &Path, errors: &mut Errors) {
    let is_true = |keyword: &str| schema[keyword] == true;
    let is_int_or_string = is_true("x-kubernetes-int-or-string");
    let is_embedded = is_true("x-kubernetes-embedded-resource");
    for keyword in [
        "x-kubernetes-preserve-unknown-fields",
        "x-kubernetes-embedded-resource",
    ] {
        if is_int_or_string && is_true(keyword) {
            errors.invalid(
                &path.child(keyword),
                true,
                "must be false if x-kubernetes-int-or-string is true",
            );
        }
    }
    let type_path = path.child("type");
    match keyword_str(schema, "type") {
        "object" => {}
        "" if is_embedded => errors.required(
            &type_path,
            "must be object if x-kubernetes-embedded-resource is true",
        ),
        other if is_embedded => errors.invalid(
            &type_path,
            other,
            "must be object if x-kubernetes-embedded-resource is true",
        ),
        "" if is_int_or_string || preserves_unknown_fields(schema) => {}
        "" => errors.required(
            &type_path,
            match level {
                Level::Root => "must not be empty at the root",
                Level::Field => "must not be empty for specified object fields",
                Level::Item => "must not be empty for specified array items",
            },
        ),
        other if level == Level::Root => {
            errors.invalid(&type_path, other, "must be object at the root")
        }
        _ => {}
    }
    if is_embedded && !schema["additionalProperties"].is_null() {
        errors.forbidden(
            &path.child("additionalProperties"),
            "must not be used if x-kubernetes-embedded-resource is set",
        );
    }
    if is_embedded && !preserves_unknown_fields(schema) && properties(schema).next().is_none() {
        let detail = "must not be empty if x-kubernetes-embedded-resource is true without \
            x-kubernetes-preserve-unknown-fields";
        errors.required(&path.child("properties"), detail);
    }
}

/// Checks the types of `apiVersion`, `kind` and `metadata`, and that the root schema restricts only
/// `name` and `generateName` of `metadata`.
fn check_metadata(schema: &Value, level: Level, path: &Path, errors: &mut Errors) {
    if level != Level::Root && schema["x-kubernetes-embedded-resource"] != true {
        return;
    }
    for (name, expected) in [
        ("apiVersion", "string"),
        ("kind", "string"),
        ("metadata", "object"),
    ] {
        let Some(field) = schema["properties"].get(name) else {
            continue;
        };
        if keyword_str(field, "type") != expected {
            errors.invalid(
                &path.child("properties").key(name).child("type"),
                keyword_str(field, "type"),
                format!("must be {expected}"),
            );
        }
    }
    let Some(metadata) = schema["properties"]["metadata"]
        .as_object()
        .filter(|_| level == Level::Root)
    else {
        return;
    };
    let is_allowed = |(keyword, value): (&Text, &Value)| match keyword.as_str() {
        "type" | "description" | "title" | "default" => true,
        "properties" => value.as_object().is_none_or(|p| {
            p.keys()
                .all(|name| name == "name" || name == "generateName")
        }),
        _ => crate::json::is_semantically_empty(value) || *value == false,
    };
    if !metadata.iter().all(is_allowed) {
        let detail = "must not specify anything other than name and generateName, but metadata is \
            implicitly specified";
        errors.forbidden(&path.child("properties").key("metadata"), detail);
    }
}

fn junctor_branches<'s>(schema: &'s Value, path: &Path) -> Vec<(&'s Value, Path)> {
    let lists = ["anyOf", "allOf", "oneOf"].into_iter().flat_map(|keyword| {
        let list = schema[keyword].as_array().into_iter().flatten().enumerate();
        list.map(move |(i, branch)| (branch, path.child(keyword).index(i)))
    });
    let not = Some(&schema["not"])
        .filter(|n| n.is_object())
        .map(|n| (n, path.child("not")));
    lists.chain(not).collect()
}

/// Returns whether `any_of` is the int-or-string pattern, the only `anyOf` that may declare types.
fn is_int_or_string_any_of(any_of: &Value) -> bool {
    *any_of == json!([{"type": "integer"}, {"type": "string"}])
}

/// Checks the `pattern` and the junctor branches of a node. If `allow_int_or_string` is true, its
/// `anyOf` may be the int-or-string pattern even though the node has no type.
fn check_value_validations(
    schema: &Value,
    allow_int_or_string: bool,
    path: &Path,
    errors: &mut Errors,
) {
    let pattern_text = keyword_str(schema, "pattern");
    if let Some(detail) = pattern::compile(pattern_text)
        .err()
        .filter(|_| !pattern_text.is_empty())
    {
        errors.invalid(
            &path.child("pattern"),
            pattern_text,
            format!("must be a valid regular expression, but isn't: {detail}"),
        );
    }
    let is_typed = !schema["type"].is_null() || schema["x-kubernetes-int-or-string"] == true;
    let skipped = if (allow_int_or_string || is_typed) && is_int_or_string_any_of(&schema["anyOf"])
    {
        2
    } else {
        0
    };
    for (i, (branch, path)) in junctor_branches(schema, path)
        .into_iter()
        .enumerate()
        .skip(skipped)
    {
        let is_int_or_string_all_of = i == skipped
            && schema["allOf"][0] == *branch
            && is_int_or_string_any_of(&branch["anyOf"]);
        check_nested_value_validation(branch, is_int_or_string_all_of, &path, errors);
    }
}

/// Checks that a junctor branch only restricts values, and declares no types, defaults or
/// Kubernetes extensions.
fn check_nested_value_validation(
    branch: &Value,
    allow_int_or_string: bool,
    path: &Path,
    errors: &mut Errors,
) {
    check_value_validations(branch, allow_int_or_string, path, errors);
    if branch["items"].is_object() {
        check_nested_value_validation(&branch["items"], false, &path.child("items"), errors);
    }
    for (name, property) in properties(branch) {
        check_nested_value_validation(property, false, &path.child("properties").key(name), errors);
    }
    if branch["properties"].get("metadata").is_some() {
        errors.forbidden(
            &path.child("properties").key("metadata"),
            "must not be specified in a nested context",
        );
    }
    for (keyword, detail) in [
        ("type", "must be empty to be structural"),
        ("additionalProperties", "must be undefined to be structural"),
        ("default", "must be undefined to be structural"),
        ("title", "must be empty to be structural"),
        ("description", "must be empty to be structural"),
        ("nullable", "must be false to be structural"),
        (
            "x-kubernetes-preserve-unknown-fields",
            "must be false to be structural",
        ),
        (
            "x-kubernetes-embedded-resource",
            "must be false to be structural",
        ),
        (
            "x-kubernetes-int-or-string",
            "must be false to be structural",
        ),
        (
            "x-kubernetes-list-map-keys",
            "must be empty to be structural",
        ),
        (
            "x-kubernetes-list-type",
            "must be undefined to be structural",
        ),
        (
            "x-kubernetes-map-type",
            "must be undefined to be structural",
        ),
    ] {
        let is_set = branch
            .get(keyword)
            .is_some_and(|v| !v.is_null() && *v != false && *v != "");
        if is_set || keyword == "additionalProperties" && branch[keyword] == false {
            errors.forbidden(&path.child(keyword), detail);
        }
    }
}

/// Checks that every field and item that a junctor branch restricts is also declared outside of the
/// branch. `inner` is `schema` itself or one of its branches.
fn check_completeness(
    schema: &Value,
    inner: &Value,
    path: &Path,
    inner_path: &Path,
    errors: &mut Errors,
) {
    for (branch, branch_path) in junctor_branches(inner, inner_path) {
        check_completeness(schema, branch, path, &branch_path, errors);
    }
    let is_outer = std::ptr::eq(schema, inner);
    for (name, property) in properties(inner) {
        let child_path = path.child("properties").key(name);
        let inner_child_path = inner_path.child("properties").key(name);
        let additional = &schema["additionalProperties"];
        let declared = schema["properties"]
            .get(name)
            .or(Some(additional).filter(|m| m.is_object()));
        match declared {
            Some(declared) => check_completeness(
                declared,
                if is_outer { declared } else { property },
                &child_path,
                &inner_child_path,
                errors,
            ),
            None if *additional == true => {}
            None => errors.required(
                &child_path,
                &format!("because it is defined in {inner_child_path}"),
            ),
        }
    }
    if inner["items"].is_object() {
        let child_path = path.child("items");
        let inner_child_path = inner_path.child("items");
        match &schema["items"] {
            Value::Null => errors.required(
                &child_path,
                &format!("because it is defined in {inner_child_path}"),
            ),
            items => check_completeness(
                items,
                if is_outer { items } else { &inner["items"] },
                &child_path,
                &inner_child_path,
                errors,
            ),
        }
    }
    let additional = &inner["additionalProperties"];
    if is_outer && additional.is_object() {
        let child_path = path.child("additionalProperties");
        check_completeness(additional, additional, &child_path, &child_path, errors);
    }
}
