//! The Service proxy's metrics, under kube-proxy's names.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use http::StatusCode;
use kontiki_base::env::WallMs;
use kontiki_base::metrics::Format;
use kontiki_machinery::cidr::IpFamily;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::http_server::{Reply, reply, text_reply};

type Labels = [(&'static str, &'static str); 1];

pub(super) struct ProxyMetrics {
    registry: Registry,
    sync_duration: Family<Labels, Histogram>,
    last_sync: Family<Labels, Gauge<f64, AtomicU64>>,
}

impl ProxyMetrics {
    pub(super) fn new() -> Self {
        let sync_duration: Family<Labels, Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.001, 2.0, 15)));
        let last_sync = Family::default();
        let mut registry = Registry::default();
        registry.register(
            "kubeproxy_sync_proxy_rules_duration_seconds",
            "Time to compute and apply an update of the Service rules",
            sync_duration.clone(),
        );
        registry.register(
            "kubeproxy_sync_proxy_rules_last_timestamp_seconds",
            "Time of the last successful update of the Service rules",
            last_sync.clone(),
        );
        Self {
            registry,
            sync_duration,
            last_sync,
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

    pub(super) fn reply(&self) -> Reply {
        let mut page = String::new();
        if let Err(error) = prometheus_client::encoding::text::encode(&mut page, &self.registry) {
            return text_reply(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string());
        }
        // Every scraper accepts the format that a request without an `Accept` header gets.
        let format = Format::negotiate(None::<&str>);
        reply(StatusCode::OK, format.content_type(), format.render(page))
    }
}
