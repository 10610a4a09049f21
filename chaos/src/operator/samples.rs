//! Derives a scenario from sample manifests, and finds a change for each sample.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};

use anyhow::Result;
use serde_json::{Value, json};

/// The ends of the names of fields that say how many of something there are.
const COUNT_SUFFIXES: [&str; 6] = [
    "replicas",
    "size",
    "count",
    "instances",
    "members",
    "parallelism",
];
const CHANGED_LABEL: &str = "chaos.kontiki.dev/changed";

/// Returns a scenario file that creates, changes, deletes and recreates the samples.
pub(super) fn scenario(samples: &Path, setup: &[PathBuf], operator: &[PathBuf]) -> Result<String> {
    let mut text = String::new();
    for (key, paths) in [("setup", setup), ("operator", operator)] {
        if !paths.is_empty() {
            text.push_str(&format!("{key}:\n{}", yaml_serde::to_string(paths)?));
        }
    }
    let samples = serde_json::to_value(samples)?;
    let steps = ["apply", "change", "delete", "apply"].map(|action| json!({action: samples}));
    Ok(text + &yaml_serde::to_string(&json!({"steps": steps}))?)
}

/// A sample with one field changed.
pub(super) struct Change {
    pub(super) object: Value,
    pub(super) description: String,
}

/// Returns the JSON pointers and values of the spec's scalar fields, the outermost first.
fn spec_fields(object: &Value) -> Vec<(String, &Value)> {
    let mut fields = Vec::new();
    let mut queue = VecDeque::from([("/spec".to_owned(), &object["spec"])]);
    while let Some((pointer, value)) = queue.pop_front() {
        let below =
            |name: &str| format!("{pointer}/{}", name.replace('~', "~0").replace('/', "~1"));
        match value {
            Value::Object(map) => queue.extend(map.iter().map(|(name, v)| (below(name), v))),
            Value::Array(items) => queue.extend(items.first().map(|item| (below("0"), item))),
            _ => fields.push((pointer, value)),
        }
    }
    fields
}

/// Returns changes to try, those that give an operator the most work first. Only the API server
/// and the operator's webhooks know which of them are valid.
pub(super) fn changes(object: &Value) -> Vec<Change> {
    let mut counts = Vec::new();
    let mut others = Vec::new();
    for (pointer, value) in spec_fields(object) {
        let name = pointer.to_lowercase();
        let is_count = COUNT_SUFFIXES.iter().any(|suffix| name.ends_with(suffix));
        if let Some(count) = value.as_i64().filter(|_| is_count) {
            // Scaling down comes first, because it makes the operator delete something.
            let values = [count.saturating_sub(1), count.saturating_add(1)];
            let values = values.into_iter().filter(|count| *count > 0);
            counts.extend(values.map(|count| (pointer.clone(), json!(count))));
        } else if let Some(flag) = value.as_bool() {
            others.push((pointer, json!(!flag)));
        } else if let Some(image) = value.as_str().filter(|_| name.ends_with("/image")) {
            others.push((pointer, json!(format!("{image}-changed"))));
        }
    }
    let mut base = object.clone();
    let mut changes = Vec::new();
    for (pointer, value) in counts.into_iter().chain(others) {
        let mut object = object.clone();
        let description = format!("{} = {value}", pointer[1..].replace('/', "."));
        if let Some(field) = object.pointer_mut(&pointer) {
            *field = value;
        }
        changes.push(Change {
            object,
            description,
        });
    }
    // Samples of batch workloads leave out the one field that is mutable.
    if object["spec"].is_object() && object["spec"]["suspend"].is_null() {
        let mut object = object.clone();
        object["spec"]["suspend"] = true.into();
        changes.push(Change {
            object,
            description: "spec.suspend = true".to_owned(),
        });
    }
    if let labels @ (Value::Null | Value::Object(_)) = &mut base["metadata"]["labels"] {
        labels[CHANGED_LABEL] = "true".into();
    }
    changes.push(Change {
        object: base,
        description: "a new label".to_owned(),
    });
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_are_changed_before_other_fields_and_labels() {
        let spec = json!({"debug": false, "pools": [{"image": "a:1", "size": 1}], "replicas": 3});
        let changes = changes(&json!({"metadata": {"name": "a"}, "spec": spec}));
        let descriptions: Vec<&str> = changes.iter().map(|c| c.description.as_str()).collect();
        assert_eq!(
            descriptions,
            [
                "spec.replicas = 2",
                "spec.replicas = 4",
                "spec.pools.0.size = 2",
                "spec.debug = true",
                r#"spec.pools.0.image = "a:1-changed""#,
                "spec.suspend = true",
                "a new label",
            ]
        );
        assert_eq!(changes[2].object["spec"]["pools"][0]["size"], 2);
        assert_eq!(changes[2].object["spec"]["replicas"], 3);
    }
}
