//! Request attributes: the verb and target of a request, in the same form for REST and gRPC. Flow
//! control classifies requests by them, and the audit log records them.

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use http::Request;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kontiki_base::limits;
use kontiki_proto::api;
use kontiki_proto::api::resources_server::SERVICE_NAME;
use kontiki_proto::api::write::Write;
use kontiki_registry::authz::Target;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::status::Status;
use prost::Message as _;

use super::labels::CONNECT_SUBRESOURCES;
use super::path::{Path, ResourcePath};
use super::query::exact_name_match;
use super::request_info::RequestInfo;
use crate::error::Result;

/// Every gRPC message is prefixed with a compression flag and a 4-byte length.
const GRPC_FRAME_HEADER_BYTES: usize = 5;

/// One verb on one target. A transaction has one of these for each write.
#[derive(Clone, Debug)]
pub(crate) struct RequestAttributes {
    /// The verb that is used for authorization.
    pub(crate) verb: String,
    pub(crate) path: Path,
    /// The `limit` of a list request; zero means no limit.
    pub(crate) limit: usize,
    /// gRPC only: the object or patch in the request.
    pub(crate) payload: Bytes,
}

impl RequestAttributes {
    /// Builds the attributes from the request line and headers. For gRPC these give only the
    /// method, which becomes a non-resource path.
    pub(crate) fn from_request_info(info: &RequestInfo) -> Self {
        let (verb, path) = match (&info.path, info.target()) {
            (Path::NonResource(service), _) if info.front_end == "grpc" => (
                "post",
                Path::NonResource(format!("/{service}/{}", info.verb())),
            ),
            (Path::Resource(path), Target::Resource { name, .. }) => (
                info.verb(),
                Path::Resource(ResourcePath {
                    name: name.into(),
                    ..path.clone()
                }),
            ),
            (path, _) => (info.verb(), path.clone()),
        };
        Self {
            verb: verb.into(),
            path,
            limit: info.query.get("limit").parse().unwrap_or(0),
            payload: Bytes::new(),
        }
    }

    pub(crate) fn target(&self) -> Target<'_> {
        match &self.path {
            Path::NonResource(path) => Target::Path(path),
            Path::Resource(p) => Target::Resource {
                group: &p.group,
                resource: &p.plural,
                subresource: &p.subresource,
                namespace: &p.namespace,
                name: &p.name,
            },
        }
    }

    /// Returns whether the request opens a long-running connection to a pod or node.
    pub(crate) fn is_connection(&self) -> bool {
        matches!(
            &self.path,
            Path::Resource(path)
                if path.subresource == "log"
                    || CONNECT_SUBRESOURCES.contains(&path.subresource.as_str())
        )
    }

    fn for_object(verb: &str, object: Option<api::ObjectRef>, payload: Bytes) -> Self {
        let api::ObjectRef {
            resource,
            namespace,
            name,
            subresource: sub,
        } = object.unwrap_or_default();
        let api::Resource {
            group,
            version,
            resource: plural,
        } = resource.unwrap_or_default();
        let path = Path::Resource(ResourcePath {
            group,
            version,
            namespace,
            plural,
            name,
            subresource: sub,
            legacy_watch: false,
        });
        Self {
            verb: verb.into(),
            path,
            limit: 0,
            payload,
        }
    }

    fn for_collection(
        verb: &str,
        api::ListRequest {
            resource,
            namespace,
            field_selector,
            limit,
            ..
        }: api::ListRequest,
    ) -> Self {
        let collection = api::ObjectRef {
            resource,
            namespace,
            name: exact_name_match(&field_selector).into(),
            subresource: String::new(),
        };
        Self {
            limit: usize::try_from(limit).unwrap_or(0),
            ..Self::for_object(verb, Some(collection), Bytes::new())
        }
    }

    fn for_write(write: Write) -> Self {
        match write {
            Write::Create(api::CreateRequest {
                resource,
                namespace,
                object,
                subresource,
                name,
                ..
            }) => {
                // A new object's name is in the object itself.
                let name = if subresource.is_empty() {
                    String::new()
                } else {
                    name
                };
                Self::for_object(
                    "create",
                    Some(api::ObjectRef {
                        resource,
                        namespace,
                        name,
                        subresource,
                    }),
                    raw_bytes(object),
                )
            }
            Write::Update(update) => {
                Self::for_object("update", update.r#ref, raw_bytes(update.object))
            }
            Write::Patch(patch) => Self::for_object("patch", patch.r#ref, patch.patch),
            Write::Delete(delete) => Self::for_object("delete", delete.r#ref, Bytes::new()),
        }
    }
}

fn raw_bytes(object: Option<api::Object>) -> Bytes {
    object.unwrap_or_default().raw
}

/// Returns whether the request calls the gRPC `Resources` service, whose verb and target are in the
/// message.
pub(crate) fn has_attributes_in_body(info: &RequestInfo) -> bool {
    info.front_end == "grpc"
        && matches!(&info.path, Path::NonResource(service) if service == SERVICE_NAME)
}

/// Returns whether the request is a gRPC write whose message can contain objects.
pub(crate) fn may_carry_objects(info: &RequestInfo) -> bool {
    has_attributes_in_body(info)
        && matches!(
            info.verb(),
            "Create" | "Update" | "Patch" | "Apply" | "Transact"
        )
}

/// Returns the message length from the gRPC frame header. Reads only as much of the body as
/// necessary, and puts it back for the handler.
pub(crate) async fn peek_message_length(request: &mut Request<Body>) -> usize {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream();
    let mut header = Vec::new();
    let mut chunks = Vec::new();
    while header.len() < GRPC_FRAME_HEADER_BYTES
        && chunks.len() < GRPC_FRAME_HEADER_BYTES
        && let Some(chunk) = rest.next().await
    {
        header.extend(chunk.iter().flatten().take(GRPC_FRAME_HEADER_BYTES));
        chunks.push(chunk);
    }
    *request.body_mut() = Body::from_stream(futures::stream::iter(chunks).chain(rest));
    // If the frame header is still incomplete, assume the maximum size.
    header
        .get(1..GRPC_FRAME_HEADER_BYTES)
        .and_then(|mut length| usize::try_from(length.get_u32()).ok())
        .unwrap_or(limits::MAX_BODY_BYTES)
}

/// Reads the whole gRPC body, and puts it back for the handler.
pub(crate) async fn buffer_body(request: &mut Request<Body>) -> Result<Bytes> {
    let body = Limited::new(
        std::mem::take(request.body_mut()),
        limits::MAX_BODY_BYTES + GRPC_FRAME_HEADER_BYTES,
    )
    .collect()
    .await;
    let body = body.map_err(|e| {
        if e.is::<LengthLimitError>() {
            Status::too_large(limits::MAX_BODY_BYTES)
        } else {
            Status::bad_request(e.to_string())
        }
    });
    let body = body?.to_bytes();
    *request.body_mut() = body.clone().into();
    Ok(body)
}

/// Reads the attributes from a gRPC message. Returns none if the message is malformed; the handler
/// reports that error.
pub(crate) async fn read_attributes(
    registry: &Registry,
    method: &str,
    request: &mut Request<Body>,
) -> Result<Vec<RequestAttributes>> {
    let mut actions = split_messages(buffer_body(request).await?)
        .next()
        .and_then(|message| decode_attributes(method, message))
        .unwrap_or_default();
    for attributes in &mut actions {
        // The handler ignores the namespace of a cluster-scoped resource, so that namespace must
        // not affect which rule matches.
        if let Path::Resource(path) = &mut attributes.path
            && registry.resource_types().any(|resource_type| {
                !resource_type.namespaced
                    && resource_type.plural == path.plural
                    && resource_type.group == path.group
            })
        {
            path.namespace = if path.plural == "namespaces" && path.group.is_empty() {
                path.name.clone()
            } else {
                String::new()
            };
        }
    }
    Ok(actions)
}

fn split_messages(mut body: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        body.try_get_u8().ok()?;
        let length = usize::try_from(body.try_get_u32().ok()?).ok()?;
        (length <= body.len()).then(|| body.split_to(length))
    })
}

