//! The Service proxy's metrics, under kube-proxy's names.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use http::StatusCode;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::env::WallMs;
use kontiki_base::metrics::Format;
use kontiki_machinery::cidr::IpFamily;
use kontiki_model::feed::TRIGGER_TIME_ANNOTATION;
use kontiki_model::meta;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets, linear_buckets};
use prometheus_client::registry::Registry;

use super::http_server::{Reply, reply, text_reply};
use crate::metrics::process_registry;
use crate::time::parse_nanos;

/// While the rules cannot be applied, only this many changes are kept for the latency metric.
const MAX_TRIGGER_TIMES: usize = 10_000;

type Labels = [(&'static str, &'static str); 1];

/// Returns the time of the change of a pod or Service that the slice's last update reflects.
pub(super) fn trigger_time(slice: &EndpointSlice) -> Option<WallMs> {
    let nanos = parse_nanos(meta::annotation(&slice.metadata, TRIGGER_TIME_ANNOTATION)?)?;
    Some(WallMs(nanos / 1_000_000))
}

/// The times of the changes that the kernel's rules do not reflect yet.
#[derive(Default)]
pub(super) struct TriggerTimes {
    times: Vec<WallMs>,
    /// How many of them the update in progress includes.
    in_update: usize,
}

impl TriggerTimes {
    pub(super) fn add(&mut self, time: WallMs) {
        if self.times.len() < MAX_TRIGGER_TIMES {
            self.times.push(time);
        }
    }

    pub(super) fn start_update(&mut self) {
        self.in_update = self.times.len();
    }

    /// Removes and returns the times of the changes that the update included.
    pub(super) fn finish_update(&mut self) -> Vec<WallMs> {
        let applied = std::mem::take(&mut self.in_update);
        self.times.drain(..applied).collect()
    }
}

pub(super) struct ProxyMetrics {
    sync_duration: Family<Labels, Histogram>,
    programming_duration: Family<Labels, Histogram>,
    last_sync: Family<Labels, Gauge<f64, AtomicU64>>,
}

impl ProxyMetrics {
    pub(super) fn new() -> Self {
        Self {
            sync_duration: Family::new_with_constructor(|| {
                Histogram::new(exponential_buckets(0.001, 2.0, 15))
            }),
            programming_duration: Family::new_with_constructor(|| {
                let ranges = [
                    (0.25, 0.25, 2),
                    (1.0, 1.0, 59),
                    (60.0, 5.0, 12),
                    (120.0, 30.0, 7),
                ];
                let buckets = |(start, width, count)| linear_buckets(start, width, count);
                Histogram::new(ranges.into_iter().flat_map(buckets))
            }),
            last_sync: Family::default(),
        }
    }

    pub(super) fn record_sync(&self, family: IpFamily, duration: Duration, now: WallMs) {
        let labels = [("ip_family", family.name())];
        self.sync_duration
            .get_or_create(&labels)
            .observe(duration.as_secs_f64());
        self.last_sync
            .get_or_create(&labels)
            .set(now.0 as f64 / 1_000.0);
    }

    pub(super) fn record_programming(
        &self,
        family: IpFamily,
        trigger_times: &[WallMs],
        now: WallMs,
    ) {
        let histogram = self
            .programming_duration
            .get_or_create(&[("ip_family", family.name())]);
        for time in trigger_times {
            // The time comes from another machine's clock, which can be ahead.
            histogram.observe((now.0 - time.0).max(0) as f64 / 1_000.0);
        }
    }

    async fn registry(&self) -> Registry {
        let mut registry = process_registry().await;
        registry.register(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "Time to compute and apply an update of the Service rules",
            self.sync_duration.clone(),
        );
        registry.register(
            "kubeproxy_network_programming_duration_seconds",
            "Time from the change of a pod or Service until the rules reflect it",
            self.programming_duration.clone(),
        );
        registry.register(
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
            "Time of the last successful update of the Service rules",
            self.last_sync.clone(),
        );
        registry
    }

    pub(super) async fn scrape(&self) -> Reply {
        let registry = self.registry().await;
        let mut page = String::new();
        if let Err(error) = prometheus_client::encoding::text::encode(&mut page, &registry) {
            return text_reply(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string());
        }
        // Every scraper accepts the format that a request without an `Accept` header gets.
        let format = Format::negotiate(None::<&str>);
        reply(StatusCode::OK, format.content_type(), format.render(page))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_change_is_timed_when_the_update_that_includes_it_is_applied() {
        let metrics = ProxyMetrics::new();
        let mut times = TriggerTimes::default();
        times.add(WallMs(1_000));
        times.start_update();
        times.add(WallMs(2_000));
        metrics.record_programming(IpFamily::V4, &times.finish_update(), WallMs(2_500));

        let mut page = String::new();
        prometheus_client::encoding::text::encode(&mut page, &metrics.registry().await).unwrap();
        for expected in [
            r#"kubeproxy_network_programming_duration_seconds_sum{ip_family="IPv4"} 1.5"#,
            "process_resident_memory_bytes ",
            "process_cpu_seconds_total ",
        ] {
            assert!(page.contains(expected), "no {expected} in {page}");
        }
        times.start_update();
        assert_eq!(times.finish_update(), [WallMs(2_000)]);
    }
}
