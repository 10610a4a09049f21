//! The `PodResizeValidator` admission plugin: refuses a resize that the pod's node could never grant.

use serde_json::Value;

use crate::quantity::Quantity;
use crate::row::Row;
use crate::status::{Cause, Status};
use crate::val::str_at;
use crate::validate::part::Part;
use crate::validate::pod::resources;

/// Checks the resize of `old` to `pod` against the node that the pod runs on.
pub(super) fn check(row: &Row, pod: &Value, old: &Value, node: &Value) -> Result<(), Status> {
    if pod["spec"] == old["spec"] {
        return Ok(());
    }
    let refuse = |reason: &str, why: String| {
        let mut status = Status::forbidden(row, str_at(pod, &["metadata", "name"]), &why);
        status.details.get_or_insert_default().causes.push(Cause { reason: reason.into(), message: String::new(), field: String::new() });
        Err(status)
    };
    if let Some(os) = node["metadata"]["labels"]["kubernetes.io/os"].as_str().filter(|os| *os != "linux") {
        let name = str_at(node, &["metadata", "name"]);
        return refuse("UnsupportedPlatform", format!("pod resize is only supported on linux nodes, node {name:?} is {os:?}"));
    }
    let exceeded = exceeded(pod, node);
    if exceeded.is_empty() {
        return Ok(());
    }
    refuse("NodeCapacity", format!("node didn't have enough allocatable resources: {}", exceeded.join("; ")))
}

/// A description of each resource of which the pod requests more than the node can allocate.
fn exceeded(pod: &Value, node: &Value) -> Vec<String> {
    let spec = Part::of(pod, "spec");
    let mut requests = resources::of_whole(&spec, "requests");
    resources::add(&mut requests, &resources::amounts(&spec.get("overhead")));
    let allocatable = resources::amounts(&Part::of(node, "status").get("allocatable"));
    let describe = |name: &str, number: fn(&Quantity) -> i64| {
        let requested = number(requests.get(name)?);
        let available = number(allocatable.get(name)?);
        (requested > available).then(|| format!("{name}, requested: {requested}, allocatable: {available}"))
    };
    [describe("cpu", Quantity::milli_value), describe("memory", Quantity::value)].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::table::Registry;

    #[test]
    fn resize_beyond_the_allocatable_of_the_node_is_refused() {
        let row = Registry::builtin().resource("", "v1", "pods").unwrap();
        let pod = |cpu: &str| json!({"metadata": {"name": "p"}, "spec": {"containers": [{"resources": {"requests": {"cpu": cpu}}}]}});
        let node = json!({"metadata": {"name": "n"}, "status": {"allocatable": {"cpu": "2", "memory": "1Gi"}}});
        assert_eq!(check(&row, &pod("2"), &pod("1"), &node), Ok(()));
        assert_eq!(check(&row, &pod("3"), &pod("3"), &node), Ok(()), "an unchanged pod is not checked");
        let refused = check(&row, &pod("2001m"), &pod("1"), &node).unwrap_err();
        assert!(refused.message.ends_with("cpu, requested: 2001, allocatable: 2000"), "{refused}");
        assert_eq!(refused.details.unwrap().causes[0].reason, "NodeCapacity");
    }
}
