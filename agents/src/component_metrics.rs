//! The metrics that kube-scheduler and kube-controller-manager export, with their names, labels and
//! buckets, which dashboards and alerts query.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kontiki_client::metrics::RequestMetrics;
use kontiki_control::controllers::node::lifecycle::Zone;
use kontiki_control::scheduler::SCHEDULER_NAME;
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

type Labels<const N: usize> = [(&'static str, &'static str); N];

const QUEUE_BUCKETS: [f64; 10] = [1e-8, 1e-7, 1e-6, 1e-5, 1e-4, 1e-3, 0.01, 0.1, 1.0, 10.0];
/// The values of the label `attempts`.
const ATTEMPTS: [&str; 15] = [
    "1", "2", "3", "4", "5", "6", "7", "8", "9", "10", "11", "12", "13", "14", "15+",
];

/// client-go's `workqueue_*` metrics. Each controller counts as a queue of its own.
#[derive(Clone, Debug)]
pub struct QueueMetrics {
    adds: Family<Labels<1>, Counter>,
    depth: Family<Labels<1>, Gauge>,
    retries: Family<Labels<1>, Counter>,
    queue_duration: Family<Labels<1>, Histogram>,
    work_duration: Family<Labels<1>, Histogram>,
}

/// The series of one queue name.
pub(crate) struct QueueSeries {
    pub(crate) adds: Counter,
    pub(crate) depth: Gauge,
    pub(crate) retries: Counter,
    pub(crate) queue_duration: Histogram,
    pub(crate) work_duration: Histogram,
}

impl Default for QueueMetrics {
    fn default() -> Self {
        let histogram: fn() -> Histogram = || Histogram::new(QUEUE_BUCKETS);
        Self {
            adds: Family::default(),
            depth: Family::default(),
            retries: Family::default(),
            queue_duration: Family::new_with_constructor(histogram),
            work_duration: Family::new_with_constructor(histogram),
        }
    }
}

impl QueueMetrics {
    pub(crate) fn series(&self, name: &'static str) -> QueueSeries {
        let labels = &[("name", name)];
        QueueSeries {
            adds: self.adds.get_or_create(labels).clone(),
            depth: self.depth.get_or_create(labels).clone(),
            retries: self.retries.get_or_create(labels).clone(),
            queue_duration: self.queue_duration.get_or_create(labels).clone(),
            work_duration: self.work_duration.get_or_create(labels).clone(),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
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
            "workqueue_retries",
            "Keys requeued after a failure",
            self.retries.clone(),
        );
        registry.register(
            "workqueue_queue_duration_seconds",
            "Time that a key waits for a worker, in seconds",
            self.queue_duration.clone(),
        );
        registry.register(
            "workqueue_work_duration_seconds",
            "Time that a worker takes for a key, in seconds",
            self.work_duration.clone(),
        );
    }
}

