//! Values against a schema.
//!
//! A part of an object that is as it was is never wrong: a definition that becomes stricter must not lock the objects that are there.

use std::collections::BTreeSet;

use kontiki_base::limits;
use serde_json::{Map, Value};

use super::{Before, OBJECT_FIELDS, Schema, child, format, identity, is_unchanged};
use crate::field::{Errors, Path, Reason};
use crate::schema::json::{Place, REPORTED};
use crate::validate::{meta, names};

/// What is wrong with an object, and whether the steps were enough to know.
pub(super) fn within(steps: usize, schema: &Schema, object: &Value, old: Option<&Value>) -> (Errors, bool) {
    let mut walk = Walk { schema, steps, errors: Errors::default() };
    walk.value(object, old, &schema.node, &Place::Root);
    if walk.steps == 0 {
        let why = format!("takes more than {steps} steps to be checked against its schema");
        walk.errors.push(Reason::Invalid, &Path::root(), Value::Null, why);
    }
    (walk.errors, walk.steps > 0)
}

/// What is wrong with a value that a part of the schema describes; places are seen from the value.
pub(super) fn part(schema: &Schema, value: &Value, node: &Value) -> Errors {
    let mut walk = Walk { schema, steps: limits::SCHEMA_STEPS, errors: Errors::default() };
    walk.value(value, None, node, &Place::Root);
    walk.errors
}

struct Walk<'s> {
    schema: &'s Schema,
    /// Left before the walk is given up: a small schema with many branches can be much work on a large object.
    steps: usize,
    errors: Errors,
}

fn path(at: &Place<'_>) -> Path {
    Path::new(&at.to_string())
}