fn decode_attributes(method: &str, message: Bytes) -> Option<Vec<RequestAttributes>> {
    let decoded = match method {
        "Get" => api::GetRequest::decode(message)
            .map(|get| RequestAttributes::for_object("get", get.r#ref, Bytes::new())),
        "List" => api::ListRequest::decode(message)
            .map(|list| RequestAttributes::for_collection("list", list)),
        "Watch" => api::WatchRequest::decode(message).map(
            |api::WatchRequest {
                 resource,
                 namespace,
                 field_selector,
                 ..
             }| {
                RequestAttributes::for_collection(
                    "watch",
                    api::ListRequest {
                        resource,
                        namespace,
                        field_selector,
                        ..Default::default()
                    },
                )
            },
        ),
        "Create" => api::CreateRequest::decode(message)
            .map(Write::Create)
            .map(RequestAttributes::for_write),
        "Update" => api::UpdateRequest::decode(message)
            .map(Write::Update)
            .map(RequestAttributes::for_write),
        "Patch" => api::PatchRequest::decode(message)
            .map(Write::Patch)
            .map(RequestAttributes::for_write),
        "Delete" => api::DeleteRequest::decode(message)
            .map(Write::Delete)
            .map(RequestAttributes::for_write),
        "Apply" => api::ApplyRequest::decode(message).map(|apply| {
            RequestAttributes::for_object("patch", apply.r#ref, raw_bytes(apply.object))
        }),
        "DeleteCollection" => api::DeleteCollectionRequest::decode(message).map(|collection| {
            RequestAttributes::for_collection(
                "deletecollection",
                collection.list.unwrap_or_default(),
            )
        }),
        "Transact" => {
            // A transaction with more writes is rejected as a whole.
            let writes = api::TransactRequest::decode(message)
                .ok()?
                .writes
                .into_iter()
                .take(limits::MAX_TRANSACT_OBJECTS);
            return writes
                .map(|decoded| decoded.write.map(RequestAttributes::for_write))
                .collect();
        }
        _ => return None,
    };
    decoded.ok().map(|decoded| vec![decoded])
}

/// Returns the objects in a gRPC response: the items of a list, or otherwise one object per action.
pub(crate) fn response_objects(method: &str, body: Bytes) -> Vec<Bytes> {
    let objects = |message| match method {
        "Get" | "Create" | "Update" | "Patch" | "Apply" => {
            api::Object::decode(message).map(|object| vec![object])
        }
        "Delete" => {
            api::DeleteResponse::decode(message).map(|response| Vec::from_iter(response.object))
        }
        "List" => api::ListResponse::decode(message).map(|response| response.items),
        "Transact" => api::TransactResponse::decode(message).map(|response| response.objects),
        _ => Ok(Vec::new()),
    };
    split_messages(body)
        .flat_map(|message| objects(message).unwrap_or_default())
        .map(|object| object.raw)
        .collect()
}
