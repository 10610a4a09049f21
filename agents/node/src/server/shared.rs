//! What all answers of the agent's port need.

use std::io;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full};
use kontiki_base::limits;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::board::Board;
use super::usage::Meter;
use crate::work::Workshop;

/// A body; an error in it ends the connection, so that the client does not take a part for the whole.
pub(super) type Body = BoxBody<Bytes, io::Error>;

/// What requests share.
pub(super) struct Shared {
    pub(super) shop: Arc<Workshop>,
    pub(super) board: Arc<Board>,
    /// One for each log that is being read.
    pub(super) logs: Arc<Semaphore>,
    /// One for each connection into a pod.
    pub(super) streams: Arc<Semaphore>,
    pub(super) meter: Mutex<Meter>,
}

impl Shared {
    pub(super) fn new(shop: Arc<Workshop>, board: Arc<Board>) -> Self {
        let places = |limit| Arc::new(Semaphore::new(limit));
        Self { shop, board, logs: places(limits::LOG_STREAMS), streams: places(limits::POD_STREAMS), meter: Mutex::default() }
    }
}

/// An answer that is a text.
pub(super) fn plain(status: StatusCode, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(Full::new(Bytes::from(text.into())).map_err(|never| match never {}).boxed());
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// The answer when too many connections into pods are open.
pub(super) fn crowded() -> Response<Body> {
    plain(StatusCode::TOO_MANY_REQUESTS, "too many connections into the pods of this node are open: try again when some have ended")
}

/// A good answer of another type.
pub(super) fn typed(content_type: &'static str, text: String) -> Response<Body> {
    let mut response = plain(StatusCode::OK, text);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// A good answer that is JSON.
pub(super) fn json_body(value: &Value) -> Response<Body> {
    typed("application/json", value.to_string())
}
