//! `/stats/summary`: usage in the kubelet's own form, node first, then pods with their containers.

use std::collections::BTreeMap;

use http::{Response, StatusCode};
use serde_json::{Value, json};

use super::shared::{Body, Shared, json_body, plain};
use super::usage::{self, Row};
use crate::time::{rfc3339_nanos, to_time};

/// Usage of the node and of everything on it.
pub(super) async fn answer(shared: &Shared) -> Response<Body> {
    let (rows, node) = match usage::look(shared).await {
        Ok(found) => found,
        Err(e) => return plain(StatusCode::INTERNAL_SERVER_ERROR, format!("the runtime does not tell what its containers use: {e}")),
    };
    let mut pods: BTreeMap<&str, (Value, Vec<Value>)> = BTreeMap::new();
    for row in &rows {
        let reference = json!({"name": row.pod, "namespace": row.namespace, "uid": row.uid});
        pods.entry(&row.uid).or_insert_with(|| (reference, Vec::new())).1.push(container(row));
    }
    let pods: Vec<Value> =
        pods.into_values().map(|(reference, containers)| json!({"podRef": reference, "containers": containers})).collect();
    let time = to_time(shared.shop.env.now_wall().0);
    json_body(&json!({
        "node": {
            "nodeName": shared.shop.node.node_name,
            "cpu": {"time": time, "usageCoreNanoSeconds": node.cpu_ns},
            "memory": {"time": time, "usageBytes": node.memory_bytes, "workingSetBytes": node.working_set_bytes, "rssBytes": node.rss_bytes},
        },
        "pods": pods,
    }))
}

fn container(row: &Row) -> Value {
    let time = rfc3339_nanos(row.at_ns);
    json!({
        "name": row.container,
        "startTime": to_time(row.started_ms),
        "cpu": {"time": time, "usageCoreNanoSeconds": row.cpu_ns, "usageNanoCores": row.nano_cores},
        "memory": {
            "time": time, "workingSetBytes": row.working_set_bytes, "usageBytes": row.memory_bytes, "rssBytes": row.rss_bytes,
            "pageFaults": row.page_faults, "majorPageFaults": row.major_page_faults,
        },
    })
}
