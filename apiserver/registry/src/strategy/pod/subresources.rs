//! Validation of writes to the `ephemeralcontainers` and `resize` subresources of Pods
//! (`pkg/apis/core/validation`).

use std::collections::BTreeMap;

use kontiki_tree::Value;

use super::qos::qos_class;
use crate::field::{Errors, Path};
use crate::json::{copy_at, is_semantically_empty, list_at, map_at, semantic_eq, str_at};

/// Marks the mirror of a static pod, which a node runs from a local manifest file.
const MIRROR_POD_ANNOTATION: &str = "kubernetes.io/config.mirror";

fn is_static_pod(pod: &Value) -> bool {
    map_at(pod, &["metadata", "annotations"]).is_some_and(|a| a.contains_key(MIRROR_POD_ANNOTATION))
}

/// Validates that ephemeral containers are only added, never changed or removed.
pub(super) fn validate_ephemeral_containers_update(new: &Value, old: &Value, errors: &mut Errors) {
    if is_static_pod(old) {
        return errors.forbidden(
            &Path::new("spec"),
            "static pods do not support ephemeral containers",
        );
    }
    let path = Path::new("spec.ephemeralContainers");
    let new_by_name: BTreeMap<&str, &Value> = list_at(new, &["spec", "ephemeralContainers"])
        .iter()
        .rev()
        .map(|new_container| (str_at(new_container, &["name"]), new_container))
        .collect();
    for old_container in list_at(old, &["spec", "ephemeralContainers"]) {
        let name = str_at(old_container, &["name"]);
        match new_by_name.get(name) {
            None => errors.forbidden(
                &path,
                format!("existing ephemeral containers \"{name}\" may not be removed\n"),
            ),
            Some(new_container) if !semantic_eq(new_container, old_container) => errors.forbidden(
                &path,
                format!("existing ephemeral containers \"{name}\" may not be changed\n"),
            ),
            Some(_) => {}
        }
    }
}

/// Validates that a resize changes only the CPU and memory of the pod and its containers.
pub(super) fn validate_resize(new: &Value, old: &Value, errors: &mut Errors) {
    let path = Path::new("spec");
    if is_static_pod(old) {
        return errors.forbidden(&path, "static pods cannot be resized");
    }
    if str_at(old, &["spec", "os", "name"]) == "windows" {
        return errors.forbidden(&path, "windows pods cannot be resized");
    }
    if qos_class(new) != qos_class(old) {
        errors.invalid(
            &path,
            str_at(old, &["status", "qosClass"]),
            "Pod QOS Class may not change as a result of resizing",
        );
    }
    if !node_supports_resize(new, old) {
        errors.forbidden(&path, "Pod running on node without support for resize");
    }
    validate_pod_level_resize(&new["spec"], &old["spec"], &path, errors);
    if ["containers", "initContainers"]
        .map(|list| validate_same_containers(list, new, old, errors))
        .contains(&false)
    {
        return;
    }
    for list in ["initContainers", "containers"] {
        for (i, (new_container, old_container)) in list_at(new, &["spec", list])
            .iter()
            .zip(list_at(old, &["spec", list]))
            .enumerate()
        {
            validate_container_resize(
                list,
                new_container,
                old_container,
                &path.child(list).index(i),
                errors,
            );
        }
    }
}

/// Infers the node's support for this resize from the pod status. A node that can resize containers
/// reports each container's resources. A node that can also resize pod-level resources and regular
/// init containers reports the pod's resources too.
fn node_supports_resize(new: &Value, old: &Value) -> bool {
    let statuses = list_at(old, &["status", "containerStatuses"]);
    if statuses
        .iter()
        .find(|s| s["state"]["running"].is_object())
        .is_some_and(|status| status["resources"].is_null())
    {
        return false;
    }
    let init_pairs = list_at(new, &["spec", "initContainers"])
        .iter()
        .zip(list_at(old, &["spec", "initContainers"]));
    let changes_init = init_pairs
        .filter(|(_, old_container)| !is_sidecar(old_container))
        .any(|(new_container, old_container)| {
            !semantic_eq(&new_container["resources"], &old_container["resources"])
        });
    let changes_pod = !semantic_eq(&new["spec"]["resources"], &old["spec"]["resources"]);
    let reports_only_containers = !statuses.is_empty() && old["status"]["resources"].is_null();
    !(reports_only_containers && (changes_init || changes_pod))
}

fn is_sidecar(container: &Value) -> bool {
    str_at(container, &["restartPolicy"]) == "Always"
}

/// Validates that `list` has the same containers in the same order as before, and returns whether
/// it does.
fn validate_same_containers(list: &str, new: &Value, old: &Value, errors: &mut Errors) -> bool {
    let path = Path::new("spec").child(list);
    let new = list_at(new, &["spec", list]);
    let old = list_at(old, &["spec", list]);
    if new.len() != old.len() {
        errors.forbidden(
            &path,
            format!("{list} may not be added or removed on resize"),
        );
        return false;
    }
    let mismatched: Vec<usize> = (0..new.len())
        .filter(|i| new[*i]["name"] != old[*i]["name"])
        .collect();
    for i in &mismatched {
        errors.forbidden(
            &path.index(*i).child("name"),
            format!("{list} may not be renamed or reordered on resize"),
        );
    }
    mismatched.is_empty()
}

