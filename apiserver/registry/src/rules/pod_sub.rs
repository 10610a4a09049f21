//! What may be written through the subresources of pods: `ephemeralcontainers` and `resize` (`pkg/apis/core/validation`).

use std::collections::BTreeMap;

use serde_json::Value;

use super::pod::qos_class;
use crate::field::{Errors, Path};
use crate::val::{copy, is_empty, list_at, map_at, same, str_at};

/// Annotation of pods that a node has from a file of its own.
const MIRROR: &str = "kubernetes.io/config.mirror";

fn is_static(pod: &Value) -> bool {
    map_at(pod, &["metadata", "annotations"]).is_some_and(|a| a.contains_key(MIRROR))
}

/// Ephemeral containers are added, and stay as they are.
pub(super) fn ephemeral(new: &Value, old: &Value, e: &mut Errors) {
    if is_static(old) {
        return e.forbidden(&Path::new("spec"), "static pods do not support ephemeral containers");
    }
    let path = Path::new("spec.ephemeralContainers");
    let now: BTreeMap<&str, &Value> =
        list_at(new, &["spec", "ephemeralContainers"]).iter().rev().map(|n| (str_at(n, &["name"]), n)).collect();
    for o in list_at(old, &["spec", "ephemeralContainers"]) {
        let name = str_at(o, &["name"]);
        match now.get(name) {
            None => e.forbidden(&path, format!("existing ephemeral containers \"{name}\" may not be removed\n")),
            Some(n) if !same(n, o) => e.forbidden(&path, format!("existing ephemeral containers \"{name}\" may not be changed\n")),
            Some(_) => {}
        }
    }
}

/// CPU and memory of the pod and its containers may change, and nothing else.
pub(super) fn resize(new: &Value, old: &Value, e: &mut Errors) {
    let path = Path::new("spec");
    if is_static(old) {
        return e.forbidden(&path, "static pods cannot be resized");
    }
    if str_at(old, &["spec", "os", "name"]) == "windows" {
        return e.forbidden(&path, "windows pods cannot be resized");
    }
    if qos_class(new) != qos_class(old) {
        e.invalid(&path, str_at(old, &["status", "qosClass"]), "Pod QOS Class may not change as a result of resizing");
    }
    if !node_supports_resize(new, old) {
        e.forbidden(&path, "Pod running on node without support for resize");
    }
    pod_level(&new["spec"], &old["spec"], &path, e);
    if ["containers", "initContainers"].map(|list| same_containers(list, new, old, e)).contains(&false) {
        return;
    }
    for list in ["initContainers", "containers"] {
        for (i, (n, o)) in list_at(new, &["spec", list]).iter().zip(list_at(old, &["spec", list])).enumerate() {
            container(list, n, o, &path.child(list).index(i), e);
        }
    }
}

/// A node that can resize containers reports the resources of each. One that can also resize pod-level resources and regular init
/// containers reports those of the pod.
fn node_supports_resize(new: &Value, old: &Value) -> bool {
    let statuses = list_at(old, &["status", "containerStatuses"]);
    if statuses.iter().find(|s| s["state"]["running"].is_object()).is_some_and(|status| status["resources"].is_null()) {
        return false;
    }
    let inits = list_at(new, &["spec", "initContainers"]).iter().zip(list_at(old, &["spec", "initContainers"]));
    let changes_init = inits.filter(|(_, o)| !is_sidecar(o)).any(|(n, o)| !same(&n["resources"], &o["resources"]));
    let changes_pod = !same(&new["spec"]["resources"], &old["spec"]["resources"]);
    let reports_only_containers = !statuses.is_empty() && old["status"]["resources"].is_null();
    !(reports_only_containers && (changes_init || changes_pod))
}

fn is_sidecar(container: &Value) -> bool {
    str_at(container, &["restartPolicy"]) == "Always"
}

/// Checks that a list has the same containers in the same order, and returns whether it has.
fn same_containers(list: &str, new: &Value, old: &Value, e: &mut Errors) -> bool {
    let path = Path::new("spec").child(list);
    let new = list_at(new, &["spec", list]);
    let old = list_at(old, &["spec", list]);
    if new.len() != old.len() {
        e.forbidden(&path, format!("{list} may not be added or removed on resize"));
        return false;
    }
    let moved: Vec<usize> = (0..new.len()).filter(|i| new[*i]["name"] != old[*i]["name"]).collect();
    for i in &moved {
        e.forbidden(&path.index(*i).child("name"), format!("{list} may not be renamed or reordered on resize"));
    }
    moved.is_empty()
}

