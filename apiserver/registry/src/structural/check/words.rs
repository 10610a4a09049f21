//! Words: which of OpenAPI's may be used, and which of Kubernetes' own go together.

use serde_json::Value;

use crate::field::{Errors, Path};
use crate::structural::{LISTED, identity_keys};

const TYPES: &[&str] = &["array", "boolean", "integer", "number", "object", "string"];

/// Words that OpenAPI has and Kubernetes does not.
const UNSUPPORTED: &[&str] = &["id", "additionalItems", "patternProperties", "definitions", "dependencies", "$ref"];

/// Where a node stands, as far as it matters to its words.
#[derive(Clone, Copy, Default)]
struct Inside {
    /// The root of the schema.
    root: bool,
    /// `apiVersion`, `kind` or `metadata` of an object.
    meta: bool,
    /// Why there can be no default.
    no_default: &'static str,
}

pub(super) fn check(schema: &Value, at: &Path, errors: &mut Errors) {
    node(schema, Inside { root: true, ..Inside::default() }, at, errors);
}

fn text<'v>(node: &'v Value, word: &str) -> &'v str {
    node[word].as_str().unwrap_or_default()
}

fn node(schema: &Value, inside: Inside, at: &Path, errors: &mut Errors) {
    plain(schema, inside, at, errors);
    if schema["uniqueItems"] == true {
        let why = "uniqueItems cannot be set to true since the runtime complexity becomes quadratic";
        errors.forbidden(&at.child("uniqueItems"), why);
    }
    let below = Inside { root: false, ..inside };
    let properties = schema["properties"].as_object().filter(|p| !p.is_empty());
    let more = &schema["additionalProperties"];
    if properties.is_some() && (more.is_object() || *more == false) {
        errors.forbidden(&at.child("additionalProperties"), "additionalProperties and properties are mutual exclusive");
    }
    if more.is_object() {
        let no_default = if inside.meta { "inside additionalProperties applying to object metadata" } else { inside.no_default };
        node(more, Inside { no_default, ..below }, &at.child("additionalProperties"), errors);
    }
    for (name, field) in properties.into_iter().flatten() {
        let mut place = below;
        if (inside.root || schema["x-kubernetes-embedded-resource"] == true) && matches!(name.as_str(), "apiVersion" | "kind" | "metadata")
        {
            place.meta = true;
            if inside.root {
                place.no_default = match name.as_str() {
                    "apiVersion" => "in top-level apiVersion",
                    "kind" => "in top-level kind",
                    _ => "in top-level metadata",
                };
            }
        }
        node(field, place, &at.child("properties").key(name), errors);
    }
    for word in LISTED {
        for (i, branch) in schema[word].as_array().into_iter().flatten().enumerate() {
            node(branch, below, &at.child(word).index(i), errors);
        }
    }
    for word in ["not", "items"] {
        if schema[word].is_object() {
            node(&schema[word], below, &at.child(word), errors);
        }
    }
    lists(schema, at, errors);
    rules(schema, at, errors);
}

fn plain(schema: &Value, inside: Inside, at: &Path, errors: &mut Errors) {
    let kind = text(schema, "type");
    if !kind.is_empty() && !TYPES.contains(&kind) {
        errors.unsupported(&at.child("type"), kind, TYPES);
    }
    if kind == "null" {
        errors.forbidden(&at.child("type"), "type cannot be set to null, use nullable as an alternative");
    }
    if !schema["default"].is_null() && !inside.no_default.is_empty() {
        errors.forbidden(&at.child("default"), format!("must not be set {}", inside.no_default));
    }
    for word in UNSUPPORTED {
        if !crate::val::is_empty(&schema[word]) && schema[word] != "" {
            errors.forbidden(&at.child(word), format!("{word} is not supported"));
        }
    }
    if schema["items"].is_array() {
        errors.forbidden(&at.child("items"), "items must be a schema object and not an array");
    }
    if inside.meta && schema["x-kubernetes-embedded-resource"] == true {
        errors.forbidden(&at.child("x-kubernetes-embedded-resource"), "must not be used inside of resource meta");
    }
    if schema["x-kubernetes-preserve-unknown-fields"] == false {
        errors.invalid(&at.child("x-kubernetes-preserve-unknown-fields"), false, "must be true or undefined");
    }
}

/// A word that needs a type and has a few values.
fn extension(schema: &Value, word: &str, kind: &str, allowed: &[&str], at: &Path, errors: &mut Errors) {
    let Some(value) = schema[word].as_str() else { return };
    match text(schema, "type") {
        is if is == kind => {}
        "" => errors.required(&at.child("type"), &format!("must be {kind} if {word} is specified")),
        other => errors.invalid(&at.child("type"), other, format!("must be {kind} if {word} is specified")),
    }
    if !allowed.contains(&value) {
        errors.unsupported(&at.child(word), value, allowed);
    }
}

