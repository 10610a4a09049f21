//! Parses the outline of a stored object: the part that selectors and indexes read. The rest, which
//! is most of an object, is checked but not allocated.

use kontiki_registry::partial_json::Fields::{self, All, ScalarsAnd};
use kontiki_registry::strategy::table::strategy_for;
use kontiki_tree::Value;

use crate::storage::codec;

const SCALARS: Fields = ScalarsAnd(&[]);
const METADATA: (&str, Fields) = ("metadata", ScalarsAnd(&[("labels", All)]));

/// Only built-in kinds have selectable fields, so validation bounds what this selects.
const WITH_SELECTABLE_FIELDS: Fields = ScalarsAnd(&[
    METADATA,
    (
        "spec",
        ScalarsAnd(&[("clusterIPs", All), ("pool", SCALARS), ("ports", SCALARS)]),
    ),
    ("status", SCALARS),
    ("involvedObject", SCALARS),
    ("regarding", SCALARS),
    ("source", SCALARS),
]);

/// Returns the outline of an object. Fails exactly if parsing all of it would.
pub(super) fn parse(json: &[u8]) -> Option<Value> {
    let outline = match codec::kind_of(json) {
        Some(kind) if strategy_for(&kind).selectable_fields.is_empty() => ScalarsAnd(&[METADATA]),
        _ => WITH_SELECTABLE_FIELDS,
    };
    outline.parse(json).ok()
}

#[cfg(test)]
mod tests {
    use kontiki_registry::resource_table::Registry;
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn labels_named_like_omitted_fields_are_kept() {
        let object =
            json!({"metadata": {"labels": {"data": "x"}, "annotations": {"a": "b"}}, "data": {}});
        assert_eq!(
            parse(object.to_string().as_bytes()),
            Some(json!({"metadata": {"labels": {"data": "x"}}}))
        );
    }

    #[test]
    fn invalid_json_in_omitted_fields_is_rejected() {
        let deep = format!("{}{}", "[".repeat(200), "]".repeat(200));
        for value in [&b"\"\xff\""[..], b"1e999", b"\"\\ud800\"", deep.as_bytes()] {
            assert_eq!(parse(&[b"{\"data\":", value, b"}"].concat()), None);
        }
    }

    #[test]
    fn no_selectable_field_is_omitted() {
        for resource_type in Registry::builtin().resource_types() {
            for (path, _) in resource_type.strategy.selectable_fields {
                let nest = |value, name: &str| json!({name: value});
                let object = path.rsplit('.').fold(json!("x"), nest);
                assert_eq!(parse(object.to_string().as_bytes()), Some(object));
            }
        }
    }
}