/// Returns which of `requests` and `limits` lost an entry.
fn lists_with_removed_resources(new: &Value, old: &Value) -> Vec<&'static str> {
    let lost_entry = |list: &str| {
        map_at(old, &[list])
            .into_iter()
            .flatten()
            .any(|(name, _)| new[list].get(name).is_none())
    };
    ["requests", "limits"]
        .into_iter()
        .filter(|list| lost_entry(list))
        .collect()
}

/// Returns whether two `resources` values differ in anything other than CPU and memory.
fn changes_other_resources(new: &Value, old: &Value) -> bool {
    let other_resources = |resources: &Value, list: &str| {
        let entries = map_at(resources, &[list])
            .into_iter()
            .flatten()
            .filter(|(name, _)| !["cpu", "memory"].contains(&name.as_str()));
        Value::Object(
            entries
                .map(|(name, amount)| (name.clone(), amount.clone()))
                .collect(),
        )
    };
    !semantic_eq(&new["claims"], &old["claims"])
        || ["requests", "limits"]
            .iter()
            .any(|list| !semantic_eq(&other_resources(new, list), &other_resources(old, list)))
}

fn validate_pod_level_resize(new: &Value, old: &Value, spec_path: &Path, errors: &mut Errors) {
    let path = spec_path.child("resources");
    if new["resources"].is_null() && !is_semantically_empty(&old["resources"]) {
        return errors.forbidden(&path, "pod-level resources cannot be removed");
    }
    for list in lists_with_removed_resources(&new["resources"], &old["resources"]) {
        errors.forbidden(
            &path.child(list),
            format!("pod-level resource {list} cannot be removed"),
        );
    }
    if changes_other_resources(&new["resources"], &old["resources"]) {
        errors.forbidden(
            spec_path,
            "only cpu and memory resources are mutable at pod-level",
        );
    }
}

