//! Sends a request to the REST API over the connection that gRPC uses.

use bytes::Bytes;
use http::HeaderMap;
pub use http::Method;
use http::header::{ACCEPT, CONTENT_TYPE};
use http_body_util::{BodyExt as _, Full, Limited};
use kontiki_base::{format_error_chain, limits};
use serde_json::Value;
use tonic::Status;
use tonic::body::Body;
use tower::ServiceExt as _;

use crate::transport::Channel;

/// Error messages are truncated to this length, because they end up in conditions and events.
const MAX_ERROR_CHARS: usize = 300;

#[derive(Clone, Debug)]
pub struct Request {
    pub method: Method,
    /// The path and the query.
    pub path: String,
    /// `null` sends no body. The body of a PATCH is a server-side apply.
    pub body: Value,
    accept: &'static str,
}

impl Request {
    pub fn new(method: Method, path: impl Into<String>, body: Value) -> Self {
        Self {
            method,
            path: path.into(),
            body,
            accept: "application/json",
        }
    }

    /// Asks for only the metadata of a list's objects. A server may send whole objects anyway.
    pub fn list_metadata(path: impl Into<String>) -> Self {
        Self {
            accept: "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,\
                     application/json",
            ..Self::get(path)
        }
    }

    pub fn get(path: impl Into<String>) -> Self {
        Self::new(Method::GET, path, Value::Null)
    }

    pub fn create(path: impl Into<String>, object: &Value) -> Self {
        Self::new(Method::POST, path, object.clone())
    }

    pub fn delete(path: impl Into<String>) -> Self {
        Self::new(Method::DELETE, path, Value::Null)
    }
}

#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    pub body: Bytes,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// Returns the start of the error message.
    pub fn message(&self) -> String {
        let message = status_message(&self.body);
        message.chars().take(MAX_ERROR_CHARS).collect()
    }
}

/// Returns the message of a `Status` object, or else the text of the body.
pub(crate) fn status_message(body: &[u8]) -> String {
    let json: Value = serde_json::from_slice(body).unwrap_or_default();
    let text = String::from_utf8_lossy(body);
    json["message"].as_str().unwrap_or(text.trim()).to_owned()
}

/// Sends a request once, without a deadline.
pub async fn send(
    channel: Channel,
    headers: &HeaderMap,
    request: &Request,
) -> Result<Response, Status> {
    let builder = http::Request::builder()
        .method(&request.method)
        .uri(&request.path)
        .header(ACCEPT, request.accept);
    let content_type = match request.method {
        Method::PATCH => "application/apply-patch+yaml",
        _ => "application/json",
    };
    let request = match &request.body {
        Value::Null => builder.body(Body::empty()),
        body => builder
            .header(CONTENT_TYPE, content_type)
            .body(Body::new(Full::new(Bytes::from(body.to_string())))),
    };
    let mut request = request.map_err(|e| Status::invalid_argument(e.to_string()))?;
    request.headers_mut().extend(headers.clone());
    let (parts, body) = channel
        .oneshot(request)
        .await
        .map_err(|e| Status::unavailable(format_error_chain(&e)))?
        .into_parts();
    let body = Limited::new(body, limits::MAX_EXTERNAL_RESPONSE_BYTES)
        .collect()
        .await
        .map_err(|e| Status::unavailable(e.to_string()))?
        .to_bytes();
    Ok(Response {
        status: parts.status.as_u16(),
        body,
    })
}

/// Returns the JSON at `path`.
pub(crate) async fn get(
    channel: Channel,
    headers: &HeaderMap,
    path: &str,
) -> Result<Value, Status> {
    let response = send(channel, headers, &Request::get(path)).await?;
    match response.status {
        _ if response.is_success() => serde_json::from_slice(&response.body)
            .map_err(|e| Status::internal(format!("response is not valid JSON: {e}"))),
        404 => Err(Status::not_found(response.message())),
        _ => Err(Status::unavailable(response.message())),
    }
}
