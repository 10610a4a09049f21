//! The API server's Prometheus metrics.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use kontiki_base::invariant;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::encoding::text::encode_registry;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::Registry;

use crate::discovery::version::{GIT_VERSION, PLATFORM};
use crate::request::labels::RequestLabels;
use crate::storage::cache::WatchCache;

/// A request's labels, together with its response code.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    #[prometheus(flatten)]
    request: RequestLabels,
    dry_run: &'static str,
    code: u32,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ResourceLabels {
    resource: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct InflightLabels {
    request_kind: &'static str,
}

/// Upper bounds of the latency buckets, in seconds. From 50 ms up they equal kube-apiserver's,
/// because alerts refer to them.
const LATENCY_BUCKETS: [f64; 27] = [
    0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.2, 0.4, 0.6, 0.8, 1.0, 1.25, 1.5, 2.0,
    3.0, 4.0, 5.0, 6.0, 8.0, 10.0, 15.0, 20.0, 30.0, 45.0, 60.0,
];
const HOUR: f64 = 3_600.0;
const DAY: f64 = 24.0 * HOUR;
/// Upper bounds of the buckets for a certificate's remaining lifetime, in seconds. They equal
/// kube-apiserver's.
const CERT_EXPIRY_BUCKETS: [f64; 14] = [
    0.0,
    HOUR / 2.0,
    HOUR,
    2.0 * HOUR,
    6.0 * HOUR,
    12.0 * HOUR,
    DAY,
    2.0 * DAY,
    4.0 * DAY,
    7.0 * DAY,
    30.0 * DAY,
    90.0 * DAY,
    180.0 * DAY,
    365.0 * DAY,
];

/// Counts a request as in flight until it is dropped.
pub(crate) struct InFlightGuard(Gauge);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

pub(crate) struct Metrics {
    registry: Registry,
    requests: Family<OutcomeLabels, Counter>,
    latency: Family<RequestLabels, Histogram, fn() -> Histogram>,
    sli_latency: Family<RequestLabels, Histogram, fn() -> Histogram>,
    terminated: Family<OutcomeLabels, Counter>,
    inflight: Family<InflightLabels, Gauge>,
    cert_expiry: Histogram,
    objects: Family<ResourceLabels, Gauge>,
    revision: Gauge,
    /// Number of active watches.
    pub(crate) watchers: Gauge,
    /// Requests that were rejected by the limit on requests in flight.
    pub(crate) rejected: Counter,
    /// Handlers that panicked.
    pub(crate) panics: Counter<u64, AtomicU64>,
}

impl std::fmt::Debug for Metrics {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Metrics")
    }
}

fn latency_histogram() -> Histogram {
    Histogram::new(LATENCY_BUCKETS)
}

impl Metrics {
    pub(crate) fn new() -> Self {
        let metrics = Self {
            registry: Registry::default(),
            requests: Family::default(),
            latency: Family::new_with_constructor(latency_histogram),
            sli_latency: Family::new_with_constructor(latency_histogram),
            terminated: Family::default(),
            inflight: Family::default(),
            cert_expiry: Histogram::new(CERT_EXPIRY_BUCKETS),
            objects: Family::default(),
            revision: Gauge::default(),
            watchers: Gauge::default(),
            rejected: Counter::default(),
            panics: Counter::default(),
        };
        // kube-prometheus adds the rate of errors to that of slow requests. Without a series for
        // errors, the sum is empty, and a server that is slow but never fails raises no alert.
        for method in [http::Method::GET, http::Method::POST] {
            let labels = OutcomeLabels {
                request: RequestLabels::for_non_resource(&method),
                dry_run: "",
                code: 500,
            };
            metrics.requests.get_or_create(&labels).inc_by(0);
        }
        metrics.register_all()
    }

    fn register_all(mut self) -> Self {
        let registry = &mut self.registry;
        registry.register(
            "apiserver_request",
            "Requests by front end (label door), verb, resource and HTTP or gRPC status code",
            self.requests.clone(),
        );
        registry.register(
            "apiserver_request_duration_seconds",
            "Time until the start of the response, in seconds",
            self.latency.clone(),
        );
        registry.register(
            "apiserver_request_sli_duration_seconds",
            "Time until the start of the response, in seconds, without waits for admission \
             webhooks and flow control, and without dry runs",
            self.sli_latency.clone(),
        );
        registry.register(
            "apiserver_request_terminations",
            "Requests that the server terminated because of overload or a timeout",
            self.terminated.clone(),
        );
        registry.register(
            "apiserver_current_inflight_requests",
            "Requests in flight whose response has not started",
            self.inflight.clone(),
        );
        let cert_expiry_help =
            "Remaining lifetime of the client certificates used in requests, in seconds";
        registry.register(
            "apiserver_client_certificate_expiration_seconds",
            cert_expiry_help,
            self.cert_expiry.clone(),
        );
        register_build_info(registry);
        registry.register(
            "apiserver_storage_objects",
            "Objects in the watch cache",
            self.objects.clone(),
        );
        registry.register(
            "apiserver_watch_cache_revision",
            "Revision that every cache has reached",
            self.revision.clone(),
        );
        registry.register(
            "apiserver_watchers",
            "Number of active watches",
            self.watchers.clone(),
        );
        registry.register(
            "apiserver_requests_refused",
            "Requests rejected by the limit on requests in flight",
            self.rejected.clone(),
        );
        registry.register(
            "apiserver_panics",
            "Handlers that panicked",
            self.panics.clone(),
        );
        self
    }

