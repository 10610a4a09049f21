//! Builds HTTP responses from bytes, JSON values and errors.

use axum::body::Body;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Body as _;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

use super::compress::{self, Compressible};
use crate::error::Result;
use crate::request::negotiate::{MEDIA_TYPES, MediaType, ResponseFormat};
use crate::storage::codec;

/// Builds a response, and marks it as compressible if the body is large.
pub(crate) fn respond(
    code: u16,
    content_type: &'static str,
    body: impl Into<Body>,
) -> Response<Body> {
    let mut response: Response<Body> = Response::new(body.into());
    if response
        .body()
        .size_hint()
        .exact()
        .is_some_and(|length| length > compress::THRESHOLD_BYTES as u64)
    {
        response.extensions_mut().insert(Compressible);
    }
    *response.status_mut() =
        StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

pub(crate) fn with_newline(json: &[u8]) -> Bytes {
    let mut line = BytesMut::with_capacity(json.len() + 1);
    line.put_slice(json);
    line.put_u8(b'\n');
    line.freeze()
}

pub(crate) fn error_response(status: &Status) -> Response<Body> {
    crate::audit::context::record_failure(status);
    let mut response = respond(
        status.http_code,
        "application/json",
        with_newline(&codec::to_bytes(&status.to_json())),
    );
    if let Some(seconds) = status.retry_after() {
        response
            .headers_mut()
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// Builds a response from a JSON value in the negotiated encoding.
pub(crate) fn value_response(
    code: u16,
    format: ResponseFormat,
    value: &Value,
) -> Result<Response<Body>> {
    Ok(respond(
        code,
        format.media.content_type(),
        encode_value(format, value)?,
    ))
}

pub(crate) fn encode_value(format: ResponseFormat, value: &Value) -> Result<Bytes> {
    Ok(match format.media {
        MediaType::Json if format.pretty => serde_json::to_vec_pretty(&codec::Ordered::new(value))
            .map_err(|e| Status::internal(&e.to_string()))?
            .into(),
        MediaType::Json => with_newline(&codec::to_bytes(value)),
        MediaType::Yaml => kontiki_base::yaml::to_string(value)
            .map_err(|e| Status::internal(&e.to_string()))?
            .into(),
        MediaType::Protobuf => to_protobuf(value, &value.to_json())?,
    })
}

/// Encodes a value as protobuf. `json` is its printed form.
pub(crate) fn to_protobuf(value: &Value, json: &[u8]) -> Result<Bytes> {
    let text = |key: &str| value[key].as_str().unwrap_or_default();
    let gvk = kontiki_base::object::Gvk::from_api_version(text("apiVersion"), text("kind"));
    kontiki_registry::protobuf::encode_json(&gvk, json)
        .map(Bytes::from)
        .map_err(|_| Status::not_acceptable(MEDIA_TYPES))
}

/// Returns the plain-text 404 response for an unknown path.
pub(crate) fn page_not_found() -> Response<Body> {
    respond(404, "text/plain; charset=utf-8", "404 page not found\n")
}

/// Returns the success Status with which bindings and evictions are answered.
pub(crate) fn success_status() -> Value {
    json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "code": 201})
}
