//! Prometheus metrics of the controllers, the scheduler and the node sessions. Their names start
//! with `kontiki_agents_`.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::component_metrics::{NodeMetrics, QueueMetrics, SchedulerMetrics};

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReconcileLabels {
    pub controller: &'static str,
    /// `quiet`, `done`, `retry`, `fenced`, `quarantined`.
    pub outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct WriteLabels {
    /// `create`, `update`, `patch`, `delete`, `bind`.
    pub verb: &'static str,
    /// The plural resource name.
    pub kind: &'static str,
    /// `ok`, or the reason of the error code.
    pub outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct KindLabel {
    /// The plural resource name.
    pub kind: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ControllerLabel {
    pub controller: &'static str,
}

/// The metrics of the controllers and of the node session service.
#[derive(Debug)]
pub struct Metrics {
    /// Reconciles by controller and outcome.
    pub reconciles: Family<ReconcileLabels, Counter>,
    /// Writes by verb, kind and outcome.
    pub writes: Family<WriteLabels, Counter>,
    /// The writes of all plans that have been sent and not answered.
    pub writes_in_flight: Gauge,
    pub reconcile_panics: Family<ControllerLabel, Counter>,
    pub quarantined_keys: Gauge,
    /// Keys in the work queue. All controllers share one queue, so the label is always `all`.
    pub queue_depth: Family<ControllerLabel, Gauge>,
    /// List requests by informers, including the initial ones.
    pub lists: Family<KindLabel, Counter>,
    /// Objects in the caches.
    pub objects: Family<KindLabel, Gauge>,
    /// Objects that an informer could not decode. Their changes are not applied to the cache.
    pub unreadable: Family<KindLabel, Counter>,
    /// Pods that were bound.
    pub binds: Counter,
    /// Seconds from when the scheduler first saw a pod until its binding.
    pub bind_seconds: Histogram,
    /// Events dropped because too many were waiting, even after combining them.
    pub events_dropped: Counter,
    /// Open node sessions.
    pub sessions: Gauge,
    /// Heartbeats received from nodes.
    pub heartbeats: Counter,
    /// Pod statuses received from node agents.
    pub pod_statuses: Counter,
    /// Bytes of node feed updates, after compression.
    pub feed_bytes: Counter,
    /// The metrics under kube-controller-manager's names, which [`Self::register`] leaves out.
    pub queues: QueueMetrics,
    /// The node lifecycle controller's part of those.
    pub nodes: NodeMetrics,
    /// The metrics under kube-scheduler's names, which it leaves out too.
    pub scheduler: SchedulerMetrics,
}

impl Default for Metrics {
    fn default() -> Self {
        Self {
            reconciles: Family::default(),
            writes: Family::default(),
            writes_in_flight: Gauge::default(),
            reconcile_panics: Family::default(),
            quarantined_keys: Gauge::default(),
            queue_depth: Family::default(),
            lists: Family::default(),
            objects: Family::default(),
            unreadable: Family::default(),
            binds: Counter::default(),
            bind_seconds: Histogram::new(exponential_buckets(0.001, 2.0, 16)),
            events_dropped: Counter::default(),
            sessions: Gauge::default(),
            heartbeats: Counter::default(),
            pod_statuses: Counter::default(),
            feed_bytes: Counter::default(),
            queues: QueueMetrics::default(),
            nodes: NodeMetrics::default(),
            scheduler: SchedulerMetrics::default(),
        }
    }
}

impl Metrics {
    /// Registers all metrics in `registry`.
    pub fn register(&self, registry: &mut Registry) {
        let sub_registry = registry.sub_registry_with_prefix("kontiki_agents");
        sub_registry.register(
            "reconciles",
            "Reconciles by controller and outcome: quiet (nothing to write), done, retry, fenced or \
             quarantined",
            self.reconciles.clone(),
        );
        sub_registry.register(
            "writes",
            "Writes by verb, kind and outcome",
            self.writes.clone(),
        );
        sub_registry.register(
            "writes_in_flight",
            "Writes of controllers that wait for their response",
            self.writes_in_flight.clone(),
        );
        sub_registry.register(
            "reconcile_panics",
            "Reconciles that panicked, by controller",
            self.reconcile_panics.clone(),
        );
        sub_registry.register(
            "quarantined_keys",
            "Keys that are not reconciled because their reconcile panicked or did not return",
            self.quarantined_keys.clone(),
        );
        sub_registry.register(
            "queue_depth",
            "Keys in the work queue that all controllers share",
            self.queue_depth.clone(),
        );
        sub_registry.register(
            "lists",
            "List requests by informers, including the initial ones",
            self.lists.clone(),
        );
        sub_registry.register(
            "objects",
            "Objects in the informer caches",
            self.objects.clone(),
        );
        sub_registry.register(
            "unreadable",
            "Objects that an informer could not decode",
            self.unreadable.clone(),
        );
        sub_registry.register("binds", "Pods bound by the scheduler", self.binds.clone());
        sub_registry.register_with_unit(
            "bind",
            "Time from when the scheduler first saw a pod until its binding",
            Unit::Seconds,
            self.bind_seconds.clone(),
        );
        sub_registry.register(
            "events_dropped",
            "Events dropped because too many were waiting, even after combining them",
            self.events_dropped.clone(),
        );
        sub_registry.register("node_sessions", "Open node sessions", self.sessions.clone());
        sub_registry.register(
            "node_heartbeats",
            "Heartbeats received from nodes",
            self.heartbeats.clone(),
        );
        sub_registry.register(
            "pod_statuses",
            "Pod statuses received from node agents",
            self.pod_statuses.clone(),
        );
        sub_registry.register(
            "node_feed_bytes",
            "Compressed size of the Services, endpoints, nodes and policies sent to node agents",
            self.feed_bytes.clone(),
        );
    }
    /// Returns a function that appends all metrics in the OpenMetrics text format. It omits the
    /// `# EOF` marker, so that the output can be combined with the other metrics of the process.
    pub fn text_encoder(&self) -> impl Fn(&mut String) + Send + Sync + use<> {
        let mut registry = Registry::default();
        self.register(&mut registry);
        // Writing to a String cannot fail.
        move |text| {
            let _ = prometheus_client::encoding::text::encode_registry(text, &registry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_encoder_writes_prefixed_metric_names() {
        let metrics = Metrics::default();
        let encode = metrics.text_encoder();
        metrics
            .reconciles
            .get_or_create(&ReconcileLabels {
                controller: "gc",
                outcome: "done",
            })
            .inc();
        let mut text = String::new();
        encode(&mut text);
        assert!(
            text.contains("kontiki_agents_reconciles_total{controller=\"gc\",outcome=\"done\"} 1"),
            "{text}"
        );
    }
}