    /// Records a completed request. `waited` is the part of `duration` that the SLI excludes.
    pub(crate) fn record_request(
        &self,
        request: RequestLabels,
        dry_run: bool,
        code: u32,
        duration: Duration,
        waited: Duration,
    ) {
        if !dry_run {
            self.sli_latency
                .get_or_create(&request)
                .observe(duration.saturating_sub(waited).as_secs_f64());
        }
        self.latency
            .get_or_create(&request)
            .observe(duration.as_secs_f64());
        self.requests
            .get_or_create(&OutcomeLabels {
                request,
                dry_run: if dry_run { "All" } else { "" },
                code,
            })
            .inc();
    }

    /// Records a request that was rejected or timed out.
    pub(crate) fn record_termination(&self, request: &RequestLabels, code: u32) {
        self.terminated
            .get_or_create(&OutcomeLabels {
                request: request.clone(),
                dry_run: "",
                code,
            })
            .inc();
    }

    /// Counts a request as in flight until the guard is dropped.
    pub(crate) fn track_inflight(&self, request: &RequestLabels) -> InFlightGuard {
        let gauge = self
            .inflight
            .get_or_create(&InflightLabels {
                request_kind: request.request_kind(),
            })
            .clone();
        gauge.inc();
        InFlightGuard(gauge)
    }

    /// Records the remaining lifetime of a request's client certificate, in seconds.
    pub(crate) fn record_cert_expiry(&self, remaining: i64) {
        // An `i32` converts to `f64` without loss, and covers any realistic lifetime.
        self.cert_expiry
            .observe(i32::try_from(remaining).map_or(f64::MAX, f64::from));
    }

    /// Updates the gauges that mirror the watch cache, and writes all metrics.
    pub(crate) fn encode(&self, watch_cache: &WatchCache, out: &mut String) -> std::fmt::Result {
        // Remove the series of resource types that no longer exist.
        self.objects.clear();
        for (resource, count) in watch_cache.object_counts() {
            self.objects
                .get_or_create(&ResourceLabels { resource })
                .set(i64::try_from(count).unwrap_or(i64::MAX));
        }
        self.revision.set(watch_cache.applied_revision().get());
        encode_registry(out, &self.registry)
    }
}

/// Registers `kubernetes_build_info`.
pub fn register_build_info(registry: &mut Registry) {
    let build = [
        ("git_version", GIT_VERSION),
        ("major", "1"),
        ("minor", "37"),
        ("platform", PLATFORM),
    ];
    registry.register(
        "kubernetes_build",
        "The Kubernetes version that is served",
        Info::new(build.to_vec()),
    );
}

/// Writes the approximate memory use of the watch cache.
pub(crate) fn write_watch_cache_metrics(
    watch_cache: &WatchCache,
    out: &mut String,
) -> std::fmt::Result {
    let (object_bytes, event_bytes) = watch_cache.memory_usage();
    let usage = Family::<[(&str, &str); 1], Gauge>::default();
    for (part, bytes) in [("objects", object_bytes), ("changes", event_bytes)] {
        usage
            .get_or_create(&[("part", part)])
            .set(i64::try_from(bytes).unwrap_or(i64::MAX));
    }
    let mut registry = Registry::default();
    registry.register(
        "apiserver_watch_cache_bytes",
        "Approximate memory use of the watch cache",
        usage,
    );
    encode_registry(out, &registry)
}

/// Writes the number of violations of each invariant. In a healthy process all are zero.
pub(crate) fn write_invariant_metrics(out: &mut String) -> std::fmt::Result {
    let violations = Family::<[(&str, &str); 1], Counter>::default();
    for (invariant, count) in invariant::violation_counts() {
        violations
            .get_or_create(&[("invariant", invariant.id())])
            .inc_by(count);
    }
    let mut registry = Registry::default();
    registry.register(
        "kontiki_invariants_broken",
        "Number of violations of each invariant",
        violations,
    );
    encode_registry(out, &registry)
}
