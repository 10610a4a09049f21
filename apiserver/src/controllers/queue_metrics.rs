//! The `workqueue_*` metrics of the API server's own controllers. As in client-go, there is one set
//! for the process.

use std::sync::LazyLock;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

type QueueLabels = [(&'static str, &'static str); 1];

const QUEUE_BUCKETS: [f64; 10] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0];

pub(crate) static QUEUE_METRICS: LazyLock<QueueMetrics> = LazyLock::new(|| QueueMetrics {
    adds: Family::default(),
    depth: Family::default(),
    queue_duration: Family::new_with_constructor(|| Histogram::new(QUEUE_BUCKETS)),
});

pub(crate) struct QueueMetrics {
    adds: Family<QueueLabels, Counter>,
    depth: Family<QueueLabels, Gauge>,
    queue_duration: Family<QueueLabels, Histogram>,
}

impl QueueMetrics {
    /// Records that a controller has a reconcile to do. Its queue has at most this one item.
    pub(super) fn record_queued(&self, name: &'static str) {
        self.adds.get_or_create(&[("name", name)]).inc();
        self.depth.get_or_create(&[("name", name)]).set(1);
    }

    /// Records that the reconcile starts, `waited` after it was queued.
    pub(super) fn record_started(&self, name: &'static str, waited: Duration) {
        self.depth.get_or_create(&[("name", name)]).set(0);
        self.queue_duration
            .get_or_create(&[("name", name)])
            .observe(waited.as_secs_f64());
    }

    pub(crate) fn encode(&self, out: &mut String) -> std::fmt::Result {
        let mut registry = Registry::default();
        registry.register(
            "workqueue_adds",
            "Keys added to the work queue",
            self.adds.clone(),
        );
        registry.register(
            "workqueue_depth",
            "Keys that wait for a worker",
            self.depth.clone(),
        );
        registry.register(
            "workqueue_queue_duration_seconds",
            "Time that a key waits for a worker, in seconds",
            self.queue_duration.clone(),
        );
        prometheus_client::encoding::text::encode_registry(out, &registry)
    }
}
