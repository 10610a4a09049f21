//! Reads what faults depend on from the body of a REST write, before its handler does.

use axum::body::{Body, HttpBody as _};
use http::Request;
use kontiki_base::object::Gvk;
use kontiki_registry::json::{list_at, str_at};
use kontiki_registry::protobuf;
use kontiki_tree::Value;

use super::memory::STREAM_WINDOW_BYTES;
use crate::error::Result;
use crate::memory;
use crate::request::body;
use crate::request::negotiate::MediaType;

#[derive(Default)]
pub(super) struct BodySummary {
    /// client-go sends the options of a delete in its body.
    pub(super) is_dry_run: bool,
    /// The object's `name`, or else its `generateName`.
    pub(super) name: String,
    pub(super) has_resource_version: bool,
    /// The kind of the owner that controls the object.
    pub(super) controller: Option<Gvk>,
}

impl BodySummary {
    /// Leaves the body in the request. The summary is empty if the body's length is unknown, or
    /// exceeds the memory that the request has reserved for it.
    pub(super) async fn peek(request: &mut Request<Body>) -> Result<Self> {
        let length = request.body().size_hint().upper().unwrap_or(0);
        if length == 0 || length > u64::from(STREAM_WINDOW_BYTES) {
            return Ok(Self::default());
        }
        memory::scoped(Self::read(request)).await
    }

    async fn read(request: &mut Request<Body>) -> Result<Self> {
        let bytes = body::read(std::mem::take(request.body_mut())).await?;
        *request.body_mut() = Body::from(bytes.clone());
        let media = match bytes.first() {
            Some(b'{' | b'[') => MediaType::Json,
            _ if protobuf::is_enveloped(&bytes) => MediaType::Protobuf,
            _ => MediaType::Yaml,
        };
        // The handler reports a malformed body.
        let value = body::decode_value(media, &bytes, "").await;
        Ok(Self::of(&value.unwrap_or_default()))
    }

    fn of(body: &Value) -> Self {
        let metadata = &body["metadata"];
        let name = match str_at(metadata, &["name"]) {
            "" => str_at(metadata, &["generateName"]),
            name => name,
        };
        let owners = list_at(metadata, &["ownerReferences"]);
        let controller = owners.iter().find(|owner| owner["controller"] == true);
        Self {
            is_dry_run: body["dryRun"][0] == "All",
            name: name.to_owned(),
            has_resource_version: !str_at(metadata, &["resourceVersion"]).is_empty(),
            controller: controller.map(|owner| {
                Gvk::from_api_version(str_at(owner, &["apiVersion"]), str_at(owner, &["kind"]))
            }),
        }
    }
}
