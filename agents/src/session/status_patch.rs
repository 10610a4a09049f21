//! Defines the parts of a pod's status that a node owns, and builds the strategic merge patch that
//! replaces exactly those.
//!
//! The rules are those of the kubelet's `mergePodStatus`. The kubelet reads the pod and sends a
//! two-way patch. Here the patch names every field and condition that the node owns, so it gives
//! the same result however far the server's cache lags, and it never carries a stale copy of fields
//! that other components own.

use kontiki_control::conditions::{RESIZE_IN_PROGRESS, RESIZE_PENDING};
use serde_json::{Map, Value, json};

/// Fields that the control plane writes. A node's values for them are ignored.
const CONTROL_PLANE_FIELDS: [&str; 3] = [
    "resourceClaimStatuses",
    "extendedResourceClaimStatus",
    "nodeAllocatableResourceClaimStatuses",
];

/// Fields that are removed when the node does not report them. `phase`, `qosClass` and `startTime`
/// never go away once they are set.
const OPTIONAL_FIELDS: [&str; 14] = [
    "allocatedResources",
    "containerStatuses",
    "ephemeralContainerStatuses",
    "hostIP",
    "hostIPs",
    "initContainerStatuses",
    "message",
    "nominatedNodeName",
    "observedGeneration",
    "podIP",
    "podIPs",
    "reason",
    "resize",
    "resources",
];

/// Lists that a strategic merge patch merges by key unless it has a `replace` directive.
const KEYED_LISTS: [&str; 2] = ["podIPs", "hostIPs"];

/// Condition types that only the node writes. They are removed when it does not report them.
const NODE_CONDITIONS: [&str; 7] = [
    "PodReadyToStartContainers",
    "Initialized",
    "Ready",
    "ContainersReady",
    "AllContainersRestarting",
    RESIZE_PENDING,
    RESIZE_IN_PROGRESS,
];

/// Fields of a condition that are removed when the node does not report them.
const OPTIONAL_CONDITION_FIELDS: [&str; 4] =
    ["reason", "message", "lastProbeTime", "observedGeneration"];

/// The parts of a reported pod status that the node owns. Optional fields that it omitted are
/// `null`.
#[derive(Debug)]
pub(super) struct ReportedStatus {
    fields: Map<String, Value>,
    conditions: Vec<Map<String, Value>>,
}

/// A `PodStatus` with its conditions split from the other fields.
#[derive(serde::Deserialize)]
struct WireStatus {
    conditions: Option<Vec<Map<String, Value>>>,
    #[serde(flatten)]
    fields: Map<String, Value>,
}

impl ReportedStatus {
    /// Parses the JSON of a complete `PodStatus`, as an agent sends it.
    pub(super) fn parse(json: &[u8]) -> serde_json::Result<Self> {
        let WireStatus {
            conditions,
            mut fields,
        } = serde_json::from_slice(json)?;
        // A leading `$` would be read as a patch directive.
        fields.retain(|name, _| {
            !CONTROL_PLANE_FIELDS.contains(&name.as_str()) && !name.starts_with('$')
        });
        fill_with_null(&mut fields, &OPTIONAL_FIELDS);
        let terminal = matches!(str_field(&fields, "phase"), "Succeeded" | "Failed");
        let mut conditions = conditions.unwrap_or_default();
        conditions.retain(|condition| is_written_by_node(condition, terminal));
        for condition in &mut conditions {
            fill_with_null(condition, &OPTIONAL_CONDITION_FIELDS);
        }
        Ok(Self { fields, conditions })
    }

    /// Returns whether the patch would leave the status `stored` unchanged.
    pub(super) fn is_stored_in(&self, stored: &Value) -> bool {
        let stored_condition = |condition_type: &str| {
            stored["conditions"]
                .as_array()?
                .iter()
                .find(|condition| condition["type"] == condition_type)
        };
        let has_condition = |condition: &Map<String, Value>| {
            stored_condition(str_field(condition, "type"))
                .is_some_and(|found| has_fields(found, condition))
        };
        has_fields(stored, &self.fields)
            && self.conditions.iter().all(has_condition)
            && self
                .omitted_conditions()
                .all(|condition_type| stored_condition(condition_type).is_none())
    }

