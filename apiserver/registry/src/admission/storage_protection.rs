//! The `StorageObjectInUseProtection` admission plugin.

use kontiki_tree::{Value, json};

use crate::json::ensure_list;

/// Adds the finalizer that blocks the deletion of an object while it is in use.
pub fn add_protection_finalizer(obj: &mut Value, finalizer: &str) {
    let finalizers = ensure_list(obj, &["metadata", "finalizers"]);
    if !finalizers.iter().any(|f| f == finalizer) {
        finalizers.push(json!(finalizer));
    }
}
