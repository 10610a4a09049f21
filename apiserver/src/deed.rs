//! What a request does, in the same words for both doors: fairness sorts by it, and the audit log tells of it.

use axum::body::Body;
use bytes::{Buf as _, Bytes};
use futures::StreamExt as _;
use http::Request;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kontiki_base::limits;
use kontiki_proto::api::resources_server::SERVICE_NAME;
use kontiki_proto::api::{self, write::Write};
use kontiki_registry::rbac::Target;
use kontiki_registry::status::Status;
use kontiki_registry::table::Registry;
use prost::Message as _;

use crate::error::Result;
use crate::facts::Facts;
use crate::metrics::labels::CONNECTIONS;
use crate::path::{Path, ResourcePath};
use crate::query::only_name;

/// A flag and a length stand before every message of gRPC.
const FRAME_HEAD: usize = 5;

/// One verb on one thing. A transaction has several.
#[derive(Clone, Debug)]
pub(crate) struct Deed {
    /// As authorization knows it.
    pub(crate) verb: String,
    pub(crate) path: Path,
    /// Of a list: at most so many objects. Zero: all.
    pub(crate) limit: usize,
    /// At the gRPC door: the object or the patch that was sent.
    pub(crate) sent: Bytes,
}

impl Deed {
    /// What the head of a request says. At the gRPC door that is only the method, as a path.
    pub(crate) fn of(facts: &Facts) -> Self {
        let (verb, path) = match (&facts.path, facts.target()) {
            (Path::Other(service), _) if facts.door == "grpc" => ("post", Path::Other(format!("/{service}/{}", facts.verb()))),
            (Path::Resource(path), Target::Resource { name, .. }) => {
                (facts.verb(), Path::Resource(ResourcePath { name: name.into(), ..path.clone() }))
            }
            (path, _) => (facts.verb(), path.clone()),
        };
        Self { verb: verb.into(), path, limit: facts.query.get("limit").parse().unwrap_or(0), sent: Bytes::new() }
    }

    pub(crate) fn target(&self) -> Target<'_> {
        match &self.path {
            Path::Other(path) => Target::Path(path),
            Path::Resource(p) => {
                Target::Resource { group: &p.group, resource: &p.plural, subresource: &p.sub, namespace: &p.namespace, name: &p.name }
            }
        }
    }

    /// Whether it leads into a pod or to a node, for as long as the caller likes.
    pub(crate) fn is_connection(&self) -> bool {
        matches!(&self.path, Path::Resource(path) if path.sub == "log" || CONNECTIONS.contains(&path.sub.as_str()))
    }

    fn on(verb: &str, object: Option<api::ObjectRef>, sent: Bytes) -> Self {
        let api::ObjectRef { resource, namespace, name, subresource: sub } = object.unwrap_or_default();
        let api::Resource { group, version, resource: plural } = resource.unwrap_or_default();
        let path = Path::Resource(ResourcePath { group, version, namespace, plural, name, sub, legacy_watch: false });
        Self { verb: verb.into(), path, limit: 0, sent }
    }

    fn on_all(verb: &str, api::ListRequest { resource, namespace, field_selector, limit, .. }: api::ListRequest) -> Self {
        let all = api::ObjectRef { resource, namespace, name: only_name(&field_selector).into(), subresource: String::new() };
        Self { limit: usize::try_from(limit).unwrap_or(0), ..Self::on(verb, Some(all), Bytes::new()) }
    }

    fn write(write: Write) -> Self {
        match write {
            Write::Create(api::CreateRequest { resource, namespace, object, subresource, name, .. }) => {
                // The name of a new object is the one in it.
                let name = if subresource.is_empty() { String::new() } else { name };
                Self::on("create", Some(api::ObjectRef { resource, namespace, name, subresource }), raw(object))
            }
            Write::Update(update) => Self::on("update", update.r#ref, raw(update.object)),
            Write::Patch(patch) => Self::on("patch", patch.r#ref, patch.patch),
            Write::Delete(delete) => Self::on("delete", delete.r#ref, Bytes::new()),
        }
    }
}

fn raw(object: Option<api::Object>) -> Bytes {
    object.unwrap_or_default().raw
}

/// Whether what a request does stands in its body.
pub(crate) fn is_in_body(facts: &Facts) -> bool {
    facts.door == "grpc" && matches!(&facts.path, Path::Other(service) if service == SERVICE_NAME)
}

/// Whether its message may hold objects.
pub(crate) fn brings_objects(facts: &Facts) -> bool {
    is_in_body(facts) && matches!(facts.verb(), "Create" | "Update" | "Patch" | "Apply" | "Transact")
}

/// The length that the message of such a request says it has. No more is read than that takes, and it is left there for the handler.
pub(crate) async fn announced(request: &mut Request<Body>) -> usize {
    let mut rest = std::mem::take(request.body_mut()).into_data_stream();
    let (mut head, mut pieces) = (Vec::new(), Vec::new());
    while head.len() < FRAME_HEAD
        && pieces.len() < FRAME_HEAD
        && let Some(piece) = rest.next().await
    {
        head.extend(piece.iter().flatten().take(FRAME_HEAD));
        pieces.push(piece);
    }
    *request.body_mut() = Body::from_stream(futures::stream::iter(pieces).chain(rest));
    // Who does not get to the point is taken for large.
    head.get(1..FRAME_HEAD).and_then(|mut length| usize::try_from(length.get_u32()).ok()).unwrap_or(limits::BODY_BYTES)
}

/// Waits for the whole message, and leaves it there for the handler.
pub(crate) async fn arrived(request: &mut Request<Body>) -> Result<Bytes> {
    let body = Limited::new(std::mem::take(request.body_mut()), limits::BODY_BYTES + FRAME_HEAD).collect().await;
    let body = body
        .map_err(|e| if e.is::<LengthLimitError>() { Status::too_large(limits::BODY_BYTES) } else { Status::bad_request(e.to_string()) });
    let body = body?.to_bytes();
    *request.body_mut() = body.clone().into();
    Ok(body)
}

/// What such a request does. Nothing if its message makes no sense: the handler will say so.
pub(crate) async fn read(kinds: &Registry, method: &str, request: &mut Request<Body>) -> Result<Vec<Deed>> {
    let mut deeds = messages(arrived(request).await?).next().and_then(|message| asked(method, message)).unwrap_or_default();
    for deed in &mut deeds {
        // The handler passes over a namespace that the kind cannot have: it must not choose a rule.
        if let Path::Resource(path) = &mut deed.path
            && kinds.rows().any(|row| !row.namespaced && row.plural == path.plural && row.group == path.group)
        {
            path.namespace = if path.plural == "namespaces" && path.group.is_empty() { path.name.clone() } else { String::new() };
        }
    }
    Ok(deeds)
}

fn messages(mut body: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        body.try_get_u8().ok()?;
        let length = usize::try_from(body.try_get_u32().ok()?).ok()?;
        (length <= body.len()).then(|| body.split_to(length))
    })
}

