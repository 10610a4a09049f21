//! Answers: bytes as they are kept wherever possible, trees where a table, metadata or another encoding is asked for.

use std::sync::Arc;

use axum::body::Body;
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderValue, Response, StatusCode, header};
use http_body::Body as _;
use kontiki_registry::columns::{self, IncludeObject};
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use serde_json::{Value, json};

use crate::cache::change::Cached;
use crate::codec;
use crate::compress::{self, Compressible};
use crate::crd::Custom;
use crate::error::Result;
use crate::negotiate::{Form, MEDIA_TYPES, Media, View};
use crate::verbs::{bytes_of, served};

/// An answer with a body.
pub(crate) fn respond(code: u16, content_type: &'static str, body: impl Into<Body>) -> Response<Body> {
    let mut response: Response<Body> = Response::new(body.into());
    if response.body().size_hint().exact().is_some_and(|length| length > compress::THRESHOLD_BYTES as u64) {
        response.extensions_mut().insert(Compressible);
    }
    *response.status_mut() = StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    response
}

/// JSON ends with its line.
pub(crate) fn line(json: &[u8]) -> Bytes {
    let mut line = BytesMut::with_capacity(json.len() + 1);
    line.put_slice(json);
    line.put_u8(b'\n');
    line.freeze()
}

/// The answer to a request that failed.
pub(crate) fn failure(status: &Status) -> Response<Body> {
    crate::audit::notes::failed(status);
    let mut response = respond(status.http, "application/json", line(&codec::to_bytes(&status.to_json())));
    if let Some(seconds) = status.retry_after() {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

/// A tree in the negotiated encoding.
pub(crate) fn tree(code: u16, form: Form, value: &Value) -> Result<Response<Body>> {
    Ok(respond(code, form.media.content_type(), encoded(form, value)?))
}

pub(super) fn encoded(form: Form, value: &Value) -> Result<Bytes> {
    Ok(match form.media {
        Media::Json if form.pretty => {
            serde_json::to_vec_pretty(&codec::Ordered::new(value)).map_err(|e| Status::internal(&e.to_string()))?.into()
        }
        Media::Json => line(&codec::to_bytes(value)),
        Media::Yaml => serde_yaml_ng::to_string(value).map_err(|e| Status::internal(&e.to_string()))?.into(),
        Media::Protobuf => {
            let text = |key: &str| value[key].as_str().unwrap_or_default();
            let gvk = kontiki_base::object::Gvk::from_api_version(text("apiVersion"), text("kind"));
            kontiki_registry::protobuf::encode(&gvk, value).map_err(|_| Status::not_acceptable(MEDIA_TYPES))?.into()
        }
    })
}

/// Which part of an object a table row carries.
pub(crate) fn include(text: &str) -> Result<IncludeObject> {
    match text {
        "" | "Metadata" => Ok(IncludeObject::Metadata),
        "None" => Ok(IncludeObject::None),
        "Object" => Ok(IncludeObject::Object),
        other => Err(Status::bad_request(format!("unrecognized includeObject {other:?}: None, Metadata or Object is needed"))),
    }
}

/// What answers need besides the objects: which part of them rows of a table carry, the columns of a custom resource, the time.
#[derive(Clone, Debug)]
pub(crate) struct Show {
    /// Part of the object in a row.
    pub(crate) include: IncludeObject,
    /// Columns, if the kind is not built in.
    pub(crate) custom: Option<Arc<Custom>>,
    /// Now, in seconds.
    pub(crate) now: i64,
}

/// One object in the negotiated form.
pub(crate) fn one(code: u16, row: &Row, form: Form, show: &Show, object: &Value) -> Result<Response<Body>> {
    match form.view {
        View::Whole => tree(code, form, object),
        View::Table(version) => {
            let meta = json!({"resourceVersion": object["metadata"]["resourceVersion"]});
            tree(code, form, &table(row, &[object], meta, show, version))
        }
        View::Partial(version) => tree(code, form, &partial(object, version)),
        View::PartialList(_) => Err(wrong_shape(row, "PartialObjectMetadataList", "not a list")),
    }
}

/// One object whose bytes are at hand.
pub(crate) fn cached(row: &Row, form: Form, show: &Show, object: &Cached) -> Result<Response<Body>> {
    if form == Form::default() {
        return Ok(respond(200, Media::Json.content_type(), line(&bytes_of(row, object))));
    }
    one(200, row, form, show, &served(row, object.value()))
}

pub(super) fn wrong_shape(row: &Row, asked: &str, is: &str) -> Status {
    let mut status = Status::not_acceptable(MEDIA_TYPES);
    let group = if row.group.is_empty() { "core" } else { row.group.split('.').next().unwrap_or_default() };
    let kind = if is == "a list" { &row.list_kind } else { &row.kind };
    status.message = format!("you requested {asked}, but the requested object is {is} (*{group}.{kind})");
    status
}

/// A table of `meta.k8s.io`.
pub(crate) fn table(row: &Row, items: &[&Value], meta: Value, show: &Show, version: &str) -> Value {
    let mut table = match &show.custom {
        Some(custom) => custom.columns.table(items, meta, show.include, show.now),
        None => columns::table(&row.gvk(), items, meta, show.include, show.now),
    };
    if version != "v1" {
        table["apiVersion"] = json!(format!("meta.k8s.io/{version}"));
    }
    table
}

/// An object's metadata alone.
pub(crate) fn partial(object: &Value, version: &str) -> Value {
    json!({"kind": "PartialObjectMetadata", "apiVersion": format!("meta.k8s.io/{version}"), "metadata": object["metadata"]})
}
