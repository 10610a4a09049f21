//! Helpers for reading and writing the fields of JSON objects by path. A field of the wrong type
//! reads as absent.

use std::borrow::Cow;

use kontiki_tree::{Map, Value};
use serde::Deserialize;

/// A key or other JSON string, which is borrowed from the input unless it has escapes.
#[derive(Deserialize)]
#[serde(transparent)]
pub struct Key<'a>(#[serde(borrow)] pub Cow<'a, str>);

/// A static `Null` to borrow when a field or one of its parents is absent.
pub static NULL: Value = Value::Null;

/// Returns the value at a path of field names, or `Null` if it is absent.
pub fn at<'a>(root: &'a Value, path: &[&str]) -> &'a Value {
    path.iter()
        .fold(root, |root, key| root.get(*key).unwrap_or(&NULL))
}

/// Returns how deeply lists and maps are nested. A scalar has depth 0.
pub fn nesting_depth(value: &Value) -> usize {
    match value {
        Value::Array(list) => 1 + list.iter().map(nesting_depth).max().unwrap_or(0),
        Value::Object(map) => match map.as_unparsed() {
            // Unlike a scan of the text, a walk does not depend on the length of the strings.
            Some(json) if !map.is_parsed() => nesting_depth_of_text(json),
            _ => 1 + map.values().map(nesting_depth).max().unwrap_or(0),
        },
        _ => 0,
    }
}

fn nesting_depth_of_text(json: &str) -> usize {
    let mut depth = 0_usize;
    let mut deepest = 0;
    for byte in outside_strings(json) {
        match byte {
            b'{' | b'[' => depth += 1,
            b'}' | b']' => depth = depth.saturating_sub(1),
            _ => {}
        }
        deepest = deepest.max(depth);
    }
    deepest
}

/// Iterates over the bytes of JSON text that are not part of a string.
fn outside_strings(json: &str) -> impl Iterator<Item = u8> {
    let mut rest = json.as_bytes();
    std::iter::from_fn(move || {
        while let Some(string) = rest.strip_prefix(b"\"") {
            rest = after_string(string);
        }
        rest.split_off_first().copied()
    })
}

/// Skips the rest of a JSON string whose opening quote has been read.
pub fn after_string(mut rest: &[u8]) -> &[u8] {
    while let Some(at) = memchr::memchr2(b'"', b'\\', rest) {
        if rest[at] == b'"' {
            return &rest[at + 1..];
        }
        rest = rest.get(at + 2..).unwrap_or_default();
    }
    &[]
}

/// Counts the matching values in a tree, including its root.
pub fn count_values(root: &Value, matches: impl Fn(&Value) -> bool + Copy) -> usize {
    let count = |child| count_values(child, matches);
    let nested = match root {
        Value::Array(list) => list.iter().map(count).sum(),
        Value::Object(map) => map.values().map(count).sum(),
        _ => 0,
    };
    usize::from(matches(root)) + nested
}

/// Returns a lower bound on the length of the JSON encoding, without allocating.
pub fn min_json_len(value: &Value) -> usize {
    match value {
        Value::String(text) => text.len() + 2,
        Value::Array(list) => 1 + list.len() + list.iter().map(min_json_len).sum::<usize>(),
        Value::Object(map) if let Some(json) = map.as_unparsed() => json.len(),
        Value::Object(map) => {
            let members = map
                .iter()
                .map(|(key, value)| key.len() + r#""":,"#.len() + min_json_len(value));
            1 + members.sum::<usize>()
        }
        _ => 1,
    }
}

/// Truncates text for an error message to at most `max_bytes`, and marks the cut with `...`.
pub fn abbreviate(text: &str, max_bytes: usize) -> Cow<'_, str> {
    if text.len() <= max_bytes {
        return text.into();
    }
    format!(
        "{}...",
        &text[..text.floor_char_boundary(max_bytes.saturating_sub(3))]
    )
    .into()
}

/// Returns the string at `path`, or `""` if it is absent.
pub fn str_at<'a>(root: &'a Value, path: &[&str]) -> &'a str {
    at(root, path).as_str().unwrap_or("")
}

/// Returns the integer at `path`.
pub fn int_at(root: &Value, path: &[&str]) -> Option<i64> {
    at(root, path).as_i64()
}

/// Returns the boolean at `path`, or `false` if it is absent.
pub fn bool_at(root: &Value, path: &[&str]) -> bool {
    at(root, path).as_bool().unwrap_or(false)
}

/// Returns the list at `path`, or an empty slice if it is absent.
pub fn list_at<'a>(root: &'a Value, path: &[&str]) -> &'a [Value] {
    at(root, path).as_array().map_or(&[], Vec::as_slice)
}

/// Returns the map at `path`.
pub fn map_at<'a>(root: &'a Value, path: &[&str]) -> Option<&'a Map> {
    at(root, path).as_object()
}

/// Returns the list at `path` mutably, or an empty slice if it is absent.
pub fn list_mut<'a>(root: &'a mut Value, path: &[&str]) -> &'a mut [Value] {
    match at_mut(root, path) {
        Some(Value::Array(a)) => a,
        _ => &mut [],
    }
}

/// Returns the value at `path` mutably, if it exists.
pub fn at_mut<'a>(node: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    let mut node = node;
    for key in path {
        node = node.get_mut(*key)?;
    }
    Some(node)
}

