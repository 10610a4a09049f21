//! Takes one update out of an object that may have changed again since.

use std::collections::{BTreeMap, BTreeSet};

use kontiki_client::json::{list_at, remove_at, str_at};
use serde_json::{Map, Value};

/// The fields that identify an element of a list, in the order in which they are tried.
const LIST_KEYS: [&str; 6] = ["name", "mountPath", "containerPort", "port", "uid", "key"];
/// The fields that identify an entry of `managedFields`.
const MANAGER_KEYS: [&str; 4] = ["manager", "operation", "apiVersion", "subresource"];
const LAST_APPLIED_PATH: &str =
    ".metadata.annotations.kubectl.kubernetes.io/last-applied-configuration";

/// Returns `live` with the fields that changed from `before` to `after` set back, and the paths of
/// those that have another value by now.
pub(super) fn revert(before: &Value, after: &Value, live: &Value) -> (Value, Vec<String>) {
    let [before, after] = [before, after].map(|object| {
        let mut object = object.clone();
        remove_at(&mut object, &["status"]);
        for field in ["managedFields", "resourceVersion", "generation"] {
            remove_at(&mut object, &["metadata", field]);
        }
        object
    });
    let mut conflicts = Vec::new();
    let reverted = merge(
        "",
        [Some(&before), Some(&after), Some(live)],
        &mut conflicts,
    );
    (reverted.unwrap_or_default(), conflicts)
}

/// Takes the same update out of the `managedFields`. The objects are those before the update, after
/// it, and now.
pub(super) fn revert_managers(objects: [&Value; 3]) -> Vec<Value> {
    let managers = objects.map(|object| {
        let entries = list_at(object, &["metadata", "managedFields"]).iter();
        let id = |entry| MANAGER_KEYS.map(|field| str_at(entry, &[field]));
        BTreeMap::from_iter(entries.map(|entry| (id(entry), entry)))
    });
    let [before, _, live] = &managers;
    let entries = BTreeMap::from_iter(before.iter().chain(live));
    let reverted = entries.into_iter().filter_map(|(id, entry)| {
        let fields = managers.each_ref().map(|all| all.get(id)?.get("fieldsV1"));
        let mut entry = Value::clone(entry);
        entry["fieldsV1"] = merge("", fields, &mut Vec::new())?;
        Some(entry)
    });
    reverted.collect()
}

/// A value before the change, after it, and now. `None` where the field is absent.
type Versions<'a> = [Option<&'a Value>; 3];

fn merge(path: &str, versions: Versions<'_>, conflicts: &mut Vec<String>) -> Option<Value> {
    let [before, after, live] = versions;
    if before == after {
        return live.cloned();
    }
    if live == after || live == before {
        return before.cloned();
    }
    if path == LAST_APPLIED_PATH {
        return merge_last_applied(versions);
    }
    // If the change added or removed a whole list element, a later edit of it is a conflict.
    let is_element = path.ends_with(']');
    let can_descend = live.is_some() && !(is_element && (before.is_none() || after.is_none()));
    if can_descend && versions.iter().flatten().all(|value| value.is_object()) {
        return Some(merge_maps(path, versions, conflicts));
    }
    let by_key = LIST_KEYS.into_iter().find_map(|key| {
        let [before, after, live] = versions.map(|list| index_by(list, key));
        Some((key, [before?, after?, live?]))
    });
    if let Some((key, indexes)) = by_key.filter(|_| can_descend) {
        return Some(merge_lists(path, versions, key, &indexes, conflicts));
    }
    conflicts.push(path.into());
    before.cloned()
}

/// Every `kubectl apply` rewrites this copy of its manifest. The object's own fields show whether
/// there is a conflict.
fn merge_last_applied(versions: Versions<'_>) -> Option<Value> {
    let parse = |text: Option<&Value>| serde_json::from_str::<Value>(text?.as_str()?).ok();
    let [Some(before), Some(after), Some(live)] = versions.map(parse) else {
        return versions[2].cloned();
    };
    let merged = merge("", [&before, &after, &live].map(Some), &mut Vec::new())?;
    Some(format!("{merged}\n").into())
}

