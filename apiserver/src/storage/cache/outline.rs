//! Parses the outline of a stored object: the part that selectors and indexes read. The rest, which
//! is most of an object, is checked but not allocated.

use kontiki_registry::partial_json::Fields::{self, CheckOnly, Except};
use serde_json::Value;

/// Large fields of an object's metadata, spec or status. No selectable field is in them.
const WITHOUT_LARGE_FIELDS: Fields = Except(&[
    ("annotations", CheckOnly),
    ("conditions", CheckOnly),
    ("containerStatuses", CheckOnly),
    ("containers", CheckOnly),
    ("images", CheckOnly),
    ("initContainers", CheckOnly),
    ("managedFields", CheckOnly),
    ("ownerReferences", CheckOnly),
    ("template", CheckOnly),
    ("tolerations", CheckOnly),
    ("volumes", CheckOnly),
]);

const OUTLINE: Fields = Except(&[
    ("metadata", WITHOUT_LARGE_FIELDS),
    ("spec", WITHOUT_LARGE_FIELDS),
    ("status", WITHOUT_LARGE_FIELDS),
    ("data", CheckOnly),
    ("endpoints", CheckOnly),
    ("subsets", CheckOnly),
]);

/// Returns the outline of an object. Fails exactly if parsing all of it would.
pub(super) fn parse(json: &[u8]) -> Option<Value> {
    OUTLINE.parse(json).ok()
}

#[cfg(test)]
mod tests {
    use kontiki_registry::resource_table::Registry;
    use serde_json::json;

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
