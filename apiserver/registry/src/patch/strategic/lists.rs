//! List merging for strategic merge patch: matches elements by merge key and orders the result.
//!
//! Two elements match if their keys format to the same string. Each key is formatted only once, so
//! merging long lists takes O(n log n).

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;

use super::{Object, PATCH_DIRECTIVE, Result, list_info, merge_map};
use crate::json::min_json_len;
use crate::patch::merge_schema::TypeRef;
use crate::patch::step_budget::StepBudget;
use crate::patch::{PatchError, go_format};

/// Merges a patch list into the list of a field.
pub(super) fn merge(
    original: Value,
    patch: Vec<Value>,
    ty: TypeRef<'_>,
    field: &str,
    order: Option<&[Value]>,
    steps: &StepBudget,
) -> Result<Value> {
    let (info, element) = list_info(ty, field)?;
    let Value::Array(original) = original else {
        return Ok(Value::Array(patch.into()));
    };
    let Some(info) = info.filter(|i| i.merge) else {
        return Ok(Value::Array(if patch.is_empty() && order.is_some() {
            original
        } else {
            patch.into()
        }));
    };
    if original.iter().chain(&patch).any(Value::is_array) {
        return Err(PatchError::DoesNotApply(
            "merging lists of lists is not supported".into(),
        ));
    }
    match info.merge_key {
        Some(key) => merge_keyed(original.into_vec(), patch, key, element, order, steps),
        None => merge_scalars(original.into_vec(), patch, order),
    }
}

/// Applies a patch list to a field that has no list yet. Only the directives have an effect.
pub(super) fn merge_into_empty(
    patch: Vec<Value>,
    ty: TypeRef<'_>,
    field: &str,
    order: Option<&[Value]>,
    steps: &StepBudget,
) -> Result<Value> {
    let has_directives = patch.iter().any(|v| v.get(PATCH_DIRECTIVE).is_some());
    if !has_directives && order.is_none() {
        return Ok(Value::Array(patch.into()));
    }
    merge(
        Value::Array(Default::default()),
        patch,
        ty,
        field,
        order,
        steps,
    )
}

/// Returns the formatted merge key of a patch element, or an error if it has none.
fn required_key(item: &Value, key: &str) -> Result<String> {
    let missing = || {
        PatchError::Unmergeable(format!(
            "map: {} does not contain declared merge key: {key}",
            go_format(item)
        ))
    };
    item.get(key).map(go_format).ok_or_else(missing)
}

/// Returns the formatted merge key of an original element. An element without a key matches
/// nothing.
fn optional_key(item: &Value, key: &str) -> Option<String> {
    item.get(key).map(go_format)
}

/// Maps each key to the index of its first occurrence.
fn positions(keys: impl Iterator<Item = Option<String>>) -> BTreeMap<String, usize> {
    let mut out = BTreeMap::new();
    for (i, key) in keys.enumerate() {
        if let Some(key) = key {
            out.entry(key).or_insert(i);
        }
    }
    out
}

fn merge_keyed(
    mut original: Vec<Value>,
    patch: Vec<Value>,
    key: &str,
    element: TypeRef<'_>,
    order: Option<&[Value]>,
    steps: &StepBudget,
) -> Result<Value> {
    if patch
        .iter()
        .any(|v| v.get(PATCH_DIRECTIVE).and_then(Value::as_str) == Some("replace"))
    {
        return Ok(Value::Array(
            patch
                .into_iter()
                .filter(|v| v.get(PATCH_DIRECTIVE).is_none())
                .collect(),
        ));
    }
    let mut changes = Vec::new();
    let mut deleted = BTreeMap::new();
    for item in patch {
        match item.get(PATCH_DIRECTIVE) {
            None => changes.push(item),
            Some(directive) if directive == "delete" => {
                deleted.insert(required_key(&item, key)?, ());
            }
            Some(directive) => {
                return Err(PatchError::Unmergeable(format!(
                    "unknown patch type: {} in map: {}",
                    go_format(directive),
                    go_format(&item)
                )));
            }
        }
    }
    if !deleted.is_empty() {
        original.retain(|old| optional_key(old, key).is_none_or(|k| !deleted.contains_key(&k)));
    }
    let patch_keys = changes
        .iter()
        .map(|v| required_key(v, key))
        .collect::<Result<Vec<_>>>()?;
    let key_order = match order {
        None => None,
        Some(order) => {
            let keys = order
                .iter()
                .map(|v| required_key(v, key))
                .collect::<Result<Vec<_>>>()?;
            let key_only = |v: &Value| {
                Value::Object(std::iter::once((key.to_owned(), v[key].clone())).collect())
            };
            check_order(&patch_keys, &keys, &changes, || {
                order.iter().map(key_only).collect()
            })?;
            Some(keys)
        }
    };
    let server_positions = positions(original.iter().map(|v| optional_key(v, key)));
    let mut index_by_key = server_positions.clone();
    let mut visited = BTreeSet::new();
    for (change, id) in changes.into_iter().zip(&patch_keys) {
        match (index_by_key.get(id).copied(), change) {
            (Some(i), Value::Object(change)) => {
                // A patch may repeat an element any number of times, and each merge can sort all
                // lists of that element again.
                if !visited.insert(i) {
                    steps.charge(min_json_len(&original[i]))?;
                }
                let old = original[i]
                    .as_object_mut()
                    .map(std::mem::take)
                    .unwrap_or_default();
                original[i] = Value::Object(merge_map(old, change, element, steps)?);
            }
            (_, change) => {
                index_by_key.insert(id.clone(), original.len());
                original.push(without_directives(change));
            }
        }
    }
    let keys = original
        .iter()
        .map(|v| optional_key(v, key).unwrap_or_default())
        .collect();
    let order = key_order.as_deref().unwrap_or(&patch_keys);
    Ok(normalize_order(original, keys, order, &server_positions).into())
}

