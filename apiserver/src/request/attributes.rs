//! Request attributes: the verb and target of a request, in the same form for REST and gRPC. Flow
//! control classifies requests by them, and the audit log records them.

use axum::body::Body;
use bytes::Bytes;
use http::Request;
use kontiki_base::limits;
use kontiki_proto::api::write::Write;
use kontiki_proto::api::{
    self, discovery_server, history_server, resources_server, streams_server, watches_server,
};
use kontiki_registry::authz::Target;
use kontiki_registry::resource_table::Registry;
use prost::Message as _;

use super::grpc_call::Call;
use super::grpc_frames::{buffer_first_message, split_messages};
use super::grpc_options::CallOptions;
use super::labels::CONNECT_SUBRESOURCES;
use super::path::{self, Path, ResourcePath};
use super::protocol::Protocol;
use super::query::{exact_match, exact_name_match};
use super::request_info::RequestInfo;
use crate::error::Result;

/// One verb on one target. A transaction has one of these for each write.
#[derive(Clone, Debug)]
pub(crate) struct RequestAttributes {
    /// The verb that is used for authorization.
    pub(crate) verb: String,
    pub(crate) path: Path,
    /// The `limit` of a list request; zero means no limit.
    pub(crate) limit: usize,
    /// The `spec.nodeName` that the field selector of a list requires, if any.
    pub(crate) node_name: String,
    /// gRPC only: the object or patch in the request.
    pub(crate) payload: Bytes,
    /// gRPC only: what a REST request has in its query.
    pub(crate) options: CallOptions,
}

