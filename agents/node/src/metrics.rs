//! The kubelet's counters and histograms of the agent's own work. As in the kubelet, there is one
//! set for the process. All label values come from short, fixed lists.

use std::sync::LazyLock;
use std::time::Duration;

use kontiki_base::env::Env;
use procfs::WithCurrentSystemInfo as _;
use procfs::process::Process;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::host::blocking;

pub(crate) static METRICS: LazyLock<Metrics> = LazyLock::new(Metrics::new);

/// The default buckets of Prometheus' Go client.
pub(crate) const DEFAULT_BUCKETS: [f64; 11] = [
    0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
];
const POD_START_BUCKETS: [u16; 24] = [
    1, 2, 3, 4, 5, 6, 8, 10, 20, 30, 45, 60, 120, 180, 240, 300, 360, 480, 600, 900, 1_200, 1_800,
    2_700, 3_600,
];
const STORAGE_BUCKETS: [f64; 13] = [
    0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 15.0, 25.0, 50.0, 120.0, 300.0, 600.0,
];

type Labels<const N: usize> = [(&'static str, &'static str); N];

/// Returns a registry with the current metrics of the whole process: its API requests, tasks, CPU
/// time and memory. The kubelet's and the proxy's endpoints both start from it.
pub(crate) async fn process_registry() -> Registry {
    let stat = blocking::run(|| Process::myself()?.stat()).await;
    let mut registry = Registry::default();
    kontiki_client::metrics::RequestMetrics::of_process().register(&mut registry);
    kontiki_client::metrics::register_task_count(&mut registry);
    if let Ok(stat) = stat {
        let seconds = (stat.utime + stat.stime) as f64 / procfs::ticks_per_second() as f64;
        registry.register(
            "process_cpu_seconds",
            "User and system CPU time of the agent in seconds",
            ConstCounter::new(seconds),
        );
        registry.register(
            "process_resident_memory_bytes",
            "Resident memory of the agent in bytes",
            ConstGauge::new(stat.rss_bytes().get()),
        );
    }
    registry
}

