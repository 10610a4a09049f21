//! Accessors for object metadata, pod status and node conditions, shared by all controllers.

use std::collections::BTreeMap;
use std::net::IpAddr;

use k8s_openapi::Metadata;
use k8s_openapi::api::core::v1::{Node, Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference, Time};
use k8s_openapi::jiff::Timestamp;
use kontiki_base::env::WallMs;
use kontiki_base::node_features::BEHIND_NAT_ANNOTATION;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Revision, Uid};
use serde_json::{Value, json};

use crate::kind::Kind;

/// Labels or annotations.
pub type Labels = BTreeMap<String, String>;

/// Returns the object's namespace and name.
pub fn key(meta: &ObjectMeta) -> ObjectKey {
    ObjectKey::new(
        meta.namespace.clone().unwrap_or_default(),
        meta.name.clone().unwrap_or_default(),
    )
}

/// Returns the UID, or an empty one if it is unset.
pub fn uid(meta: &ObjectMeta) -> Uid {
    Uid(meta.uid.clone().unwrap_or_default())
}

/// Returns `resourceVersion` as a store revision, or zero if it is unset or invalid.
pub fn revision(meta: &ObjectMeta) -> Revision {
    let text = meta.resource_version.as_deref().unwrap_or_default();
    Revision::parse_resource_version(text)
        .ok()
        .flatten()
        .unwrap_or_default()
}

pub fn name(meta: &ObjectMeta) -> &str {
    meta.name.as_deref().unwrap_or_default()
}

/// Returns the namespace, which is empty for cluster-scoped objects.
pub fn namespace(meta: &ObjectMeta) -> &str {
    meta.namespace.as_deref().unwrap_or_default()
}

/// Returns the owner reference that has `controller: true`.
pub fn controller_of(meta: &ObjectMeta) -> Option<&OwnerReference> {
    meta.owner_references
        .iter()
        .flatten()
        .find(|r| r.controller == Some(true))
}

/// Returns the UID of the controlling owner.
pub fn controller_uid(meta: &ObjectMeta) -> Option<Uid> {
    controller_of(meta).map(|r| Uid(r.uid.clone()))
}

/// Returns whether the object has a `deletionTimestamp`.
pub fn is_deleting(meta: &ObjectMeta) -> bool {
    meta.deletion_timestamp.is_some()
}

pub fn label<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.labels.as_ref()?.get(name).map(String::as_str)
}

/// Cuts `metadata.managedFields` out of an object as the API server encodes it, which is much faster
/// than parsing them. Returns `None` if they are not found there.
fn without_managed_fields(json: &[u8]) -> Option<Vec<u8>> {
    // Quotes in a string are escaped, so these patterns match only the names of fields. A label
    // with this name has a string value.
    const FIELD: &[u8] = b",\"managedFields\":[";
    let start = memchr::memmem::find(json, FIELD)?;
    let before = &json[..start];
    let mut after = &json[start + FIELD.len()..];
    // The metadata of a template comes after the start of the spec.
    if memchr::memmem::find(before, b"\"spec\":").is_some() {
        return None;
    }
    crate::decoded_size::skip_list(&mut after);
    Some([before, after].concat())
}

/// Decodes an object for long-term caching, minimizing its memory use.
pub(crate) fn decode_for_cache<T>(json: &[u8]) -> serde_json::Result<std::sync::Arc<T>>
where
    T: k8s_openapi::Metadata<Ty = ObjectMeta> + serde::de::DeserializeOwned + Clone,
{
    let stripped = without_managed_fields(json);
    let mut object: T = crate::decode::from_slice(stripped.as_deref().unwrap_or(json))?;
    // Parsed `managedFields` take more memory than the rest of the object. No controller reads
    // them, and an update that omits them leaves them unchanged.
    object.metadata_mut().managed_fields = None;
    // Cloning drops the spare capacity of vectors. Capacity for three more containers and volumes
    // accounts for half of a pod's size.
    Ok(object.clone().into())
}

pub fn annotation<'a>(meta: &'a ObjectMeta, name: &str) -> Option<&'a str> {
    meta.annotations.as_ref()?.get(name).map(String::as_str)
}

/// Builds the controller owner reference for an object that `owner` creates.
pub fn owner_ref(kind: Kind, owner: &ObjectMeta) -> OwnerReference {
    OwnerReference {
        api_version: kind.api_version(),
        kind: kind.name().to_owned(),
        name: name(owner).to_owned(),
        uid: uid(owner).0,
        controller: Some(true),
        block_owner_deletion: Some(true),
    }
}

