//! Measurements with single-pod Deployments in an otherwise quiet cluster: upstream's latency
//! indicators, and the time to recover from the loss of servers.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use futures::future::try_join_all;
use kontiki_client::kube::{Method, StatusError};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::load::{Load, wait_until};
use super::tracker::PROBE_PREFIX;
use super::workload::App;
use crate::stats::Histogram;

/// clusterloader2 also starts five latency pods a second.
const PROBE_INTERVAL: Duration = Duration::from_millis(200);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How long nodes are observed after all of them have reconnected.
const NODE_OBSERVATION_TIME: Duration = Duration::from_secs(15);
const NAMESPACE_SUFFIX: &str = "-probes";

#[derive(Debug, Default)]
pub(super) struct ProbeLatency {
    /// From the creation of a Deployment until its pod's status `Running` is stored.
    pub(super) pod_startup: Histogram,
    /// From a node's report that a pod is ready until a node has received its endpoint.
    pub(super) network_programming: Histogram,
}

pub(super) struct Recovery {
    /// From the disruption until the pod of a new Deployment ran.
    pub(super) until_running: Duration,
    pub(super) nodes_marked_unreachable: usize,
}

fn namespace(load: &Load) -> String {
    format!("{}{NAMESPACE_SUFFIX}", load.run)
}

fn probe_app(load: &Load, name: &str) -> App {
    App {
        namespace: namespace(load),
        name: format!("{PROBE_PREFIX}{name}"),
        replicas: 1,
        has_service: true,
        client: None,
    }
}

pub(super) async fn create_namespace(load: &Load) -> Result<()> {
    load.create_namespace(&namespace(load)).await
}

pub(super) async fn delete_namespace(load: &Load) -> Result<()> {
    load.delete_namespaces(NAMESPACE_SUFFIX).await
}

pub(super) async fn measure_latency(
    load: &Load,
    count: u32,
    pods_only: bool,
) -> Result<ProbeLatency> {
    let run_probe = async |index: u32| {
        sleep(PROBE_INTERVAL * index).await;
        let app = probe_app(load, &index.to_string());
        let mut created_at = Instant::now();
        for (path, object) in app.objects(&load.run) {
            created_at = Instant::now();
            load.api.write(Method::POST, &path, &object).await?;
        }
        let probe = || load.tracker.probe(&app.name);
        wait_until(|| {
            probe().running_at.is_some() && (pods_only || probe().programmed_at.is_some())
        })
        .await;
        anyhow::Ok((created_at, probe()))
    };
    let mut latency = ProbeLatency::default();
    for (created_at, probe) in try_join_all((0..count).map(run_probe)).await? {
        if let Some(running_at) = probe.running_at {
            latency.pod_startup.record_duration(running_at - created_at);
        }
        if let Some(((_, reported_at), programmed_at)) = probe.reported.zip(probe.programmed_at) {
            latency
                .network_programming
                .record_duration(programmed_at - reported_at);
        }
    }
    Ok(latency)
}

/// Runs `disrupt`, and measures the recovery from the moment at which it returns.
pub(super) async fn measure_recovery(
    load: &Load,
    name: &str,
    disrupt: impl Future<Output = Result<()>>,
) -> Result<Recovery> {
    let before = ready_conditions(load).await?;
    disrupt.await?;
    let start = Instant::now();
    let app = probe_app(load, name);
    for (path, object) in app.objects(&load.run) {
        create_until_stored(load, &path, &object).await?;
    }
    wait_until(|| load.tracker.probe(&app.name).running_at.is_some()).await;
    let until_running = start.elapsed();
    // Until then, a node can still exceed its grace period, however long that is.
    wait_until(|| load.tracker.reconnecting.get() == 0).await;
    sleep(NODE_OBSERVATION_TIME).await;
    let after = ready_conditions(load).await?;
    let changed = before
        .iter()
        .filter(|(node, condition)| after.get(*node) != Some(condition));
    Ok(Recovery {
        until_running,
        nodes_marked_unreachable: changed.count(),
    })
}

/// Creates an object, and retries while the servers are unavailable.
async fn create_until_stored(load: &Load, path: &str, object: &Value) -> Result<()> {
    loop {
        let Err(error) = load.api.write(Method::POST, path, object).await else {
            return Ok(());
        };
        match error.downcast_ref() {
            Some(StatusError { code: 409, .. }) => return Ok(()),
            Some(StatusError {
                code: 429 | 500.., ..
            })
            | None => sleep(RETRY_INTERVAL).await,
            Some(_) => return Err(error),
        }
    }
}

/// Returns the status and the last transition time of the conditions that change if a node is silent.
async fn ready_conditions(load: &Load) -> Result<BTreeMap<String, Vec<[Value; 2]>>> {
    let nodes = load.api.list_as_json(&load.nodes_path()).await?;
    let ready = nodes.iter().filter_map(|node| {
        let conditions = node["status"]["conditions"].as_array()?.iter();
        let states = conditions
            .filter(|c| c["type"] == "Ready" || c["type"] == kontiki_control::suspicion::CONDITION)
            .map(|c| ["status", "lastTransitionTime"].map(|field| c[field].clone()));
        let name = node["metadata"]["name"].as_str()?.to_owned();
        Some((name, states.collect()))
    });
    Ok(ready.collect())
}
