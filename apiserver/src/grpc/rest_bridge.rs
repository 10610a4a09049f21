//! [`RestBridge`]: serves gRPC calls with the REST handlers, where the other side speaks HTTP:
//! aggregated APIs, logs, proxies, and discovery, which merges them.
//!
//! The call has already passed the filters, so the bridge only authorizes it.

use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::StreamExt as _;
use http::{Method, Request, Response};
use kontiki_base::{BoxFuture, Code, limits};
use kontiki_proto::api;
use kontiki_registry::authz::User;
use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::status::{Cause, Details, Status};
use kontiki_tree::Value;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::context::CallContext;
use crate::authz::AccessDetails;
use crate::authz::Authorizer;
use crate::error::Result;
use crate::memory::objects::{BYTE_COPIES, READ_COPIES};
use crate::memory::{self, Demand, Reservation, estimate};
use crate::request::path::{self, Path};
use crate::request::request_info::{REQUEST_TIMEOUT, RequestInfo};
use crate::rest::{CommandInput, CommandOutput, RestApi};
use crate::storage::Storage;

/// The audit annotation with the REST URI that a call stands for. It shows the command of an exec.
const URI_ANNOTATION: &str = "kontiki.dev/request-uri";
const ESCAPED_IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b':');

/// Serves any authorized REST request.
pub(crate) trait RestHandler: Send + Sync {
    fn serve(
        &self,
        user: User,
        peer: SocketAddr,
        info: RequestInfo,
        request: Request<Body>,
    ) -> BoxFuture<'_, Response<Body>>;
}

pub(crate) struct RestBridge {
    pub(crate) storage: Arc<Storage>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) handler: Arc<dyn RestHandler>,
    pub(crate) rest: Arc<RestApi>,
}

/// Returns the REST path of an object, or of a collection if the name is empty.
pub(super) fn resource_path(object: &api::ObjectRef) -> Result<String> {
    let resource = object.resource.as_ref();
    let resource = resource.ok_or_else(|| Status::bad_request("resource: required"))?;
    if object.name.is_empty() && !object.subresource.is_empty() {
        return Err(Status::bad_request("name: required"));
    }
    let root = if resource.group.is_empty() {
        "api"
    } else {
        "apis"
    };
    let scope = if object.namespace.is_empty() {
        ""
    } else {
        "namespaces"
    };
    let segments = [
        root,
        &resource.group,
        &resource.version,
        scope,
        &object.namespace,
        &resource.resource,
        &object.name,
        &object.subresource,
    ];
    let mut path = String::new();
    for segment in segments.into_iter().filter(|segment| !segment.is_empty()) {
        if matches!(segment, "." | "..") || segment.contains('/') {
            return Err(Status::bad_request(format!(
                "{segment:?} is not a valid name"
            )));
        }
        path.push('/');
        path.extend(utf8_percent_encode(segment, ESCAPED_IN_PATH));
    }
    // Audit, flow control and impersonation have seen `object`, so the path must not mean anything
    // else. It would for a resource that is empty or is named `watch`, for example.
    match path::parse(&path) {
        Path::Resource(parsed)
            if !parsed.legacy_watch
                && parsed.plural == resource.resource
                && parsed.name == object.name
                && parsed.subresource == object.subresource =>
        {
            Ok(path)
        }
        _ => Err(Status::no_such_resource()),
    }
}

/// Builds a request. Query parameters with an empty value are left out.
pub(super) fn build_request(
    method: Method,
    path: &str,
    query: &[(&str, String)],
) -> Result<Request<Body>> {
    // An argument of a command can be empty.
    let pairs = query
        .iter()
        .filter(|(key, value)| !value.is_empty() || *key == "command");
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(pairs)
        .finish();
    let separator = if query.is_empty() { "" } else { "?" };
    let request = Request::builder()
        .method(method)
        .uri(format!("{path}{separator}{query}"));
    request
        .body(Body::empty())
        .map_err(|error| Status::bad_request(format!("cannot build the request's URL: {error}")))
}

/// Returns the value of a boolean query parameter.
pub(super) fn flag(is_set: bool) -> String {
    if is_set { "true" } else { "" }.to_owned()
}

/// Returns the value of an optional query parameter.
pub(super) fn optional(value: Option<impl ToString>) -> String {
    value.map(|value| value.to_string()).unwrap_or_default()
}

impl RestBridge {
    async fn authorize(
        &self,
        user: &User,
        request: Request<Body>,
    ) -> Result<(RequestInfo, Request<Body>)> {
        let info = RequestInfo::from_request(&request, &self.storage.kinds());
        crate::audit::context::annotate(URI_ANNOTATION, &request.uri().to_string());
        self.authorizer
            .check_access(user, info.verb(), info.target(), AccessDetails::of(&info))
            .await?;
        Ok((info, request))
    }

    /// Serves a request, and returns the response whatever its status.
    pub(super) async fn send(
        &self,
        context: &CallContext,
        request: Request<Body>,
    ) -> Result<Response<Body>> {
        let (info, request) = self.authorize(&context.user, request).await?;
        let user = context.user.clone();
        Ok(self.handler.serve(user, context.peer, info, request).await)
    }

