//! Renders an object in the view that the client asked for. Cached JSON and protobuf are sent
//! unchanged. Objects are parsed only for the other formats.

use super::protobuf::MessageEncoder;
use crate::error::Result;
use crate::memory;
use crate::request::negotiate::MEDIA_TYPES;
use crate::request::negotiate::MediaType;
use crate::request::negotiate::ResponseFormat;
use crate::request::negotiate::View;
use crate::response::basic::respond;
use crate::response::basic::value_response;
use crate::response::basic::with_newline;
use crate::storage::cache::change::CachedObject;
use crate::storage::cache::encodings::EncodingBudget;
use crate::storage::resources::custom::CustomResourceInfo;
use crate::storage::versions::bytes_to_serve;
use crate::storage::versions::served_bytes;
use crate::storage::versions::to_served_version;
use axum::body::Body;
use http::Response;
use kontiki_registry::printers;
use kontiki_registry::printers::IncludeObject;
use kontiki_registry::protobuf;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use kontiki_tree::json;
use std::sync::Arc;

/// Parses the `includeObject` query parameter, which selects the part of an object that a table row
/// includes.
pub(crate) fn parse_include_object(text: &str) -> Result<IncludeObject> {
    match text {
        "" | "Metadata" => Ok(IncludeObject::Metadata),
        "None" => Ok(IncludeObject::None),
        "Object" => Ok(IncludeObject::Object),
        other => Err(Status::bad_request(format!(
            "unrecognized includeObject {other:?}: must be None, Metadata or Object"
        ))),
    }
}

/// The inputs for rendering objects as a Table or as protobuf.
#[derive(Clone, Debug)]
pub(crate) struct RenderOptions {
    /// The part of the object that each row includes.
    pub(crate) include: IncludeObject,
    /// Provides the printer columns of a custom resource; `None` for a built-in one.
    pub(crate) custom: Option<Arc<CustomResourceInfo>>,
    /// The current time in seconds since the epoch.
    pub(crate) now: i64,
    pub(crate) encoding_budget: Arc<EncodingBudget>,
}

/// Builds the response for one object in the negotiated format.
pub(crate) fn object_response(
    code: u16,
    resource_type: &ResourceType,
    format: ResponseFormat,
    render: &RenderOptions,
    object: &Value,
) -> Result<Response<Body>> {
    match format.view {
        View::Full => value_response(code, format, object),
        View::Table(version) => {
            let meta = json!({"resourceVersion": object["metadata"]["resourceVersion"]});
            value_response(
                code,
                format,
                &to_table(resource_type, &[object], meta, render, version),
            )
        }
        View::PartialMetadata(version) => {
            value_response(code, format, &to_partial_metadata(object, version))
        }
        View::PartialMetadataList(_) => Err(view_mismatch_error(
            resource_type,
            "PartialObjectMetadataList",
            "not a list",
        )),
    }
}

/// Builds the response for a cached object.
pub(crate) async fn cached_response(
    resource_type: &Arc<ResourceType>,
    format: ResponseFormat,
    render: &RenderOptions,
    object: &CachedObject,
) -> Result<Response<Body>> {
    let is_rendered = format != ResponseFormat::default();
    let messages = MessageEncoder::new(resource_type, format, &render.encoding_budget)
        .filter(|_| !matches!(format.view, View::PartialMetadataList(_)));
    let bytes = messages
        .as_ref()
        .and_then(|messages| messages.bytes_to_send(&object.encodings))
        .unwrap_or_else(|| bytes_to_serve(resource_type, object, is_rendered));
    memory::reserve_for_response(bytes).await?;
    if let Some(messages) = messages {
        let body = protobuf::encode_envelope(&messages.kind, &messages.encode_object(object)?);
        return Ok(respond(200, protobuf::MEDIA_TYPE, body));
    }
    if !is_rendered {
        return Ok(respond(
            200,
            MediaType::Json.content_type(),
            with_newline(&served_bytes(resource_type, object)),
        ));
    }
    object_response(
        200,
        resource_type,
        format,
        render,
        &to_served_version(resource_type, object.value()),
    )
}

pub(super) fn view_mismatch_error(
    resource_type: &ResourceType,
    requested: &str,
    actual: &str,
) -> Status {
    let mut status = Status::not_acceptable(MEDIA_TYPES);
    let group = if resource_type.group.is_empty() {
        "core"
    } else {
        resource_type.group.split('.').next().unwrap_or_default()
    };
    let kind = if actual == "a list" {
        &resource_type.list_kind
    } else {
        &resource_type.kind
    };
    status.message = format!(
        "you requested {requested}, but the requested object is {actual} (*{group}.{kind})"
    );
    status
}

/// Renders objects as a `meta.k8s.io` Table.
pub(crate) fn to_table(
    resource_type: &ResourceType,
    items: &[&Value],
    meta: Value,
    render: &RenderOptions,
    version: &str,
) -> Value {
    let mut table = match &render.custom {
        Some(custom) => custom
            .columns
            .table(items, meta, render.include, render.now),
        None => printers::table(
            &resource_type.gvk(),
            items,
            meta,
            render.include,
            render.now,
        ),
    };
    if version != "v1" {
        table["apiVersion"] = json!(format!("meta.k8s.io/{version}"));
    }
    table
}

/// Renders an object as a PartialObjectMetadata.
pub(crate) fn to_partial_metadata(object: &Value, version: &str) -> Value {
    json!({
        "kind": "PartialObjectMetadata",
        "apiVersion": format!("meta.k8s.io/{version}"),
        "metadata": object["metadata"],
    })
}