fn validate_container_resize(
    list: &str,
    new: &Value,
    old: &Value,
    path: &Path,
    errors: &mut Errors,
) {
    for resource_list in lists_with_removed_resources(&new["resources"], &old["resources"]) {
        errors.forbidden(
            &path.child("resources").child(resource_list),
            format!("resource {resource_list} cannot be removed"),
        );
    }
    let mut masked = new.clone();
    copy_at(&mut masked, old, &["resources"]);
    let changes_immutable_fields =
        !semantic_eq(&masked, old) || changes_other_resources(&new["resources"], &old["resources"]);
    if list == "containers" {
        if changes_immutable_fields {
            errors.forbidden(
                &Path::new("spec"),
                "only cpu and memory resources are mutable",
            );
        }
        return;
    }
    if changes_immutable_fields {
        errors.forbidden(
            path,
            "only cpu and memory resources for init or sidecar containers are mutable",
        );
    }
    let needs_restart = list_at(new, &["resizePolicy"])
        .iter()
        .any(|policy| policy["restartPolicy"] == "RestartContainer");
    if needs_restart && !is_sidecar(old) && !semantic_eq(new, old) {
        errors.forbidden(
            path,
            "non-sidecar init containers with a resize policy of \
            RestartContainer cannot be resized",
        );
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn error_messages(
        validate: fn(&Value, &Value, &mut Errors),
        old: &Value,
        change: impl Fn(&mut Value),
    ) -> Vec<String> {
        let mut new = old.clone();
        change(&mut new);
        let mut e = Errors::default();
        validate(&new, old, &mut e);
        e.0.iter()
            .map(|e| format!("{}: {}", e.path, e.detail))
            .collect()
    }

    #[test]
    fn ephemeral_containers_can_only_be_added() {
        let pod = json!({
            "spec": {
                "containers": [{ "name": "c" }],
                "ephemeralContainers": [{ "name": "a", "image": "i" }],
            },
        });
        let added = error_messages(validate_ephemeral_containers_update, &pod, |p| {
            p["spec"]["ephemeralContainers"]
                .as_array_mut()
                .unwrap()
                .push(json!({"name": "b"}))
        });
        assert_eq!(added, [""; 0]);
        let removed = error_messages(validate_ephemeral_containers_update, &pod, |p| {
            p["spec"]["ephemeralContainers"] = json!([])
        });
        assert_eq!(
            removed,
            ["spec.ephemeralContainers: existing ephemeral containers \"a\" may not be removed\n"]
        );
        let changed = error_messages(validate_ephemeral_containers_update, &pod, |p| {
            p["spec"]["ephemeralContainers"][0]["image"] = json!("j")
        });
        assert_eq!(
            changed,
            ["spec.ephemeralContainers: existing ephemeral containers \"a\" may not be changed\n"]
        );
        let mut mirror = pod.clone();
        mirror["metadata"]["annotations"][MIRROR_POD_ANNOTATION] = json!("x");
        assert_eq!(
            error_messages(validate_ephemeral_containers_update, &mirror, |_| {}).len(),
            1
        );
    }

    #[test]
    fn resize_allows_only_cpu_and_memory() {
        let resources = json!({"requests": {"cpu": "100m", "memory": "64Mi", "x.io/gpu": "1"}});
        let init = json!([
            { "name": "once", "resources": resources },
            { "name": "side", "restartPolicy": "Always", "resources": resources },
        ]);
        let running = json!([{"name": "c", "state": {"running": {}}, "resources": {}}]);
        let pod = json!({
            "spec": {
                "containers": [{ "name": "c", "image": "i", "resources": resources }],
                "initContainers": init,
            },
            "status": {
                "qosClass": "Burstable",
                "containerStatuses": running,
                "resources": resources,
            },
        });
        let change = |change: fn(&mut Value)| error_messages(validate_resize, &pod, change);
        assert_eq!(
            change(|p| p["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("2")),
            [""; 0]
        );
        assert_eq!(
            change(
                |p| p["spec"]["initContainers"][1]["resources"]["requests"]["memory"] =
                    json!("1Gi")
            ),
            [""; 0]
        );
        let only_cpu_and_memory = "spec: only cpu and memory resources are mutable";
        assert_eq!(
            change(
                |p| p["spec"]["containers"][0]["resources"]["requests"]["x.io/gpu"] = json!("2")
            ),
            [only_cpu_and_memory]
        );
        assert_eq!(
            change(|p| p["spec"]["containers"][0]["image"] = json!("j")),
            [only_cpu_and_memory]
        );
        let regular_init =
            change(|p| p["spec"]["initContainers"][0]["resources"]["requests"]["cpu"] = json!("2"));
        assert_eq!(regular_init, [""; 0]);
        let gpu = change(|p| {
            p["spec"]["initContainers"][0]["resources"]["requests"]["x.io/gpu"] = json!("2")
        });
        assert_eq!(
            gpu,
            [
                "spec.initContainers[0]: only cpu and memory resources for init or sidecar \
                 containers are mutable"
            ]
        );
        let removed = change(|p| {
            drop(
                p["spec"]["containers"][0]["resources"]["requests"]
                    .as_object_mut()
                    .unwrap()
                    .remove("cpu"),
            )
        });
        assert_eq!(
            removed,
            ["spec.containers[0].resources.requests: resource requests cannot be removed"]
        );
        assert_eq!(
            change(|p| p["spec"]["containers"][0]["name"] = json!("d")),
            ["spec.containers[0].name: containers may not be renamed or reordered on resize"]
        );
        assert_eq!(
            change(|p| p["spec"]["containers"] = json!([])),
            ["spec.containers: containers may not be added or removed on resize"]
        );
        assert_eq!(
            change(|p| p["spec"]["resources"] = json!({"limits": {"cpu": "1"}})),
            [""; 0]
        );
    }

    #[test]
    fn pod_level_resize_requires_node_that_reports_pod_resources() {
        let resources = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}});
        let status = json!({"containerStatuses": [{"name": "c"}], "resources": resources});
        let mut pod = json!({
            "spec": { "resources": resources, "containers": [{ "name": "c" }] },
            "status": status,
        });
        let grow = |p: &mut Value| p["spec"]["resources"]["limits"]["cpu"] = json!("3");
        assert_eq!(error_messages(validate_resize, &pod, grow), [""; 0]);
        let removed = error_messages(validate_resize, &pod, |p| {
            p["spec"]["resources"]["limits"] = json!({})
        });
        assert_eq!(
            removed,
            ["spec.resources.limits: pod-level resource limits cannot be removed"]
        );
        let huge_pages = error_messages(validate_resize, &pod, |p| {
            p["spec"]["resources"]["limits"]["hugepages-2Mi"] = json!("2Mi")
        });
        assert_eq!(
            huge_pages,
            ["spec: only cpu and memory resources are mutable at pod-level"]
        );
        pod["status"]["resources"] = Value::Null;
        assert_eq!(
            error_messages(validate_resize, &pod, grow),
            ["spec: Pod running on node without support for resize"]
        );
    }

    #[test]
    fn resize_requires_same_qos_class_and_node_support() {
        let mut pod =
            json!({"spec": {"containers": [{"name": "c"}]}, "status": {"qosClass": "BestEffort"}});
        let grow = |p: &mut Value| {
            p["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}})
        };
        assert_eq!(
            error_messages(validate_resize, &pod, grow),
            ["spec: Pod QOS Class may not change as a result of resizing"]
        );
        pod["status"]["containerStatuses"] = json!([{"name": "c", "state": {"running": {}}}]);
        assert_eq!(
            error_messages(validate_resize, &pod, |_| {}),
            ["spec: Pod running on node without support for resize"]
        );
    }
}