fn merge_maps(path: &str, versions: Versions<'_>, conflicts: &mut Vec<String>) -> Value {
    let maps = versions.iter().flatten().filter_map(|v| v.as_object());
    let names: BTreeSet<&String> = maps.flat_map(Map::keys).collect();
    let merge_field = |name: &String| {
        let fields = versions.map(|map| map?.get(name));
        let path = format!("{path}.{}", name.escape_debug());
        Some((name.clone(), merge(&path, fields, conflicts)?))
    };
    Value::Object(names.into_iter().filter_map(merge_field).collect())
}

type Index<'a> = BTreeMap<String, &'a Value>;

/// Returns `None` unless the value is absent, or a list whose elements all differ in `key`.
fn index_by<'a>(list: Option<&'a Value>, key: &str) -> Option<Index<'a>> {
    let elements = list.map_or(Some(&[][..]), |list| Some(list.as_array()?))?;
    let entries = elements.iter().map(|e| Some((e.get(key)?.to_string(), e)));
    let index: Index<'_> = entries.collect::<Option<_>>()?;
    (index.len() == elements.len()).then_some(index)
}

/// Keeps the current order, and puts a removed element back at its old position.
fn merge_lists(
    path: &str,
    [before, _, live]: Versions<'_>,
    key: &str,
    indexes: &[Index<'_>; 3],
    conflicts: &mut Vec<String>,
) -> Value {
    let ids = |list: Option<&Value>| -> Vec<String> {
        let elements = list.and_then(Value::as_array).into_iter().flatten();
        elements.map(|element| element[key].to_string()).collect()
    };
    let mut order = ids(live);
    for (position, id) in ids(before).into_iter().enumerate() {
        if !indexes[2].contains_key(&id) {
            order.insert(position.min(order.len()), id);
        }
    }
    let merge_element = |id: &String| {
        let elements = indexes.each_ref().map(|index| index.get(id).copied());
        merge(&format!("{path}[{key}={id}]"), elements, conflicts)
    };
    order.iter().filter_map(merge_element).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn later_changes_of_other_fields_and_elements_are_kept() {
        let before = json!({"c": [{"name": "a", "image": 1}, {"name": "b"}], "status": 1});
        let after = json!({"c": [{"name": "a", "image": 2}], "labels": {"x": 1}, "status": 2});
        let live = json!({
            "c": [{"name": "a", "image": 2, "cpu": 1}, {"name": "c"}],
            "labels": {"x": 1, "y": 1},
            "status": 3,
        });
        let expected = json!({
            "c": [{"name": "a", "image": 1, "cpu": 1}, {"name": "b"}, {"name": "c"}],
            "labels": {"y": 1},
            "status": 3,
        });
        assert_eq!(revert(&before, &after, &live), (expected.clone(), vec![]));
        assert_eq!(revert(&before, &after, &expected), (expected, vec![]));
    }

    #[test]
    fn fields_that_changed_again_are_conflicts() {
        let before = json!({"n": 1, "args": ["a"], "c": []});
        let after = json!({"n": 2, "args": ["b"], "c": [{"name": "a"}]});
        let live = json!({"n": 3, "args": ["b", "c"], "c": [{"name": "a", "cpu": 1}]});
        let (reverted, conflicts) = revert(&before, &after, &live);
        assert_eq!(conflicts, [".args", ".c[name=\"a\"]", ".n"]);
        assert_eq!(reverted, before);
    }

    #[test]
    fn later_apply_of_another_taint_is_no_conflict() {
        let applied = |keys: &[&str]| {
            let taints = Vec::from_iter(keys.iter().map(|key| json!({ "key": key })));
            let manifest = format!("{}\n", json!({ "taints": taints }));
            let annotations = json!({"kubectl.kubernetes.io/last-applied-configuration": manifest});
            json!({"metadata": {"annotations": annotations}, "taints": taints})
        };
        let reverted = revert(&applied(&[]), &applied(&["a"]), &applied(&["a", "b"]));
        assert_eq!(reverted, (applied(&["b"]), vec![]));
    }
}
