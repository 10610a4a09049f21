//! K34, load balancer addresses: at the end of the run, every LoadBalancer Service has an address of
//! its own, and a ready node holds it. With `externalTrafficPolicy: Local`, that node runs one of the
//! Service's ready pods, if there is one.

use std::collections::BTreeMap;

use serde_json::Value;

use super::super::{Outcome, Tally, Violation};
use super::node_lifecycle::NODES_PREFIX;
use super::{
    PODS_PREFIX, final_objects, find_condition, has_settled, is_condition_true, is_serving,
    namespaced_name, object_changes, str_at,
};
use crate::history::History;

const SERVICES_PREFIX: &str = "/registry/services/specs/";

/// Returns the node that a Service's status names.
fn holder(service: &Value) -> Option<&str> {
    let condition = find_condition(service, "kontiki.dev/AddressAnnounced")?;
    Some(str_at(condition, "/message").split_once(" is on node ")?.1)
}

/// Runs the check `K34`.
pub fn check(history: &History) -> Outcome {
    let mut tally = Tally::default();
    let changes = object_changes(history, SERVICES_PREFIX);
    for (before, after) in changes.iter().filter_map(|change| change.as_update()) {
        if holder(before)
            .zip(holder(after))
            .is_some_and(|(a, b)| a != b)
        {
            tally.count("moves");
        }
    }
    let services = final_objects(history, SERVICES_PREFIX);
    // Without ranges, Services have the addresses of the nodes.
    if has_settled(history) && services.values().any(|service| holder(service).is_some()) {
        let mut owners = BTreeMap::new();
        let balanced = services.values();
        for service in balanced.filter(|service| service["spec"]["type"] == "LoadBalancer") {
            tally.count("addresses");
            let name = namespaced_name(service);
            let address = str_at(service, "/status/loadBalancer/ingress/0/ip");
            let other = owners.insert(address, name.clone());
            let duplicate = other.map(|other| format!("has {address}, like {other}"));
            if let Some(defect) = holder_defect(history, service).or(duplicate) {
                tally.fail(Violation::new("K34", format!("Service {name} {defect}")));
            }
        }
    }
    tally.finish("K34", &["addresses"])
}

fn holder_defect(history: &History, service: &Value) -> Option<String> {
    let Some(node) = holder(service) else {
        return Some("has no address that a node holds".into());
    };
    let nodes = final_objects(history, NODES_PREFIX);
    let found = nodes.get(format!("{NODES_PREFIX}{node}").as_str());
    if !found.is_some_and(|found| is_condition_true(found, "Ready")) {
        return Some(format!("is on {node}, which is not ready"));
    }
    let is_endpoint = |pod: &Value| {
        let mut selector = service["spec"]["selector"]
            .as_object()
            .into_iter()
            .flatten();
        pod["metadata"]["namespace"] == service["metadata"]["namespace"]
            && selector.all(|(label, value)| pod["metadata"]["labels"][label] == *value)
            && is_serving(pod)
    };
    let mut pods = final_objects(history, PODS_PREFIX);
    pods.retain(|_, pod| is_endpoint(pod));
    let is_misplaced = service["spec"]["externalTrafficPolicy"] == "Local"
        && !pods.is_empty()
        && pods.values().all(|pod| pod["spec"]["nodeName"] != node);
    is_misplaced.then(|| format!("is on {node}, which runs none of its pods"))
}
