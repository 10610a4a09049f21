//! Adapts an operator's manifests to a test cluster, which has none of the add-ons and tools that
//! they usually rely on.

use serde_json::Value;

use crate::check::kube::str_at;
use crate::manifests::describe;

const PROMETHEUS_GROUP: &str = "monitoring.coreos.com";

/// Removes the objects that cannot work, and returns a warning for each.
pub(super) fn remove_unusable(objects: &mut Vec<Value>, has_containers: bool) -> Vec<String> {
    let has_prometheus = objects
        .iter()
        .any(|object| object["spec"]["group"] == PROMETHEUS_GROUP);
    let mut warnings = Vec::new();
    objects.retain(|object| {
        let hook = object["metadata"]["annotations"]["helm.sh/hook"].as_str();
        let reason = if hook.is_some_and(|events| !events.contains("install")) {
            "Helm does not run this hook when it installs"
        } else if hook.is_some() && object["kind"] == "Job" && !has_containers {
            "a Helm hook needs real containers"
        } else if str_at(object, "/apiVersion").starts_with(PROMETHEUS_GROUP) && !has_prometheus {
            "the Prometheus operator is not installed"
        } else {
            return true;
        };
        warnings.push(format!("{} is left out: {reason}", describe(object)));
        false
    });
    warnings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hooks_and_monitors_are_kept_only_if_they_can_work() {
        let hook = |kind: &str, events: &str| json!({"kind": kind, "metadata": {"annotations": {"helm.sh/hook": events}}});
        let mut objects = vec![
            hook("Role", "pre-install,pre-upgrade"),
            hook("Job", "post-install"),
            hook("Pod", "test"),
            json!({"apiVersion": "monitoring.coreos.com/v1", "kind": "ServiceMonitor"}),
        ];
        assert_eq!(remove_unusable(&mut objects, true).len(), 2);
        assert_eq!(remove_unusable(&mut objects, false).len(), 1);
        assert_eq!(objects, [hook("Role", "pre-install,pre-upgrade")]);
    }
}
