//! Node registration: creates the Node object from an agent's `Hello`, or updates the fields that
//! the agent owns. Nothing is written if they already match.
//!
//! Like the kubelet, a running agent does not bring back a Node that was deleted. It still gets a
//! session, through which it learns that its pods are deleted too.

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::{ApiError, Client};
use kontiki_control::Kind;
use kontiki_control::cloud_provider::PROVIDED_NODE_IP_ANNOTATION;
use kontiki_control::plan::PatchType;
use kontiki_proto::node::Hello;
use kontiki_proto::tunnel;
use serde_json::{Map, Value, json};

use super::machine::{self, Machine};
use crate::informer::Caches;

/// The fields of the Node status that the agent owns. Conditions are merged separately.
const AGENT_STATUS_FIELDS: &[&str] = &[
    "capacity",
    "allocatable",
    "addresses",
    "daemonEndpoints",
    "nodeInfo",
    "images",
    "runtimeHandlers",
    "features",
    "declaredFeatures",
];

/// The annotations that are removed if the agent does not report them, because its flags have
/// changed.
const AGENT_ANNOTATIONS: [&str; 2] = [PROVIDED_NODE_IP_ANNOTATION, tunnel::NODE_ANNOTATION];

/// Returns the node's pod CIDR, or an empty string if none is assigned yet.
pub(super) fn pod_cidr(caches: &Caches, node: &str) -> String {
    caches
        .state()
        .node(node)
        .and_then(|n| n.spec.as_ref()?.pod_cidr.clone())
        .unwrap_or_default()
}

/// Why the node conditions in a heartbeat are rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidConditions {
    #[error("invalid node conditions: {0}")]
    Json(serde_json::Error),
    #[error("invalid node conditions: each condition must have a type and a status")]
    Incomplete,
}

