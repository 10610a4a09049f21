//! Validation of custom resources against the OpenAPI keywords of their schema.
//!
//! Errors in values that an update leaves unchanged are dropped (validation ratcheting), so that a
//! stricter CRD does not block updates of existing objects.

use std::collections::BTreeSet;

use kontiki_base::limits;
use kontiki_tree::{Map, Value};

use super::{OldListItems, RESOURCE_META_FIELDS, StructuralSchema, is_unchanged, list_item_key};
use crate::field::{Errors, Path, Reason};
use crate::schema::format;
use crate::schema::json::{LazyPath, MAX_REPORTED_FIELDS};
use crate::schema::keywords::field_schema;
use crate::validation::{meta, names};

/// Returns the errors of an object, and whether validation completed within `steps`.
pub(super) fn validate_object(
    steps: usize,
    schema: &StructuralSchema,
    object: &Value,
    old: Option<&Value>,
) -> (Errors, bool) {
    let mut validator = Validator {
        schema,
        remaining_steps: steps,
        errors: Errors::default(),
    };
    validator.validate_value(object, old, &schema.root, &LazyPath::Root);
    if validator.remaining_steps == 0 {
        let detail = format!("takes more than {steps} steps to be checked against its schema");
        validator
            .errors
            .push(Reason::Invalid, &Path::root(), Value::Null, detail);
    }
    (validator.errors, validator.remaining_steps > 0)
}

/// Validates a value against `node`, a subschema of `schema`. Error paths are relative to the
/// value.
pub(super) fn validate_nested_value(
    schema: &StructuralSchema,
    value: &Value,
    node: &Value,
) -> Errors {
    let mut validator = Validator {
        schema,
        remaining_steps: limits::MAX_SCHEMA_STEPS,
        errors: Errors::default(),
    };
    validator.validate_value(value, None, node, &LazyPath::Root);
    validator.errors
}

struct Validator<'s> {
    schema: &'s StructuralSchema,
    /// Validation stops when this reaches zero. A small schema with many branches can be expensive
    /// on a large object.
    remaining_steps: usize,
    errors: Errors,
}

fn to_field_path(location: &LazyPath<'_>) -> Path {
    Path::new(&location.to_string())
}