fn lists(schema: &Value, at: &Path, errors: &mut Errors) {
    extension(schema, "x-kubernetes-map-type", "object", &["atomic", "granular"], at, errors);
    extension(schema, "x-kubernetes-list-type", "array", &["atomic", "set", "map"], at, errors);
    let (kind, items) = (text(schema, "x-kubernetes-list-type"), &schema["items"]);
    let has_keys = identity_keys(schema).next().is_some();
    if has_keys && kind != "map" {
        let (place, why) = (at.child("x-kubernetes-list-type"), "must be map if x-kubernetes-list-map-keys is non-empty");
        if kind.is_empty() { errors.required(&place, why) } else { errors.invalid(&place, kind, why) }
    }
    if matches!(kind, "set" | "map") && items["nullable"] == true {
        errors.forbidden(&at.child("items").child("nullable"), format!("cannot be nullable when x-kubernetes-list-type is {kind}"));
    }
    match kind {
        "set" => {
            let word = if text(items, "type") == "array" { "x-kubernetes-list-type" } else { "x-kubernetes-map-type" };
            let atomic = text(items, word) == "atomic" || text(items, "type") == "array" && items[word].is_null();
            if matches!(text(items, "type"), "array" | "object") && !atomic {
                let why = "must be atomic as item of a list with x-kubernetes-list-type=set";
                errors.invalid(&at.child("items").child(word), items[word].clone(), why);
            }
        }
        "map" => keyed(schema, has_keys, at, errors),
        _ => {}
    }
}

/// The keys of a keyed list are scalar fields that every element has.
fn keyed(schema: &Value, has_keys: bool, at: &Path, errors: &mut Errors) {
    let (word, items) = ("x-kubernetes-list-map-keys", &schema["items"]);
    if !has_keys {
        errors.required(&at.child(word), "must not be empty if x-kubernetes-list-type is map");
    }
    let place = at.child("items");
    if items.is_null() {
        return errors.required(&place, "must have a schema if x-kubernetes-list-type is map");
    }
    if text(items, "type") != "object" {
        let why = "must be object if parent array's x-kubernetes-list-type is map";
        return errors.invalid(&place.child("type"), text(items, "type"), why);
    }
    let mut seen = Vec::new();
    for key in identity_keys(schema) {
        if seen.contains(&key) {
            errors.invalid(&at.child(word), schema[word].clone(), "must not contain duplicate entries");
        }
        seen.push(key);
        let Some(field) = items["properties"].get(key) else {
            errors.invalid(&at.child(word), schema[word].clone(), "entries must all be names of item properties");
            continue;
        };
        let place = place.child("properties").key(key);
        if matches!(text(field, "type"), "array" | "object") {
            let why = "must be a scalar type if parent array's x-kubernetes-list-type is map";
            errors.invalid(&place.child("type"), text(field, "type"), why);
        }
        let required = items["required"].as_array().is_some_and(|r| r.iter().any(|name| name == key));
        if !required && field["default"].is_null() {
            let why = "this property is in x-kubernetes-list-map-keys, so it must have a default or be a required property";
            errors.required(&place.child("default"), why);
        }
        if field["nullable"] == true {
            errors.forbidden(&place.child("nullable"), "this property is in x-kubernetes-list-map-keys, so it cannot be nullable");
        }
    }
}

const REASONS: &[&str] = &["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];

/// What can be said about rules without reading their expressions.
fn rules(schema: &Value, at: &Path, errors: &mut Errors) {
    for (i, rule) in schema["x-kubernetes-validations"].as_array().into_iter().flatten().enumerate() {
        let at = at.child("x-kubernetes-validations").index(i);
        let lines = |word: &str| text(rule, word).trim().contains(['\n', '\r']);
        let (message, expression) = (text(rule, "message"), text(rule, "rule").trim());
        if expression.is_empty() {
            errors.required(&at.child("rule"), "rule is not specified");
        } else if !message.is_empty() && message.trim().is_empty() {
            errors.invalid(&at.child("message"), message, "message must be non-empty if specified");
        } else if lines("message") {
            errors.invalid(&at.child("message"), message, "message must not contain line breaks");
        } else if lines("rule") && message.is_empty() {
            errors.required(&at.child("message"), "message must be specified if rule contains line breaks");
        }
        for word in ["messageExpression", "fieldPath"] {
            if !text(rule, word).is_empty() && text(rule, word).trim().is_empty() {
                errors.required(&at.child(word), &format!("{word} must be non-empty if specified"));
            }
        }
        if lines("fieldPath") {
            errors.invalid(&at.child("fieldPath"), text(rule, "fieldPath"), "fieldPath must not contain line breaks");
        }
        let reason = text(rule, "reason");
        if !reason.is_empty() && !REASONS.contains(&reason) {
            errors.unsupported(&at.child("reason"), reason, REASONS);
        }
    }
}
