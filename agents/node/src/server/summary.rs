//! `/stats/summary`: the kubelet's Summary API, with the usage of the node and of each pod's
//! containers.

use std::collections::BTreeMap;
use std::path::Path;

use http::{Response, StatusCode};
use serde_json::{Value, json};

use super::container_usage::ContainerUsage;
use super::shared::{Body, ServerState, json_response, text_response};
use super::usage;
use crate::cgroups::pod_cgroup;
use crate::cgroups::pressure::Pressures;
use crate::cgroups::stats::CgroupMounts;
use crate::host::blocking;
use crate::runtime::RuntimeError;
use crate::time::{rfc3339_nanos, to_time};

pub(super) async fn handle(server: &ServerState) -> Response<Body> {
    let collected = async {
        let (usages, node) = usage::collect(server).await?;
        let pressures = read_pressures(server, usages.clone()).await?;
        Ok::<_, RuntimeError>((usages, node, pressures))
    };
    let (usages, node, pressures) = match collected.await {
        Ok(collected) => collected,
        Err(e) => {
            return text_response(
                StatusCode::INTERNAL_SERVER_ERROR,
                format!("cannot read container stats from the runtime: {e}"),
            );
        }
    };
    let time = to_time(server.ctx.env.now_wall().0);
    let with_pressures = |mut stats: Value, key: &str| {
        for (resource, pressure) in pressures.get(key).into_iter().flatten() {
            stats[resource]["psi"] = json!(pressure);
            if stats[resource]["time"].is_null() {
                stats[resource]["time"] = json!(time);
            }
        }
        stats
    };
    let mut pods: BTreeMap<&str, (Value, Vec<Value>)> = BTreeMap::new();
    for container_usage in &usages {
        let pod_ref = json!({
            "name": container_usage.pod_name,
            "namespace": container_usage.namespace,
            "uid": container_usage.pod_uid,
        });
        pods.entry(&container_usage.pod_uid)
            .or_insert_with(|| (pod_ref, Vec::new()))
            .1
            .push(with_pressures(
                container_json(container_usage),
                &container_usage.id,
            ));
    }
    let pods: Vec<Value> = pods
        .into_iter()
        .map(|(uid, (pod_ref, containers))| {
            with_pressures(json!({"podRef": pod_ref, "containers": containers}), uid)
        })
        .collect();
    let node = json!({
        "nodeName": server.ctx.node.node_name,
        "cpu": { "time": time, "usageCoreNanoSeconds": node.cpu_ns },
        "memory": {
            "time": time,
            "usageBytes": node.memory_bytes,
            "workingSetBytes": node.working_set_bytes,
            "rssBytes": node.rss_bytes,
        },
    });
    json_response(&json!({"node": with_pressures(node, ""), "pods": pods}))
}

/// Returns pressures by container ID and by pod UID, and those of the node under the empty key.
async fn read_pressures(
    server: &ServerState,
    usages: Vec<ContainerUsage>,
) -> Result<BTreeMap<String, Pressures>, RuntimeError> {
    if server.ctx.runtime.is_simulated() {
        return Ok(BTreeMap::new());
    }
    let driver = server.ctx.cgroup_driver().await?;
    let parent = server.ctx.node.cgroup_parent.clone();
    let read = blocking::run(move || {
        let cgroups = CgroupMounts::discover();
        let node_cgroup = Path::new(&parent).parent().unwrap_or(Path::new("/"));
        let mut all = BTreeMap::from([(String::new(), cgroups.pressures(node_cgroup, None))]);
        for usage in usages {
            let Some(pod) = &usage.pod else { continue };
            let cgroup = pod_cgroup(&parent, driver, pod);
            let of_container = cgroups.pressures(Path::new(&cgroup), Some(&usage.id));
            all.insert(usage.id, of_container);
            all.entry(usage.pod_uid)
                .or_insert_with(|| cgroups.pressures(Path::new(&cgroup), None));
        }
        all
    });
    Ok(read.await)
}

fn container_json(container_usage: &ContainerUsage) -> Value {
    let time = rfc3339_nanos(container_usage.timestamp_ns);
    json!({
        "name": container_usage.name,
        "startTime": to_time(container_usage.started_ms),
        "cpu": {
            "time": time,
            "usageCoreNanoSeconds": container_usage.cpu_ns,
            "usageNanoCores": container_usage.nano_cores,
        },
        "memory": {
            "time": time,
            "workingSetBytes": container_usage.working_set_bytes,
            "usageBytes": container_usage.memory_bytes,
            "rssBytes": container_usage.rss_bytes,
            "pageFaults": container_usage.page_faults,
            "majorPageFaults": container_usage.major_page_faults,
        },
    })
}
