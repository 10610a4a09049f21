//! JSON patch (RFC 6902), with kube-apiserver's limits.

use json_patch::jsonptr::Pointer;
use json_patch::{AddOperation, PatchOperation};
use kontiki_base::limits;
use kontiki_tree::{ToValue as _, Value};
use serde::Deserialize as _;

use super::step_budget::StepBudget;
use super::{PatchError, json_operation};
use crate::json::{count_values, nesting_depth};
use crate::schema::budget::Budget;

/// Inserting into a list or removing from it shifts the later items. Shifting this many items costs
/// about one step.
const SHIFTS_PER_STEP: usize = 32;

/// Applies a JSON patch atomically.
///
/// # Errors
/// Returns [`PatchError::Malformed`] if the patch is not a list of operations,
/// [`PatchError::TooLarge`] if it exceeds a limit, and [`PatchError::DoesNotApply`] if a path is
/// missing or a `test` fails.
pub fn json(doc: &Value, patch: &Value) -> Result<Value, PatchError> {
    let Value::Array(list) = patch else {
        return Err(PatchError::Malformed(format!(
            "error decoding patch: json: cannot unmarshal {} into Go value of type \
             []handlers.jsonPatchOp",
            super::go_json_type(patch)
        )));
    };
    if list.len() > limits::MAX_JSON_PATCH_OPS {
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {}, got {}",
            limits::MAX_JSON_PATCH_OPS,
            list.len()
        )));
    }
    let mut out = doc.clone();
    let mut copied_bytes = 0usize;
    let copied_objects = Budget::default();
    let steps = StepBudget::default();
    for item in list {
        let op = PatchOperation::deserialize(item)
            .map_err(|e| PatchError::Malformed(format!("error decoding patch: {e}")))?;
        let Some(op) = resolve_missing_key(&out, resolve_negative_index(&out, op)) else {
            continue;
        };
        if let PatchOperation::Copy(copy) = &op {
            let source = out.pointer(copy.from.as_str());
            copied_bytes += source.map_or(0, |v| v.to_string().len());
            if copied_bytes > limits::MAX_JSON_PATCH_COPY_BYTES {
                return Err(PatchError::TooLarge(format!(
                    "Unable to complete the copy, the accumulated size increase of copy is \
                     {copied_bytes}, exceeding the limit {}",
                    limits::MAX_JSON_PATCH_COPY_BYTES
                )));
            }
            let objects = source.map_or(0, |v| count_values(v, Value::is_object));
            copied_objects
                .charge_objects(objects)
                .map_err(|e| PatchError::TooLarge(format!("Unable to complete the copy: {e}")))?;
        }
        steps.charge(operation_cost(&out, &op))?;
        if depth_after(&out, &op) > limits::MAX_JSON_PATCH_DEPTH {
            return Err(PatchError::TooLarge(format!(
                "The allowed maximum depth of a patched object is {}",
                limits::MAX_JSON_PATCH_DEPTH
            )));
        }
        // A failed patch discards `out`, so no undo log is needed.
        json_operation::apply(&mut out, &op).map_err(|cause| {
            PatchError::DoesNotApply(format!("operation failed at path '{}': {cause}", op.path()))
        })?;
    }
    Ok(out)
}

/// Returns the steps that an operation costs beyond its own size: measuring the depth of a moved
/// value, and shifting list items.
fn operation_cost(doc: &Value, op: &PatchOperation) -> usize {
    let shifts = |path: &str| {
        let (parent, index) = path.rsplit_once('/')?;
        Some(
            doc.pointer(parent)?
                .as_array()?
                .len()
                .saturating_sub(index.parse().ok()?)
                / SHIFTS_PER_STEP,
        )
    };
    let (removed, inserted) = match op {
        PatchOperation::Add(o) => (None, Some(&o.path)),
        PatchOperation::Copy(o) => (None, Some(&o.path)),
        PatchOperation::Remove(o) => (Some(&o.path), None),
        PatchOperation::Move(o) => (Some(&o.from), Some(&o.path)),
        PatchOperation::Replace(_) | PatchOperation::Test(_) => (None, None),
    };
    let moved = removed
        .filter(|_| inserted.is_some())
        .and_then(|from| doc.pointer(from.as_str()));
    moved.map_or(0, |value| count_values(value, |_| true))
        + removed
            .into_iter()
            .chain(inserted)
            .filter_map(|path| shifts(path.as_str()))
            .sum::<usize>()
}