    /// Builds the strategic merge patch for `pods/status`. The patch fails on a pod with a
    /// different UID.
    pub(super) fn into_patch(self, uid: &str) -> Value {
        let deletions: Vec<Value> = self
            .omitted_conditions()
            .map(|condition_type| json!({ "type": condition_type, "$patch": "delete" }))
            .collect();
        let mut status = self.fields;
        for (name, value) in &mut status {
            match value {
                Value::Array(list) if KEYED_LISTS.contains(&name.as_str()) => {
                    list.push(json!({ "$patch": "replace" }))
                }
                Value::Object(map) => drop(map.insert("$patch".into(), json!("replace"))),
                _ => {}
            }
        }
        status.insert(
            "conditions".into(),
            self.conditions
                .into_iter()
                .map(Value::Object)
                .chain(deletions)
                .collect(),
        );
        json!({ "metadata": { "uid": uid }, "status": status })
    }

    fn omitted_conditions(&self) -> impl Iterator<Item = &'static str> {
        NODE_CONDITIONS.into_iter().filter(|condition_type| {
            self.conditions
                .iter()
                .all(|condition| str_field(condition, "type") != *condition_type)
        })
    }
}

/// Returns whether the node writes this condition. Agents also send other components' conditions as
/// they last saw them, and writing those back would undo newer changes.
fn is_written_by_node(condition: &Map<String, Value>, terminal: bool) -> bool {
    match str_field(condition, "type") {
        "PodScheduled" => true,
        // Shared with the control plane. As in the kubelet, the node's version is published
        // together with the terminal phase.
        "DisruptionTarget" => terminal && str_field(condition, "reason") == "TerminationByKubelet",
        condition_type => NODE_CONDITIONS.contains(&condition_type),
    }
}

fn str_field<'a>(object: &'a Map<String, Value>, field: &str) -> &'a str {
    object
        .get(field)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

fn fill_with_null(object: &mut Map<String, Value>, fields: &[&str]) {
    for field in fields {
        object.entry(*field).or_insert(Value::Null);
    }
}

/// Returns whether `stored` has these values. `null` matches a missing field.
fn has_fields(stored: &Value, fields: &Map<String, Value>) -> bool {
    fields.iter().all(|(name, value)| stored[name] == *value)
}

#[cfg(test)]
mod tests {
    use kontiki_base::object::Gvk;
    use kontiki_tree::ToValue as _;

    use super::*;

    fn reported(status: &Value) -> ReportedStatus {
        ReportedStatus::parse(status.to_string().as_bytes()).unwrap()
    }

    /// Applies the report with the API server's strategic merge, and checks `is_stored_in` before
    /// and after.
    fn apply(stored: &Value, report: &Value) -> Value {
        let pod = json!({ "metadata": { "uid": "u" }, "status": stored });
        let gvk = Gvk {
            group: String::new(),
            version: "v1".into(),
            kind: "Pod".into(),
        };
        let patch = reported(report).into_patch("u").to_value();
        let patched = kontiki_registry::patch::strategic(&pod.to_value(), &patch, &gvk).unwrap();
        let mut status = json!(patched["status"]);
        // Decoding drops the nulls of a new list element.
        for condition in status["conditions"].as_array_mut().unwrap() {
            condition
                .as_object_mut()
                .unwrap()
                .retain(|_, value| !value.is_null());
        }
        assert!(reported(report).is_stored_in(&status), "{status}");
        assert_eq!(
            reported(report).is_stored_in(stored),
            status == *stored,
            "{status}"
        );
        status
    }

    fn condition(condition_type: &str, status: &str) -> Value {
        json!({ "type": condition_type, "status": status })
    }

