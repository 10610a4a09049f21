//! Reads and changes the fields of an API response by path. A field of the wrong type reads as absent.

use serde_json::Value;

fn at<'a>(root: &'a Value, path: &[&str]) -> &'a Value {
    path.iter().fold(root, |value, key| &value[key])
}

/// Returns the string at `path`, or `""` if it is absent.
pub fn str_at<'a>(root: &'a Value, path: &[&str]) -> &'a str {
    at(root, path).as_str().unwrap_or_default()
}

/// Returns the list at `path`, or an empty slice if it is absent.
pub fn list_at<'a>(root: &'a Value, path: &[&str]) -> &'a [Value] {
    at(root, path).as_array().map_or(&[], Vec::as_slice)
}

pub fn at_mut<'a>(root: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(root, |value, key| value.get_mut(key))
}

/// Returns the list at `path` mutably, or an empty slice if it is absent.
pub fn list_mut<'a>(root: &'a mut Value, path: &[&str]) -> &'a mut [Value] {
    match at_mut(root, path) {
        Some(Value::Array(list)) => list,
        _ => &mut [],
    }
}

/// Sets the field at `path`, creating its parents, or removes the field if `value` is null.
pub fn set_at(root: &mut Value, path: &[&str], value: Value) {
    if value.is_null() {
        remove_at(root, path);
        return;
    }
    *path.iter().fold(root, |parent, key| {
        if !parent.is_object() {
            *parent = Value::Null;
        }
        &mut parent[key]
    }) = value;
}

/// Removes the field at `path` and returns its value.
pub fn remove_at(root: &mut Value, path: &[&str]) -> Option<Value> {
    let (last, parents) = path.split_last()?;
    at_mut(root, parents)?.as_object_mut()?.remove(*last)
}
