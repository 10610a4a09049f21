//! Keeps an update from erasing the stored fields that its type lacks.

use std::any::type_name;

use serde::de::DeserializeOwned;
use serde_ignored::Path;
use serde_json::{Map, Value};

use crate::mask::plain_type_name;

/// The fields that a server sets again, so that an update cannot erase them.
const SERVER_FIELDS: [&str; 8] = [
    "/apiVersion",
    "/kind",
    "/metadata/namespace",
    "/metadata/uid",
    "/metadata/resourceVersion",
    "/metadata/generation",
    "/metadata/creationTimestamp",
    "/metadata/managedFields",
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum Erasure {
    #[error("the stored object does not match the type: {0}")]
    Mismatch(#[from] serde_json::Error),
    #[error(
        "{0} has fields that the type lacks, and may have been changed or replaced; send a patch"
    )]
    AmbiguousItem(String),
    #[error("that would erase {0}; send a patch, or use an Api of the object's type")]
    Field(String),
}

/// What is known about the fields that the type of an update can hold.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Shape {
    /// Text or untyped JSON, which holds any field.
    Untyped,
    /// The type that the `Api` decodes.
    Decodable,
    /// Another type, which may be unable to decode the stored object.
    Opaque,
}

pub(crate) fn resource_version(object: &Value) -> Option<&str> {
    let version = object["metadata"]["resourceVersion"].as_str();
    version.filter(|version| !version.is_empty())
}

impl Shape {
    pub(crate) fn of<T, U>(_object: &U) -> Self {
        let name = plain_type_name::<U>();
        let untyped = [
            type_name::<Value>(),
            type_name::<Map<String, Value>>(),
            type_name::<String>(),
            type_name::<str>(),
        ];
        if untyped.contains(&name) {
            Self::Untyped
        } else if name == plain_type_name::<T>() {
            Self::Decodable
        } else {
            Self::Opaque
        }
    }

    /// Returns `wanted` with the `resourceVersion` of `stored`, and with the fields that `T` lacks.
    pub(crate) fn complete<T: DeserializeOwned>(
        self,
        stored: &Value,
        mut wanted: Value,
    ) -> Result<Value, Erasure> {
        if matches!(self, Self::Decodable) {
            let mut known = stored.clone();
            let _: T = serde_ignored::deserialize(stored, |path| remove(&mut known, &path))?;
            copy_unknown("", stored, &known, &mut wanted)?;
        } else if let Some(field) = find_missing("", stored, &wanted) {
            return Err(Erasure::Field(field));
        }
        if let Some(metadata) = wanted.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.insert("resourceVersion".into(), resource_version(stored).into());
        }
        Ok(wanted)
    }
}

fn remove(root: &mut Value, path: &Path<'_>) {
    if let Path::Map { parent, key } = path
        && let Some(Value::Object(fields)) = find(root, parent)
    {
        fields.remove(key);
    }
}

fn find<'a>(root: &'a mut Value, path: &Path<'_>) -> Option<&'a mut Value> {
    match path {
        Path::Root => Some(root),
        Path::Seq { parent, index } => find(root, parent)?.get_mut(*index),
        Path::Map { parent, key } => find(root, parent)?.get_mut(key),
        Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => find(root, parent),
    }
}

/// Returns a field of `stored` that `wanted` lacks.
fn find_missing(path: &str, stored: &Value, wanted: &Value) -> Option<String> {
    match (stored, wanted) {
        (Value::Object(stored), Value::Object(wanted)) => {
            stored.iter().find_map(|(name, value)| {
                let path = format!("{path}/{name}");
                match wanted.get(name) {
                    _ if SERVER_FIELDS.contains(&path.as_str()) => None,
                    Some(wanted) => find_missing(&path, value, wanted),
                    None => Some(path),
                }
            })
        }
        (Value::Array(stored), Value::Array(wanted)) => {
            let mut items = stored.iter().zip(wanted).enumerate();
            items.find_map(|(n, (stored, wanted))| {
                find_missing(&format!("{path}/{n}"), stored, wanted)
            })
        }
        _ => None,
    }
}

