//! Restores what a custom resource loses on its way through its message: nulls, empty lists and
//! maps, and the last digits of large untyped integers.

use std::collections::{BTreeMap, VecDeque};

use serde_json::Value;

/// Takes the parts of `submitted` that the client has not changed from `stored`. `seen` is `stored`
/// after a round trip through the message.
pub(crate) fn restore(submitted: &mut Value, seen: &Value, stored: &Value) {
    match (submitted, seen, stored) {
        (Value::Object(submitted), Value::Object(seen), Value::Object(stored)) => {
            for (key, stored) in stored {
                match (submitted.get_mut(key), seen.get(key)) {
                    (Some(submitted), Some(seen)) => restore(submitted, seen, stored),
                    (None, None) => drop(submitted.insert(key.clone(), stored.clone())),
                    _ => {}
                }
            }
        }
        (Value::Array(submitted), Value::Array(seen), Value::Array(stored))
            if seen.len() == stored.len() && seen != stored =>
        {
            restore_items(submitted, seen, stored);
        }
        (submitted, ..) if submitted == seen => submitted.clone_from(stored),
        _ => {}
    }
}

/// Finds an unchanged item wherever it has moved. A changed item is taken for the one that was at
/// its position, if the list has kept its length.
fn restore_items(submitted: &mut [Value], seen: &[Value], stored: &[Value]) {
    let mut positions: BTreeMap<String, VecDeque<usize>> = BTreeMap::new();
    for (index, item) in seen.iter().enumerate() {
        positions
            .entry(item.to_string())
            .or_default()
            .push_back(index);
    }
    let has_same_length = submitted.len() == seen.len();
    for (index, item) in submitted.iter_mut().enumerate() {
        match positions
            .get_mut(&item.to_string())
            .and_then(VecDeque::pop_front)
        {
            Some(origin) => item.clone_from(&stored[origin]),
            None if has_same_length => restore(item, &seen[index], &stored[index]),
            None => {}
        }
    }
}