impl Walk<'_> {
    fn value(&mut self, value: &Value, old: Option<&Value>, node: &Value, at: &Place<'_>) {
        let before = self.errors.0.len();
        let text = value.as_str().map_or(0, |text| text.len() >> 4);
        self.steps = self.steps.saturating_sub(1 + text);
        if self.steps == 0 || before >= REPORTED || value.is_null() && node["nullable"] == true {
            return;
        }
        self.own(value, old, node, at);
        if self.errors.0.len() > before && old.is_some_and(|old| is_unchanged(value, old, node)) {
            self.errors.0.truncate(before);
        }
    }

    fn own(&mut self, value: &Value, old: Option<&Value>, node: &Value, at: &Place<'_>) {
        if !has_type(value, node) {
            let (is, want) = (type_of(value), node["type"].as_str().unwrap_or("integer or string"));
            return self.errors.push(Reason::TypeInvalid, &path(at), is, format!("{at} in body must be of type {want}: {is:?}"));
        }
        if let Some(allowed) = node["enum"].as_array()
            && !allowed.contains(value)
        {
            let names: Vec<String> = allowed.iter().map(|a| a.as_str().map_or_else(|| a.to_string(), str::to_owned)).collect();
            let names: Vec<&str> = names.iter().map(String::as_str).collect();
            self.errors.unsupported(&path(at), value.clone(), &names);
        }
        match value {
            Value::Object(map) => self.map(map, old, node, at),
            Value::Array(items) => self.list(items, old, node, at),
            Value::String(text) => self.text(text, node, at),
            Value::Number(number) => self.number(number.as_f64().unwrap_or(0.0), value, node, at),
            Value::Bool(_) | Value::Null => {}
        }
        self.branches(value, node, at);
    }

    /// One more error, in the words of OpenAPI's validator.
    fn refuse(&mut self, at: &Place<'_>, value: &Value, why: &str) {
        self.errors.invalid(&path(at), value.clone(), format!("{at} in body {why}"));
    }

    fn too_many(&mut self, at: &Place<'_>, count: usize, max: u64) {
        self.errors.push(Reason::TooMany, &path(at), count, format!("must have at most {max} items"));
    }

    fn map(&mut self, map: &Map<String, Value>, old: Option<&Value>, node: &Value, at: &Place<'_>) {
        for required in node["required"].as_array().into_iter().flatten().filter_map(Value::as_str) {
            if !map.contains_key(required) {
                self.errors.required(&path(&Place::Key(at, required)), "");
            }
        }
        if node["x-kubernetes-embedded-resource"] == true {
            self.embedded(map, at);
        }
        let whole = std::ptr::eq(node, &self.schema.node);
        for (key, value) in map {
            // What every object has was checked when it was decoded; a schema can restrict the name alone.
            if whole && key == "metadata" {
                self.names(value, &node["properties"]["metadata"], &Place::Key(at, key));
            } else if !(whole && OBJECT_FIELDS.contains(&key.as_str()))
                && let Some(known) = child(node, key)
            {
                self.value(value, old.and_then(|old| old.get(key)), known, &Place::Key(at, key));
            }
        }
        let count = map.len();
        if let Some(max) = node["maxProperties"].as_u64().filter(|max| count as u64 > *max) {
            self.too_many(at, count, max);
        }
        if let Some(min) = node["minProperties"].as_u64().filter(|min| (count as u64) < *min) {
            self.refuse(at, &count.into(), &format!("should have at least {min} properties"));
        }
    }

    /// Name and prefix of a name, which the schema of `metadata` may restrict.
    fn names(&mut self, metadata: &Value, node: &Value, at: &Place<'_>) {
        for field in ["name", "generateName"] {
            let known = &node["properties"][field];
            if known.is_object() && metadata[field].is_string() {
                self.value(&metadata[field], None, known, &Place::Key(at, field));
            }
        }
    }

    /// An object inside an object says what it is, and has valid metadata.
    fn embedded(&mut self, map: &Map<String, Value>, at: &Place<'_>) {
        for field in ["apiVersion", "kind"] {
            if map.get(field).and_then(Value::as_str).unwrap_or_default().is_empty() {
                self.errors.required(&path(&Place::Key(at, field)), "must not be empty");
            }
        }
        let Some(metadata) = map.get("metadata") else { return };
        let at = path(&Place::Key(at, "metadata"));
        for field in ["name", "generateName"] {
            let name = metadata[field].as_str().unwrap_or_default();
            for why in names::path_segment(name, field == "generateName") {
                self.errors.invalid(&at.child(field), name, why);
            }
        }
        meta::labels(&metadata["labels"], &at.child("labels"), &mut self.errors);
        meta::annotations(&metadata["annotations"], &at.child("annotations"), &mut self.errors);
    }

    fn list(&mut self, items: &[Value], old: Option<&Value>, node: &Value, at: &Place<'_>) {
        let before = Before::of(node, old);
        for (i, item) in items.iter().enumerate() {
            self.value(item, before.get(item), &node["items"], &Place::Item(at, i));
        }
        if let Some(max) = node["maxItems"].as_u64().filter(|max| items.len() as u64 > *max) {
            self.too_many(at, items.len(), max);
        }
        if let Some(min) = node["minItems"].as_u64().filter(|min| (items.len() as u64) < *min) {
            self.refuse(at, &items.len().into(), &format!("should have at least {min} items"));
        }
        let twice = repeated(items, node);
        if !twice.is_empty() && repeated(before.list, node).is_empty() {
            for (i, id) in twice.into_iter().take(REPORTED.saturating_sub(self.errors.0.len())) {
                self.errors.duplicate(&path(&Place::Item(at, i)), id);
            }
        }
    }

    fn text(&mut self, text: &str, node: &Value, at: &Place<'_>) {
        let count = || text.chars().count() as u64;
        if let Some(max) = node["maxLength"].as_u64().filter(|max| count() > *max) {
            self.errors.too_long(&path(at), usize::try_from(max).unwrap_or(usize::MAX));
        }
        let value = || Value::from(text);
        if let Some(min) = node["minLength"].as_u64().filter(|min| count() < *min) {
            self.refuse(at, &value(), &format!("should be at least {min} chars long"));
        }
        if let Some(pattern) = node["pattern"].as_str()
            && self.schema.patterns.get(pattern).is_some_and(|compiled| !compiled.is_match(text))
        {
            self.refuse(at, &value(), &format!("should match '{pattern}'"));
        }
        if let Some(wanted) = node["format"].as_str().filter(|wanted| !format::fits(wanted, text)) {
            let why = format!("{at} in body must be of type {wanted}: {text:?}");
            self.errors.push(Reason::TypeInvalid, &path(at), text, why);
        }
    }

    fn number(&mut self, number: f64, value: &Value, node: &Value, at: &Place<'_>) {
        let (less, more) = (node["exclusiveMaximum"] == true, node["exclusiveMinimum"] == true);
        if node["maximum"].as_f64().is_some_and(|max| if less { number >= max } else { number > max }) {
            let how = if less { "less than" } else { "less than or equal to" };
            self.refuse(at, value, &format!("should be {how} {}", node["maximum"]));
        }
        if node["minimum"].as_f64().is_some_and(|min| if more { number <= min } else { number < min }) {
            let how = if more { "greater than" } else { "greater than or equal to" };
            self.refuse(at, value, &format!("should be {how} {}", node["minimum"]));
        }
        if node["multipleOf"].as_f64().is_some_and(|of| of != 0.0 && ((number / of) - (number / of).round()).abs() > 1e-9) {
            self.refuse(at, value, &format!("should be a multiple of {}", node["multipleOf"]));
        }
    }

    /// What one branch has against a value. The value before does not count there.
    fn branch(&mut self, value: &Value, node: &Value, at: &Place<'_>) -> Errors {
        let others = std::mem::take(&mut self.errors);
        self.value(value, None, node, at);
        let found = std::mem::replace(&mut self.errors, others);
        // To say what is wrong is more work than to see it.
        self.steps = self.steps.saturating_sub(8 * found.0.len());
        found
    }

    fn branches(&mut self, value: &Value, node: &Value, at: &Place<'_>) {
        for (word, one) in [("allOf", false), ("anyOf", false), ("oneOf", true)] {
            let Some(branches) = node[word].as_array().filter(|branches| !branches.is_empty()) else { continue };
            let mut fitting = 0;
            let mut closest: Option<Errors> = None;
            for branch in branches {
                let mut found = self.branch(value, branch, at);
                match found.is_empty() {
                    true => fitting += 1,
                    false if word == "allOf" => self.errors.0.append(&mut found.0),
                    false if closest.as_ref().is_none_or(|c| found.0.len() < c.0.len()) => closest = Some(found),
                    false => {}
                }
                if fitting > 0 && word == "anyOf" {
                    break;
                }
            }
            let why = match (word, fitting) {
                ("allOf", n) if n == branches.len() => continue,
                ("allOf", 0) => "must validate all the schemas (allOf). None validated".into(),
                ("allOf", _) => "must validate all the schemas (allOf)".into(),
                ("anyOf", 0) => "must validate at least one schema (anyOf)".into(),
                ("oneOf", 0) => "must validate one and only one schema (oneOf). Found none valid".into(),
                ("oneOf", n) if n > 1 => format!("must validate one and only one schema (oneOf). Found {n} valid alternatives"),
                _ => continue,
            };
            self.errors.invalid(&Path::root(), "", format!("\"{at}\" {why}"));
            if let Some(mut closest) = closest.filter(|_| fitting == 0 || !one) {
                self.errors.0.append(&mut closest.0);
            }
        }
        if node["not"].is_object() && self.branch(value, &node["not"], at).is_empty() {
            self.errors.invalid(&Path::root(), "", format!("\"{at}\" must not validate the schema (not)"));
        }
    }
}

