//! Builds patches that add or remove a finalizer. Each patch applies only to the object version
//! that was read.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::{Value, json};

use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType, Precondition};

/// Returns whether the object has this finalizer.
pub fn contains(object: &ObjectMeta, name: &str) -> bool {
    object.finalizers.iter().flatten().any(|f| f == name)
}

pub fn add(kind: Kind, object: &ObjectMeta, name: &str) -> Action {
    let finalizers = object
        .finalizers
        .iter()
        .flatten()
        .map(String::as_str)
        .chain([name])
        .collect();
    patch_finalizers(kind, object, finalizers, Vec::new())
}

/// Removes a finalizer, provided that `preconditions` hold.
pub fn remove(
    kind: Kind,
    object: &ObjectMeta,
    name: &str,
    preconditions: Vec<Precondition>,
) -> Action {
    let finalizers = object
        .finalizers
        .iter()
        .flatten()
        .map(String::as_str)
        .filter(|f| *f != name)
        .collect();
    patch_finalizers(kind, object, finalizers, preconditions)
}

fn patch_finalizers(
    kind: Kind,
    object: &ObjectMeta,
    finalizers: Vec<&str>,
    preconditions: Vec<Precondition>,
) -> Action {
    let mut metadata = meta::optimistic_lock(object);
    metadata["finalizers"] = if finalizers.is_empty() {
        Value::Null
    } else {
        json!(finalizers)
    };
    let patch = json!({ "metadata": metadata });
    Action::Patch {
        kind,
        key: meta::key(object),
        patch_type: PatchType::Merge,
        patch,
        subresource: "",
        preconditions,
    }
}