impl Validator<'_> {
    fn validate_value(
        &mut self,
        value: &Value,
        old: Option<&Value>,
        node: &Value,
        location: &LazyPath<'_>,
    ) {
        let errors_before = self.errors.0.len();
        let string_cost = value
            .as_str()
            .map_or(0, |string_cost| string_cost.len() >> 4);
        self.remaining_steps = self.remaining_steps.saturating_sub(1 + string_cost);
        if self.remaining_steps == 0
            || errors_before >= MAX_REPORTED_FIELDS
            || value.is_null() && node["nullable"] == true
        {
            return;
        }
        self.validate_keywords(value, old, node, location);
        if self.errors.0.len() > errors_before
            && old.is_some_and(|old| is_unchanged(value, old, node))
        {
            self.errors.0.truncate(errors_before);
        }
    }

    fn validate_keywords(
        &mut self,
        value: &Value,
        old: Option<&Value>,
        node: &Value,
        location: &LazyPath<'_>,
    ) {
        let is_wrong_type = !has_type(value, node);
        if is_wrong_type {
            let actual = json_type_name(value);
            let expected = node["type"].as_str().unwrap_or("integer,string");
            self.errors.push(
                Reason::TypeInvalid,
                &to_field_path(location),
                actual,
                format!("{location} in body must be of type {expected}: {actual:?}"),
            );
        }
        if let Some(allowed) = node["enum"].as_array()
            && !allowed.contains(value)
        {
            let names: Vec<String> = allowed
                .iter()
                .map(|a| a.as_str().map_or_else(|| a.to_string(), str::to_owned))
                .collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            self.errors
                .unsupported(&to_field_path(location), value.clone(), &names);
        }
        match value {
            Value::Null if is_wrong_type => return,
            _ if is_wrong_type => {}
            Value::Object(map) => self.validate_map(map, old, node, location),
            Value::Array(items) => self.validate_list(items, old, node, location),
            Value::String(text) => self.validate_string(text, node, location),
            Value::Number(number) => {
                self.validate_number(number.as_f64().unwrap_or(0.0), value, node, location)
            }
            Value::Bool(_) | Value::Null => {}
        }
        self.validate_junctors(value, node, location);
    }

    /// Records an error in the wording of the OpenAPI validator.
    fn report_invalid(&mut self, location: &LazyPath<'_>, value: &Value, detail: &str) {
        self.errors.invalid(
            &to_field_path(location),
            value.clone(),
            format!("{location} in body {detail}"),
        );
    }

    fn report_too_many(&mut self, location: &LazyPath<'_>, count: usize, max: u64) {
        self.errors.too_many(&to_field_path(location), count, max);
    }

    fn validate_map(
        &mut self,
        map: &Map,
        old: Option<&Value>,
        node: &Value,
        location: &LazyPath<'_>,
    ) {
        for required in node["required"]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(Value::as_str)
        {
            if !map.contains_key(required) {
                self.errors
                    .required(&to_field_path(&LazyPath::Key(location, required)), "");
            }
        }
        if node["x-kubernetes-embedded-resource"] == true {
            self.validate_embedded_resource(map, location);
        }
        let is_root = std::ptr::eq(node, &self.schema.root);
        for (key, value) in map {
            // Decoding has already validated `apiVersion`, `kind` and `metadata`. A schema can
            // restrict only `name` and `generateName`.
            if is_root && key == "metadata" {
                self.validate_metadata_names(
                    value,
                    &node["properties"]["metadata"],
                    &LazyPath::Key(location, key),
                );
            } else if !(is_root && RESOURCE_META_FIELDS.contains(&key.as_str()))
                && let Some(property) = field_schema(node, key)
            {
                self.validate_value(
                    value,
                    old.and_then(|old| old.get(key)),
                    property,
                    &LazyPath::Key(location, key),
                );
            }
        }
        let count = map.len();
        if let Some(max) = node["maxProperties"]
            .as_u64()
            .filter(|max| count as u64 > *max)
        {
            self.report_too_many(location, count, max);
        }
        if let Some(min) = node["minProperties"]
            .as_u64()
            .filter(|min| (count as u64) < *min)
        {
            self.report_invalid(
                location,
                &count.into(),
                &format!("should have at least {min} properties"),
            );
        }
    }

    /// Validates `name` and `generateName`, which the schema of `metadata` may restrict.
    fn validate_metadata_names(&mut self, metadata: &Value, node: &Value, location: &LazyPath<'_>) {
        for field in ["name", "generateName"] {
            let property = &node["properties"][field];
            if property.is_object() && metadata[field].is_string() {
                self.validate_value(
                    &metadata[field],
                    None,
                    property,
                    &LazyPath::Key(location, field),
                );
            }
        }
    }

    /// Checks that an embedded resource has an `apiVersion`, a `kind` and valid metadata.
    fn validate_embedded_resource(&mut self, map: &Map, location: &LazyPath<'_>) {
        for field in ["apiVersion", "kind"] {
            if map
                .get(field)
                .and_then(Value::as_str)
                .unwrap_or_default()
                .is_empty()
            {
                self.errors.required(
                    &to_field_path(&LazyPath::Key(location, field)),
                    "must not be empty",
                );
            }
        }
        let Some(metadata) = map.get("metadata") else {
            return;
        };
        let location = to_field_path(&LazyPath::Key(location, "metadata"));
        for field in ["name", "generateName"] {
            let name = metadata[field].as_str().unwrap_or_default();
            for detail in names::path_segment(name, field == "generateName") {
                self.errors.invalid(&location.child(field), name, detail);
            }
        }
        meta::validate_labels(
            &metadata["labels"],
            &location.child("labels"),
            &mut self.errors,
        );
        meta::validate_annotations(
            &metadata["annotations"],
            &location.child("annotations"),
            &mut self.errors,
        );
    }

    fn validate_list(
        &mut self,
        items: &[Value],
        old: Option<&Value>,
        node: &Value,
        location: &LazyPath<'_>,
    ) {
        let old_items = OldListItems::new(node, old);
        for (i, item) in items.iter().enumerate() {
            self.validate_value(
                item,
                old_items.get(item),
                &node["items"],
                &LazyPath::Index(location, i),
            );
        }
        if let Some(max) = node["maxItems"]
            .as_u64()
            .filter(|max| items.len() as u64 > *max)
        {
            self.report_too_many(location, items.len(), max);
        }
        if let Some(min) = node["minItems"]
            .as_u64()
            .filter(|min| (items.len() as u64) < *min)
        {
            self.report_invalid(
                location,
                &items.len().into(),
                &format!("should have at least {min} items"),
            );
        }
        let duplicates = find_duplicates(items, node);
        if !duplicates.is_empty() && find_duplicates(old_items.items, node).is_empty() {
            for (i, id) in duplicates
                .into_iter()
                .take(MAX_REPORTED_FIELDS.saturating_sub(self.errors.0.len()))
            {
                self.errors
                    .duplicate(&to_field_path(&LazyPath::Index(location, i)), id);
            }
        }
    }

    fn validate_string(&mut self, text: &str, node: &Value, location: &LazyPath<'_>) {
        let count = || text.chars().count() as u64;
        if let Some(max) = node["maxLength"].as_u64().filter(|max| count() > *max) {
            self.errors.too_long(
                &to_field_path(location),
                usize::try_from(max).unwrap_or(usize::MAX),
            );
        }
        let value = || Value::from(text);
        if let Some(min) = node["minLength"].as_u64().filter(|min| count() < *min) {
            self.report_invalid(
                location,
                &value(),
                &format!("should be at least {min} chars long"),
            );
        }
        if let Some(pattern) = node["pattern"].as_str()
            && self
                .schema
                .patterns
                .get(pattern)
                .is_some_and(|compiled| !compiled.is_match(text))
        {
            self.report_invalid(location, &value(), &format!("should match '{pattern}'"));
        }
        if let Some(format_name) = node["format"]
            .as_str()
            .filter(|format_name| !format::is_valid(format_name, text))
        {
            let detail = format!("{location} in body must be of type {format_name}: {text:?}");
            self.errors
                .push(Reason::TypeInvalid, &to_field_path(location), text, detail);
        }
    }

    fn validate_number(
        &mut self,
        number: f64,
        value: &Value,
        node: &Value,
        location: &LazyPath<'_>,
    ) {
        let exclusive_max = node["exclusiveMaximum"] == true;
        let exclusive_min = node["exclusiveMinimum"] == true;
        if node["maximum"].as_f64().is_some_and(|max| {
            if exclusive_max {
                number >= max
            } else {
                number > max
            }
        }) {
            let relation = if exclusive_max {
                "less than"
            } else {
                "less than or equal to"
            };
            self.report_invalid(
                location,
                value,
                &format!("should be {relation} {}", node["maximum"]),
            );
        }
        if node["minimum"].as_f64().is_some_and(|min| {
            if exclusive_min {
                number <= min
            } else {
                number < min
            }
        }) {
            let relation = if exclusive_min {
                "greater than"
            } else {
                "greater than or equal to"
            };
            self.report_invalid(
                location,
                value,
                &format!("should be {relation} {}", node["minimum"]),
            );
        }
        if node["multipleOf"].as_f64().is_some_and(|divisor| {
            divisor != 0.0 && ((number / divisor) - (number / divisor).round()).abs() > 1e-9
        }) {
            self.report_invalid(
                location,
                value,
                &format!("should be a multiple of {}", node["multipleOf"]),
            );
        }
    }

    /// Returns the errors of a value against one branch of `allOf`, `anyOf`, `oneOf` or `not`.
    /// Ratcheting does not apply inside a branch.
    fn validate_branch(&mut self, value: &Value, node: &Value, location: &LazyPath<'_>) -> Errors {
        let outer_errors = std::mem::take(&mut self.errors);
        self.validate_value(value, None, node, location);
        let branch_errors = std::mem::replace(&mut self.errors, outer_errors);
        // Building an error costs more than detecting it.
        self.remaining_steps = self
            .remaining_steps
            .saturating_sub(8 * branch_errors.0.len());
        branch_errors
    }

    /// Validates the logical junctors `allOf`, `anyOf`, `oneOf` and `not`.
    fn validate_junctors(&mut self, value: &Value, node: &Value, location: &LazyPath<'_>) {
        for (keyword, exactly_one) in [("allOf", false), ("anyOf", false), ("oneOf", true)] {
            let Some(branches) = node[keyword]
                .as_array()
                .filter(|branches| !branches.is_empty())
            else {
                continue;
            };
            let mut valid_count = 0;
            let mut closest: Option<Errors> = None;
            for branch in branches {
                let mut branch_errors = self.validate_branch(value, branch, location);
                match branch_errors.is_empty() {
                    true => valid_count += 1,
                    false if keyword == "allOf" => self.errors.0.append(&mut branch_errors.0),
                    false
                        if closest
                            .as_ref()
                            .is_none_or(|c| branch_errors.0.len() < c.0.len()) =>
                    {
                        closest = Some(branch_errors)
                    }
                    false => {}
                }
                if valid_count > 0 && keyword == "anyOf" {
                    break;
                }
            }
            let detail = match (keyword, valid_count) {
                ("allOf", n) if n == branches.len() => continue,
                ("allOf", 0) => "must validate all the schemas (allOf). None validated".into(),
                ("allOf", _) => "must validate all the schemas (allOf)".into(),
                ("anyOf", 0) => "must validate at least one schema (anyOf)".into(),
                ("oneOf", 0) => {
                    "must validate one and only one schema (oneOf). Found none valid".into()
                }
                ("oneOf", n) if n > 1 => format!(
                    "must validate one and only one schema (oneOf). Found {n} valid alternatives"
                ),
                _ => continue,
            };
            self.errors
                .invalid(&Path::root(), "", format!("\"{location}\" {detail}"));
            if let Some(mut closest) = closest.filter(|_| valid_count == 0 || !exactly_one) {
                self.errors.0.append(&mut closest.0);
            }
        }
        if node["not"].is_object()
            && self
                .validate_branch(value, &node["not"], location)
                .is_empty()
        {
            self.errors.invalid(
                &Path::root(),
                "",
                format!("\"{location}\" must not validate the schema (not)"),
            );
        }
    }
}

