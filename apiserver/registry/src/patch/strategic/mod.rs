//! Strategic merge patch: a merge patch that merges lists by their merge keys, and has directives
//! for changes that a merge cannot express.
//!
//! The semantics, including the quirks, are those of `k8s.io/apimachinery/pkg/util/strategicpatch`.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_base::object::Gvk;
use kontiki_tree::{Map, Text, Value};

use super::merge_schema::{TypeRef, message_name, type_of_kind};
use super::step_budget::StepBudget;
use super::{PatchError, go_format};
use crate::schema::messages::Field;

mod lists;

const PATCH_DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const DELETE_FROM_LIST_PREFIX: &str = "$deleteFromPrimitiveList/";
const SET_ORDER_PREFIX: &str = "$setElementOrder/";

type Object = Map;
/// The lists of `$setElementOrder` directives, by field.
type ElementOrders = BTreeMap<Text, Vec<Value>>;
type Result<T> = std::result::Result<T, PatchError>;

/// Applies a strategic merge patch to an object of a built-in kind.
///
/// # Errors
/// Returns [`PatchError::Malformed`] for directives of the wrong type, [`PatchError::DoesNotApply`]
/// for lists of lists, and [`PatchError::Unmergeable`] wherever Kubernetes responds with
/// status 500.
pub fn strategic(doc: &Value, patch: &Value, gvk: &Gvk) -> Result<Value> {
    let Value::Object(patch) = patch else {
        return Err(PatchError::Malformed(format!(
            "error decoding patch: json: cannot unmarshal {} into Go value of type \
             map[string]interface {{}}",
            super::go_json_type(patch)
        )));
    };
    let original = doc.as_object().cloned().unwrap_or_default();
    merge_map(
        original,
        patch.clone(),
        type_of_kind(gvk),
        &StepBudget::default(),
    )
    .map(Value::Object)
}

/// Removes the `$setElementOrder/<field>` directives from a patch and returns them.
fn take_element_orders(patch: &mut Object) -> Result<ElementOrders> {
    let keys: Vec<Text> = patch
        .keys()
        .filter(|k| k.starts_with(SET_ORDER_PREFIX))
        .cloned()
        .collect();
    let mut orders = ElementOrders::new();
    for key in keys {
        match patch.remove(&key) {
            Some(Value::Array(order)) => {
                orders.insert(key[SET_ORDER_PREFIX.len()..].into(), order.into_vec())
            }
            _ => {
                return Err(PatchError::Malformed(
                    "invalid patch format of setElementOrder list".into(),
                ));
            }
        };
    }
    Ok(orders)
}

/// Merges `patch` into `original`.
fn merge_map(
    mut original: Object,
    mut patch: Object,
    ty: TypeRef<'_>,
    steps: &StepBudget,
) -> Result<Object> {
    if let Some(directive) = patch.get(PATCH_DIRECTIVE) {
        return match directive.as_str() {
            Some("replace") => {
                patch.remove(PATCH_DIRECTIVE);
                Ok(patch)
            }
            Some("delete") => Ok(Object::new()),
            _ => Err(PatchError::Unmergeable(format!(
                "unknown patch type: {} in map: {}",
                go_format(directive),
                go_format(&patch.clone().into())
            ))),
        };
    }
    retain_keys(&mut original, &mut patch)?;
    let orders = take_element_orders(&mut patch)?;
    for (field, order) in &orders {
        // A list that is only reordered is merged with an empty patch list.
        if !patch.contains_key(field) && original.get(field).is_some_and(Value::is_array) {
            let current = original.remove(field).unwrap_or_default();
            let merged = lists::merge(current, Vec::new(), ty, field, Some(order), steps)?;
            original.insert(field.clone(), merged);
        }
    }
    for (key, change) in patch {
        if let Some(field) = key.strip_prefix(DELETE_FROM_LIST_PREFIX) {
            delete_primitives(&mut original, field, change)?;
            continue;
        }
        merge_field(&mut original, key, change, ty, &orders, steps)?;
    }
    Ok(original)
}

