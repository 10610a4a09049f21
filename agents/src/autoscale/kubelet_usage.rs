//! Reads the resource usage of the nodes that upstream's kubelet runs from its Summary API, because
//! a kubelet sends no samples.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kontiki_base::limits;
use kontiki_control::meta;
use kontiki_proto::node::{ContainerSample, PodSample, Sample};
use serde::Deserialize as _;
use serde_json::Value;

use super::state::AutoscalerState;
use crate::informer::Caches;

/// The interval at which kubelets measure by default, and so the window of their CPU usage.
const INTERVAL_MS: u32 = 10_000;
const MAX_CONCURRENT_REQUESTS: usize = 32;

/// Records the usage of ready kubelets until the future is dropped.
pub(crate) async fn run(caches: Arc<Caches>, autoscaling: Arc<AutoscalerState>) {
    loop {
        let next_round = caches.env.sleep(Duration::from_millis(INTERVAL_MS.into()));
        let kubelets: Vec<String> = caches
            .state()
            .nodes
            .all()
            .filter(|node| meta::runs_kubelet(node) && meta::is_node_ready(node))
            .map(|node| meta::name(&node.metadata).to_owned())
            .collect();
        futures::stream::iter(kubelets)
            .for_each_concurrent(MAX_CONCURRENT_REQUESTS, |node| {
                scrape(&caches, &autoscaling, node)
            })
            .await;
        next_round.await;
    }
}

async fn scrape(caches: &Caches, autoscaling: &AutoscalerState, node: String) {
    let path = format!("/api/v1/nodes/{node}/proxy/stats/summary?only_cpu_and_memory=true");
    match caches.client.get_path(&path).await {
        Ok(summary) => match to_sample(&node, &summary) {
            Some(sample) => autoscaling.usage().record(sample, caches.env.now_mono()),
            None => tracing::debug!(node, "the kubelet has not measured its usage yet"),
        },
        Err(error) => tracing::debug!(node, %error, "cannot read the usage of a kubelet"),
    }
}

/// Returns the CPU usage in nanocores and the working set in bytes, if both are measured.
fn usage(stats: &Value) -> Option<(u64, u64)> {
    let cpu = stats["cpu"]["usageNanoCores"].as_u64();
    cpu.zip(stats["memory"]["workingSetBytes"].as_u64())
}

/// Returns `None` unless all of the pod's containers are measured: a part would understate it.
fn to_pod_sample(pod: &Value) -> Option<PodSample> {
    let container = |stats: &Value| {
        let (cpu_nano_cores, memory_bytes) = usage(stats)?;
        Some(ContainerSample {
            name: stats["name"].as_str()?.into(),
            cpu_nano_cores,
            memory_bytes,
        })
    };
    Some(PodSample {
        namespace: pod["podRef"]["namespace"].as_str()?.into(),
        uid: pod["podRef"]["uid"].as_str()?.into(),
        containers: pod["containers"]
            .as_array()?
            .iter()
            .map(container)
            .collect::<Option<_>>()?,
    })
}

fn to_sample(node: &str, summary: &Value) -> Option<Sample> {
    let (cpu_nano_cores, memory_bytes) = usage(&summary["node"])?;
    let pods = summary["pods"].as_array().into_iter().flatten();
    Some(Sample {
        node_name: node.into(),
        at_ms: meta::millis(&Time::deserialize(&summary["node"]["cpu"]["time"]).ok()?),
        window_ms: INTERVAL_MS,
        cpu_nano_cores,
        memory_bytes,
        pods: pods
            .filter_map(to_pod_sample)
            .take(limits::MAX_PODS_PER_SAMPLE)
            .collect(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn summary_becomes_a_sample_without_partly_measured_pods() {
        let measured = json!({
            "name": "c",
            "cpu": {"time": "1970-01-01T00:01:00Z", "usageNanoCores": 5},
            "memory": {"workingSetBytes": 7},
        });
        let pod = |uid, containers| json!({"podRef": {"namespace": "n", "uid": uid}, "containers": containers});
        let pods = [
            pod("a", json!([measured])),
            pod("b", json!([measured, {"name": "new"}])),
        ];
        let sample = to_sample("n1", &json!({"node": measured, "pods": pods})).unwrap();
        assert_eq!(
            (sample.at_ms, sample.cpu_nano_cores, sample.memory_bytes),
            (60_000, 5, 7)
        );
        let [only] = &sample.pods[..] else {
            panic!("{sample:?}");
        };
        assert_eq!(
            (only.uid.as_str(), only.containers[0].memory_bytes),
            ("a", 7)
        );
    }
}
