//! Updates of the `status.conditions` list of an object.

use kontiki_registry::json;
use kontiki_tree::{Value, json};

/// Adds a condition or replaces the one of the same type. `lastTransitionTime` changes only if the
/// status does.
pub(crate) fn set_condition(object: &mut Value, mut condition: Value, now: &str) {
    let conditions = json::ensure_list(object, &["status", "conditions"]);
    let old = conditions
        .iter_mut()
        .find(|c| c["type"] == condition["type"]);
    let unchanged = old
        .as_ref()
        .filter(|c| c["status"] == condition["status"])
        .map(|c| c["lastTransitionTime"].clone());
    condition["lastTransitionTime"] = unchanged
        .filter(Value::is_string)
        .unwrap_or_else(|| json!(now));
    match old {
        Some(old) => *old = condition,
        None => conditions.push(condition),
    }
}