    fn find_condition<'a>(status: &'a Value, condition_type: &str) -> Option<&'a Value> {
        status["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .find(|condition| condition["type"] == condition_type)
    }

    #[test]
    fn ready_condition_loses_its_old_reason_and_message() {
        let report = json!({ "phase": "Running", "conditions": [condition("Ready", "True")] });
        // With "True", the stored condition is what an earlier release left behind.
        for before in ["False", "True"] {
            let stale = json!({
                "type": "Ready",
                "status": before,
                "reason": "ContainersNotReady",
                "message": "unready: [c]",
            });
            assert_eq!(
                apply(
                    &json!({ "phase": "Running", "conditions": [stale] }),
                    &report
                ),
                report
            );
        }
        assert_eq!(apply(&report, &report), report);
    }

    #[test]
    fn status_fields_are_replaced_and_omitted_ones_removed() {
        let stored = json!({
            "phase": "Pending",
            "reason": "NodeLost",
            "message": "lost",
            "nominatedNodeName": "n1",
            "podIP": "10.0.0.1",
            "podIPs": [{ "ip": "10.0.0.1" }],
            "hostIPs": [{ "ip": "10.9.0.1" }],
            "initContainerStatuses": [{ "name": "i" }],
            "containerStatuses": [{
                "name": "c",
                "state": { "waiting": { "reason": "ContainerCreating" } },
            }],
            "resources": { "limits": { "cpu": "1", "memory": "1Gi" } },
            "allocatedResources": { "cpu": "1", "memory": "1Gi" },
            "conditions": [condition("Ready", "True")],
        });
        let report = json!({
            "phase": "Running",
            "podIP": "10.0.0.2",
            "podIPs": [{ "ip": "10.0.0.2" }],
            "hostIPs": [{ "ip": "10.9.0.2" }],
            "containerStatuses": [{ "name": "c", "state": { "running": {} } }],
            "resources": { "limits": { "cpu": "2" } },
            "allocatedResources": { "cpu": "2" },
            "conditions": [condition("Ready", "True")],
        });
        assert_eq!(apply(&stored, &report), report);
    }

    #[test]
    fn node_conditions_are_removed_when_no_longer_reported() {
        let kept = [
            condition("PodScheduled", "True"),
            condition("Ready", "True"),
        ];
        for condition_type in [
            RESIZE_PENDING,
            RESIZE_IN_PROGRESS,
            "AllContainersRestarting",
        ] {
            let stored =
                json!({ "conditions": [kept[0], kept[1], condition(condition_type, "True")] });
            assert_eq!(
                apply(&stored, &json!({ "conditions": [kept[1]] })),
                json!({ "conditions": kept }),
                "{condition_type}"
            );
        }
    }

    #[test]
    fn conditions_and_fields_of_others_survive_a_stale_report() {
        let claims = json!([{ "name": "gpu", "resourceClaimName": "own" }]);
        let others = [
            condition("example.com/gate", "True"),
            condition("DisruptionTarget", "False"),
        ];
        let stored =
            json!({ "phase": "Running", "resourceClaimStatuses": claims, "conditions": others });
        let stale = [
            condition("example.com/gate", "False"),
            condition("example.com/gone", "True"),
            condition("DisruptionTarget", "True"),
        ];
        let report = json!({
            "phase": "Running", "conditions": stale, "$retainKeys": ["phase"],
            "resourceClaimStatuses": [{ "name": "gpu", "resourceClaimName": "foreign" }],
            "extendedResourceClaimStatus": { "resourceClaimName": "foreign" },
        });
        assert_eq!(apply(&stored, &report), stored);
    }

    #[test]
    fn disruption_target_of_the_node_is_written_with_the_terminal_phase() {
        let evicted = json!({
            "type": "DisruptionTarget",
            "status": "True",
            "reason": "TerminationByKubelet",
        });
        let stored = json!({ "phase": "Running", "conditions": [] });
        let after =
            |phase: &str| apply(&stored, &json!({ "phase": phase, "conditions": [evicted] }));
        assert_eq!(find_condition(&after("Running"), "DisruptionTarget"), None);
        assert_eq!(
            find_condition(&after("Failed"), "DisruptionTarget"),
            Some(&evicted)
        );
    }

    #[test]
    fn parse_rejects_malformed_status() {
        for json in ["", "7", r#"{"conditions": 7}"#, r#"{"conditions": [7]}"#] {
            assert!(ReportedStatus::parse(json.as_bytes()).is_err(), "{json}");
        }
    }
}