/// Returns the index and key of each element that duplicates an earlier one. The key is the element
/// itself in a set, and its key fields in a map list.
fn find_duplicates(items: &[Value], node: &Value) -> Vec<(usize, Value)> {
    let mut seen = BTreeSet::new();
    let ids = items
        .iter()
        .enumerate()
        .filter_map(|(i, item)| Some((i, list_item_key(node, item)?)));
    ids.filter(|(_, id)| !seen.insert(id.to_string())).collect()
}

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(n) if n.is_f64() => "number",
        Value::Number(_) => "integer",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn has_type(value: &Value, node: &Value) -> bool {
    if node["x-kubernetes-int-or-string"] == true {
        return matches!(json_type_name(value), "integer" | "string");
    }
    match node["type"].as_str() {
        None | Some("") => true,
        Some("number") => value.is_number(),
        Some("integer") => {
            value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|f| f.fract() == 0.0)
        }
        Some(expected) => json_type_name(value) == expected,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn schema() -> StructuralSchema {
        StructuralSchema::new(&json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "required": ["replicas"],
                    "properties": {
                        "replicas": { "type": "integer", "minimum": 1, "maximum": 10 },
                        "mode": { "type": "string", "enum": ["a", "b"] },
                        "map": {
                            "type": "object",
                            "additionalProperties": { "type": "integer" },
                        },
                        "ios": { "x-kubernetes-int-or-string": true },
                        "items": {
                            "type": "array",
                            "x-kubernetes-list-type": "map",
                            "x-kubernetes-list-map-keys": ["name"],
                            "items": {
                                "type": "object",
                                "properties": {
                                    "name": { "type": "string" },
                                    "v": { "type": "integer", "maximum": 5 },
                                },
                            },
                        },
                        "tags": {
                            "type": "array",
                            "x-kubernetes-list-type": "set",
                            "maxItems": 3,
                            "items": { "type": "string" },
                        },
                        "cron": { "type": "string", "pattern": "^\\d+$", "maxLength": 3 },
                        "ip": { "type": "string", "format": "ipv4" },
                        "one": {
                            "type": "object",
                            "properties": {
                                "a": { "type": "integer" },
                                "b": { "type": "integer" },
                            },
                            "oneOf": [{ "required": ["a"] }, { "required": ["b"] }],
                        },
                        "not": { "type": "string", "not": { "enum": ["x"] } },
                        "pod": {
                            "type": "object",
                            "x-kubernetes-embedded-resource": true,
                            "x-kubernetes-preserve-unknown-fields": true,
                        },
                    },
                },
            },
        }))
    }

    fn error_messages(schema: &StructuralSchema, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errors = Errors::default();
        schema.validate(new, old, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn error_messages_match_kubernetes() {
        let table = [
            (
                json!({"ios": "50%", "map": {"k": 1}, "one": {"a": 1}, "ip": "10.0.0.1"}),
                vec![],
            ),
            (
                json!({"replicas": 11}),
                vec![
                    "spec.replicas: Invalid value: 11: spec.replicas in body should be less than \
                     or equal to 10",
                ],
            ),
            (
                json!({"mode": "z"}),
                vec!["spec.mode: Unsupported value: \"z\": supported values: \"a\", \"b\""],
            ),
            (
                json!({"replicas": "2"}),
                vec![
                    "spec.replicas: Invalid value: \"string\": spec.replicas in body must be of \
                     type integer: \"string\"",
                ],
            ),
            (
                json!({"items": [{"name": "a"}, {"name": "a"}], "tags": ["x", "x"]}),
                vec![
                    "spec.items[1]: Duplicate value: {\"name\":\"a\"}",
                    "spec.tags[1]: Duplicate value: \"x\"",
                ],
            ),
            (
                json!({"tags": ["a", "b", "c", "d"]}),
                vec!["spec.tags: Too many: 4: must have at most 3 items"],
            ),
            (
                json!({"cron": "abcd"}),
                vec![
                    "spec.cron: Too long: may not be more than 3 bytes",
                    "spec.cron: Invalid value: \"abcd\": spec.cron in body should match '^\\d+$'",
                ],
            ),
            (
                json!({"ip": "x"}),
                vec!["spec.ip: Invalid value: \"x\": spec.ip in body must be of type ipv4: \"x\""],
            ),
            (
                json!({"one": {}}),
                vec![
                    "<nil>: Invalid value: \"\": \"spec.one\" must validate one and only one \
                     schema (oneOf). Found none valid",
                    "spec.one.a: Required value",
                ],
            ),
            (
                json!({"one": {"a": 1, "b": 1}}),
                vec![
                    "<nil>: Invalid value: \"\": \"spec.one\" must validate one and only one \
                     schema (oneOf). Found 2 valid alternatives",
                ],
            ),
            (
                json!({"not": "x"}),
                vec!["<nil>: Invalid value: \"\": \"spec.not\" must not validate the schema (not)"],
            ),
            (
                json!({"pod": {"apiVersion": "v1"}}),
                vec!["spec.pod.kind: Required value: must not be empty"],
            ),
        ];
        for (mut spec, expected) in table {
            if spec["replicas"].is_null() {
                spec["replicas"] = json!(1);
            }
            assert_eq!(
                error_messages(&schema(), &json!({"spec": spec}), None),
                expected,
                "{spec}"
            );
        }
        assert_eq!(
            error_messages(&schema(), &json!({"spec": {}}), None),
            ["spec.replicas: Required value"]
        );
    }

    #[test]
    fn int_or_string_and_limits_of_one_are_reported_as_by_kubernetes() {
        let port = json!({
            "x-kubernetes-int-or-string": true,
            "anyOf": [{"type": "integer"}, {"type": "string"}],
        });
        let properties = json!({
            "port": port,
            "list": {"type": "array", "maxItems": 1},
            "text": {"type": "string", "maxLength": 1},
        });
        let schema = StructuralSchema::new(&json!({"type": "object", "properties": properties}));
        let object = json!({"port": true, "list": [1, 2], "text": "ab"});
        let messages = error_messages(&schema, &object, None);
        for expected in [
            r#"port in body must be of type integer,string: "boolean""#,
            r#""port" must validate at least one schema (anyOf)"#,
            r#"port in body must be of type integer: "boolean""#,
            "must have at most 1 item",
            "may not be more than 1 byte",
        ] {
            let is_reported = messages.iter().any(|message| message.ends_with(expected));
            assert!(is_reported, "{expected}: {messages:?}");
        }
    }

    #[test]
    fn ratcheting_ignores_errors_in_unchanged_values() {
        let old = json!({
            "metadata": { "finalizers": ["x"] },
            "spec": {
                "replicas": 99,
                "mode": "z",
                "items": [{ "name": "a", "v": 9 }, { "name": "b" }],
            },
        });
        let mut new = old.clone();
        new["metadata"] = json!({});
        assert!(
            error_messages(&schema(), &new, Some(&old)).is_empty(),
            "only the metadata has changed"
        );
        new["spec"]["items"] = json!([{"name": "b"}, {"name": "a", "v": 9}, {"name": "c", "v": 8}]);
        let expected = "spec.items[2].v: Invalid value: 8: spec.items[2].v in body should be less \
            than or equal to 5";
        assert_eq!(
            error_messages(&schema(), &new, Some(&old)),
            [expected],
            "map list elements are correlated by key, not by index"
        );
        new["spec"] = json!({"replicas": 98, "mode": "z"});
        assert_eq!(
            error_messages(&schema(), &new, Some(&old)).len(),
            1,
            "an invalid value must not change to another invalid value"
        );
    }

    #[test]
    fn reported_errors_are_capped() {
        let fields: Map = (0..2 * MAX_REPORTED_FIELDS)
            .map(|i| (format!("x{i}"), Value::from("x")))
            .collect();
        assert_eq!(
            error_messages(
                &schema(),
                &json!({"spec": {"replicas": 1, "map": fields}}),
                None
            )
            .len(),
            MAX_REPORTED_FIELDS
        );
    }

    #[test]
    fn validation_stops_at_step_limit() {
        let branches: Vec<Value> = (0..100)
            .rev()
            .map(|minimum| json!({"minimum": minimum}))
            .collect();
        let schema = StructuralSchema::new(&json!({
            "type": "object",
            "properties": {
                "l": { "type": "array", "items": { "type": "integer", "anyOf": branches } },
            },
        }));
        let object = json!({"l": vec![0; 100]});
        assert_eq!(
            validate_object(200_000, &schema, &object, None),
            (Errors::default(), true)
        );
        let (errors, completed) = validate_object(20_000, &schema, &object, None);
        assert!(!completed);
        assert!(
            errors
                .0
                .last()
                .unwrap()
                .detail
                .contains("steps to be checked"),
            "{errors:?}"
        );
    }

    #[test]
    fn ratcheting_keeps_errors_of_changed_atomic_list() {
        let list = json!({"type": "array", "items": {"type": "integer", "maximum": 5}});
        let schema = StructuralSchema::new(
            &json!({"type": "object", "properties": {"l": list, "other": {"type": "integer"}}}),
        );
        let old = json!({"l": [9]});
        assert_eq!(
            error_messages(&schema, &json!({"l": [9], "other": 1}), Some(&old)),
            [""; 0]
        );
        assert_eq!(
            error_messages(&schema, &json!({"l": [9, 1]}), Some(&old)).len(),
            1
        );
    }

    #[test]
    fn ratcheting_ignores_map_list_order() {
        let mut node = schema().root;
        node["properties"]["spec"]["properties"]["items"]["maxItems"] = json!(1);
        let with_items = |first: &str, second: &str| {
            json!({
                "spec": { "replicas": 1, "items": [{ "name": first }, { "name": second }] },
            })
        };
        assert_eq!(
            error_messages(
                &StructuralSchema::new(&node),
                &with_items("b", "a"),
                Some(&with_items("a", "b"))
            ),
            [""; 0]
        );
        assert_eq!(
            error_messages(
                &StructuralSchema::new(&node),
                &with_items("a", "a"),
                Some(&with_items("a", "b"))
            )
            .len(),
            2
        );
    }
}