/// Serializes an object to JSON, including its `apiVersion` and `kind`.
pub fn to_json<T: serde::Serialize>(object: &T) -> Value {
    // This cannot fail: Kubernetes types have only string keys and numbers that JSON can represent.
    serde_json::to_value(object).unwrap_or(Value::Null)
}

/// Converts a wall-clock time to a `metav1.Time`, truncated to whole seconds as in the API.
pub fn time(now: WallMs) -> Time {
    Time(Timestamp::from_second(now.0.div_euclid(1000)).unwrap_or(Timestamp::UNIX_EPOCH))
}

/// Converts a `metav1.Time` to milliseconds since the Unix epoch.
pub fn millis(time: &Time) -> i64 {
    time.0.as_millisecond()
}

/// Formats a wall-clock time as RFC 3339, truncated to whole seconds.
pub fn rfc3339(now: WallMs) -> String {
    time(now).0.to_string()
}

/// Returns the `uid` and `resourceVersion` for the metadata of a patch, so that the patch applies
/// only to the object version that was read.
pub fn optimistic_lock(meta: &ObjectMeta) -> Value {
    json!({ "uid": meta.uid, "resourceVersion": meta.resource_version })
}

pub fn pod_condition<'a>(pod: &'a Pod, type_: &str) -> Option<&'a PodCondition> {
    pod.status
        .as_ref()?
        .conditions
        .as_ref()?
        .iter()
        .find(|c| c.type_ == type_)
}

/// Returns whether the pod's `Ready` condition is True.
pub fn is_pod_ready(pod: &Pod) -> bool {
    pod_condition(pod, "Ready").is_some_and(|c| c.status == "True")
}

/// Returns the pod's phase, or an empty string if it is unset.
pub fn phase(pod: &Pod) -> &str {
    pod.status
        .as_ref()
        .and_then(|s| s.phase.as_deref())
        .unwrap_or_default()
}

/// Returns whether the pod's phase is `Succeeded` or `Failed`.
pub fn is_terminal(pod: &Pod) -> bool {
    matches!(phase(pod), "Succeeded" | "Failed")
}

/// Returns whether the pod counts as a replica of its controller: it is neither terminal nor being
/// deleted.
pub fn is_active(pod: &Pod) -> bool {
    !is_terminal(pod) && !is_deleting(pod.metadata())
}

/// Returns the node that the pod is bound to, or an empty string if it is unscheduled.
pub fn node_name(pod: &Pod) -> &str {
    pod.spec
        .as_ref()
        .and_then(|s| s.node_name.as_deref())
        .unwrap_or_default()
}

/// Returns when the pod became ready, in milliseconds since the Unix epoch.
pub fn ready_since(pod: &Pod) -> Option<i64> {
    let condition = pod_condition(pod, "Ready").filter(|c| c.status == "True")?;
    condition.last_transition_time.as_ref().map(millis)
}

/// Checks that the pod has been ready for `min_ready_seconds`.
///
/// The error holds the milliseconds until the pod becomes available, or `None` if it is not ready
/// or its condition has no transition time.
pub fn check_available(pod: &Pod, min_ready_seconds: i32, now: WallMs) -> Result<(), Option<i64>> {
    if !is_pod_ready(pod) {
        return Err(None);
    }
    if min_ready_seconds <= 0 {
        return Ok(());
    }
    let Some(since) = ready_since(pod) else {
        return Err(None);
    };
    let remaining_ms = since + i64::from(min_ready_seconds) * 1000 - now.0;
    if remaining_ms <= 0 {
        Ok(())
    } else {
        Err(Some(remaining_ms))
    }
}

/// Returns the status of a node condition, or an empty string if the node has no such condition.
pub fn node_condition_status<'a>(node: &'a Node, type_: &str) -> &'a str {
    let conditions = node
        .status
        .as_ref()
        .and_then(|s| s.conditions.as_deref())
        .unwrap_or_default();
    conditions
        .iter()
        .find(|c| c.type_ == type_)
        .map_or("", |c| c.status.as_str())
}

fn kubelet_version(node: &Node) -> &str {
    let info = node.status.as_ref().and_then(|s| s.node_info.as_ref());
    info.map_or("", |info| &info.kubelet_version)
}

/// Returns whether Kontiki's agent last reported the node's status.
pub fn runs_agent(node: &Node) -> bool {
    kubelet_version(node).contains("+kontiki")
}