/// Removes the directives from a new element. Its nulls are kept; decoding drops them later.
fn without_directives(item: Value) -> Value {
    match item {
        Value::Object(mut item) => {
            Object::retain(&mut item, |key, _| !key.starts_with('$'));
            Value::Object(item)
        }
        other => other,
    }
}

fn merge_scalars(
    mut original: Vec<Value>,
    patch: Vec<Value>,
    order: Option<&[Value]>,
) -> Result<Value> {
    let patch_keys: Vec<String> = patch.iter().map(go_format).collect();
    let key_order: Option<Vec<String>> = order.map(|order| order.iter().map(go_format).collect());
    if let (Some(key_order), Some(order)) = (&key_order, order) {
        check_order(&patch_keys, key_order, &patch, || order.to_vec())?;
    }
    let server_positions = positions(original.iter().map(|v| Some(go_format(v))));
    let mut known = server_positions.clone();
    for (item, text) in patch.into_iter().zip(&patch_keys) {
        if known.insert(text.clone(), 0).is_none() {
            original.push(item);
        }
    }
    let keys = original.iter().map(go_format).collect();
    let order = key_order.as_deref().unwrap_or(&patch_keys);
    Ok(normalize_order(original, keys, order, &server_positions).into())
}

/// Checks that every element of the patch is in the `$setElementOrder` list, in the same relative
/// order.
fn check_order(
    patch_keys: &[String],
    order: &[String],
    patch: &[Value],
    order_text: impl Fn() -> Vec<Value>,
) -> Result<()> {
    let mut rest = order.iter();
    if patch_keys.iter().all(|p| rest.any(|o| o == p)) {
        return Ok(());
    }
    Err(PatchError::Unmergeable(format!(
        "The order in patch list:\n{}\n doesn't match $setElementOrder list:\n{}\n",
        go_format(&Value::Array(patch.to_vec().into())),
        go_format(&Value::Array(order_text().into()))
    )))
}

/// Orders the merged elements. Those that the patch or its order list names follow that order, and
/// the server-only elements are interleaved with them. The next server-only element goes first only
/// if both candidates were in the original list and it came earlier there.
fn normalize_order(
    items: Vec<Value>,
    keys: Vec<String>,
    key_order: &[String],
    server_positions: &BTreeMap<String, usize>,
) -> Vec<Value> {
    let rank = positions(key_order.iter().cloned().map(Some));
    let mut patch_items = Vec::new();
    let mut server_items = Vec::new();
    for (key, item) in keys.into_iter().zip(items) {
        let before = server_positions.get(&key).copied();
        match rank.get(&key) {
            Some(rank) => patch_items.push((*rank, before, item)),
            None => server_items.push((before, item)),
        }
    }
    patch_items.sort_by_key(|(rank, _, _)| *rank);
    let mut out = Vec::with_capacity(patch_items.len() + server_items.len());
    let mut patch_items = patch_items.into_iter().peekable();
    let mut server_items = server_items.into_iter().peekable();
    while let (Some((_, n, _)), Some((o, _))) = (patch_items.peek(), server_items.peek()) {
        let is_server_first = matches!((o, n), (Some(o), Some(n)) if o < n);
        if is_server_first {
            out.extend(server_items.next().map(|(_, item)| item));
        } else {
            out.extend(patch_items.next().map(|(_, _, item)| item));
        }
    }
    out.extend(patch_items.map(|(_, _, item)| item));
    out.extend(server_items.map(|(_, item)| item));
    out
}
