//! Paths that are no resources: discovery, OpenAPI, version, health, metrics.

use axum::body::Body;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use kontiki_base::metrics::Format;
use kontiki_registry::aggregation::{self, Remote};
use kontiki_registry::discovery;
use kontiki_registry::status::Status;
use serde_json::{Value, json};

use crate::core::Core;
use crate::error::Result;
use crate::query::Query;
use crate::rest::respond::{line, respond};
use crate::tokens::documents;
use crate::{codec, health, metrics, negotiate, openapi};

/// Content type of aggregated discovery: clients compare its parameters.
const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
const JSON: &str = "application/json";

/// Text of a path that leads nowhere.
pub(crate) fn page_not_found() -> Response<Body> {
    respond(404, "text/plain; charset=utf-8", "404 page not found\n")
}

/// Answers a path that is no resource.
pub(crate) fn serve(core: &Core, method: &http::Method, path: &str, query: &Query, headers: &HeaderMap) -> Result<Response<Body>> {
    if let Some(answer) = health::serve(core, path, query) {
        return Ok(answer);
    }
    if method != http::Method::GET && method != http::Method::HEAD {
        return Err(Status::method_not_allowed());
    }
    let accept = headers.get(header::ACCEPT).and_then(|v| v.to_str().ok()).unwrap_or_default();
    let segments: Vec<&str> = path.split('/').filter(|s| !s.is_empty()).collect();
    let registry = core.registry();
    let document = |value: Option<Value>| match value {
        Some(value) => Ok(json_answer(&value)),
        None => Ok(page_not_found()),
    };
    match segments.as_slice() {
        [] => Ok(plain_answer(&root(core, &registry))),
        ["api"] => discover(headers, accept, || discovery::aggregated(&registry, true), || discovery::api_versions(&address(core))),
        ["apis"] => {
            let with = |mut list: Value, add: fn(&mut Value, &[Remote])| {
                add(&mut list, &core.remotes_and_metrics());
                list
            };
            let groups = || with(discovery::api_groups(&registry), aggregation::add_to_groups);
            discover(headers, accept, || with(discovery::aggregated(&registry, false), aggregation::add_to_discovery), groups)
        }
        ["api", version] => version_of(&registry, "", version),
        ["apis", group] => {
            let own = discovery::api_group(&registry, group);
            document(aggregation::api_group(own, &core.remotes_and_metrics(), group))
        }
        ["apis", group, version] => version_of(&registry, group, version),
        ["version"] => Ok(plain_answer(&version())),
        ["metrics"] => Ok(metrics_page(headers, metrics::text(core))),
        ["metrics", "slis"] => Ok(metrics_page(headers, core.health.slis.text())),
        ["openapi", path @ ..] => openapi::serve(core, path, query, headers),
        _ => Ok(page_not_found()),
    }
}

fn metrics_page(headers: &HeaderMap, open_metrics: String) -> Response<Body> {
    let format = Format::negotiate(headers.get(header::ACCEPT));
    respond(200, format.content_type(), format.render(open_metrics))
}

fn version_of(registry: &kontiki_registry::table::Registry, group: &str, version: &str) -> Result<Response<Body>> {
    match discovery::resource_list(registry, group, version) {
        Some(list) => Ok(json_answer(&list)),
        None if registry.has_group(group) => Err(Status::no_such_resource()),
        None => Ok(page_not_found()),
    }
}

fn address(core: &Core) -> String {
    core.advertise.now().first().map(ToString::to_string).unwrap_or_default()
}

fn json_answer(value: &Value) -> Response<Body> {
    respond(200, JSON, line(&codec::to_bytes(value)))
}

/// What is no object of the API is indented, whoever asks.
fn plain_answer(value: &Value) -> Response<Body> {
    respond(200, JSON, format!("{value:#}"))
}

/// Both forms of discovery. The aggregated one has an entity tag: clients ask again with it, and mostly nothing has changed.
fn discover(
    headers: &HeaderMap,
    accept: &str,
    aggregated: impl FnOnce() -> Value,
    legacy: impl FnOnce() -> Value,
) -> Result<Response<Body>> {
    match negotiate::wants_aggregated(accept) {
        Some(true) => {
            let body = aggregated().to_string();
            let tag = format!("\"{:016X}\"", fnv(body.as_bytes()));
            let same = headers.get(header::IF_NONE_MATCH).and_then(|v| v.to_str().ok()) == Some(tag.as_str());
            let mut response = respond(if same { 304 } else { 200 }, AGGREGATED, if same { String::new() } else { body });
            let tag = HeaderValue::from_str(&tag).unwrap_or(HeaderValue::from_static("\"\""));
            response.headers_mut().insert(header::ETAG, tag);
            response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
            response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("public"));
            debug_assert!(response.status() == StatusCode::OK || same);
            Ok(response)
        }
        Some(false) | None => {
            let mut response = json_answer(&legacy());
            response.headers_mut().insert(header::VARY, HeaderValue::from_static("Accept"));
            Ok(response)
        }
    }
}

/// FNV-1a, 64 bits: a name for a document's content.
pub(crate) fn fnv(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, b| (hash ^ u64::from(*b)).wrapping_mul(0x0100_0000_01b3))
}

fn root(core: &Core, registry: &kontiki_registry::table::Registry) -> Value {
    let mut paths = vec!["/api".to_owned(), "/api/v1".into(), "/apis".into(), "/apis/".into()];
    for group in registry.groups().iter().filter(|g| !g.name.is_empty()) {
        paths.push(format!("/apis/{}", group.name));
        paths.extend(group.versions.iter().map(|v| format!("/apis/{}/{v}", group.name)));
    }
    paths.extend(["/metrics", "/metrics/slis", "/openapi/v2", "/openapi/v3", "/version"].map(str::to_owned));
    paths.extend(documents::PATHS.iter().map(|path| (*path).to_owned()));
    paths.extend(health::paths(core));
    paths.sort();
    json!({"paths": paths})
}

/// What is served, as clients and dashboards compare it: a Kubernetes version, with our own name in its build part.
pub(crate) const GIT_VERSION: &str = concat!("v1.36.2+kontiki-", env!("CARGO_PKG_VERSION"));
/// Where this runs, in Go's words.
pub(crate) const PLATFORM: &str = if cfg!(target_arch = "x86_64") { "linux/amd64" } else { "linux/arm64" };

/// `/version`.
fn version() -> Value {
    json!({
        "major": "1",
        "minor": "36",
        "emulationMajor": "1",
        "emulationMinor": "36",
        "minCompatibilityMajor": "1",
        "minCompatibilityMinor": "35",
        "gitVersion": GIT_VERSION,
        "gitCommit": "",
        "gitTreeState": "clean",
        "buildDate": "1970-01-01T00:00:00Z",
        "goVersion": "none",
        "compiler": "rustc",
        "platform": PLATFORM,
    })
}
