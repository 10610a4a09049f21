//! Request info, like kube-apiserver's `RequestInfo`: the method, path and query of a request,
//! parsed once.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use http::{HeaderValue, Request, header};
use kontiki_proto::api::resources_server::SERVICE_NAME;
use kontiki_proto::trace::names;
use kontiki_registry::authz;
use kontiki_registry::resource_type::ResourceType;

use super::grpc_call::TypedMethod;
use super::labels::RequestLabels;
use super::path::{self, Path, ResourcePath};
use super::protocol::Protocol;
use super::query::{Query, exact_name_match};
use crate::error::Result;
use crate::storage::resources::served::ServedResources;

/// Default and maximum timeout of a request that is not long-running.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) struct RequestInfo {
    pub(crate) protocol: Protocol,
    /// The parsed path. For a gRPC request, the service name.
    pub(crate) path: Path,
    pub(crate) query: Query,
    /// The resource type that the path refers to, if it is served.
    pub(crate) resource_type: Option<Arc<ResourceType>>,
    /// The method, if the request is for a typed gRPC service.
    pub(crate) typed: Option<TypedMethod>,
    /// The request's metric labels.
    pub(crate) labels: RequestLabels,
    verb: String,
}

impl RequestInfo {
    /// Parses a request, and resolves its resource type in `served`.
    pub(crate) fn from_request(request: &Request<Body>, served: &ServedResources) -> Self {
        let content_type = request
            .headers()
            .get(header::CONTENT_TYPE)
            .map(HeaderValue::as_bytes)
            .unwrap_or_default();
        let query = Query::parse(request.uri().query().unwrap_or_default());
        if content_type.starts_with(b"application/grpc")
            && let Some((service, method)) = grpc_method(request)
        {
            let typed = TypedMethod::find(served.typed_services(), service, method);
            let labels = RequestLabels::for_grpc(service, method, typed.is_some());
            return Self {
                protocol: Protocol::Grpc,
                path: Path::NonResource(service.into()),
                query,
                resource_type: None,
                typed,
                labels,
                verb: method.to_owned(),
            };
        }
        let path = path::parse(request.uri().path());
        let method = request.method();
        let Path::Resource(resource_path) = &path else {
            let labels = RequestLabels::for_non_resource(method);
            return Self {
                protocol: Protocol::Rest,
                path,
                query,
                resource_type: None,
                typed: None,
                labels,
                verb: method.as_str().to_ascii_lowercase(),
            };
        };
        let verb = path::verb(method, resource_path, query.flag("watch")).to_owned();
        let resource_type = served.registry.resource(
            &resource_path.group,
            &resource_path.version,
            &resource_path.plural,
        );
        let labels = RequestLabels::for_resource(
            method,
            content_type,
            &verb,
            resource_type.as_deref(),
            resource_path,
        );
        Self {
            protocol: Protocol::Rest,
            path,
            query,
            resource_type,
            typed: None,
            labels,
            verb,
        }
    }

    fn resource_path(&self) -> Option<&ResourcePath> {
        match &self.path {
            Path::Resource(path) => Some(path),
            Path::NonResource(_) => None,
        }
    }

    /// Returns the name of the service, if the request is a gRPC call.
    pub(crate) fn grpc_service(&self) -> Option<&str> {
        match &self.path {
            Path::NonResource(service) if self.protocol == Protocol::Grpc => Some(service),
            _ => None,
        }
    }

    /// Returns the verb for authorization: the API verb, or the lower-case HTTP method for a
    /// non-resource path. For gRPC, returns the method name.
    pub(crate) fn verb(&self) -> &str {
        &self.verb
    }

    /// Creates the request's tracing span. The target of a gRPC request is in its body, so the
    /// handler records it.
    pub(crate) fn span(&self, peer: SocketAddr) -> tracing::Span {
        let span = tracing::debug_span!(
            parent: None,
            names::REQUEST,
            otel.kind = "server",
            door = self.protocol.label(),
            verb = tracing::field::Empty,
            resource = tracing::field::Empty,
            namespace = tracing::field::Empty,
            name = tracing::field::Empty,
            peer = %peer,
            code = tracing::field::Empty,
        );
        if span.is_disabled() {
            return span;
        }
        // For gRPC, the method name is the verb.
        span.record("verb", self.verb.to_ascii_lowercase());
        match &self.path {
            Path::Resource(path) => record_target(&span, &path.plural, &path.namespace, &path.name),
            Path::NonResource(service) if service == SERVICE_NAME || self.typed.is_some() => {}
            Path::NonResource(path) => record_target(&span, path, "", ""),
        }
        span
    }

    /// Returns the target to authorize.
    pub(crate) fn target(&self) -> authz::Target<'_> {
        match &self.path {
            Path::NonResource(path) => authz::Target::Path(path),
            Path::Resource(p) => {
                let is_collection_read =
                    p.name.is_empty() && matches!(self.verb.as_str(), "list" | "watch");
                let name = if is_collection_read {
                    exact_name_match(self.query.get("fieldSelector"))
                } else {
                    &p.name
                };
                authz::Target::Resource {
                    group: &p.group,
                    resource: &p.plural,
                    subresource: &p.subresource,
                    namespace: &p.namespace,
                    name,
                }
            }
        }
    }

    /// Returns how long the server may take to start the response; `None` for a long-running
    /// request.
    pub(crate) fn timeout(&self) -> Result<Option<Duration>> {
        let is_long_running = self.verb == "watch"
            || self.resource_path().is_some_and(|p| {
                matches!(
                    p.subresource.as_str(),
                    "log" | "proxy" | "exec" | "attach" | "portforward"
                )
            });
        if is_long_running {
            return Ok(None);
        }
        Ok(Some(
            self.query
                .timeout()?
                .map_or(REQUEST_TIMEOUT, |requested| requested.min(REQUEST_TIMEOUT)),
        ))
    }
}

/// Returns the service and method if the request has the form of a gRPC call:
/// `POST /package.Service/Method`.
///
/// gRPC services authorize their callers themselves, and their router also serves plain pages. So
/// the content type alone must not make a request a gRPC call: every other path goes through
/// authorization.
fn grpc_method(request: &Request<Body>) -> Option<(&str, &str)> {
    let is_identifier = |part: &str| {
        !part.is_empty()
            && part
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_')
    };
    let (service, method) = request.uri().path().strip_prefix('/')?.split_once('/')?;
    let is_service = service.contains('.') && service.split('.').all(is_identifier);
    (request.method() == http::Method::POST && is_service && is_identifier(method))
        .then_some((service, method))
}

/// Records a request's target on its span. Must be called at most once per span, because a
/// duplicate attribute is an error in OpenTelemetry.
pub(crate) fn record_target(span: &tracing::Span, resource: &str, namespace: &str, name: &str) {
    /// No valid name is longer, but a client can send anything.
    const MAX_NAME_BYTES: usize = 253;
    for (field, value) in [
        ("resource", resource),
        ("namespace", namespace),
        ("name", name),
    ] {
        if !value.is_empty() {
            span.record(field, &value[..value.floor_char_boundary(MAX_NAME_BYTES)]);
        }
    }
}
