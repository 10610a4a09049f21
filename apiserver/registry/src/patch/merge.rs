//! JSON merge patch (RFC 7386).

use kontiki_tree::{Map, Value};

use super::PatchError;

/// Applies a merge patch: objects are merged recursively, `null` deletes a field, and any other
/// value replaces it.
///
/// # Errors
/// Returns [`PatchError::Malformed`] if the patch is not a JSON object, because the API accepts no
/// other merge patch.
pub fn merge(doc: &Value, patch: &Value) -> Result<Value, PatchError> {
    let Value::Object(patch) = patch else {
        return Err(PatchError::Malformed(format!(
            "error decoding patch: json: cannot unmarshal {} into Go value of type \
             map[string]interface {{}}",
            super::go_json_type(patch)
        )));
    };
    let mut out = doc.clone();
    merge_object(&mut out, patch);
    Ok(out)
}

fn merge_object(target: &mut Value, patch: &Map) {
    if !target.is_object() {
        *target = Value::Object(Map::new());
    }
    let Value::Object(fields) = target else {
        return;
    };
    for (key, change) in patch {
        match change {
            Value::Null => {
                fields.remove(key);
            }
            Value::Object(inner) => {
                merge_object(fields.entry(key.as_str()).or_insert(Value::Null), inner)
            }
            other => {
                fields.insert(key.clone(), other.clone());
            }
        }
    }
}

/// Returns the smallest merge patch that transforms `old` into `new`. A merge patch cannot express
/// a `null` in `new`, so such a field ends up absent.
pub fn diff(old: &Value, new: &Value) -> Value {
    let (Value::Object(old), Value::Object(new)) = (old, new) else {
        return new.clone();
    };
    let mut patch = Map::new();
    for key in old.keys().filter(|k| !new.contains_key(*k)) {
        patch.insert(key.clone(), Value::Null);
    }
    for (key, value) in new {
        match old.get(key) {
            Some(before) if before == value => {}
            Some(before @ Value::Object(_)) if value.is_object() => {
                patch.insert(key.clone(), diff(before, value));
            }
            _ => {
                patch.insert(key.clone(), value.clone());
            }
        }
    }
    Value::Object(patch)
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn merge_patch_matches_rfc_examples() {
        for (doc, patch, expected) in [
            (json!({"a": "b"}), json!({"a": "c"}), json!({"a": "c"})),
            (
                json!({"a": "b"}),
                json!({"b": "c"}),
                json!({"a": "b", "b": "c"}),
            ),
            (
                json!({"a": "b", "b": "c"}),
                json!({"a": null}),
                json!({"b": "c"}),
            ),
            (json!({"a": ["b"]}), json!({"a": "c"}), json!({"a": "c"})),
            (json!({"a": "c"}), json!({"a": ["b"]}), json!({"a": ["b"]})),
            (
                json!({"a": {"b": "c"}}),
                json!({"a": {"b": "d", "c": null}}),
                json!({"a": {"b": "d"}}),
            ),
            (
                json!({"a": [{"b": "c"}]}),
                json!({"a": [1]}),
                json!({"a": [1]}),
            ),
            (
                json!({"e": null}),
                json!({"a": 1}),
                json!({"e": null, "a": 1}),
            ),
            (
                json!([1, 2]),
                json!({"a": "b", "c": null}),
                json!({"a": "b"}),
            ),
            (
                json!({}),
                json!({"a": {"bb": {"ccc": null}}}),
                json!({"a": {"bb": {}}}),
            ),
        ] {
            assert_eq!(merge(&doc, &patch), Ok(expected));
        }
        let e = merge(&json!({}), &json!([1])).unwrap_err();
        assert_eq!(
            e.to_string(),
            "error decoding patch: json: cannot unmarshal array into Go value of type \
             map[string]interface {}"
        );
    }

    /// Generates objects without nulls, nested up to three levels deep.
    fn arb_object() -> impl Strategy<Value = Value> {
        let leaf = prop_oneof![
            any::<bool>().prop_map(Value::from),
            (0..5i64).prop_map(Value::from),
            "[a-c]{0,2}".prop_map(Value::from)
        ];
        let inner = leaf.prop_recursive(3, 24, 4, |inner| {
            prop_oneof![
                proptest::collection::vec(inner.clone(), 0..3).prop_map(Value::from),
                proptest::collection::btree_map("[a-d]", inner, 0..4)
                    .prop_map(|m| Value::Object(m.into_iter().collect())),
            ]
        });
        proptest::collection::btree_map("[a-d]", inner, 0..4)
            .prop_map(|m| Value::Object(m.into_iter().collect()))
    }

    proptest! {
        #![proptest_config(ProptestConfig {
            failure_persistence: None,
            ..ProptestConfig::default()
        })]

        #[test]
        fn merge_patch_is_idempotent(doc in arb_object(), patch in arb_object()) {
            let once = merge(&doc, &patch).unwrap();
            prop_assert_eq!(merge(&once, &patch).unwrap(), once);
        }

        #[test]
        fn diff_transforms_old_into_new(old in arb_object(), new in arb_object()) {
            prop_assert_eq!(merge(&old, &diff(&old, &new)).unwrap(), new);
        }

        #[test]
        fn empty_patch_changes_nothing(doc in arb_object()) {
            prop_assert_eq!(merge(&doc, &json!({})).unwrap(), doc);
        }
    }
}
