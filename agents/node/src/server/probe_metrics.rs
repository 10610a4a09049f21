//! The results and durations of container probes, for `/metrics/probes`.

use std::collections::BTreeMap;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use crate::metrics::DEFAULT_BUCKETS;

type Labels = Vec<(&'static str, String)>;

/// The series of a pod are removed with it.
pub(super) struct ProbeMetrics {
    results: Family<Labels, Counter>,
    durations: Family<Labels, Histogram>,
    /// The labels of the series in `results`, by pod UID.
    series: Mutex<BTreeMap<String, Vec<Labels>>>,
}

/// The series in `durations` have this many of the labels of those in `results`.
const DURATION_LABELS: usize = 4;

impl Default for ProbeMetrics {
    fn default() -> Self {
        Self {
            results: Family::default(),
            durations: Family::new_with_constructor(|| Histogram::new(DEFAULT_BUCKETS)),
            series: Mutex::default(),
        }
    }
}

impl ProbeMetrics {
    fn series(&self) -> MutexGuard<'_, BTreeMap<String, Vec<Labels>>> {
        self.series.lock()
    }

    pub(super) fn record(
        &self,
        pod: &Pod,
        container: &str,
        probe_type: &str,
        result: &str,
        elapsed: Duration,
    ) {
        let uid = meta::uid(&pod.metadata).0;
        let labels = [
            ("container", container),
            ("namespace", meta::namespace(&pod.metadata)),
            ("pod", meta::name(&pod.metadata)),
            ("probe_type", probe_type),
            ("pod_uid", &uid),
            ("result", result),
        ];
        let labels = labels
            .map(|(name, value)| (name, value.to_owned()))
            .to_vec();
        self.durations
            .get_or_create(&labels[..DURATION_LABELS].to_vec())
            .observe(elapsed.as_secs_f64());
        if self.results.get_or_create(&labels).inc() == 0 {
            self.series().entry(uid).or_default().push(labels);
        }
    }

    pub(super) fn remove_pod(&self, uid: &str) {
        let series = self.series().remove(uid);
        for labels in series.unwrap_or_default() {
            self.results.remove(&labels);
            self.durations.remove(&labels[..DURATION_LABELS].to_vec());
        }
    }

    pub(super) fn registry(&self) -> Registry {
        let mut registry = Registry::default();
        registry.register(
            "prober_probe",
            "Cumulative number of liveness, readiness and startup probes by container and result",
            self.results.clone(),
        );
        registry.register(
            "prober_probe_duration_seconds",
            "Duration of the probes of a container",
            self.durations.clone(),
        );
        registry
    }
}
