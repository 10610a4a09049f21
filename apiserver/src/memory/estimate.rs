//! How many bytes an object takes as a [`Value`]. That can be a hundred times its encoded size.

use kontiki_base::{limits, yaml};
use kontiki_proto::wire::fields;
use kontiki_registry::json::after_string;
use kontiki_tree::Value;

/// A large map is a B-tree. Each node has at most this size and 11 entries, and a split leaves it
/// 6. A small map is a vector, which takes less.
const NODE_BYTES: usize = 640;
const ENTRIES_PER_NODE: usize = 6;

/// A list grows by doubling, from four items.
const LIST_BYTES: usize = 2 * size_of::<Value>();
const ITEM_BYTES: usize = 2 * size_of::<Value>();

/// The YAML library holds all events of a document.
const YAML_TOKEN_BYTES: usize = 256;

/// The most that a body within the limits decodes to.
pub(super) const MAX_BYTES: usize =
    limits::MAX_BODY_OBJECTS * NODE_BYTES + limits::MAX_BODY_VALUES * NODE_BYTES / ENTRIES_PER_NODE;

/// Returns the size of a map or a list without its contents. It includes their indentation in
/// YAML, which exceeds everything else in a deep object.
const fn container(is_map: bool, length: usize, depth: usize) -> usize {
    let indentation = 2 * depth * length;
    if is_map {
        length.div_ceil(ENTRIES_PER_NODE) * NODE_BYTES + indentation
    } else {
        LIST_BYTES + length * ITEM_BYTES + indentation
    }
}

/// Returns the size of a decoded object, once defaulting has filled its empty list items.
pub(crate) fn of_value(value: &Value) -> usize {
    of_nested_value(value, 0)
}

fn of_nested_value(value: &Value, depth: usize) -> usize {
    match value {
        Value::Null | Value::Bool(_) | Value::Number(_) => 0,
        Value::String(text) => text.len(),
        Value::Array(items) => {
            let sizes = items.iter().map(|item| match item {
                Value::Null | Value::Object(_) => of_nested_value(item, depth + 1).max(NODE_BYTES),
                _ => of_nested_value(item, depth + 1),
            });
            container(false, items.len(), depth) + sizes.sum::<usize>()
        }
        Value::Object(map) if let Some(json) = map.as_unparsed() => of_json(json.as_bytes()),
        Value::Object(map) => {
            let sizes = map
                .iter()
                .map(|(key, value)| key.len() + of_nested_value(value, depth + 1));
            container(true, map.len(), depth) + sizes.sum::<usize>()
        }
    }
}

/// Returns by how much a field enlarges its map. The field's own defaults can fill an empty map.
pub(super) fn of_field(name: &str, value: &Value) -> usize {
    let minimum = if value.is_object() { NODE_BYTES } else { 0 };
    NODE_BYTES / ENTRIES_PER_NODE + name.len() + of_value(value).max(minimum)
}

/// Returns the decoded size of JSON, which need not be valid.
pub(crate) fn of_json(json: &[u8]) -> usize {
    // For each open map or list, its separator and the number of entries so far.
    let mut open: Vec<(u8, usize)> = Vec::new();
    let mut total = json.len();
    let mut rest = json;
    while let Some(&byte) = rest
        .split_off_first()
        .filter(|_| open.len() <= limits::MAX_BODY_DEPTH)
    {
        match (byte, open.last_mut()) {
            (b'"', _) => rest = after_string(rest),
            (b'{', _) => open.push((b':', 0)),
            (b'[', _) => open.push((b',', 1)),
            (b'}' | b']', _) => total += close(&mut open).unwrap_or(0),
            (_, Some((separator, length))) => *length += usize::from(byte == *separator),
            (_, None) => {}
        }
    }
    total + std::iter::from_fn(|| close(&mut open)).sum::<usize>()
}

fn close(open: &mut Vec<(u8, usize)>) -> Option<usize> {
    let (separator, length) = open.pop()?;
    Some(container(separator == b':', length, open.len()))
}

/// Returns an upper bound for what parsing YAML needs.
pub(crate) fn of_yaml(text: &[u8]) -> usize {
    if text.starts_with(b"{") && serde_json::from_slice::<serde::de::IgnoredAny>(text).is_ok() {
        return of_json(text);
    }
    // The parser makes the same scan, and reports its error.
    let summary = yaml::scan(text).unwrap_or_default();
    let tree = text.len() + summary.tokens * NODE_BYTES / 2;
    doubled(tree, summary.aliases) + summary.tokens * YAML_TOKEN_BYTES + 2 * text.len()
}

/// Returns an upper bound for an object that has been copied into itself several times.
pub(super) fn doubled(bytes: usize, times: u32) -> usize {
    bytes
        .saturating_mul(2_usize.saturating_pow(times))
        .min(MAX_BYTES)
}

/// Returns an upper bound for the decoded size of a protobuf message of any type.
pub(crate) fn of_protobuf(body: &[u8]) -> usize {
    let message = body.strip_prefix(b"k8s\0").unwrap_or(body);
    (2 * body.len() + of_fields(message, 0)).min(MAX_BYTES)
}

/// Without the schema, a string looks like a message that is soon malformed.
fn of_fields(message: &[u8], depth: usize) -> usize {
    if message.trim_ascii_start().starts_with(b"{") || message.starts_with(b"[") {
        return of_json(message);
    }
    let sizes = fields(message).map(|(_, payload)| match payload {
        Some(nested) if depth <= limits::MAX_PROTOBUF_DEPTH => {
            NODE_BYTES + of_fields(nested, depth + 1)
        }
        _ => ITEM_BYTES,
    });
    sizes.sum()
}

/// Returns an upper bound for a parsed selector, in which two bytes can be a value of their own.
pub(crate) const fn of_selector(text: &str) -> usize {
    32 * text.len()
}

/// Returns an upper bound for a parsed field mask, which has a map for each step of a path.
pub(crate) fn of_field_mask(paths: &[String]) -> usize {
    paths.iter().flat_map(|path| path.split(['.', ','])).count() * NODE_BYTES
}

/// Returns an upper bound for what parsing a body of any media type needs.
pub(crate) fn of_any(body: &[u8]) -> usize {
    if kontiki_registry::protobuf::is_enveloped(body) {
        of_protobuf(body)
    } else {
        of_yaml(body).max(of_json(body))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn json_and_its_value_have_about_the_same_size() {
        let value = json!({"a": vec![json!({"b": [1, 2], "c\\\"": "{[,:"}); 100], "d": {}});
        let text = value.to_string();
        assert!((0..text.len()).contains(&(of_json(text.as_bytes()) - of_value(&value))));
    }

    #[test]
    fn truncated_json_counts_what_the_parser_builds_before_it_fails() {
        let text = format!("[{}\"\\", "0,".repeat(1_000));
        assert!(of_json(text.as_bytes()) > 1_000 * size_of::<Value>());
    }
}
