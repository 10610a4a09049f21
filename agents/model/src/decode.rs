//! Decodes API objects into the types of `k8s-openapi`, which are stricter than the API server and
//! than Go's types.
//!
//! The API server accepts the following values, as Kubernetes does, so every reader must accept
//! them too:
//!
//! - A `metav1.Condition` without `lastTransitionTime`, or a null time in `disruptedPods`, decodes
//!   with Go's zero time.
//! - A time before the year 0 or in the last 26 hours of the year 9999 decodes as the nearest
//!   representable time.
//! - An entry of `volumeClaimTemplates` with another `apiVersion` or `kind` decodes as a PVC.
//!
//! An object is repaired only after it has failed to decode, so ordinary objects cost one pass.

use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::Value;

const ZERO_TIME: &str = "0001-01-01T00:00:00Z";
/// The last whole second of a [`Timestamp`].
const MAX_TIME: &str = "9999-12-30T22:00:00Z";

/// Fields whose keys and values are chosen by users. Nothing in them is a typed time or a
/// condition.
const FREE_FORM_FIELDS: &[&str] = &[
    "annotations",
    "data",
    "fieldsV1",
    "options",
    "parameters",
    "volumeAttributes",
];

/// Decodes an object, or a part of one, that the API server has accepted.
pub fn from_slice<T: DeserializeOwned>(json: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(json).or_else(|error| match repair_json(json) {
        Some(json) => serde_json::from_slice(&json),
        None => Err(error),
    })
}

/// Like [`from_slice`], but for JSON that is already parsed.
pub fn from_value<T: DeserializeOwned>(json: &Value) -> serde_json::Result<T> {
    from_slice(&serde_json::to_vec(json)?)
}

fn repair_json(json: &[u8]) -> Option<Vec<u8>> {
    let mut value = serde_json::from_slice(json).ok()?;
    repair(&mut value);
    serde_json::to_vec(&value).ok()
}

fn repair(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(repair),
        Value::Object(fields) => {
            for (name, field) in fields
                .iter_mut()
                .filter(|(name, _)| !FREE_FORM_FIELDS.contains(&name.as_str()))
            {
                repair_field(name, field);
                repair(field);
            }
        }
        _ => {}
    }
}

fn repair_field(name: &str, field: &mut Value) {
    match (name, field) {
        ("conditions", Value::Array(conditions)) => {
            for condition in conditions.iter_mut().filter_map(Value::as_object_mut) {
                let time = condition.entry("lastTransitionTime").or_insert(Value::Null);
                if time.is_null() {
                    *time = ZERO_TIME.into();
                }
            }
        }
        ("volumeClaimTemplates", Value::Array(templates)) => {
            for template in templates.iter_mut().filter_map(Value::as_object_mut) {
                template.retain(|name, _| name != "apiVersion" && name != "kind");
            }
        }
        ("disruptedPods", Value::Object(times)) => times.values_mut().for_each(clamp_time),
        (name, time @ Value::String(_)) if is_time_field(name) => clamp_time(time),
        _ => {}
    }
}

fn is_time_field(name: &str) -> bool {
    name == "time"
        || name == "timeAdded"
        || ["Time", "Timestamp", "At"]
            .iter()
            .any(|suffix| name.ends_with(suffix))
}

fn clamp_time(time: &mut Value) {
    let replacement = match time.as_str() {
        Some(text) if !text.ends_with('Z') || text.parse::<Timestamp>().is_ok() => return,
        Some(text) if text.starts_with("9999-") => MAX_TIME,
        Some(text) if !text.starts_with('-') => return,
        _ => ZERO_TIME,
    };
    *time = replacement.into();
}

#[cfg(test)]
mod tests {
    use k8s_openapi::api::core::v1::{Node, Service};
    use serde_json::json;

    use super::*;

    #[test]
    fn decode_accepts_condition_without_transition_time() {
        let status = json!({ "conditions": [{ "type": "Checked", "status": "True" }] });
        let service: Service =
            from_value(&json!({ "spec": { "clusterIP": "10.96.0.9" }, "status": status })).unwrap();
        assert_eq!(
            service.spec.unwrap().cluster_ip.as_deref(),
            Some("10.96.0.9")
        );
        assert_eq!(
            service.status.unwrap().conditions.unwrap()[0]
                .last_transition_time
                .0
                .to_string(),
            ZERO_TIME
        );
    }

    #[test]
    fn repair_clamps_typed_times_and_leaves_user_data_alone() {
        let end_of_9999 = "9999-12-31T23:59:59Z";
        let taints = json!([{ "key": "k", "effect": "NoExecute", "timeAdded": end_of_9999 }]);
        let node: Node = from_value(&json!({
            "metadata": { "annotations": { "expiresAt": end_of_9999 } },
            "spec": { "taints": taints },
        }))
        .unwrap();
        assert_eq!(node.metadata.annotations.unwrap()["expiresAt"], end_of_9999);
        assert_eq!(
            node.spec.unwrap().taints.unwrap()[0]
                .time_added
                .as_ref()
                .unwrap()
                .0
                .to_string(),
            MAX_TIME
        );
    }

    #[test]
    fn decode_rejects_value_of_wrong_type() {
        let error = from_value::<Service>(&json!({ "spec": { "ports": "none" } })).unwrap_err();
        assert!(error.to_string().contains("invalid type"), "{error}");
    }
}