fn merge_field(
    original: &mut Object,
    key: Text,
    change: Value,
    ty: TypeRef<'_>,
    orders: &ElementOrders,
    steps: &StepBudget,
) -> Result<()> {
    if change.is_null() {
        original.remove(&key);
        return Ok(());
    }
    let order = orders.get(&key).map(Vec::as_slice);
    let merged = match (original.remove(&key), change) {
        (Some(Value::Object(old)), Value::Object(change)) => Value::Object(merge_map(
            old,
            change,
            ty.child(&key).unwrap_or(TypeRef::Schemaless),
            steps,
        )?),
        (None, Value::Object(change)) => Value::Object(merge_map(
            Object::new(),
            change,
            ty.child(&key).unwrap_or(TypeRef::Schemaless),
            steps,
        )?),
        (Some(old @ Value::Array(_)), Value::Array(change)) => {
            lists::merge(old, change.into_vec(), ty, &key, order, steps)?
        }
        (None, Value::Array(change)) => {
            lists::merge_into_empty(change.into_vec(), ty, &key, order, steps)?
        }
        (_, change) => change,
    };
    original.insert(key, merged);
    Ok(())
}

/// Applies `$retainKeys`: removes the keys of the original that are not listed. Every key that the
/// patch sets must be listed.
fn retain_keys(original: &mut Object, patch: &mut Object) -> Result<()> {
    let Some(retain) = patch.remove(RETAIN_KEYS) else {
        return Ok(());
    };
    let malformed = || PatchError::Malformed("invalid patch format of retainKeys".into());
    let names = retain.as_array().ok_or_else(malformed)?;
    let names: BTreeSet<&str> = names.iter().filter_map(Value::as_str).collect();
    let is_retained = |key: &str| names.contains(key);
    let sets_unlisted_key = patch.iter().any(|(key, value)| {
        !value.is_null()
            && !key.starts_with(SET_ORDER_PREFIX)
            && !key.starts_with(DELETE_FROM_LIST_PREFIX)
            && !is_retained(key)
    });
    if sets_unlisted_key {
        return Err(malformed());
    }
    original.retain(|key, _| is_retained(key));
    Ok(())
}

fn delete_primitives(original: &mut Object, field: &str, to_delete: Value) -> Result<()> {
    let Value::Array(to_delete) = to_delete else {
        return Err(PatchError::Malformed(
            "invalid patch format of deleteFromPrimitiveList".into(),
        ));
    };
    let to_delete: BTreeSet<String> = to_delete.iter().map(go_format).collect();
    if let Some(Value::Array(list)) = original.get_mut(field) {
        list.retain(|item| !to_delete.contains(&go_format(item)));
    }
    Ok(())
}