type ZoneLabel = [(&'static str, String); 1];

/// The `node_collector_*` metrics of the node lifecycle controller.
#[derive(Debug, Default)]
pub struct NodeMetrics {
    health: Family<ZoneLabel, Gauge<f64, AtomicU64>>,
    size: Family<ZoneLabel, Gauge>,
    unhealthy: Family<ZoneLabel, Gauge>,
    evictions: Family<ZoneLabel, Counter>,
    /// The zones that the gauges have.
    zones: Mutex<BTreeSet<String>>,
}

impl NodeMetrics {
    /// Sets the gauges of these zones, and removes those of all others.
    pub(crate) fn set_zones(&self, zones: &BTreeMap<String, Zone>) {
        let mut exported = self.zones.lock();
        for gone in exported.extract_if(.., |key| !zones.contains_key(key)) {
            let labels = &[("zone", gone)];
            self.health.remove(labels);
            self.size.remove(labels);
            self.unhealthy.remove(labels);
        }
        for (key, zone) in zones {
            exported.insert(key.clone());
            let labels = &[("zone", key.clone())];
            let [ready, unhealthy] =
                [zone.ready, zone.not_ready].map(|count| u32::try_from(count).unwrap_or(u32::MAX));
            let size = ready.saturating_add(unhealthy);
            let health = 100.0 - 100.0 * f64::from(unhealthy) / f64::from(size.max(1));
            self.health.get_or_create(labels).set(health);
            self.size.get_or_create(labels).set(size.into());
            self.unhealthy.get_or_create(labels).set(unhealthy.into());
            // The counter starts at zero, so that a rate includes the first eviction.
            self.evictions.get_or_create(labels).inc_by(0);
        }
    }

    pub(crate) fn count_eviction(&self, zone: String) {
        self.evictions.get_or_create(&[("zone", zone)]).inc();
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "node_collector_zone_health",
            "Percentage of a zone's nodes that are ready",
            self.health.clone(),
        );
        registry.register(
            "node_collector_zone_size",
            "Nodes in a zone",
            self.size.clone(),
        );
        registry.register(
            "node_collector_unhealthy_nodes_in_zone",
            "Nodes in a zone that are not ready",
            self.unhealthy.clone(),
        );
        registry.register(
            "node_collector_evictions",
            "Nodes that got a NoExecute taint because they were not ready",
            self.evictions.clone(),
        );
    }
}

/// kube-scheduler's metrics.
#[derive(Debug)]
pub struct SchedulerMetrics {
    attempts: Family<Labels<2>, Counter>,
    attempt_duration: Family<Labels<2>, Histogram>,
    pub(crate) algorithm_duration: Histogram,
    pod_duration: Family<Labels<1>, Histogram>,
    pending_pods: Family<Labels<1>, Gauge>,
    /// The scheduler's own API requests.
    pub(crate) requests: Arc<RequestMetrics>,
}

impl Default for SchedulerMetrics {
    fn default() -> Self {
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.001, 2.0, 15));
        Self {
            attempts: Family::default(),
            attempt_duration: Family::new_with_constructor(histogram),
            algorithm_duration: histogram(),
            pod_duration: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.01, 2.0, 20))
            }),
            pending_pods: Family::default(),
            requests: Arc::default(),
        }
    }
}

impl SchedulerMetrics {
    /// Records an attempt whose `result` is `scheduled`, `unschedulable` or `error`.
    pub(crate) fn record_attempt(&self, result: &'static str, duration: Duration) {
        let labels = &[("profile", SCHEDULER_NAME), ("result", result)];
        self.attempts.get_or_create(labels).inc();
        self.attempt_duration
            .get_or_create(labels)
            .observe(duration.as_secs_f64());
    }

    /// Records that a pod was bound at its `attempt`, `duration` after it entered the queue.
    pub(crate) fn record_bound_pod(&self, attempt: u32, duration: Duration) {
        let attempts = ATTEMPTS[(attempt as usize).clamp(1, ATTEMPTS.len()) - 1];
        self.pod_duration
            .get_or_create(&[("attempts", attempts)])
            .observe(duration.as_secs_f64());
    }

    pub(crate) fn set_pending_pods(&self, lengths: [(&'static str, usize); 3]) {
        for (queue, length) in lengths {
            self.pending_pods
                .get_or_create(&[("queue", queue)])
                .set(i64::try_from(length).unwrap_or(i64::MAX));
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "scheduler_schedule_attempts",
            "Attempts to schedule a pod, by result: scheduled, unschedulable or error",
            self.attempts.clone(),
        );
        registry.register(
            "scheduler_scheduling_attempt_duration_seconds",
            "Duration of an attempt to schedule a pod, with its binding, in seconds",
            self.attempt_duration.clone(),
        );
        registry.register(
            "scheduler_scheduling_algorithm_duration_seconds",
            "Time to select a node for a pod, in seconds",
            self.algorithm_duration.clone(),
        );
        registry.register(
            "scheduler_pod_scheduling_sli_duration_seconds",
            "Time from when a pod enters the scheduling queue until it is bound, in seconds",
            self.pod_duration.clone(),
        );
        registry.register(
            "scheduler_pending_pods",
            "Pods that wait for a node, by queue: active, backoff or unschedulable",
            self.pending_pods.clone(),
        );
        self.requests.register(registry);
    }
}
