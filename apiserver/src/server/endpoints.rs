//! Routes the non-resource paths: health, metrics, version, discovery and OpenAPI.

use std::sync::Arc;

use axum::body::Body;
use http::{HeaderMap, Method, Response, header};
use kontiki_base::metrics::Format;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};
use prometheus_client::encoding::text::encode_eof;

use super::config::ExtraMetrics;
use super::health::checks::Health;
use super::security::SecurityConfig;
use crate::authn::TokenIssuer;
use crate::controllers::kubernetes_endpoints::ServerAddresses;
use crate::controllers::queue_metrics::QUEUE_METRICS;
use crate::discovery::version::version_info;
use crate::discovery::{documents, issuer, openapi};
use crate::error::Result;
use crate::extensions::Aggregator;
use crate::metrics::{self, Metrics};
use crate::request::query::Query;
use crate::response::basic::{page_not_found, respond};
use crate::storage::Storage;

/// The handler of the paths that are not resources.
pub(super) struct Endpoints {
    pub(super) storage: Arc<Storage>,
    pub(super) aggregator: Arc<Aggregator>,
    pub(super) issuer: Arc<TokenIssuer>,
    pub(super) health: Arc<Health>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) security: Arc<SecurityConfig>,
    pub(super) extra_metrics: Option<ExtraMetrics>,
    pub(super) advertise: Arc<ServerAddresses>,
}

impl Endpoints {
    pub(super) async fn serve(
        &self,
        method: &Method,
        path: &str,
        query: &Query,
        headers: &HeaderMap,
    ) -> Result<Response<Body>> {
        if let Some(result) = issuer::serve(&self.issuer, method, path).await {
            return result;
        }
        if let Some(response) = self.health.serve(path, query) {
            return Ok(response);
        }
        if method != Method::GET && method != Method::HEAD {
            return Err(Status::method_not_allowed());
        }
        let segments: Vec<&str> = path.split('/').filter(|s| !s.is_empty()).collect();
        let registry = self.storage.registry();
        match segments.as_slice() {
            [] => Ok(pretty_json_response(&self.root_paths(&registry))),
            ["api"] => documents::serve_core_versions(&registry, &self.server_address(), headers),
            ["apis"] => documents::serve_groups(&registry, &self.aggregator, headers),
            ["apis", group] => Ok(documents::serve_group(&registry, &self.aggregator, group)),
            ["api", version] => documents::serve_resource_list(&registry, "", version),
            ["apis", group, version] => documents::serve_resource_list(&registry, group, version),
            ["version"] => Ok(pretty_json_response(&version_info())),
            ["metrics"] => Ok(metrics_response(headers, self.render_metrics())),
            ["metrics", "slis"] => Ok(metrics_response(headers, self.health.slis.render())),
            ["openapi", path @ ..] => {
                openapi::serve(&self.storage, &self.aggregator, path, query, headers)
            }
            _ => Ok(page_not_found()),
        }
    }

    /// Renders `/metrics` in the OpenMetrics text format.
    fn render_metrics(&self) -> String {
        let watch_cache = &self.storage.watch_cache;
        let mut out = String::new();
        // Writing to a String cannot fail.
        let _ = self.metrics.encode(watch_cache, &mut out);
        let _ = metrics::write_invariant_metrics(&mut out);
        let _ = QUEUE_METRICS.encode(&mut out);
        let _ = self.aggregator.apis.availability.encode(&mut out);
        let _ = self.security.encode_metrics(&mut out);
        let _ = metrics::write_watch_cache_metrics(watch_cache, &mut out);
        if let Some(extra) = &self.extra_metrics {
            extra(&mut out);
        }
        let _ = encode_eof(&mut out);
        out
    }

    fn root_paths(&self, registry: &Registry) -> Value {
        let mut paths = vec![
            "/api".to_owned(),
            "/api/v1".into(),
            "/apis".into(),
            "/apis/".into(),
        ];
        for group in registry.groups().iter().filter(|g| !g.name.is_empty()) {
            paths.push(format!("/apis/{}", group.name));
            paths.extend(
                group
                    .versions
                    .iter()
                    .map(|v| format!("/apis/{}/{v}", group.name)),
            );
        }
        paths.extend(
            [
                "/metrics",
                "/metrics/slis",
                "/openapi/v2",
                "/openapi/v3",
                "/version",
            ]
            .map(str::to_owned),
        );
        paths.extend(issuer::PATHS.iter().map(|path| (*path).to_owned()));
        paths.extend(self.health.paths());
        paths.sort();
        json!({"paths": paths})
    }

    fn server_address(&self) -> String {
        self.advertise
            .get()
            .first()
            .map(ToString::to_string)
            .unwrap_or_default()
    }
}

fn metrics_response(headers: &HeaderMap, open_metrics: String) -> Response<Body> {
    let format = Format::negotiate(headers.get(header::ACCEPT));
    respond(200, format.content_type(), format.render(open_metrics))
}

/// Responses that are not API objects are always indented.
fn pretty_json_response(value: &Value) -> Response<Body> {
    respond(200, "application/json", format!("{value:#}"))
}