/// Adds to `wanted` what `stored` has and `known` lacks. What `wanted` has removed stays removed, with
/// all that it contains.
fn copy_unknown(
    path: &str,
    stored: &Value,
    known: &Value,
    wanted: &mut Value,
) -> Result<(), Erasure> {
    match (stored, known, wanted) {
        (Value::Object(stored), Value::Object(known), Value::Object(wanted)) => {
            for (name, value) in stored {
                match (known.get(name), wanted.get_mut(name)) {
                    (Some(known), Some(field)) => {
                        copy_unknown(&format!("{path}/{name}"), value, known, field)?
                    }
                    (None, None) => drop(wanted.insert(name.clone(), value.clone())),
                    _ => {}
                }
            }
        }
        (Value::Array(stored), Value::Array(known), Value::Array(wanted)) if stored != known => {
            let sources = match_items(known, wanted);
            let is_lost = |n: &usize| !sources.contains(&Some(*n)) && stored[*n] != known[*n];
            if let Some(n) = (0..stored.len())
                .find(is_lost)
                .filter(|_| sources.contains(&None))
            {
                return Err(Erasure::AmbiguousItem(format!("{path}/{n}")));
            }
            for (item, source) in wanted.iter_mut().zip(sources) {
                if let Some(n) = source {
                    copy_unknown(&format!("{path}/{n}"), &stored[n], &known[n], item)?;
                }
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns the stored item of each wanted one: it is unchanged, or has the same name or type.
fn match_items(known: &[Value], wanted: &[Value]) -> Vec<Option<usize>> {
    let tests: [fn(&Value, &Value) -> bool; 3] = [
        is_unchanged,
        |a, b| a["name"].is_string() && a["name"] == b["name"],
        |a, b| a["name"].is_null() && a["type"].is_string() && a["type"] == b["type"],
    ];
    let mut sources = vec![None; wanted.len()];
    let mut is_taken = vec![false; known.len()];
    for matches in tests {
        for (source, item) in sources.iter_mut().zip(wanted).filter(|(s, _)| s.is_none()) {
            *source = (0..known.len()).find(|n| !is_taken[*n] && matches(&known[*n], item));
            if let Some(n) = *source {
                is_taken[n] = true;
            }
        }
    }
    sources
}

/// A struct writes null for an `Option` that the stored item does not have.
fn is_unchanged(known: &Value, wanted: &Value) -> bool {
    match (known, wanted) {
        (Value::Object(a), Value::Object(b)) => {
            let mut names = a.keys().chain(b.keys());
            names.all(|name| is_unchanged(&known[name], &wanted[name]))
        }
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_unchanged(a, b))
        }
        _ => known == wanted,
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Serialize};
    use serde_json::json;

    use super::*;

    #[derive(Serialize, Deserialize)]
    struct Item {
        name: Option<String>,
        port: Option<u16>,
    }

    #[derive(Serialize, Deserialize)]
    struct Partial {
        items: Option<Vec<Item>>,
    }

    #[test]
    fn unknown_fields_of_list_items_stay_with_their_item() {
        let complete = |stored: &Value, wanted: Value| {
            Shape::Decodable
                .complete::<Partial>(&json!({"items": stored}), json!({"items": wanted}))
        };
        let named = json!([{"name": "a", "x": 1}, {"name": "b", "x": 2}]);
        assert_eq!(
            complete(&named, json!([{"name": "b", "port": 1}])).unwrap()["items"],
            json!([{"name": "b", "port": 1, "x": 2}])
        );
        let unnamed = json!([{"port": 1, "x": 1}]);
        assert_eq!(
            complete(&unnamed, json!([{"port": 2}, {"port": 1, "name": null}])).unwrap()["items"],
            json!([{"port": 2}, {"port": 1, "name": null, "x": 1}])
        );
        assert!(complete(&unnamed, json!([{"port": 2}])).is_err());
    }

    #[test]
    fn another_type_than_that_of_the_api_erases_nothing() {
        let shape = Shape::of::<Value, _>(&Partial { items: None });
        let stored = json!({"kind": "A", "items": [], "x": 1});
        let refused = shape.complete::<Value>(&stored, json!({"items": []}));
        assert!(refused.unwrap_err().to_string().contains("/x"));
        assert!(
            shape
                .complete::<Value>(&stored, json!({"items": [], "x": 2}))
                .is_ok()
        );
    }
}
