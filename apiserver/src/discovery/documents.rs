//! The discovery documents under `/api` and `/apis`, in the legacy and the aggregated format.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use kontiki_machinery::hash::fnv64;
use kontiki_registry::aggregation::{self, RemoteApi};
use kontiki_registry::discovery;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use crate::error::Result;
use crate::extensions::Aggregator;
use crate::request::negotiate;
use crate::response::basic::{page_not_found, respond, with_newline};
use crate::storage::codec;

/// Content type of aggregated discovery. Clients compare its parameters.
const AGGREGATED_DISCOVERY_TYPE: &str =
    "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const JSON: &str = "application/json";

/// Serves `/api`.
pub(crate) fn serve_core_versions(
    registry: &Registry,
    server_address: &str,
    headers: &HeaderMap,
) -> Result<Response<Body>> {
    serve_discovery(
        headers,
        || discovery::aggregated(registry, true),
        || discovery::api_versions(server_address),
    )
}

/// Serves `/apis`.
pub(crate) fn serve_groups(
    registry: &Registry,
    aggregator: &Aggregator,
    headers: &HeaderMap,
) -> Result<Response<Body>> {
    let with_remote_apis = |mut list: Value, add: fn(&mut Value, &[RemoteApi])| {
        add(&mut list, &aggregator.discovery_with_metrics());
        list
    };
    serve_discovery(
        headers,
        || {
            with_remote_apis(
                discovery::aggregated(registry, false),
                aggregation::add_to_discovery,
            )
        },
        || with_remote_apis(discovery::api_groups(registry), aggregation::add_to_groups),
    )
}

/// Serves `/apis/<group>`.
pub(crate) fn serve_group(
    registry: &Registry,
    aggregator: &Aggregator,
    group: &str,
) -> Response<Body> {
    let local = discovery::api_group(registry, group);
    aggregation::api_group(local, &aggregator.discovery_with_metrics(), group)
        .map_or_else(page_not_found, |document| json_response(&document))
}

/// Serves the list of resources in a group version.
pub(crate) fn serve_resource_list(
    registry: &Registry,
    group: &str,
    version: &str,
) -> Result<Response<Body>> {
    match discovery::resource_list(registry, group, version) {
        Some(list) => Ok(json_response(&list)),
        None if registry.has_group(group) => Err(Status::no_such_resource()),
        None => Ok(page_not_found()),
    }
}

fn json_response(value: &Value) -> Response<Body> {
    respond(200, JSON, with_newline(&codec::to_bytes(value)))
}

/// Serves aggregated or legacy discovery, depending on `Accept`. Aggregated discovery has an ETag,
/// so a client that revalidates usually gets a 304.
fn serve_discovery(
    headers: &HeaderMap,

    aggregated: impl FnOnce() -> Value,
    legacy: impl FnOnce() -> Value,
) -> Result<Response<Body>> {
    let accept = headers
        .get(header::ACCEPT)
        .and_then(|v| v.to_str().ok())
        .unwrap_or_default();
    match negotiate::wants_aggregated(accept) {
        Some(true) => {
            let body = aggregated().to_string();
            let etag = format!("\"{:016X}\"", fnv64(body.as_bytes()));
            let not_modified = headers
                .get(header::IF_NONE_MATCH)
                .and_then(|v| v.to_str().ok())
                == Some(etag.as_str());
            let mut response = respond(
                if not_modified { 304 } else { 200 },
                AGGREGATED_DISCOVERY_TYPE,
                if not_modified { String::new() } else { body },
            );
            let etag = HeaderValue::from_str(&etag).unwrap_or(HeaderValue::from_static("\"\""));
            response.headers_mut().insert(header::ETAG, etag);
            response
                .headers_mut()
                .insert(header::VARY, HeaderValue::from_static("Accept"));
            response
                .headers_mut()
                .insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
            debug_assert!(response.status() == StatusCode::OK || not_modified);
            Ok(response)
        }
        Some(false) | None => {
            let mut response = json_response(&legacy());
            response
                .headers_mut()
                .insert(header::VARY, HeaderValue::from_static("Accept"));
            Ok(response)
        }
    }
}
