//! State and response helpers shared by the handlers of the kubelet API.

use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use kontiki_base::limits;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::container_usage::CpuMeter;
use super::pod_registry::PodRegistry;
use super::reviews::Reviewer;
use crate::context::NodeContext;

/// A response body. An error closes the connection, so that the client cannot mistake a partial
/// body for a complete one.
pub(super) type Body = BoxBody<Bytes, io::Error>;

/// State shared by all requests.
pub(super) struct ServerState {
    pub(super) ctx: Arc<NodeContext>,
    pub(super) pod_registry: Arc<PodRegistry>,
    /// One permit for each log that is being streamed.
    pub(super) log_permits: Arc<Semaphore>,
    /// One permit for each open `exec`, `attach`, `portForward` or `connect` stream.
    pub(super) stream_permits: Arc<Semaphore>,
    /// One permit for each connection of a client that is not a server. These clients cannot use up
    /// the connections that the servers need.
    pub(super) client_permits: Semaphore,
    pub(super) cpu_meter: Mutex<CpuMeter>,
    pub(super) reviewer: Reviewer,
    /// The number of requests for `/healthz`.
    pub(super) health_checks: AtomicU64,
}

impl ServerState {
    pub(super) fn new(ctx: Arc<NodeContext>, pod_registry: Arc<PodRegistry>) -> Self {
        let semaphore = |limit| Arc::new(Semaphore::new(limit));
        Self {
            reviewer: Reviewer::new(
                ctx.objects.client().clone(),
                Arc::clone(&ctx.env),
                ctx.node.node_name.clone(),
            ),
            client_permits: Semaphore::new(limits::MAX_NODE_CONNECTIONS / 2),
            health_checks: AtomicU64::default(),
            ctx,
            pod_registry,
            log_permits: semaphore(limits::MAX_LOG_STREAMS),
            stream_permits: semaphore(limits::MAX_POD_STREAMS),
            cpu_meter: Mutex::default(),
        }
    }
}

pub(super) fn text_response(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(
        Full::new(Bytes::from(text.into()))
            .map_err(|never| match never {})
            .boxed(),
    );
    *response.status_mut() = status;
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("text/plain; charset=utf-8"),
    );
    response
}

/// Returns the 429 response for when the stream permits are exhausted.
pub(super) fn too_many_streams() -> Response<Body> {
    text_response(
        StatusCode::TOO_MANY_REQUESTS,
        "too many open connections to pods on this node; try again when some have closed",
    )
}

/// Returns a 200 response with the given content type.
pub(super) fn ok_response(content_type: &'static str, text: String) -> Response<Body> {
    let mut response = text_response(StatusCode::OK, text);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// Returns a 200 response with a JSON body.
pub(super) fn json_response(value: &Value) -> Response<Body> {
    ok_response("application/json", value.to_string())
}
