//! `/metrics/scheduler` and `/metrics/controller-manager`. kube-scheduler and
//! kube-controller-manager are separate processes, so dashboards select them by scrape job. A path
//! for each gives Prometheus a target for each job.

use std::sync::Arc;

use axum::Router;
use axum::http::{HeaderMap, header};
use axum::routing::get;
use kontiki_agents::metrics::Metrics;
use kontiki_base::metrics::Format;
use kontiki_client::metrics::{RequestMetrics, register_task_count};
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::registry::Registry;

/// Appends the metrics of the process, and those that `register` adds.
fn write_with_process_metrics(out: &mut String, register: impl FnOnce(&mut Registry)) {
    let mut registry = Registry::default();
    register(&mut registry);
    register_task_count(&mut registry);
    // Writing to a string does not fail.
    let _ = encode_registry(out, &registry);
    kontiki_store::metrics::process::write_metrics(out);
}

/// Appends what `/metrics` reports about the process and its API clients.
pub(crate) fn write_process_metrics(out: &mut String) {
    write_with_process_metrics(out, |registry| {
        RequestMetrics::of_process().register(registry)
    });
}

pub(super) fn routes(metrics: &Arc<Metrics>) -> Router {
    let page = |register: fn(&Metrics, &mut Registry)| {
        let metrics = metrics.clone();
        get(move |headers: HeaderMap| async move {
            let mut text = String::new();
            write_with_process_metrics(&mut text, |registry| {
                register(&metrics, registry);
                kontiki_apiserver::register_build_info(registry);
            });
            let _ = encode_eof(&mut text);
            let format = Format::negotiate(headers.get(header::ACCEPT));
            (
                [(header::CONTENT_TYPE, format.content_type())],
                format.render(text),
            )
        })
    };
    let scheduler = page(|metrics, registry| metrics.scheduler.register(registry));
    let controllers = page(|metrics, registry| {
        metrics.queues.register(registry);
        metrics.nodes.register(registry);
        RequestMetrics::of_process().register(registry);
    });
    Router::new()
        .route("/metrics/scheduler", scheduler)
        .route("/metrics/controller-manager", controllers)
}