/// Which of `requests` and `limits` lose an entry.
fn removed(new: &Value, old: &Value) -> Vec<&'static str> {
    let loses = |list: &str| map_at(old, &[list]).into_iter().flatten().any(|(name, _)| new[list].get(name).is_none());
    ["requests", "limits"].into_iter().filter(|list| loses(list)).collect()
}

/// Whether two `resources` differ in anything but CPU and memory.
fn changes_other_resources(new: &Value, old: &Value) -> bool {
    let others = |resources: &Value, list: &str| {
        let entries = map_at(resources, &[list]).into_iter().flatten().filter(|(name, _)| !["cpu", "memory"].contains(&name.as_str()));
        Value::Object(entries.map(|(name, amount)| (name.clone(), amount.clone())).collect())
    };
    !same(&new["claims"], &old["claims"]) || ["requests", "limits"].iter().any(|list| !same(&others(new, list), &others(old, list)))
}

fn pod_level(new: &Value, old: &Value, spec: &Path, e: &mut Errors) {
    let path = spec.child("resources");
    if new["resources"].is_null() && !is_empty(&old["resources"]) {
        return e.forbidden(&path, "pod-level resources cannot be removed");
    }
    for list in removed(&new["resources"], &old["resources"]) {
        e.forbidden(&path.child(list), format!("pod-level resource {list} cannot be removed"));
    }
    if changes_other_resources(&new["resources"], &old["resources"]) {
        e.forbidden(spec, "only cpu and memory resources are mutable at pod-level");
    }
}