/// Returns the nesting depth of the object at the path that an operation writes.
///
/// Each operation can nest a value below the result of the previous one. Without a limit, a short
/// patch could create an object that overflows the stack when it is traversed, or that cannot be
/// read back from the store.
fn depth_after(doc: &Value, op: &PatchOperation) -> usize {
    let (path, value) = match op {
        PatchOperation::Add(o) => (&o.path, Some(o.value.to_value())),
        PatchOperation::Replace(o) => (&o.path, Some(o.value.to_value())),
        PatchOperation::Copy(o) => (&o.path, doc.pointer(o.from.as_str()).cloned()),
        PatchOperation::Move(o) => (&o.path, doc.pointer(o.from.as_str()).cloned()),
        PatchOperation::Remove(_) | PatchOperation::Test(_) => return 0,
    };
    path.count() + value.as_ref().map_or(0, nesting_depth)
}

/// Rewrites an operation that reads a missing key of an existing object. Unlike RFC 6902,
/// Kubernetes reads such a key as null, and clients such as the CSI snapshotter depend on that.
/// Returns `None` for a `test` that succeeds for this reason.
fn resolve_missing_key(doc: &Value, op: PatchOperation) -> Option<PatchOperation> {
    let is_missing = |path: &Pointer| {
        let parent = path.parent().and_then(|path| doc.pointer(path.as_str()));
        parent.is_some_and(Value::is_object) && doc.pointer(path.as_str()).is_none()
    };
    let (path, value) = match op {
        PatchOperation::Test(o) if o.value.is_null() && is_missing(&o.path) => return None,
        PatchOperation::Replace(o) if is_missing(&o.path) => (o.path, o.value),
        PatchOperation::Copy(o) if is_missing(&o.from) => (o.path, serde_json::Value::Null),
        other => return Some(other),
    };
    Some(PatchOperation::Add(AddOperation { path, value }))
}

