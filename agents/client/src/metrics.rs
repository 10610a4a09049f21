//! The metrics that every Kubernetes component exports about its API client and its runtime, under
//! the names that client-go and the Go runtime give them.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use kontiki_base::Code;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

const LATENCY_BUCKETS: [f64; 12] = [
    0.005, 0.025, 0.1, 0.25, 0.5, 1.0, 2.0, 4.0, 8.0, 15.0, 30.0, 60.0,
];

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResultLabels {
    code: u16,
    host: String,
    method: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct LatencyLabels {
    host: String,
    verb: &'static str,
}

/// Counts and times the requests of API clients. Each gRPC call is labeled with the method and
/// status code of the equivalent REST request.
#[derive(Debug)]
pub struct RequestMetrics {
    results: Family<ResultLabels, Counter>,
    latency: Family<LatencyLabels, Histogram>,
}

impl Default for RequestMetrics {
    fn default() -> Self {
        Self {
            results: Family::default(),
            latency: Family::new_with_constructor(|| Histogram::new(LATENCY_BUCKETS)),
        }
    }
}

impl RequestMetrics {
    /// Returns the metrics of all clients in this process that were not given their own.
    pub fn of_process() -> &'static Arc<Self> {
        static SHARED: LazyLock<Arc<RequestMetrics>> = LazyLock::new(Arc::default);
        &SHARED
    }

    /// Records one attempt of the operation `op`, whose first word is its verb.
    pub(crate) fn record(&self, op: &str, url: &str, error: Option<Code>, duration: Duration) {
        let (method, success) = match op.split(' ').next() {
            Some("create" | "transact") => ("POST", 201),
            Some("update") => ("PUT", 200),
            Some("patch") => ("PATCH", 200),
            Some("delete" | "deletecollection") => ("DELETE", 200),
            _ => ("GET", 200),
        };
        let host = url
            .rsplit_once("://")
            .map_or(url, |(_, host)| host)
            .to_owned();
        let labels = LatencyLabels { host, verb: method };
        self.latency
            .get_or_create(&labels)
            .observe(duration.as_secs_f64());
        let code = error.map_or(success, Code::http);
        self.results
            .get_or_create(&ResultLabels {
                code,
                host: labels.host,
                method,
            })
            .inc();
    }

    /// Registers `rest_client_requests_total` and `rest_client_request_duration_seconds`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register(
            "rest_client_requests",
            "API requests by equivalent HTTP status code and method, and by host",
            self.results.clone(),
        );
        registry.register(
            "rest_client_request_duration_seconds",
            "Latency of API requests in seconds, by equivalent HTTP method and by host",
            self.latency.clone(),
        );
    }
}

/// Registers `go_goroutines` with the current number of tasks of the calling Tokio runtime, which
/// play the part of goroutines. Call this for each scrape.
pub fn register_task_count(registry: &mut Registry) {
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        registry.register(
            "go_goroutines",
            "Number of async tasks, which are the equivalent of goroutines",
            ConstGauge::new(runtime.metrics().num_alive_tasks() as u64),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_have_labels_of_equivalent_rest_request() {
        let metrics = RequestMetrics::default();
        let url = "https://10.0.0.1:6443";
        metrics.record("transact 1 writes", url, None, Duration::from_millis(50));
        metrics.record("get pods a/b", url, Some(Code::NotFound), Duration::ZERO);
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode_registry(&mut text, &registry).unwrap();
        for line in [
            r#"rest_client_requests_total{code="201",host="10.0.0.1:6443",method="POST"} 1"#,
            r#"rest_client_requests_total{code="404",host="10.0.0.1:6443",method="GET"} 1"#,
            r#"rest_client_request_duration_seconds_sum{host="10.0.0.1:6443",verb="POST"} 0.05"#,
        ] {
            assert!(text.contains(line), "{text}");
        }
    }
}