pub(crate) struct Metrics {
    runtime_operations: Family<Labels<1>, Counter>,
    runtime_errors: Family<Labels<1>, Counter>,
    runtime_duration: Family<Labels<1>, Histogram>,
    pod_worker_duration: Family<Labels<1>, Histogram>,
    cgroup_duration: Family<Labels<1>, Histogram>,
    storage_duration: Family<Labels<4>, Histogram>,
    storage_errors: Family<Labels<2>, Counter>,
    /// A gauge, because the encoder would add `_total` to the name of a counter.
    evictions: Family<[(&'static str, String); 1], Gauge>,
    pub(crate) pod_start_duration: Histogram,
    pub(crate) userns_pod_errors: Counter,
    pub(crate) userns_pod_starts: Counter,
    pub(crate) relist_duration: Histogram,
    pub(crate) relist_interval: Histogram,
}

impl Metrics {
    fn new() -> Self {
        let default_histogram: fn() -> Histogram = || Histogram::new(DEFAULT_BUCKETS);
        let pod_start_buckets = [0.5].into_iter().chain(POD_START_BUCKETS.map(f64::from));
        Self {
            runtime_operations: Family::default(),
            runtime_errors: Family::default(),
            runtime_duration: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.005, 2.5, 14))
            }),
            pod_worker_duration: Family::new_with_constructor(default_histogram),
            cgroup_duration: Family::new_with_constructor(default_histogram),
            storage_duration: Family::new_with_constructor(|| Histogram::new(STORAGE_BUCKETS)),
            storage_errors: Family::default(),
            evictions: Family::default(),
            pod_start_duration: Histogram::new(pod_start_buckets),
            userns_pod_errors: Counter::default(),
            userns_pod_starts: Counter::default(),
            relist_duration: default_histogram(),
            relist_interval: default_histogram(),
        }
    }

    pub(crate) fn register(&self, registry: &mut Registry) {
        registry.register(
            "kubelet_runtime_operations",
            "Cumulative number of calls to the container runtime by operation type",
            self.runtime_operations.clone(),
        );
        registry.register(
            "kubelet_runtime_operations_errors",
            "Cumulative number of failed calls to the container runtime by operation type",
            self.runtime_errors.clone(),
        );
        registry.register(
            "kubelet_runtime_operations_duration_seconds",
            "Duration of calls to the container runtime by operation type",
            self.runtime_duration.clone(),
        );
        registry.register(
            "kubelet_pod_worker_duration_seconds",
            "Duration of one step of a pod's sync: create (the sandbox), update (a resize) or sync",
            self.pod_worker_duration.clone(),
        );
        registry.register(
            "kubelet_cgroup_manager_duration_seconds",
            "Duration of changes to the cgroups of pods by operation type",
            self.cgroup_duration.clone(),
        );
        registry.register(
            "storage_operation_duration_seconds",
            "Duration of the setup of a volume by volume type and result",
            self.storage_duration.clone(),
        );
        registry.register(
            "storage_operation_errors",
            "Cumulative number of failed setups of a volume by volume type",
            self.storage_errors.clone(),
        );
        registry.register(
            "kubelet_evictions",
            "Cumulative number of pod evictions by eviction signal",
            self.evictions.clone(),
        );
        registry.register(
            "kubelet_pod_start_duration_seconds",
            "Time from when the node first sees a pod until the pod is running",
            self.pod_start_duration.clone(),
        );
        registry.register(
            "kubelet_started_user_namespaced_pods",
            "Cumulative number of attempts to start pods with a user namespace",
            self.userns_pod_starts.clone(),
        );
        registry.register(
            "kubelet_started_user_namespaced_pods_errors",
            "Cumulative number of errors in starting pods with a user namespace",
            self.userns_pod_errors.clone(),
        );
        registry.register(
            "kubelet_pleg_relist_duration_seconds",
            "Duration of listing the pods in the container runtime",
            self.relist_duration.clone(),
        );
        registry.register(
            "kubelet_pleg_relist_interval_seconds",
            "Time between two listings of the pods in the container runtime",
            self.relist_interval.clone(),
        );
    }

    pub(crate) fn record_runtime_call(&self, name: &'static str, elapsed: Duration, is_ok: bool) {
        let labels = [("operation_type", name)];
        self.runtime_operations.get_or_create(&labels).inc();
        self.runtime_errors
            .get_or_create(&labels)
            .inc_by((!is_ok).into());
        self.runtime_duration
            .get_or_create(&labels)
            .observe(elapsed.as_secs_f64());
    }

    pub(crate) fn record_pod_step(&self, operation: &'static str, elapsed: Duration) {
        let labels = [("operation_type", operation)];
        self.pod_worker_duration
            .get_or_create(&labels)
            .observe(elapsed.as_secs_f64());
    }

    pub(crate) fn record_cgroup_change(&self, operation: &'static str, elapsed: Duration) {
        let labels = [("operation_type", operation)];
        self.cgroup_duration
            .get_or_create(&labels)
            .observe(elapsed.as_secs_f64());
    }

    pub(crate) fn record_volume_mount(&self, plugin: &'static str, elapsed: Duration, is_ok: bool) {
        let operation = ("operation_name", "volume_mount");
        let plugin = ("volume_plugin", plugin);
        let status = ("status", if is_ok { "success" } else { "fail-unknown" });
        self.storage_duration
            .get_or_create(&[("migrated", "false"), operation, status, plugin])
            .observe(elapsed.as_secs_f64());
        self.storage_errors
            .get_or_create(&[operation, plugin])
            .inc_by((!is_ok).into());
    }

    pub(crate) fn record_eviction(&self, signal: &str) {
        let labels = [("eviction_signal", signal.to_owned())];
        self.evictions.get_or_create(&labels).inc();
    }
}

/// Returns the output of `work` and how long it took.
pub(crate) async fn timed<T>(env: &dyn Env, work: impl Future<Output = T>) -> (T, Duration) {
    let started_at = env.now_mono();
    let output = work.await;
    (output, env.now_mono().since(started_at))
}
