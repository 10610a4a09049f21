//! The HTTP endpoints of the client port: `/health`, `/livez`, `/readyz`, `/version`, `/metrics`
//! and the JSON gateway. One router serves them and gRPC, over HTTP/1 and HTTP/2.
//!
//! - `listener`: accepts connections.
//! - `memory`: accounts for the memory of requests that do not take the fast path.
//! - `health`: `/health`, `/livez` and `/readyz`.
//! - `gateway`: the JSON gateway.
//! - `access`: CORS and the host allowlist.
//! - `fast_path`: serves the most frequent RPCs directly on the connection.

mod access;
mod fast_path;
mod gateway;
mod health;
mod listener;
mod memory;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use http::{HeaderMap, StatusCode, header};
use kontiki_base::metrics::Format;
pub(crate) use listener::{BoundListener, ListenerHandle, PortHandlers, load_client_port_tls};

use crate::config::HttpAccess;
use crate::service::Service;
use crate::version::{ETCD_CLUSTER_VERSION, ETCD_VERSION};

/// Builds the router for the client port.
pub(crate) fn router(service: &Arc<Service>) -> Router {
    let http = health_and_metrics_routes()
        .route("/version", get(version))
        .with_state(Arc::clone(service));
    let grpc = crate::grpc::router(service);
    let gateway = gateway::router(
        grpc.clone(),
        crate::grpc::max_message_bytes(service.request_limits),
    );
    grpc.merge(http).merge(gateway).fallback(not_found)
}

/// Wraps `router` in the CORS and host allowlist middleware, if `rules` configures either.
pub(crate) fn with_access_control(router: Router, rules: &HttpAccess, tls: bool) -> Router {
    if *rules == HttpAccess::default() {
        return router;
    }
    let policy = Arc::new(access::AccessPolicy {
        rules: rules.clone(),
        tls,
    });
    router.layer(axum::middleware::from_fn_with_state(
        policy,
        access::enforce,
    ))
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get(header::CONTENT_TYPE)
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Builds the router for a metrics port, which serves only metrics and health checks.
pub(crate) fn metrics_router(service: &Arc<Service>) -> Router {
    health_and_metrics_routes()
        .with_state(Arc::clone(service))
        .fallback(not_found)
}

fn health_and_metrics_routes() -> Router<Arc<Service>> {
    health::routes().route("/metrics", get(metrics))
}

/// Handles unknown paths. A gRPC client gets `Unimplemented`, which it uses for feature detection.
/// Any other client gets 404.
async fn not_found(headers: HeaderMap) -> Response {
    if is_grpc(&headers) {
        tonic::Status::unimplemented("unknown service or method").into_http()
    } else {
        StatusCode::NOT_FOUND.into_response()
    }
}

async fn version() -> Response {
    let body = format!(
        "{{\"etcdserver\":\"{ETCD_VERSION}\",\"etcdcluster\":\"{ETCD_CLUSTER_VERSION}\",\
         \"storage\":\"{ETCD_CLUSTER_VERSION}\"}}"
    );
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

async fn metrics(State(service): State<Arc<Service>>, headers: HeaderMap) -> Response {
    let format = Format::negotiate(headers.get(header::ACCEPT));
    let text = format.render(service.metrics.encode_text(&service.metrics_sample()));
    ([(header::CONTENT_TYPE, format.content_type())], text).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::test_member;

    #[tokio::test]
    async fn metrics_are_prometheus_text_unless_open_metrics_is_requested() {
        let member = test_member();
        for (accept, format) in [
            ("*/*", Format::Text),
            ("application/openmetrics-text", Format::OpenMetrics),
        ] {
            let headers =
                HeaderMap::from_iter([(header::ACCEPT, http::HeaderValue::from_static(accept))]);
            let response = metrics(State(Arc::clone(&member.service)), headers).await;
            assert_eq!(
                response.headers()[header::CONTENT_TYPE],
                format.content_type()
            );
            let body = axum::body::to_bytes(response.into_body(), usize::MAX)
                .await
                .unwrap();
            assert_eq!(body.ends_with(b"# EOF\n"), format == Format::OpenMetrics);
        }
    }
}