fn asked(method: &str, message: Bytes) -> Option<Vec<Deed>> {
    let one = match method {
        "Get" => api::GetRequest::decode(message).map(|get| Deed::on("get", get.r#ref, Bytes::new())),
        "List" => api::ListRequest::decode(message).map(|list| Deed::on_all("list", list)),
        "Watch" => api::WatchRequest::decode(message).map(|api::WatchRequest { resource, namespace, field_selector, .. }| {
            Deed::on_all("watch", api::ListRequest { resource, namespace, field_selector, ..Default::default() })
        }),
        "Create" => api::CreateRequest::decode(message).map(Write::Create).map(Deed::write),
        "Update" => api::UpdateRequest::decode(message).map(Write::Update).map(Deed::write),
        "Patch" => api::PatchRequest::decode(message).map(Write::Patch).map(Deed::write),
        "Delete" => api::DeleteRequest::decode(message).map(Write::Delete).map(Deed::write),
        "Apply" => api::ApplyRequest::decode(message).map(|apply| Deed::on("patch", apply.r#ref, raw(apply.object))),
        "DeleteCollection" => {
            api::DeleteCollectionRequest::decode(message).map(|all| Deed::on_all("deletecollection", all.list.unwrap_or_default()))
        }
        "Transact" => {
            // One with more is refused as a whole.
            let writes = api::TransactRequest::decode(message).ok()?.writes.into_iter().take(limits::TRANSACT_OBJECTS);
            return writes.map(|one| one.write.map(Deed::write)).collect();
        }
        _ => return None,
    };
    one.ok().map(|one| vec![one])
}

/// The objects in the answer of a gRPC method: the items of a list, else one for each deed.
pub(crate) fn answered(method: &str, body: Bytes) -> Vec<Bytes> {
    let objects = |message| match method {
        "Get" | "Create" | "Update" | "Patch" | "Apply" => api::Object::decode(message).map(|object| vec![object]),
        "Delete" => api::DeleteResponse::decode(message).map(|answer| Vec::from_iter(answer.object)),
        "List" => api::ListResponse::decode(message).map(|answer| answer.items),
        "Transact" => api::TransactResponse::decode(message).map(|answer| answer.objects),
        _ => Ok(Vec::new()),
    };
    messages(body).flat_map(|message| objects(message).unwrap_or_default()).map(|object| object.raw).collect()
}