/// Rewrites a negative list index in the last token of an operation's path. Kubernetes accepts such
/// indices and counts them from the end of the list.
fn resolve_negative_index(doc: &Value, op: PatchOperation) -> PatchOperation {
    let path = match &op {
        PatchOperation::Add(o) => o.path.as_str(),
        PatchOperation::Remove(o) => o.path.as_str(),
        PatchOperation::Replace(o) => o.path.as_str(),
        PatchOperation::Test(o) => o.path.as_str(),
        _ => return op,
    };
    let Some((parent, last)) = path.rsplit_once('/') else {
        return op;
    };
    let from_end = last.strip_prefix('-').and_then(|n| n.parse::<usize>().ok());
    let (Some(from_end), Some(Value::Array(list))) = (from_end, doc.pointer(parent)) else {
        return op;
    };
    // An insertion counts from the end of the resulting list.
    let length = list.len() + usize::from(matches!(op, PatchOperation::Add(_)));
    let Some(index) = length.checked_sub(from_end).filter(|_| from_end > 0) else {
        return op;
    };
    let Ok(path) = json_patch::jsonptr::PointerBuf::parse(format!("{parent}/{index}")) else {
        return op;
    };
    match op {
        PatchOperation::Add(mut o) => {
            o.path = path;
            PatchOperation::Add(o)
        }
        PatchOperation::Remove(mut o) => {
            o.path = path;
            PatchOperation::Remove(o)
        }
        PatchOperation::Replace(mut o) => {
            o.path = path;
            PatchOperation::Replace(o)
        }
        PatchOperation::Test(mut o) => {
            o.path = path;
            PatchOperation::Test(o)
        }
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn json_patch_applies_operations_in_order() {
        let doc = json!({"data": {"k": "v"}, "list": [1, 2, 3]});
        let patch = json!([
            {"op": "add", "path": "/data/n", "value": "1"},
            {"op": "test", "path": "/data/k", "value": "v"},
            {"op": "move", "from": "/data/k", "path": "/data/m"},
            {"op": "copy", "from": "/data/m", "path": "/data/c"},
            {"op": "add", "path": "/list/-", "value": 4},
            {"op": "remove", "path": "/list/0"},
            {"op": "replace", "path": "/list/-1", "value": 9},
        ]);
        assert_eq!(
            json(&doc, &patch),
            Ok(json!({"data": {"n": "1", "m": "v", "c": "v"}, "list": [2, 3, 9]}))
        );
    }

    #[test]
    fn json_patch_departs_from_the_rfc_as_kubernetes_does() {
        let doc = json!({"metadata": {}, "list": [1, 2]});
        let patch = json!([
            {"op": "test", "path": "/metadata/annotations", "value": null},
            {"op": "replace", "path": "/metadata/annotations", "value": {"a": "b"}},
            {"op": "copy", "from": "/metadata/labels", "path": "/copy"},
            {"op": "add", "path": "/list/-1", "value": 3},
        ]);
        assert_eq!(
            json(&doc, &patch),
            Ok(json!({"metadata": {"annotations": {"a": "b"}}, "copy": null, "list": [1, 2, 3]}))
        );
    }

    #[test]
    fn json_patch_distinguishes_malformed_from_inapplicable() {
        let doc = json!({"data": {"k": "v"}});
        for patch in [
            json!([{"op": "test", "path": "/data/k", "value": "z"}]),
            json!([{"op": "remove", "path": "/data/zz"}]),
            json!([{"op": "add", "path": "/no/such", "value": 1}]),
            json!([{"op": "replace", "path": "/no/such", "value": 1}]),
            json!([{"op": "test", "path": "/no/such", "value": null}]),
            json!([{"op": "test", "path": "/data/zz", "value": 1}]),
        ] {
            assert!(
                matches!(json(&doc, &patch), Err(PatchError::DoesNotApply(_))),
                "{patch}"
            );
        }
        let e = json(&doc, &json!({"a": 1})).unwrap_err();
        assert_eq!(
            e.to_string(),
            "error decoding patch: json: cannot unmarshal object into Go value of type \
             []handlers.jsonPatchOp"
        );
        assert!(matches!(
            json(&doc, &json!([{"op": "nope"}])),
            Err(PatchError::Malformed(_))
        ));
    }

    #[test]
    fn json_patch_depth_is_limited() {
        let nest = |levels: usize| (1..levels).fold(json!({}), |inner, _| json!({"a": inner}));
        let path = |levels: usize| "/a".repeat(levels);
        let half = limits::MAX_JSON_PATCH_DEPTH / 2;
        let first = json!({"op": "add", "path": "/a", "value": nest(half)});
        let doc = json!({});
        assert_eq!(json(&doc, &json!([first])), Ok(nest(half + 1)));
        for second in [
            json!({"op": "add", "path": path(half + 1), "value": nest(half)}),
            json!({"op": "replace", "path": path(half), "value": nest(half + 1)}),
            json!({"op": "copy", "from": "/a", "path": path(half + 1)}),
        ] {
            assert!(
                matches!(
                    json(&doc, &json!([first, second])),
                    Err(PatchError::TooLarge(_))
                ),
                "{second}"
            );
        }
    }

    #[test]
    fn json_patch_copy_bytes_and_operations_are_limited() {
        let doc = json!({"a": "x".repeat(1 << 20)});
        let copies: Vec<_> = (0..4)
            .map(|i| json!({"op": "copy", "from": "/a", "path": format!("/b{i}")}))
            .collect();
        assert!(matches!(
            json(&doc, &Value::Array(copies.into())),
            Err(PatchError::TooLarge(_))
        ));
        let many =
            vec![json!({"op": "test", "path": "/a", "value": 1}); limits::MAX_JSON_PATCH_OPS + 1];
        let e = json(&doc, &Value::Array(many.into())).unwrap_err();
        assert_eq!(
            e.to_string(),
            "The allowed maximum operations in a JSON patch is 10000, got 10001"
        );
    }

    #[test]
    fn json_patch_steps_are_limited() {
        let doc = json!({"a": vec![0; 100_000]});
        let repeated = |operations: &[Value], times: usize| {
            json(
                &doc,
                &operations.iter().cycle().take(times).cloned().collect(),
            )
        };
        let moves = [
            json!({"op": "move", "from": "/a", "path": "/b"}),
            json!({"op": "move", "from": "/b", "path": "/a"}),
        ];
        let shifts = [
            json!({"op": "add", "path": "/a/0", "value": 0}),
            json!({"op": "remove", "path": "/a/0"}),
        ];
        for operations in [moves, shifts] {
            assert_eq!(repeated(&operations, 10).as_ref(), Ok(&doc));
            assert!(
                matches!(repeated(&operations, 9_800), Err(PatchError::TooLarge(_))),
                "{operations:?}"
            );
        }
        assert!(
            repeated(&[json!({"op": "add", "path": "/a/-", "value": 0})], 9_800).is_ok(),
            "appending shifts nothing"
        );
    }

    #[test]
    fn json_patch_copies_a_limited_number_of_objects() {
        let doc = json!({"a": vec![json!({}); limits::MAX_BODY_OBJECTS / 2]});
        let copies = |count: usize| {
            json(
                &doc,
                &vec![json!({"op": "copy", "from": "/a", "path": "/b"}); count].into(),
            )
        };
        assert!(copies(2).is_ok());
        assert!(matches!(copies(3), Err(PatchError::TooLarge(_))));
    }
}