fn container(list: &str, new: &Value, old: &Value, path: &Path, e: &mut Errors) {
    for amounts in removed(&new["resources"], &old["resources"]) {
        e.forbidden(&path.child("resources").child(amounts), format!("resource {amounts} cannot be removed"));
    }
    let mut rest = new.clone();
    copy(&mut rest, old, &["resources"]);
    let changes_more = !same(&rest, old) || changes_other_resources(&new["resources"], &old["resources"]);
    if list == "containers" {
        if changes_more {
            e.forbidden(&Path::new("spec"), "only cpu and memory resources are mutable");
        }
        return;
    }
    if changes_more {
        e.forbidden(path, "only cpu and memory resources for init or sidecar containers are mutable");
    }
    let restarts = list_at(new, &["resizePolicy"]).iter().any(|policy| policy["restartPolicy"] == "RestartContainer");
    if restarts && !is_sidecar(old) && !same(new, old) {
        e.forbidden(path, "non-sidecar init containers with a resize policy of RestartContainer cannot be resized");
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn errors(check: fn(&Value, &Value, &mut Errors), old: &Value, change: impl Fn(&mut Value)) -> Vec<String> {
        let mut new = old.clone();
        change(&mut new);
        let mut e = Errors::default();
        check(&new, old, &mut e);
        e.0.iter().map(|e| format!("{}: {}", e.path, e.detail)).collect()
    }

    #[test]
    fn ephemeral_containers_are_only_added() {
        let pod = json!({"spec": {"containers": [{"name": "c"}], "ephemeralContainers": [{"name": "a", "image": "i"}]}});
        let added = errors(ephemeral, &pod, |p| p["spec"]["ephemeralContainers"].as_array_mut().unwrap().push(json!({"name": "b"})));
        assert_eq!(added, [""; 0]);
        let removed = errors(ephemeral, &pod, |p| p["spec"]["ephemeralContainers"] = json!([]));
        assert_eq!(removed, ["spec.ephemeralContainers: existing ephemeral containers \"a\" may not be removed\n"]);
        let changed = errors(ephemeral, &pod, |p| p["spec"]["ephemeralContainers"][0]["image"] = json!("j"));
        assert_eq!(changed, ["spec.ephemeralContainers: existing ephemeral containers \"a\" may not be changed\n"]);
        let mut mirror = pod.clone();
        mirror["metadata"]["annotations"][MIRROR] = json!("x");
        assert_eq!(errors(ephemeral, &mirror, |_| {}).len(), 1);
    }

    #[test]
    fn cpu_and_memory_are_resized_and_nothing_else() {
        let resources = json!({"requests": {"cpu": "100m", "memory": "64Mi", "x.io/gpu": "1"}});
        let init = json!([{"name": "once", "resources": resources}, {"name": "side", "restartPolicy": "Always", "resources": resources}]);
        let running = json!([{"name": "c", "state": {"running": {}}, "resources": {}}]);
        let pod = json!({
            "spec": {"containers": [{"name": "c", "image": "i", "resources": resources}], "initContainers": init},
            "status": {"qosClass": "Burstable", "containerStatuses": running, "resources": resources},
        });
        let change = |change: fn(&mut Value)| errors(resize, &pod, change);
        assert_eq!(change(|p| p["spec"]["containers"][0]["resources"]["requests"]["cpu"] = json!("2")), [""; 0]);
        assert_eq!(change(|p| p["spec"]["initContainers"][1]["resources"]["requests"]["memory"] = json!("1Gi")), [""; 0]);
        let only = "spec: only cpu and memory resources are mutable";
        assert_eq!(change(|p| p["spec"]["containers"][0]["resources"]["requests"]["x.io/gpu"] = json!("2")), [only]);
        assert_eq!(change(|p| p["spec"]["containers"][0]["image"] = json!("j")), [only]);
        let once = change(|p| p["spec"]["initContainers"][0]["resources"]["requests"]["cpu"] = json!("2"));
        assert_eq!(once, [""; 0]);
        let gpu = change(|p| p["spec"]["initContainers"][0]["resources"]["requests"]["x.io/gpu"] = json!("2"));
        assert_eq!(gpu, ["spec.initContainers[0]: only cpu and memory resources for init or sidecar containers are mutable"]);
        let removed = change(|p| drop(p["spec"]["containers"][0]["resources"]["requests"].as_object_mut().unwrap().remove("cpu")));
        assert_eq!(removed, ["spec.containers[0].resources.requests: resource requests cannot be removed"]);
        assert_eq!(
            change(|p| p["spec"]["containers"][0]["name"] = json!("d")),
            ["spec.containers[0].name: containers may not be renamed or reordered on resize"]
        );
        assert_eq!(change(|p| p["spec"]["containers"] = json!([])), ["spec.containers: containers may not be added or removed on resize"]);
        assert_eq!(change(|p| p["spec"]["resources"] = json!({"limits": {"cpu": "1"}})), [""; 0]);
    }

    #[test]
    fn pod_level_cpu_and_memory_are_resized_on_a_node_that_reports_them() {
        let resources = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "2"}});
        let status = json!({"containerStatuses": [{"name": "c"}], "resources": resources});
        let mut pod = json!({"spec": {"resources": resources, "containers": [{"name": "c"}]}, "status": status});
        let grow = |p: &mut Value| p["spec"]["resources"]["limits"]["cpu"] = json!("3");
        assert_eq!(errors(resize, &pod, grow), [""; 0]);
        let removed = errors(resize, &pod, |p| p["spec"]["resources"]["limits"] = json!({}));
        assert_eq!(removed, ["spec.resources.limits: pod-level resource limits cannot be removed"]);
        let pages = errors(resize, &pod, |p| p["spec"]["resources"]["limits"]["hugepages-2Mi"] = json!("2Mi"));
        assert_eq!(pages, ["spec: only cpu and memory resources are mutable at pod-level"]);
        pod["status"]["resources"] = Value::Null;
        assert_eq!(errors(resize, &pod, grow), ["spec: Pod running on node without support for resize"]);
    }

    #[test]
    fn a_pod_keeps_its_class_and_needs_a_node_that_can() {
        let mut pod = json!({"spec": {"containers": [{"name": "c"}]}, "status": {"qosClass": "BestEffort"}});
        let grow = |p: &mut Value| p["spec"]["containers"][0]["resources"] = json!({"requests": {"cpu": "1"}});
        assert_eq!(errors(resize, &pod, grow), ["spec: Pod QOS Class may not change as a result of resizing"]);
        pod["status"]["containerStatuses"] = json!([{"name": "c", "state": {"running": {}}}]);
        assert_eq!(errors(resize, &pod, |_| {}), ["spec: Pod running on node without support for resize"]);
    }
}
