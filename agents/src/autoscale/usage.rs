//! The latest resource usage sample of each node, kept in the leader's memory.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::limits;
use kontiki_control::autoscale::hpa::{MetricValues, PodMetric};
use kontiki_control::autoscale::vpa::ContainerUsage;
use kontiki_control::meta;
use kontiki_proto::node::{ContainerSample, PodSample, Sample};

/// Samples of this age are discarded.
const SAMPLE_TTL: Duration = Duration::from_secs(20);

/// A metric names a resource whose usage nodes do not measure.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("nodes report usage only for cpu and memory")]
pub(super) struct UnmeasuredResource;

#[derive(Default)]
pub(crate) struct UsageStore {
    nodes: BTreeMap<String, (MonoTime, Sample)>,
    /// Nodes that have sent a sample since the last call to
    /// [`UsageStore::take_updated_namespaces`].
    updated_nodes: BTreeSet<String>,
}

impl UsageStore {
    pub(crate) fn record(&mut self, sample: Sample, now: MonoTime) {
        if self.nodes.len() < limits::MAX_LIVENESS_NODES
            || self.nodes.contains_key(&sample.node_name)
        {
            self.updated_nodes.insert(sample.node_name.clone());
            self.nodes.insert(sample.node_name.clone(), (now, sample));
        }
    }

    fn prune(&mut self, now: MonoTime) {
        self.nodes.retain(|_, (at, _)| now.since(*at) < SAMPLE_TTL);
    }

    /// Returns the namespaces that have new samples since the last call. Also discards expired
    /// samples.
    pub(super) fn take_updated_namespaces(&mut self, now: MonoTime) -> BTreeSet<String> {
        self.prune(now);
        let samples = std::mem::take(&mut self.updated_nodes)
            .into_iter()
            .filter_map(|node| self.nodes.get(&node));
        let mut namespaces = BTreeSet::new();
        for pod in samples.flat_map(|(_, sample)| &sample.pods) {
            if !namespaces.contains(&pod.namespace) {
                namespaces.insert(pod.namespace.clone());
            }
        }
        namespaces
    }

    /// Returns the sample of every node, with only the pods that `include_pod` accepts.
    pub(crate) fn samples(
        &mut self,
        now: MonoTime,
        include_pod: impl Fn(&PodSample) -> bool,
    ) -> Vec<Sample> {
        self.prune(now);
        let filtered = |s: &Sample| Sample {
            node_name: s.node_name.clone(),
            pods: s.pods.iter().filter(|p| include_pod(p)).cloned().collect(),
            ..*s
        };
        self.nodes
            .values()
            .map(|(_, sample)| filtered(sample))
            .collect()
    }

    /// Returns the sample of a pod's node and the pod's containers in it. Only the node that the
    /// pod is bound to is trusted.
    fn pod_sample(&self, pod: &Pod) -> Option<(&Sample, &[ContainerSample])> {
        let (_, node) = self.nodes.get(meta::node_name(pod))?;
        Some((
            node,
            &node
                .pods
                .iter()
                .find(|sample| pod.metadata.uid.as_ref() == Some(&sample.uid))?
                .containers,
        ))
    }

    pub(super) fn container_usage(&self, pod: &Pod, container: &str) -> Option<ContainerUsage> {
        let sample = self
            .pod_sample(pod)?
            .1
            .iter()
            .find(|sample| sample.name == container)?;
        Some(ContainerUsage {
            cpu_milli: sample.cpu_nano_cores.div_ceil(1_000_000),
            memory_bytes: sample.memory_bytes,
        })
    }

    /// Returns each pod's usage of a resource, or only that of `container` if one is given.
    pub(super) fn resource_values(
        &self,
        pods: &[Arc<Pod>],
        resource: &str,
        container: Option<&str>,
    ) -> Result<MetricValues, UnmeasuredResource> {
        let milli: fn(&ContainerSample) -> u64 = match resource {
            "cpu" => |c| c.cpu_nano_cores.div_ceil(1_000_000),
            "memory" => |c| c.memory_bytes.saturating_mul(1_000),
            _ => return Err(UnmeasuredResource),
        };
        let level = |pod: &Arc<Pod>| {
            let (node, containers) = self.pod_sample(pod)?;
            let sum = containers
                .iter()
                .filter(|c| container.is_none_or(|name| name == c.name))
                .map(milli)
                .reduce(u64::saturating_add)?;
            let since = WallMs(node.at_ms.saturating_sub(node.window_ms.into()));
            Some((
                meta::name(&pod.metadata).to_owned(),
                PodMetric {
                    milli: i64::try_from(sum).ok()?,
                    window_start: since,
                },
            ))
        };
        Ok(MetricValues::PerPod(
            pods.iter().filter_map(level).collect(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pod_usage_comes_from_its_own_node_and_expires() {
        let pod = json!({
            "metadata": { "name": "p", "uid": "u" },
            "spec": { "nodeName": "own", "containers": [] },
        });
        let pods = [Arc::new(serde_json::from_value(pod).unwrap())];
        let sample = |node: &str| {
            let containers = ["a", "b"]
                .map(|name| ContainerSample {
                    name: name.into(),
                    cpu_nano_cores: 7_000_000,
                    memory_bytes: 0,
                })
                .into();
            Sample {
                node_name: node.into(),
                pods: vec![PodSample {
                    namespace: "n".into(),
                    uid: "u".into(),
                    containers,
                }],
                ..Sample::default()
            }
        };
        let cpu =
            |usage: &UsageStore, container| match usage.resource_values(&pods, "cpu", container) {
                Ok(MetricValues::PerPod(levels)) => levels.get("p").map(|level| level.milli),
                other => panic!("{other:?}"),
            };
        let mut usage = UsageStore::default();
        let start = MonoTime::default();
        usage.record(sample("other"), start);
        assert_eq!(cpu(&usage, None), None);
        usage.record(sample("own"), start);
        assert_eq!(
            [None, Some("a"), Some("c")].map(|container| cpu(&usage, container)),
            [Some(14), Some(7), None]
        );
        assert_eq!(
            [
                usage.take_updated_namespaces(start).len(),
                usage.take_updated_namespaces(start.plus(SAMPLE_TTL)).len()
            ],
            [1, 0]
        );
        assert_eq!(cpu(&usage, None), None);
    }
}