/// Returns the map at `path`. Creates the map and its parents if they are absent or have another
/// type.
pub fn ensure_map<'a>(node: &'a mut Value, path: &[&str]) -> &'a mut Map {
    let mut node = node;
    for key in path {
        node = coerce_to_map(node).entry(*key).or_insert(Value::Null);
    }
    coerce_to_map(node)
}

/// Returns the list at `path`. Creates the list and its parents if they are absent or have another
/// type.
pub fn ensure_list<'a>(root: &'a mut Value, path: &[&str]) -> &'a mut Vec<Value> {
    let (last, parents) = path.split_last().expect("the path is not empty");
    let slot = ensure_map(root, parents)
        .entry(*last)
        .or_insert(Value::Null);
    if !slot.is_array() {
        *slot = Value::Array(Default::default());
    }
    slot.as_array_mut()
        .expect("the value was just set to an array")
}

fn coerce_to_map(value: &mut Value) -> &mut Map {
    if !value.is_object() {
        *value = Value::Object(Map::new());
    }
    value
        .as_object_mut()
        .expect("the value was just set to an object")
}

/// Sets a field of a map if it is absent or null.
pub fn set_default(map: &mut Map, key: &str, value: impl Into<Value>) {
    if map.get(key).is_none_or(Value::is_null) {
        map.insert(key.into(), value.into());
    }
}

/// Like [`set_default`], but also replaces an empty string (for a non-pointer Go string).
pub fn set_default_str(map: &mut Map, key: &str, value: &str) {
    if map
        .get(key)
        .is_none_or(|v| v.is_null() || v.as_str() == Some(""))
    {
        map.insert(key.into(), value.into());
    }
}

/// Like [`set_default`], but also replaces 0 (for a non-pointer Go integer).
pub fn set_default_int(map: &mut Map, key: &str, value: i64) {
    if map
        .get(key)
        .is_none_or(|v| v.is_null() || v.as_i64() == Some(0))
    {
        map.insert(key.into(), value.into());
    }
}

/// Sets the field at `path`, creating its parents, or removes the field if `value` is `Null`.
pub fn set_at(root: &mut Value, path: &[&str], value: Value) {
    let (last, parents) = path.split_last().expect("the path is not empty");
    if value.is_null() {
        remove_at(root, path);
    } else {
        ensure_map(root, parents).insert((*last).into(), value);
    }
}

/// Removes the field at `path` and returns its value.
pub fn remove_at(root: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, parents) = path.split_last().expect("the path is not empty");
    // Mutable access would copy shared maps, even if there is nothing to remove.
    at(root, parents).get(*last)?;
    at_mut(root, parents)?.as_object_mut()?.remove(*last)
}

/// Copies the field at `path` from `source` to `target`, or removes it from `target` if `source`
/// does not have it.
pub fn copy_at(target: &mut Value, source: &Value, path: &[&str]) {
    set_at(target, path, at(source, path).clone());
}

/// Compares two values, treating null, absent, `{}` and `[]` as equal (Go's semantic equality of
/// empty containers).
pub fn semantic_eq(a: &Value, b: &Value) -> bool {
    match (a, b) {
        _ if a.is_same(b) => true,
        (Value::Object(x), Value::Object(y)) => {
            x.iter()
                .all(|(key, v)| semantic_eq(v, y.get(key).unwrap_or(&NULL)))
                && y.iter()
                    .all(|(key, v)| x.contains_key(key) || is_semantically_empty(v))
        }
        (Value::Array(x), Value::Array(y)) => {
            x.len() == y.len() && x.iter().zip(y).all(|(a, b)| semantic_eq(a, b))
        }
        _ => a == b || (is_semantically_empty(a) && is_semantically_empty(b)),
    }
}

/// Returns whether a value is null, an empty list, or a map that contains only such values.
pub fn is_semantically_empty(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Array(a) => a.is_empty(),
        Value::Object(map) => map.values().all(is_semantically_empty),
        _ => false,
    }
}

/// Serializes compact JSON as Go does, with `<`, `>` and `&` escaped.
pub fn go_json(value: &Value) -> String {
    let text = value.to_string();
    if !text.contains(['<', '>', '&']) {
        return text;
    }
    text.replace('<', "\\u003c")
        .replace('>', "\\u003e")
        .replace('&', "\\u0026")
}

pub use kontiki_machinery::quote::go_quote;

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn semantic_eq_treats_empty_containers_as_absent() {
        assert!(semantic_eq(
            &json!({"a": {}, "b": 1}),
            &json!({"b": 1, "c": []})
        ));
        assert!(!semantic_eq(&json!({"a": {"x": 0}}), &json!({})));
        assert!(!semantic_eq(&json!([{}]), &json!([])));
    }

    #[test]
    fn quoting_matches_go() {
        assert_eq!(go_quote("a\"b\\\n\u{1}é"), "\"a\\\"b\\\\\\n\\x01é\"");
        assert_eq!(
            go_json(&json!({"a": "<&>"})),
            r#"{"a":"\u003c\u0026\u003e"}"#
        );
    }

    #[test]
    fn setters_create_missing_parents() {
        let mut object = json!({"a": 1});
        set_at(&mut object, &["x", "y"], json!(2));
        ensure_list(&mut object, &["x", "l"]).push(json!(3));
        set_at(&mut object, &["a"], Value::Null);
        assert_eq!(object, json!({"x": {"y": 2, "l": [3]}}));
        assert_eq!(remove_at(&mut object, &["x", "y"]), Some(json!(2)));
        assert_eq!(remove_at(&mut object, &["q", "y"]), None);
    }
}