impl From<InvalidConditions> for tonic::Status {
    fn from(error: InvalidConditions) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

/// Parses the JSON list of node conditions that an agent sends.
pub(super) fn parse_conditions(json: &[u8]) -> Result<Vec<Value>, InvalidConditions> {
    let list: Vec<Value> = serde_json::from_slice(json).map_err(InvalidConditions::Json)?;
    if list
        .iter()
        .all(|c| c["type"].is_string() && c["status"].is_string())
    {
        Ok(list)
    } else {
        Err(InvalidConditions::Incomplete)
    }
}

pub(super) enum Registration {
    /// Holds the conditions that the agent reported in `Hello`.
    Done(Vec<Value>),
    /// Nothing was written, because the node is registered to this other machine.
    Taken(Machine),
}

/// Creates or updates the Node, if it is registered to the agent's machine, to `replaces` or to
/// none.
pub(super) async fn register_node(
    caches: &Caches,
    client: &Client,
    hello: &Hello,
    replaces: Option<&Machine>,
) -> Result<Registration, ApiError> {
    let op = format!("register node {}", hello.node_name);
    let invalid = |message: String| ApiError::new(op.as_str(), Code::Invalid, message);
    let mut node: Value = serde_json::from_slice(&hello.node_json)
        .map_err(|e| invalid(format!("invalid Node object: {e}")))?;
    if node["metadata"]["name"].as_str() != Some(hello.node_name.as_str()) {
        return Err(invalid(
            "the name of the Node object differs from the node name in Hello".into(),
        ));
    }
    let conditions = node["status"]["conditions"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    let own = Machine::of_agent(&hello.node_json);
    if let Some(own) = &own {
        let annotations = &mut node["metadata"]["annotations"];
        if !annotations.is_object() {
            *annotations = json!({});
        }
        annotations[machine::ANNOTATION] = own.as_annotation().into();
    }
    let was_deleted = node["metadata"]["deletionTimestamp"].is_string();
    let key = ObjectKey::new("", hello.node_name.clone());
    for _ in 0..3 {
        let stored: Value = match client.get(Kind::Node, &key).await {
            Ok(object) => object.parse()?,
            Err(e) if e.code == Code::NotFound && was_deleted => {
                tracing::warn!(
                    node = hello.node_name,
                    "the Node was deleted; restart its agent to register it again"
                );
                return Ok(Registration::Done(conditions));
            }
            Err(e) if e.code == Code::NotFound => {
                node["apiVersion"] = json!("v1");
                node["kind"] = json!("Node");
                match client.create(Kind::Node, &node).await {
                    Ok(created) => created.parse()?,
                    Err(e) if e.code == Code::AlreadyExists => continue,
                    Err(e) => return Err(e),
                }
            }
            Err(e) => return Err(e),
        };
        if let (Some(own), Some(registered)) = (&own, Machine::of_node(&stored))
            && registered != *own
            && Some(&registered) != replaces
        {
            return Ok(Registration::Taken(registered));
        }
        match update_node(caches, client, &key, &stored, &node).await {
            Err(e) if e.code == Code::Conflict => {}
            other => return other.map(|()| Registration::Done(conditions)),
        }
    }
    Err(ApiError::new(
        op,
        Code::Conflict,
        "the Node was repeatedly modified concurrently",
    ))
}

/// Patches the labels, annotations, provider ID and status of an existing Node where they differ
/// from the agent's.
async fn update_node(
    caches: &Caches,
    client: &Client,
    key: &ObjectKey,
    stored: &Value,
    desired: &Value,
) -> Result<(), ApiError> {
    let mut metadata = Map::new();
    for field in ["labels", "annotations"] {
        let changes = changed_entries(&stored["metadata"][field], &desired["metadata"][field]);
        if !changes.is_empty() {
            metadata.insert(field.into(), Value::Object(changes));
        }
    }
    for name in AGENT_ANNOTATIONS {
        if has_annotation(stored, name) && !has_annotation(desired, name) {
            metadata.entry("annotations").or_insert(Value::Null)[name] = Value::Null;
        }
    }
    let mut changes = json!({ "metadata": metadata });
    // The provider ID cannot be changed once it is set.
    let provider_id = &desired["spec"]["providerID"];
    let sets_provider_id = provider_id.is_string() && stored["spec"]["providerID"].is_null();
    if sets_provider_id {
        changes["spec"] = json!({ "providerID": provider_id });
    }
    let has_changes = !metadata.is_empty() || sets_provider_id;
    // Of two machines that claim the node at the same time, only one may succeed.
    if changes["metadata"]["annotations"][machine::ANNOTATION].is_string() {
        changes["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
    }
    if has_changes {
        client
            .patch(Kind::Node, key, "", PatchType::Merge, &changes)
            .await?;
    }
    let now = kontiki_control::meta::rfc3339(caches.env.now_wall());
    let status = status_changes(stored, desired, &now);
    if !status.is_empty() {
        // Require the `resourceVersion` that was read, unless the metadata patch above has just
        // changed it.
        let resource_version = if has_changes {
            Value::Null
        } else {
            stored["metadata"]["resourceVersion"].clone()
        };
        let mut patch =
            json!({ "metadata": { "uid": stored["metadata"]["uid"] }, "status": status });
        if !resource_version.is_null() {
            patch["metadata"]["resourceVersion"] = resource_version;
        }
        client
            .patch(Kind::Node, key, "status", PatchType::Merge, &patch)
            .await?;
    }
    Ok(())
}

fn has_annotation(node: &Value, name: &str) -> bool {
    node["metadata"]["annotations"][name].is_string()
}

/// Returns the merge patch for the status of the `stored` Node. It is empty if nothing changes.
fn status_changes(stored: &Value, desired: &Value, now: &str) -> Map<String, Value> {
    let mut patch = agent_status_changes(&stored["status"], &desired["status"]);
    // As in the kubelet, the agent's addresses only bridge the time until a cloud controller acts.
    if has_annotation(desired, PROVIDED_NODE_IP_ANNOTATION)
        && !status_list(stored, "addresses").is_empty()
    {
        patch.remove("addresses");
    }
    let mut kept = status_list(stored, "conditions").to_vec();
    if !has_annotation(desired, tunnel::NODE_ANNOTATION) {
        kept.retain(|condition| condition["type"] != tunnel::UNAVAILABLE_CONDITION);
    }
    let has_removed = kept.len() < status_list(stored, "conditions").len();
    let kept = Value::Array(kept);
    let merged = merge_conditions(&kept, status_list(desired, "conditions"), now);
    if let Some(conditions) = merged.or(has_removed.then_some(kept)) {
        patch.insert("conditions".into(), conditions);
    }
    patch
}

fn status_list<'a>(node: &'a Value, field: &str) -> &'a [Value] {
    node["status"][field].as_array().map_or(&[], Vec::as_slice)
}

/// Returns the agent-owned status fields that differ from the stored ones, as a merge patch.
fn agent_status_changes(stored: &Value, desired: &Value) -> Map<String, Value> {
    // An agent that was rolled back declares nothing, and must not keep the features of the later
    // version.
    let is_reported = |field: &str| !desired[field].is_null() || field == "declaredFeatures";
    let changed = AGENT_STATUS_FIELDS
        .iter()
        .filter(|field| is_reported(field) && desired[**field] != stored[**field]);
    changed
        .map(|field| ((*field).to_owned(), desired[*field].clone()))
        .collect()
}

fn changed_entries(stored: &Value, desired: &Value) -> Map<String, Value> {
    let desired = desired.as_object().cloned().unwrap_or_default();
    desired
        .into_iter()
        .filter(|(k, v)| stored.get(k) != Some(v))
        .collect()
}

/// Returns whether two conditions have the same status, reason and message. Timestamps are ignored.
fn conditions_match(a: &Value, b: &Value) -> bool {
    ["status", "reason", "message"]
        .iter()
        .all(|k| a[*k].as_str().unwrap_or_default() == b[*k].as_str().unwrap_or_default())
}

/// Merges the `reported` conditions into the `stored` ones by type. Returns `None` if nothing
/// changes.
fn merge_conditions(stored: &Value, reported: &[Value], now: &str) -> Option<Value> {
    let mut list = stored.as_array().cloned().unwrap_or_default();
    let mut changed = false;
    for condition in reported {
        match list.iter_mut().find(|c| c["type"] == condition["type"]) {
            Some(old) if conditions_match(old, condition) => {}
            Some(old) => {
                changed = true;
                let transition_time = if old["status"] == condition["status"] {
                    old["lastTransitionTime"].clone()
                } else {
                    json!(now)
                };
                *old = condition.clone();
                old["lastTransitionTime"] = transition_time;
                old["lastHeartbeatTime"] = json!(now);
            }
            None => {
                changed = true;
                let mut new = condition.clone();
                if new["lastTransitionTime"].is_null() {
                    new["lastTransitionTime"] = json!(now);
                }
                new["lastHeartbeatTime"] = json!(now);
                list.push(new);
            }
        }
    }
    changed.then_some(Value::Array(list))
}

/// Writes the node's conditions if they differ from the stored ones.
pub(super) async fn write_conditions(
    caches: &Caches,
    client: &Client,
    hello: &Hello,
    reported: &[Value],
) -> Result<(), ApiError> {
    let node = &hello.node_name;
    let key = ObjectKey::new("", node);
    for _ in 0..3 {
        let mut stored: Value = match client.get(Kind::Node, &key).await {
            Err(e) if e.code == Code::NotFound => return Ok(()),
            object => object?.parse()?,
        };
        // A Node that was deleted and created again during the session has lost its whole status.
        if stored["status"]["allocatable"].is_null() {
            register_node(caches, client, hello, None).await?;
            stored = client.get(Kind::Node, &key).await?.parse()?;
        }
        let now = kontiki_control::meta::rfc3339(caches.env.now_wall());
        let Some(conditions) = merge_conditions(&stored["status"]["conditions"], reported, &now)
        else {
            return Ok(());
        };
        let metadata = json!({
            "uid": stored["metadata"]["uid"],
            "resourceVersion": stored["metadata"]["resourceVersion"],
        });
        let patch = json!({ "metadata": metadata, "status": { "conditions": conditions } });
        match client
            .patch(Kind::Node, &key, "status", PatchType::Merge, &patch)
            .await
        {
            Err(e) if e.code == Code::Conflict => {}
            other => return other.map(|_| ()),
        }
    }
    Err(ApiError::new(
        format!("update conditions of node {node}"),
        Code::Conflict,
        "the Node was repeatedly modified concurrently",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unchanged_conditions_are_not_written() {
        let stored = json!([
            {
                "type": "Ready",
                "status": "True",
                "reason": "KubeletReady",
                "lastTransitionTime": "t0",
            },
            { "type": "Custom", "status": "True" },
        ]);
        let ready = |status: &str, reason: &str| {
            json!({
                "type": "Ready",
                "status": status,
                "reason": reason,
                "lastTransitionTime": "x",
            })
        };
        assert_eq!(
            merge_conditions(&stored, &[ready("True", "KubeletReady")], "now"),
            None
        );
        let other_reason = merge_conditions(&stored, &[ready("True", "Other")], "now").unwrap();
        assert_eq!(
            (
                &other_reason[0]["lastTransitionTime"],
                &other_reason[1]["type"]
            ),
            (&json!("t0"), &json!("Custom"))
        );
        let flipped = merge_conditions(&stored, &[ready("False", "Other")], "now").unwrap();
        assert_eq!(flipped[0]["lastTransitionTime"], json!("now"));
        assert!(
            parse_conditions(b"[{\"type\":\"Ready\"}]").is_err()
                && parse_conditions(b"{}").is_err()
        );
    }

    #[test]
    fn agent_that_declares_no_features_clears_those_of_its_node() {
        let stored = json!({ "declaredFeatures": ["New"], "images": [{}] });
        assert_eq!(
            Value::Object(agent_status_changes(&stored, &json!({}))),
            json!({ "declaredFeatures": null })
        );
        assert!(agent_status_changes(&stored, &stored).is_empty());
    }
}
