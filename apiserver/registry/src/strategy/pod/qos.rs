//! The quality of service (QoS) class of a pod.

use kontiki_tree::Value;

use crate::json::{at, is_semantically_empty, list_at};
use crate::quantity::Quantity;

/// Returns the pod's QoS class, computed from its CPU and memory requests and limits
/// (`pkg/apis/core/v1/helper/qos`).
pub fn qos_class(pod: &Value) -> &'static str {
    let containers = ["initContainers", "containers"]
        .into_iter()
        .flat_map(|l| list_at(pod, &["spec", l]));
    let pod_level = &pod["spec"]["resources"];
    let requirements: Vec<&Value> = if is_semantically_empty(pod_level) {
        containers.map(|c| &c["resources"]).collect()
    } else {
        vec![pod_level]
    };
    let amount = |resources: &Value, list: &str, name: &str| {
        at(resources, &[list, name])
            .as_str()
            .and_then(|s| Quantity::parse(s).ok())
            .filter(|q| !q.is_zero())
    };
    let mut has_resources = false;
    let mut is_guaranteed = true;
    for resources in &requirements {
        for name in ["cpu", "memory"] {
            let request = amount(resources, "requests", name);
            let limit = amount(resources, "limits", name);
            has_resources |= request.is_some() || limit.is_some();
            // An absent request defaults to the limit, but a request of zero does not.
            let is_defaulted = resources["requests"][name].is_null();
            is_guaranteed &= limit.is_some() && (is_defaulted || request == limit);
        }
    }
    match (has_resources, is_guaranteed) {
        (false, _) => "BestEffort",
        (true, true) => "Guaranteed",
        (true, false) => "Burstable",
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn pod_with_resources(resources: Value) -> Value {
        json!({"spec": {"containers": [{"name": "c", "image": "i", "resources": resources}]}})
    }

    #[test]
    fn qos_class_follows_requests_and_limits() {
        for (resources, class) in [
            (json!({}), "BestEffort"),
            (json!({"requests": {"cpu": "1"}}), "Burstable"),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}}),
                "Guaranteed",
            ),
            (
                json!({
                    "limits": { "cpu": "1", "memory": "1Gi" },
                    "requests": { "cpu": "1000m", "memory": "1Gi" },
                }),
                "Guaranteed",
            ),
            (
                json!({"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "500m"}}),
                "Burstable",
            ),
            (json!({"limits": {"cpu": "0", "memory": "0"}}), "BestEffort"),
        ] {
            assert_eq!(
                qos_class(&pod_with_resources(resources.clone())),
                class,
                "{resources}"
            );
        }
    }
}