/// Elements that are there before, by their place: of a set themselves, of a keyed list their keys.
fn repeated(items: &[Value], node: &Value) -> Vec<(usize, Value)> {
    let mut seen = BTreeSet::new();
    let ids = items.iter().enumerate().filter_map(|(i, item)| Some((i, identity(node, item)?)));
    ids.filter(|(_, id)| !seen.insert(id.to_string())).collect()
}

fn type_of(value: &Value) -> &'static str {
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
        return matches!(type_of(value), "integer" | "string");
    }
    match node["type"].as_str() {
        None | Some("") => true,
        Some("number") => value.is_number(),
        Some("integer") => value.is_i64() || value.is_u64() || value.as_f64().is_some_and(|f| f.fract() == 0.0),
        Some(want) => type_of(value) == want,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn schema() -> Schema {
        Schema::new(&json!({"type": "object", "properties": {"spec": {"type": "object", "required": ["replicas"], "properties": {
            "replicas": {"type": "integer", "minimum": 1, "maximum": 10},
            "mode": {"type": "string", "enum": ["a", "b"]},
            "map": {"type": "object", "additionalProperties": {"type": "integer"}},
            "ios": {"x-kubernetes-int-or-string": true},
            "items": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"],
                      "items": {"type": "object", "properties": {"name": {"type": "string"}, "v": {"type": "integer", "maximum": 5}}}},
            "tags": {"type": "array", "x-kubernetes-list-type": "set", "maxItems": 3, "items": {"type": "string"}},
            "cron": {"type": "string", "pattern": "^\\d+$", "maxLength": 3},
            "ip": {"type": "string", "format": "ipv4"},
            "one": {"type": "object", "properties": {"a": {"type": "integer"}, "b": {"type": "integer"}},
                    "oneOf": [{"required": ["a"]}, {"required": ["b"]}]},
            "not": {"type": "string", "not": {"enum": ["x"]}},
            "pod": {"type": "object", "x-kubernetes-embedded-resource": true, "x-kubernetes-preserve-unknown-fields": true},
        }}}}))
    }

    fn texts(schema: &Schema, new: &Value, old: Option<&Value>) -> Vec<String> {
        let mut errors = Errors::default();
        schema.validate(new, old, &mut errors);
        errors.0.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn violations_are_told_in_kubernetes_words() {
        let table = [
            (json!({"ios": "50%", "map": {"k": 1}, "one": {"a": 1}, "ip": "10.0.0.1"}), vec![]),
            (json!({"replicas": 11}), vec!["spec.replicas: Invalid value: 11: spec.replicas in body should be less than or equal to 10"]),
            (json!({"mode": "z"}), vec!["spec.mode: Unsupported value: \"z\": supported values: \"a\", \"b\""]),
            (
                json!({"replicas": "2"}),
                vec!["spec.replicas: Invalid value: \"string\": spec.replicas in body must be of type integer: \"string\""],
            ),
            (
                json!({"items": [{"name": "a"}, {"name": "a"}], "tags": ["x", "x"]}),
                vec!["spec.items[1]: Duplicate value: {\"name\":\"a\"}", "spec.tags[1]: Duplicate value: \"x\""],
            ),
            (json!({"tags": ["a", "b", "c", "d"]}), vec!["spec.tags: Too many: 4: must have at most 3 items"]),
            (
                json!({"cron": "abcd"}),
                vec![
                    "spec.cron: Too long: may not be more than 3 bytes",
                    "spec.cron: Invalid value: \"abcd\": spec.cron in body should match '^\\d+$'",
                ],
            ),
            (json!({"ip": "x"}), vec!["spec.ip: Invalid value: \"x\": spec.ip in body must be of type ipv4: \"x\""]),
            (
                json!({"one": {}}),
                vec![
                    "<nil>: Invalid value: \"\": \"spec.one\" must validate one and only one schema (oneOf). Found none valid",
                    "spec.one.a: Required value",
                ],
            ),
            (
                json!({"one": {"a": 1, "b": 1}}),
                vec!["<nil>: Invalid value: \"\": \"spec.one\" must validate one and only one schema (oneOf). Found 2 valid alternatives"],
            ),
            (json!({"not": "x"}), vec!["<nil>: Invalid value: \"\": \"spec.not\" must not validate the schema (not)"]),
            (json!({"pod": {"apiVersion": "v1"}}), vec!["spec.pod.kind: Required value: must not be empty"]),
        ];
        for (mut spec, expected) in table {
            if spec["replicas"].is_null() {
                spec["replicas"] = json!(1);
            }
            assert_eq!(texts(&schema(), &json!({"spec": spec}), None), expected, "{spec}");
        }
        assert_eq!(texts(&schema(), &json!({"spec": {}}), None), ["spec.replicas: Required value"]);
    }

    #[test]
    fn what_was_wrong_and_stays_is_no_error() {
        let old = json!({"metadata": {"finalizers": ["x"]}, "spec": {"replicas": 99, "mode": "z", "items": [{"name": "a", "v": 9}, {"name": "b"}]}});
        let mut new = old.clone();
        new["metadata"] = json!({});
        assert!(texts(&schema(), &new, Some(&old)).is_empty(), "only the metadata has changed");
        new["spec"]["items"] = json!([{"name": "b"}, {"name": "a", "v": 9}, {"name": "c", "v": 8}]);
        let expected = "spec.items[2].v: Invalid value: 8: spec.items[2].v in body should be less than or equal to 5";
        assert_eq!(texts(&schema(), &new, Some(&old)), [expected], "an element is the same one wherever it stands");
        new["spec"] = json!({"replicas": 98, "mode": "z"});
        assert_eq!(texts(&schema(), &new, Some(&old)).len(), 1, "a wrong value may not become another wrong one");
    }

    #[test]
    fn an_object_full_of_mistakes_is_reported_in_part() {
        let fields: Map<String, Value> = (0..2 * REPORTED).map(|i| (format!("x{i}"), Value::from("x"))).collect();
        assert_eq!(texts(&schema(), &json!({"spec": {"replicas": 1, "map": fields}}), None).len(), REPORTED);
    }

    #[test]
    fn many_branches_on_many_elements_are_given_up() {
        let branches: Vec<Value> = (0..100).rev().map(|least| json!({"minimum": least})).collect();
        let schema = Schema::new(
            &json!({"type": "object", "properties": {"l": {"type": "array", "items": {"type": "integer", "anyOf": branches}}}}),
        );
        let object = json!({"l": vec![0; 100]});
        assert_eq!(within(200_000, &schema, &object, None), (Errors::default(), true));
        let (found, done) = within(20_000, &schema, &object, None);
        assert!(!done);
        assert!(found.0.last().unwrap().detail.contains("steps to be checked"), "{found:?}");
    }

    #[test]
    fn ratcheting_keeps_the_errors_of_an_atomic_list_that_has_changed() {
        let list = json!({"type": "array", "items": {"type": "integer", "maximum": 5}});
        let schema = Schema::new(&json!({"type": "object", "properties": {"l": list, "other": {"type": "integer"}}}));
        let old = json!({"l": [9]});
        assert_eq!(texts(&schema, &json!({"l": [9], "other": 1}), Some(&old)), [""; 0]);
        assert_eq!(texts(&schema, &json!({"l": [9, 1]}), Some(&old)).len(), 1);
    }

    #[test]
    fn ratcheting_ignores_the_order_of_a_map_list() {
        let mut node = schema().node;
        node["properties"]["spec"]["properties"]["items"]["maxItems"] = json!(1);
        let with_items = |first: &str, second: &str| json!({"spec": {"replicas": 1, "items": [{"name": first}, {"name": second}]}});
        assert_eq!(texts(&Schema::new(&node), &with_items("b", "a"), Some(&with_items("a", "b"))), [""; 0]);
        assert_eq!(texts(&Schema::new(&node), &with_items("a", "a"), Some(&with_items("a", "b"))).len(), 2);
    }
}