/// Returns the merge properties and the element type of a list field. Fails if the built-in type
/// has no such field.
fn list_info<'s>(ty: TypeRef<'s>, field: &str) -> Result<(Option<&'static Field>, TypeRef<'s>)> {
    match (ty, ty.child(field)) {
        (_, Some(child)) => Ok((ty.field_info(field), child.element())),
        (TypeRef::Message(id), None) => Err(PatchError::Unmergeable(format!(
            "unable to find api field in struct {} for the json field \"{field}\"",
            message_name(id)
        ))),
        _ => Ok((None, TypeRef::Schemaless)),
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn gvk_of(kind: &str) -> Gvk {
        let (version, kind) = match kind {
            "Deployment" => ("apps/v1", kind),
            "ClusterRole" => ("rbac.authorization.k8s.io/v1", kind),
            "Ingress" => ("networking.k8s.io/v1", kind),
            "HPA" => ("autoscaling/v2", "HorizontalPodAutoscaler"),
            _ => ("v1", kind),
        };
        Gvk::from_api_version(version, kind)
    }

    #[test]
    fn strategic_merge_matches_golden_files() {
        let mut seen = 0;
        for line in include_str!("../../../tests/golden/patch.jsonl").lines() {
            let case: Value = serde_json::from_str(line).unwrap();
            if case["op"] != "smp" {
                continue;
            }
            seen += 1;
            let actual = strategic(
                &case["orig"],
                &case["patch"],
                &gvk_of(case["kind"].as_str().unwrap()),
            );
            match case["error"].as_str() {
                Some(expected) => assert_eq!(
                    actual.unwrap_err().to_string(),
                    expected,
                    "{}",
                    case["name"]
                ),
                None => assert_eq!(actual.as_ref(), Ok(&case["result"]), "{}", case["name"]),
            }
        }
        assert_eq!(seen, 58);
    }

    #[test]
    fn new_list_elements_keep_their_position_in_the_patch() {
        let pod = gvk_of("Pod");
        let names = |n: &[&str]| {
            json!({
                "spec": {
                    "containers": n.iter().map(|n| json!({ "name": n })).collect::<Vec<_>>(),
                },
            })
        };
        assert_eq!(
            strategic(&names(&["a", "b"]), &names(&["b", "z"]), &pod),
            Ok(names(&["a", "b", "z"]))
        );
        let finalizers = |n: &[&str]| json!({"metadata": {"finalizers": n}});
        assert_eq!(
            strategic(&finalizers(&["a", "b"]), &finalizers(&["c", "a"]), &pod),
            Ok(finalizers(&["c", "a", "b"]))
        );
    }

    /// Long lists must not take quadratic time.
    #[test]
    fn long_lists_merge_quickly() {
        let pod = gvk_of("Pod");
        let list = |n: usize, image: &str| {
            let containers: Vec<_> = (0..n)
                .map(|i| json!({"name": format!("c{i:05}"), "image": image}))
                .collect();
            json!({
                "spec": { "containers": containers },
                "metadata": { "finalizers": (0..n).map(|i| format!("f{i}")).collect::<Vec<_>>() },
            })
        };
        let merged = strategic(&list(20_000, "a"), &list(20_000, "b"), &pod).unwrap();
        assert_eq!(merged, list(20_000, "b"));
    }

    #[test]
    fn error_status_codes_match_upstream() {
        let pod = gvk_of("Pod");
        let doc =
            json!({"spec": {"containers": [{"name": "a"}]}, "metadata": {"finalizers": ["a"]}});
        for (patch, code) in [
            (json!({"spec": {"$retainKeys": 1}}), 400),
            (json!({"spec": {"$setElementOrder/containers": {}}}), 400),
            (
                json!({"metadata": {"$deleteFromPrimitiveList/finalizers": "a"}}),
                400,
            ),
            (json!({"metadata": {"finalizers": [["x"]]}}), 422),
            (json!({"spec": {"containers": [{"image": "x"}]}}), 500),
            (json!([1]), 400),
        ] {
            assert_eq!(
                strategic(&doc, &patch, &pod).unwrap_err().code().http(),
                code,
                "{patch}"
            );
        }
    }

    #[test]
    fn strategic_merges_into_one_element_are_limited() {
        let env: Vec<Value> = (0..10_000)
            .map(|i| json!({"name": format!("v{i}")}))
            .collect();
        let doc = json!({"spec": {"containers": [{"name": "c", "env": env}]}});
        let repeated = |times: usize| {
            json!({
                "spec": {
                    "containers": vec![json!({ "name": "c", "env": [{ "name": "v0" }] }); times],
                },
            })
        };
        assert_eq!(
            strategic(&doc, &repeated(3), &gvk_of("Pod")).as_ref(),
            Ok(&doc)
        );
        assert!(matches!(
            strategic(&doc, &repeated(10_000), &gvk_of("Pod")),
            Err(PatchError::TooLarge(_))
        ));
    }
}
