//! The fields of nodes, events and pods that a bundle has. All others are left out, including those
//! that later versions of Kubernetes add.

use serde_json::Value;

/// Each resource with its field paths. A segment is `*` or a comma-separated list of names, and
/// applies to each item of a list.
pub(super) const RESOURCES: [(&str, &[&str]); 3] = [
    ("nodes", NODE_FIELDS),
    ("events", EVENT_FIELDS),
    ("pods", POD_FIELDS),
];

const NODE_FIELDS: &[&str] = &[
    "metadata.name,uid,labels,creationTimestamp,deletionTimestamp",
    "spec.podCIDRs,taints,unschedulable",
    "status.addresses,allocatable,capacity,conditions,nodeInfo",
];

const EVENT_FIELDS: &[&str] = &[
    "involvedObject,type,reason,message,source,reportingComponent",
    "count,series,eventTime,firstTimestamp,lastTimestamp",
];

/// The message of a container's state is missing, because it can be the container's output.
const POD_FIELDS: &[&str] = &[
    "metadata.namespace,name,uid,creationTimestamp,deletionTimestamp,finalizers",
    "metadata.ownerReferences.kind,name",
    "spec.nodeName,hostNetwork,priority,restartPolicy",
    "spec.containers,initContainers.name,image,resources",
    "status.phase,reason,podIPs,qosClass,startTime,conditions",
    "status.containerStatuses,initContainerStatuses.name,ready,restartCount",
    "status.containerStatuses,initContainerStatuses.state,lastState.*.reason,exitCode,startedAt",
];

/// Returns a copy of `value` with only the fields at `paths`.
pub(super) fn summarize(value: &Value, paths: &[&str]) -> Value {
    match value {
        _ if paths.contains(&"") => value.clone(),
        Value::Array(items) => items.iter().map(|item| summarize(item, paths)).collect(),
        Value::Object(fields) => fields
            .iter()
            .filter_map(|(name, field)| {
                let rest: Vec<&str> = paths.iter().filter_map(|path| below(path, name)).collect();
                (!rest.is_empty()).then(|| (name.clone(), summarize(field, &rest)))
            })
            .collect(),
        _ => Value::Null,
    }
}

/// Returns the rest of `path` if its first segment matches `field`.
fn below<'a>(path: &'a str, field: &str) -> Option<&'a str> {
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    (first == "*" || first.split(',').any(|name| name == field)).then_some(rest)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_loses_what_its_author_or_its_containers_wrote() {
        let exit = json!({"terminated": {"exitCode": 1, "message": "x"}});
        let pod = json!({
            "metadata": {"name": "web", "annotations": {"a": "x"}},
            "spec": {"initContainers": [{"name": "c", "args": ["x"], "env": [{"value": "x"}]}]},
            "status": {"containerStatuses": [{"lastState": exit}]},
        });
        let expected = json!({
            "metadata": {"name": "web"},
            "spec": {"initContainers": [{"name": "c"}]},
            "status": {"containerStatuses": [{"lastState": {"terminated": {"exitCode": 1}}}]},
        });
        assert_eq!(summarize(&pod, POD_FIELDS), expected);
    }
}
