//! The downward API: the values of a pod's own fields and resources, for environment variables and
//! volumes.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_machinery::quote::go_quote;

use super::accessors::spec;
use super::resources;

/// Downward API values that are known only at run time.
#[derive(Clone, Debug, Default)]
pub struct DownwardApiContext {
    pub host_ips: Vec<String>,
    pub pod_ips: Vec<String>,
    /// The node's allocatable CPU in millicores, and memory and ephemeral storage in bytes.
    pub allocatable: (i64, i64, i64),
}

/// Resolves a downward API `fieldPath`. Returns `None` if the path is not supported.
pub fn field_value(pod: &Pod, path: &str, downward: &DownwardApiContext) -> Option<String> {
    let meta = &pod.metadata;
    let spec = spec(pod);
    let format_map = |map: &Option<BTreeMap<String, String>>| {
        let lines: Vec<String> = map
            .iter()
            .flatten()
            .map(|(k, v)| format!("{k}={}", go_quote(v)))
            .collect();
        lines.join("\n")
    };
    let subscript = |map: &Option<BTreeMap<String, String>>, prefix: &str| {
        let key = path
            .strip_prefix(prefix)?
            .strip_prefix("['")?
            .strip_suffix("']")?;
        Some(
            map.as_ref()
                .and_then(|m| m.get(key))
                .cloned()
                .unwrap_or_default(),
        )
    };
    let text = match path {
        "metadata.name" => meta.name.clone().unwrap_or_default(),
        "metadata.namespace" => meta.namespace.clone().unwrap_or_default(),
        "metadata.uid" => meta.uid.clone().unwrap_or_default(),
        "metadata.labels" => format_map(&meta.labels),
        "metadata.annotations" => format_map(&meta.annotations),
        "spec.nodeName" | "spec.host" => spec.node_name.clone().unwrap_or_default(),
        "spec.serviceAccountName" => spec.service_account_name.clone().unwrap_or_default(),
        "status.hostIP" => downward.host_ips.first().cloned().unwrap_or_default(),
        "status.hostIPs" => downward.host_ips.join(","),
        "status.podIP" => downward.pod_ips.first().cloned().unwrap_or_default(),
        "status.podIPs" => downward.pod_ips.join(","),
        _ => {
            return subscript(&meta.labels, "metadata.labels")
                .or_else(|| subscript(&meta.annotations, "metadata.annotations"));
        }
    };
    Some(text)
}

/// Returns a container's request or limit in units of `divisor`, rounded up. An unset limit falls
/// back to the pod-level limit, and then to the node's allocatable amount.
pub fn resource_value(
    pod: &Pod,
    container: &Container,
    resource: &str,
    divisor: &str,
    downward: &DownwardApiContext,
) -> Option<String> {
    use kontiki_model::quantity;
    let (bound, name) = resource.split_once('.')?;
    let is_cpu = name == "cpu";
    if !matches!(name, "cpu" | "memory" | "ephemeral-storage") && !name.starts_with("hugepages-") {
        return None;
    }
    let amount = match bound {
        "requests" => resources::request(container, name),
        "limits" if name.starts_with("hugepages-") => resources::limit(container, name),
        "limits" => match (
            resources::effective_limit(
                container.resources.as_ref(),
                spec(pod).resources.as_ref(),
                name,
            ),
            name,
        ) {
            (0, "cpu") => downward.allocatable.0,
            (0, "memory") => downward.allocatable.1,
            (0, _) => downward.allocatable.2,
            (n, _) => n,
        },
        _ => return None,
    };
    let divisor = if matches!(divisor, "" | "0") {
        "1"
    } else {
        divisor
    };
    let unit = if is_cpu {
        quantity::parse_milli(divisor)
    } else {
        quantity::parse_units(divisor)
    }?
    .max(1);
    Some(((amount + unit - 1) / unit).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn downward_api_resolves_fields_and_resources() {
        let pod: Pod = serde_json::from_str(
            r#"{"metadata":{"name":"p","labels":{"a":"b"}},"spec":{"nodeName":"n",
                "containers":[{"name":"c",
                "resources":{"limits":{"cpu":"250m"},"requests":{"memory":"3Mi"}}}]}}"#,
        )
        .unwrap();
        let downward = DownwardApiContext {
            host_ips: vec!["1.1.1.1".into()],
            pod_ips: vec!["2.2.2.2".into()],
            allocatable: (4_000, 1 << 30, 5 << 30),
        };
        assert_eq!(
            field_value(&pod, "metadata.labels['a']", &downward).as_deref(),
            Some("b")
        );
        assert_eq!(
            field_value(&pod, "metadata.labels", &downward).as_deref(),
            Some("a=\"b\"")
        );
        assert_eq!(
            field_value(&pod, "status.podIP", &downward).as_deref(),
            Some("2.2.2.2")
        );
        assert_eq!(field_value(&pod, "spec.containers", &downward), None);
        let c = &spec(&pod).containers[0];
        let table = [
            ("limits.cpu", "", "1"),
            ("limits.cpu", "1m", "250"),
            ("requests.memory", "1Mi", "3"),
            ("limits.memory", "1Mi", "1024"),
            ("limits.ephemeral-storage", "1Gi", "5"),
        ];
        for (resource, divisor, value) in table {
            assert_eq!(
                resource_value(&pod, c, resource, divisor, &downward).as_deref(),
                Some(value),
                "{resource} {divisor}"
            );
        }
        assert_eq!(resource_value(&pod, c, "limits.gpu", "", &downward), None);
    }

    #[test]
    fn downward_api_falls_back_to_the_pod_level_limit() {
        let container = serde_json::json!({"name": "c", "resources": {"limits": {"cpu": "250m"}}});
        let spec = serde_json::json!({
            "resources": { "limits": { "cpu": "2", "memory": "64Mi" } },
            "containers": [container],
        });
        let pod: Pod = serde_json::from_value(serde_json::json!({"spec": spec})).unwrap();
        let downward = DownwardApiContext {
            allocatable: (4_000, 1 << 30, 5 << 30),
            ..DownwardApiContext::default()
        };
        let value = |resource, divisor| {
            resource_value(
                &pod,
                &crate::pod_spec::containers(&pod)[0],
                resource,
                divisor,
                &downward,
            )
            .unwrap()
        };
        assert_eq!(
            [value("limits.cpu", "1m"), value("limits.memory", "1Mi")],
            ["250", "64"]
        );
    }

    #[test]
    fn annotations_are_quoted_as_go_reads_them() {
        let mut pod = Pod::default();
        pod.metadata.annotations = Some([("a".into(), "e\u{301}\u{1b}".into())].into());
        let text = field_value(&pod, "metadata.annotations", &DownwardApiContext::default());
        assert_eq!(text.unwrap(), "a=\"e\u{301}\\x1b\"");
    }
}