    /// Serves a request, and returns the body of a successful response.
    pub(super) async fn open(
        &self,
        context: &mut CallContext,
        request: Request<Body>,
    ) -> Result<Body> {
        let (parts, body) = self.send(context, request).await?.into_parts();
        let warnings = parts.headers.get_all(http::header::WARNING).iter();
        context.warnings.extend(warnings.filter_map(parse_warning));
        if parts.status.is_success() {
            return Ok(body);
        }
        let body = read(body).await?;
        let text = || kontiki_tree::json!({"message": String::from_utf8_lossy(&body).trim()});
        let status = serde_json::from_slice(&body).unwrap_or_else(|_| text());
        Err(parse_status(parts.status.as_u16(), &status))
    }

    /// Serves a request that is not long-running, and returns its successful response. As in REST,
    /// a backend that hangs holds the request's flow control seat only until the timeout.
    pub(super) async fn fetch(
        &self,
        context: &mut CallContext,
        request: Request<Body>,
    ) -> Result<Bytes> {
        tokio::select! {
            biased;
            body = async { read(self.open(context, request).await?).await } => body,
            () = self.rest.env.sleep(REQUEST_TIMEOUT) => Err(Status::new(
                Code::Timeout,
                "Timeout: request did not complete within the allotted timeout",
            )),
        }
    }

    /// Serves a request, and parses its JSON response.
    pub(super) async fn json(
        &self,
        context: &mut CallContext,
        request: Request<Body>,
    ) -> Result<Value> {
        let json = self.fetch(context, request).await?;
        Reservation::begin()
            .grow_to(READ_COPIES * estimate::of_json(&json), Demand::Exact)
            .await?;
        parse_json(&json)
    }

    /// Opens the channels of an exec, an attach or a port-forward.
    pub(super) async fn open_channels(
        &self,
        context: &mut CallContext,
        request: Request<Body>,
    ) -> Result<(CommandInput, CommandOutput)> {
        let (info, request) = self.authorize(&context.user, request).await?;
        let rest = self.rest.clone();
        let opening = rest.open_channels(context.user.clone(), context.peer, info, request);
        let (input, output, warnings) = Box::pin(opening).await?;
        context.warnings.extend(warnings);
        Ok((input, output))
    }
}

async fn read(body: Body) -> Result<Bytes> {
    let limit = limits::MAX_AGGREGATED_RESPONSE_BYTES;
    let reservation = Reservation::begin();
    let mut chunks = body.into_data_stream();
    let mut buffer = Vec::new();
    while let Some(chunk) = chunks.next().await {
        buffer.extend_from_slice(&chunk.map_err(|error| read_error(&error))?);
        if buffer.len() > limit {
            return Err(Status::bad_request(format!(
                "the response has more than {limit} bytes; list in pages"
            )));
        }
        reservation
            .grow_to(BYTE_COPIES * buffer.len(), Demand::Exact)
            .await?;
    }
    memory::hold_until_sent(buffer.capacity());
    Ok(buffer.into())
}

pub(super) fn read_error(error: &dyn std::fmt::Display) -> Status {
    Status::new(
        Code::Unavailable,
        format!("the connection to the backend failed: {error}"),
    )
}

pub(super) fn parse_json<'a, T: serde::Deserialize<'a>>(json: &'a [u8]) -> Result<T> {
    serde_json::from_slice(json)
        .map_err(|error| Status::internal(&format!("the backend's response is invalid: {error}")))
}

/// Extracts the text from a header such as `299 - "text"`.
fn parse_warning(header: &http::HeaderValue) -> Option<String> {
    let header = String::from_utf8_lossy(header.as_bytes());
    serde_json::from_str(&header[header.find('"')?..]).ok()
}

/// Converts a Kubernetes `Status` object.
pub(super) fn parse_status(http_code: u16, status: &Value) -> Status {
    let text = |value: &Value, key| str_at(value, &[key]).to_owned();
    let reason = text(status, "reason");
    let candidates = || Code::ALL.iter().copied().filter(|c| c.http() == http_code);
    // A 504 is a timeout, whatever other code has that status.
    let known = candidates()
        .filter(|code| *code != Code::FutureRevision)
        .min_by_key(|code| (code.reason() != reason, *code == Code::DataLoss));
    let code = known.unwrap_or(Code::Internal);
    let details = &status["details"];
    let to_cause = |cause: &Value| Cause {
        reason: text(cause, "reason"),
        message: text(cause, "message"),
        field: text(cause, "field"),
    };
    let retry_after = details["retryAfterSeconds"].as_u64().unwrap_or(0);
    let details = Details {
        name: text(details, "name"),
        group: text(details, "group"),
        kind: text(details, "kind"),
        uid: text(details, "uid"),
        causes: list_at(details, &["causes"]).iter().map(to_cause).collect(),
        retry_after_seconds: u32::try_from(retry_after).unwrap_or(0),
    };
    Status {
        http_code,
        ..Status::new(code, text(status, "message")).with_details(details)
    }
}
