//! The `PodResizeValidator` and `NodeDeclaredFeatureValidator` admission plugins: they reject an
//! in-place resize that the pod's node could never apply.

use kontiki_base::node_features::{INIT_CONTAINER_RESIZE, POD_LEVEL_RESIZE};
use kontiki_machinery::resource_list;
use kontiki_tree::Value;

use super::{Config, DefaultPlugin};
use crate::json::{list_at, semantic_eq, str_at};
use crate::quantity::Quantity;
use crate::resource_type::ResourceType;
use crate::status::{Cause, Status};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::resources;

/// Checks the resize of `old` to `pod` against the node that the pod runs on.
pub(super) fn check(
    config: &Config,
    resource_type: &ResourceType,
    pod: &Value,
    old: &Value,
    node: &Value,
) -> Result<(), Status> {
    if pod["spec"] == old["spec"] {
        return Ok(());
    }
    let reject = |reason: &str, message: String| {
        let mut status =
            Status::forbidden(resource_type, str_at(pod, &["metadata", "name"]), &message);
        status.details.get_or_insert_default().causes.push(Cause {
            reason: reason.into(),
            message: String::new(),
            field: String::new(),
        });
        Err(status)
    };
    let checks_node = config.runs(DefaultPlugin::PodResizeValidator);
    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"]
        .as_str()
        .filter(|os| checks_node && *os != "linux")
    {
        let name = str_at(node, &["metadata", "name"]);
        return reject(
            "UnsupportedPlatform",
            format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}"),
        );
    }
    let declared = list_at(node, &["status", "declaredFeatures"]);
    if let Some(feature) = required_features(&pod["spec"], &old["spec"])
        .find(|feature| !declared.iter().any(|name| name == feature))
        && config.runs(DefaultPlugin::NodeDeclaredFeatureValidator)
    {
        let name = str_at(node, &["metadata", "name"]);
        let message = format!(
            "pod update requires features {feature} which are not available on node {name:?}: \
             upgrade its agent"
        );
        return Err(Status::forbidden(
            resource_type,
            str_at(pod, &["metadata", "name"]),
            &message,
        ));
    }
    let exceeded = exceeded_resources(pod, node);
    if !checks_node || exceeded.is_empty() {
        return Ok(());
    }
    reject(
        "NodeCapacity",
        format!(
            "node didn't have enough allocatable resources: {}",
            exceeded.join("; ")
        ),
    )
}

/// Returns the features that the node must declare for this resize.
fn required_features(spec: &Value, old: &Value) -> impl Iterator<Item = &'static str> {
    let is_resized = |new: &Value, old: &Value| !semantic_eq(&new["resources"], &old["resources"]);
    let mut init_containers = list_at(spec, &["initContainers"])
        .iter()
        .zip(list_at(old, &["initContainers"]));
    let resizes_init_container =
        init_containers.any(|(new, old)| old["restartPolicy"] != "Always" && is_resized(new, old));
    is_resized(spec, old)
        .then_some(POD_LEVEL_RESIZE)
        .into_iter()
        .chain(resizes_init_container.then_some(INIT_CONTAINER_RESIZE))
}

/// Describes each resource for which the pod requests more than the node's allocatable.
fn exceeded_resources(pod: &Value, node: &Value) -> Vec<String> {
    let spec = FieldValue::from_field(pod, "spec");
    let mut requests = resources::effective_pod_resources(&spec, "requests");
    resource_list::add(
        &mut requests,
        &resources::parse_resource_list(&spec.get("overhead")),
    );
    let allocatable =
        resources::parse_resource_list(&FieldValue::from_field(node, "status").get("allocatable"));
    let describe = |name: &str, to_integer: fn(&Quantity) -> i64| {
        let requested = to_integer(requests.get(name)?);
        let available = to_integer(allocatable.get(name)?);
        (requested > available)
            .then(|| format!("{name}, requested: {requested}, allocatable: {available}"))
    };
    [
        describe("cpu", Quantity::milli_value),
        describe("memory", Quantity::value),
    ]
    .into_iter()
    .flatten()
    .collect()
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;
    use crate::resource_table::Registry;

    fn check(kind: &ResourceType, pod: &Value, old: &Value, node: &Value) -> Result<(), Status> {
        super::check(&Config::default(), kind, pod, old, node)
    }

    #[test]
    fn resize_beyond_the_allocatable_of_the_node_is_refused() {
        let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
        let pod = |cpu: &str| {
            json!({
                "metadata": { "name": "p" },
                "spec": { "containers": [{ "resources": { "requests": { "cpu": cpu } } }] },
            })
        };
        let node = json!({
            "metadata": { "name": "n" },
            "status": { "allocatable": { "cpu": "2", "memory": "1Gi" } },
        });
        assert_eq!(check(&resource_type, &pod("2"), &pod("1"), &node), Ok(()));
        assert_eq!(
            check(&resource_type, &pod("3"), &pod("3"), &node),
            Ok(()),
            "an unchanged pod is not checked"
        );
        let status = check(&resource_type, &pod("2001m"), &pod("1"), &node).unwrap_err();
        assert!(
            status
                .message
                .ends_with("cpu, requested: 2001, allocatable: 2000"),
            "{status}"
        );
        assert_eq!(status.details.unwrap().causes[0].reason, "NodeCapacity");
    }

    #[test]
    fn resize_that_needs_a_feature_is_refused_on_a_node_that_does_not_declare_it() {
        let resource_type = Registry::builtin().resource("", "v1", "pods").unwrap();
        let pod_level = |cpu: &str| json!({"spec": {"resources": {"requests": {"cpu": cpu}}}});
        let init_container = |cpu: &str| {
            json!({
                "spec": { "initContainers": [{ "resources": { "requests": { "cpu": cpu } } }] },
            })
        };
        let upgraded =
            json!({"status": {"declaredFeatures": kontiki_base::node_features::DECLARED}});
        for (new, old, feature) in [
            (pod_level("2"), pod_level("1"), POD_LEVEL_RESIZE),
            (
                init_container("2"),
                init_container("1"),
                INIT_CONTAINER_RESIZE,
            ),
        ] {
            assert!(
                check(&resource_type, &new, &old, &json!({}))
                    .unwrap_err()
                    .message
                    .contains(feature)
            );
            assert_eq!(check(&resource_type, &new, &old, &upgraded), Ok(()));
        }
    }
}