/// Returns whether upstream's kubelet, or a program that imitates it, last reported the node's
/// status.
pub fn runs_kubelet(node: &Node) -> bool {
    !kubelet_version(node).is_empty() && !runs_agent(node)
}

/// Returns whether the node's `Ready` condition is True.
pub fn is_node_ready(node: &Node) -> bool {
    node_condition_status(node, "Ready") == "True"
}

/// Returns the node's `InternalIP` addresses, or else its `ExternalIP` addresses. A cloud controller
/// gives a machine with only a public address no `InternalIP`.
pub fn node_ips(node: &Node) -> Vec<IpAddr> {
    let of_type = |type_: &str| {
        let addresses = node
            .status
            .iter()
            .flat_map(|s| s.addresses.iter().flatten());
        let matching = addresses.filter(|entry| entry.type_ == type_);
        Vec::from_iter(matching.filter_map(|entry| entry.address.parse().ok()))
    };
    let internal = of_type("InternalIP");
    if internal.is_empty() {
        return of_type("ExternalIP");
    }
    internal
}

/// Returns whether the node's agent runs with `--behind-nat`.
pub fn is_behind_nat(node: &Node) -> bool {
    annotation(&node.metadata, BEHIND_NAT_ANNOTATION) == Some("true")
}

/// Fields for which an empty object equals an absent one: maps, and structs that are not optional.
/// For any other struct the difference matters: an empty selector, for example, selects everything.
const EMPTY_EQUALS_ABSENT: &[&str] = &[
    "annotations",
    "labels",
    "limits",
    "matchLabels",
    "metadata",
    "nodeSelector",
    "options",
    "overhead",
    "requests",
    "resources",
    "volumeAttributes",
];

/// Removes nulls, empty lists and empty maps. Template hashes are computed from the result, so it
/// must not change between versions.
pub fn normalize(value: Value) -> Value {
    let is_omittable = |key: &str, value: &Value| match value {
        Value::Null => true,
        Value::Object(map) => map.is_empty() && EMPTY_EQUALS_ABSENT.contains(&key),
        Value::Array(items) => items.is_empty(),
        _ => false,
    };
    match value {
        Value::Object(map) => {
            let fields = map.into_iter().map(|(k, v)| (k, normalize(v)));
            Value::Object(fields.filter(|(k, v)| !is_omittable(k, v)).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(normalize).collect()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rfc3339_truncates_to_seconds() {
        assert_eq!(rfc3339(WallMs(1_700_000_000_999)), "2023-11-14T22:13:20Z");
        assert_eq!(rfc3339(WallMs(-1)), "1969-12-31T23:59:59Z");
    }

    #[test]
    fn external_ips_count_only_without_internal_ones() {
        let ips = |addresses: &[(&str, &str)]| {
            let addresses = addresses.iter();
            let addresses =
                Vec::from_iter(addresses.map(|(t, a)| json!({"type": t, "address": a})));
            let node = serde_json::from_value(json!({"status": {"addresses": addresses}})).unwrap();
            Vec::from_iter(node_ips(&node).iter().map(ToString::to_string))
        };
        let (external, internal) = (("ExternalIP", "192.0.2.1"), ("InternalIP", "10.0.0.1"));
        assert_eq!(ips(&[external, internal]), ["10.0.0.1"]);
        assert_eq!(ips(&[("Hostname", "w1"), external]), ["192.0.2.1"]);
    }

    #[test]
    fn normalize_keeps_meaningful_empty_values() {
        let template = json!({
            "a": null,
            "labels": {},
            "resources": { "limits": {} },
            "c": [{ "d": [] }],
            "e": 0,
            "namespaceSelector": {},
        });
        assert_eq!(
            normalize(template),
            json!({ "c": [{}], "e": 0, "namespaceSelector": {} })
        );
    }

    #[test]
    fn only_the_objects_own_managed_fields_are_cut() {
        let cut = |json: &str| {
            without_managed_fields(json.as_bytes()).map(|json| String::from_utf8(json).unwrap())
        };
        assert_eq!(
            cut(r#"{"metadata":{"name":"a","managedFields":[{"b":"]"}]},"spec":{}}"#).as_deref(),
            Some(r#"{"metadata":{"name":"a"},"spec":{}}"#)
        );
        assert_eq!(
            cut(r#"{"metadata":{"labels":{"a":"b","managedFields":"c"}}}"#),
            None
        );
        assert_eq!(
            cut(r#"{"spec":{"template":{"metadata":{"name":"a","managedFields":[]}}}}"#),
            None
        );
    }
}