impl RequestAttributes {
    /// Builds the attributes from the request line and headers. For gRPC these give only the
    /// method, which becomes a non-resource path.
    pub(crate) fn from_request_info(info: &RequestInfo) -> Self {
        let (verb, path) = match (&info.path, info.target()) {
            (Path::NonResource(service), _) if info.protocol == Protocol::Grpc => (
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
            node_name: exact_match(info.query.get("fieldSelector"), "spec.nodeName").into(),
            payload: Bytes::new(),
            options: CallOptions::default(),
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
            node_name: String::new(),
            payload,
            options: CallOptions::default(),
        }
    }

    fn for_path(path: &str) -> Self {
        Self {
            verb: "get".into(),
            path: Path::NonResource(path.into()),
            limit: 0,
            node_name: String::new(),
            payload: Bytes::new(),
            options: CallOptions::default(),
        }
    }

    fn for_collection(verb: &str, list: api::ListRequest) -> Self {
        let collection = api::ObjectRef {
            resource: list.resource,
            namespace: list.namespace,
            name: exact_name_match(&list.field_selector).into(),
            subresource: String::new(),
        };
        Self {
            limit: usize::try_from(list.limit).unwrap_or(0),
            node_name: exact_match(&list.field_selector, "spec.nodeName").into(),
            ..Self::for_object(verb, Some(collection), Bytes::new())
        }
    }

    fn for_watch(resource: Option<api::Resource>, namespace: String, selector: String) -> Self {
        let list = api::ListRequest {
            resource,
            namespace,
            field_selector: selector,
            ..api::ListRequest::default()
        };
        Self::for_collection("watch", list)
    }

    fn for_pod(verb: &str, subresource: &str, namespace: String, name: String) -> Self {
        let pod = api::ObjectRef {
            resource: Some(api::Resource {
                group: String::new(),
                version: "v1".into(),
                resource: "pods".into(),
            }),
            namespace,
            name,
            subresource: subresource.to_ascii_lowercase(),
        };
        Self::for_object(verb, Some(pod), Bytes::new())
    }

    fn for_proxy(request: api::ProxyRequest) -> Option<Self> {
        let target = api::ObjectRef {
            subresource: "proxy".into(),
            ..request.r#ref?
        };
        let mut attributes = Self::for_object("", Some(target), Bytes::new());
        if let Path::Resource(path) = &attributes.path {
            attributes.verb = path::verb(&proxy_method(&request.method)?, path, false).into();
        }
        Some(attributes)
    }

    fn for_call(call: Call) -> Self {
        Self {
            options: CallOptions::of(&call),
            ..Self::for_target_of(call)
        }
    }

    fn for_target_of(call: Call) -> Self {
        match call {
            Call::Get(get) => Self::for_object("get", get.r#ref, Bytes::new()),
            Call::List(list) => Self::for_collection("list", list),
            Call::Watch(watch) => {
                Self::for_watch(watch.resource, watch.namespace, watch.field_selector)
            }
            Call::Create(create) => {
                let object = api::ObjectRef {
                    resource: create.resource,
                    namespace: create.namespace,
                    // A new object's name is in the object itself.
                    name: if create.subresource.is_empty() {
                        String::new()
                    } else {
                        create.name
                    },
                    subresource: create.subresource,
                };
                Self::for_object("create", Some(object), raw_bytes(create.object))
            }
            Call::Update(update) => {
                Self::for_object("update", update.r#ref, raw_bytes(update.object))
            }
            Call::Patch(patch) => Self::for_object("patch", patch.r#ref, patch.patch),
            Call::Apply(apply) => Self::for_object("patch", apply.r#ref, raw_bytes(apply.object)),
            Call::Delete(delete) => Self::for_object("delete", delete.r#ref, Bytes::new()),
            Call::DeleteCollection(delete) => {
                Self::for_collection("deletecollection", delete.list.unwrap_or_default())
            }
        }
    }

    fn for_write(write: Write, common: Option<&api::WriteOptions>) -> Self {
        let own = Self::for_call(match write {
            Write::Create(create) => Call::Create(create),
            Write::Update(update) => Call::Update(update),
            Write::Patch(patch) => Call::Patch(patch),
            Write::Apply(apply) => Call::Apply(apply),
            Write::Delete(delete) => Call::Delete(delete),
            Write::Check(check) => return Self::for_object("get", check.r#ref, Bytes::new()),
        });
        Self {
            options: own.options.with_write(common),
            ..own
        }
    }
}

/// Parses the HTTP method of a `Streams.Proxy` call.
pub(crate) fn proxy_method(name: &str) -> Option<http::Method> {
    match name {
        "" => Some(http::Method::GET),
        name => name.parse().ok(),
    }
}

fn raw_bytes(object: Option<api::Object>) -> Bytes {
    object.unwrap_or_default().raw
}

/// Returns whether the request is a gRPC call of the Kubernetes API, whose verb and target follow
/// from its method and message.
pub(crate) fn has_attributes_in_body(info: &RequestInfo) -> bool {
    info.typed.is_some()
        || matches!(
            info.grpc_service(),
            Some(
                resources_server::SERVICE_NAME
                    | streams_server::SERVICE_NAME
                    | watches_server::SERVICE_NAME
                    | discovery_server::SERVICE_NAME
                    | history_server::SERVICE_NAME
            )
        )
}

/// Returns whether a call of the Kubernetes API sends further messages after the first.
pub(crate) fn has_request_stream(info: &RequestInfo) -> bool {
    matches!(info.verb(), "Exec" | "Attach" | "PortForward")
}

/// Returns whether the fields of a call's message are messages that have repeated fields.
pub(crate) fn has_nested_lists(info: &RequestInfo) -> bool {
    has_request_stream(info) || info.grpc_service() == Some(watches_server::SERVICE_NAME)
}

/// Returns whether the request is a gRPC call that connects to a pod, a Service or a node.
pub(crate) fn is_grpc_stream(info: &RequestInfo) -> bool {
    info.grpc_service() == Some(streams_server::SERVICE_NAME)
}

/// Reads as much of a gRPC request as its handler needs before it can authorize the caller.
pub(crate) async fn buffer_request(
    info: &RequestInfo,
    request: &mut Request<Body>,
) -> Result<Bytes> {
    buffer_first_message(request, has_request_stream(info)).await
}

/// Reads the attributes from a gRPC message. Returns none if the message is malformed; the handler
/// reports that error.
pub(crate) async fn read_attributes(
    registry: &Registry,
    info: &RequestInfo,
    request: &mut Request<Body>,
) -> Result<Vec<RequestAttributes>> {
    let mut actions = split_messages(buffer_request(info, request).await?)
        .next()
        .and_then(|message| decode_attributes(info, message))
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

fn decode_attributes(info: &RequestInfo, message: Bytes) -> Option<Vec<RequestAttributes>> {
    if let Some(typed) = &info.typed {
        let (call, _) = typed.decode(message).ok()?;
        return Some(vec![RequestAttributes::for_call(call)]);
    }
    // The handlers reject a request with more writes or selections than are read here.
    match (info.grpc_service()?, info.verb()) {
        (resources_server::SERVICE_NAME, "Transact") => {
            let api::TransactRequest { writes, options } =
                api::TransactRequest::decode(message).ok()?;
            let writes = writes.into_iter().take(limits::MAX_TRANSACT_OBJECTS);
            writes
                .map(|write| Some(RequestAttributes::for_write(write.write?, options.as_ref())))
                .collect()
        }
        (resources_server::SERVICE_NAME, method) => {
            Call::decode(method, message).map(|call| vec![RequestAttributes::for_call(call)])
        }
        (watches_server::SERVICE_NAME, _) => {
            let request = api::WatchSelectionsRequest::decode(message).ok()?;
            let selections = request
                .selections
                .into_iter()
                .take(limits::MAX_WATCH_SELECTIONS);
            let to_attributes = |selection: api::Selection| {
                RequestAttributes::for_call(Call::Watch(api::WatchRequest {
                    resource: selection.resource,
                    namespace: selection.namespace,
                    label_selector: selection.label_selector,
                    field_selector: selection.field_selector,
                    after_revision: request.after_revision,
                    bookmarks: true,
                }))
            };
            Some(selections.map(to_attributes).collect())
        }
        (discovery_server::SERVICE_NAME, method) => {
            let path = if method == "GetVersion" {
                "/version"
            } else {
                "/apis"
            };
            Some(vec![RequestAttributes::for_path(path)])
        }
        (history_server::SERVICE_NAME, method) => {
            decode_history_attributes(method, message).map(|only| vec![only])
        }
        (_, method) => decode_stream_attributes(method, message).map(|only| vec![only]),
    }
}

fn decode_history_attributes(method: &str, message: Bytes) -> Option<RequestAttributes> {
    let (resource, namespace, name) = if method == "ListAt" {
        let request = api::ListAtRequest::decode(message).ok()?;
        (request.resource, request.namespace, request.name)
    } else {
        let request = api::ListChangesRequest::decode(message).ok()?;
        (request.resource, request.namespace, request.name)
    };
    if resource.is_none() {
        return Some(RequestAttributes::for_path("/history"));
    }
    let verb = if name.is_empty() { "list" } else { "get" };
    let object = api::ObjectRef {
        resource,
        namespace,
        name,
        subresource: String::new(),
    };
    Some(RequestAttributes::for_object(
        verb,
        Some(object),
        Bytes::new(),
    ))
}

fn decode_stream_attributes(method: &str, message: Bytes) -> Option<RequestAttributes> {
    let (verb, namespace, pod) = match method {
        "Log" => {
            let log = api::LogRequest::decode(message).ok()?;
            ("get", log.namespace, log.pod)
        }
        "Exec" | "Attach" => {
            let start = api::CommandRequest::decode(message).ok()?.start?;
            ("create", start.namespace, start.pod)
        }
        "PortForward" => {
            let start = api::PortForwardRequest::decode(message).ok()?.start?;
            ("create", start.namespace, start.pod)
        }
        "Proxy" => return RequestAttributes::for_proxy(api::ProxyRequest::decode(message).ok()?),
        _ => return None,
    };
    Some(RequestAttributes::for_pod(verb, method, namespace, pod))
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
