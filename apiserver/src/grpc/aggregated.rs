//! The gRPC verbs for aggregated APIs, such as `metrics.k8s.io`. Each is translated to REST.

use axum::body::Body;
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use http::{HeaderValue, Method, header};
use kontiki_base::limits;
use kontiki_proto::api;
use kontiki_registry::json::{self, list_at, str_at};
use kontiki_registry::patch::PatchType;
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};
use serde_json::value::RawValue;
use tokio_util::codec::{FramedRead, LinesCodec};
use tokio_util::io::StreamReader;

use super::context::CallContext;
use super::convert::{self, from_json};
use super::rest_bridge::{self, RestBridge, build_request, flag, optional, resource_path};
use super::state::GrpcApi;
use super::streams::{self, ResponseStream};
use crate::error::Result;
use crate::request::body;
use crate::response::grpc_status::to_tonic;

const JSON: &str = "application/json";

/// A resource that an aggregated API serves.
pub(super) struct Remote<'a> {
    bridge: &'a RestBridge,
    resource: api::Resource,
}

impl GrpcApi {
    /// Returns the resource if it belongs to an aggregated API.
    pub(super) fn remote(&self, resource: Option<&api::Resource>) -> Option<Remote<'_>> {
        let resource = resource.filter(|resource| !resource.group.is_empty())?;
        if convert::resolve_resource(&self.storage, Some(resource)).is_ok() {
            return None;
        }
        let apis = self.aggregator.discovery_with_metrics().into_iter();
        let versions = apis.filter(|api| {
            api.group == resource.group
                && (resource.version.is_empty() || api.version == resource.version)
        });
        // The preferred version of a group need not have all of its resources.
        let is_wanted = |other: &Value| str_at(other, &["name"]) == resource.resource;
        let api = versions.min_by_key(|api| !api.resources.iter().any(is_wanted))?;
        Some(Remote {
            bridge: &self.bridge,
            resource: api::Resource {
                version: api.version,
                ..resource.clone()
            },
        })
    }

    /// Returns the resource and the reference if the object belongs to an aggregated API.
    pub(super) fn remote_object<'a>(
        &self,
        object: Option<&'a api::ObjectRef>,
    ) -> Option<(Remote<'_>, &'a api::ObjectRef)> {
        self.remote(object?.resource.as_ref()).zip(object)
    }
}

/// A list from an aggregated API. Its items are parsed one at a time, because a JSON tree takes
/// many times the memory of its text.
#[derive(Default, serde::Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct RemoteList<'a> {
    api_version: String,
    kind: String,
    metadata: Value,
    #[serde(borrow)]
    items: Option<Vec<&'a RawValue>>,
}

/// A write to an aggregated API.
struct RemoteWrite<'a> {
    method: Method,
    path: String,
    query: Vec<(&'static str, String)>,
    options: Option<&'a api::WriteOptions>,
    content_type: &'static str,
    body: Bytes,
}

impl<'a> RemoteWrite<'a> {
    fn new(
        method: Method,
        path: String,
        options: Option<&'a api::WriteOptions>,
        body: &Value,
    ) -> Self {
        Self {
            method,
            path,
            query: Vec::new(),
            options,
            content_type: JSON,
            body: body.to_string().into(),
        }
    }
}

impl Remote<'_> {
    fn path(&self, namespace: &str, name: &str, subresource: &str) -> Result<String> {
        resource_path(&api::ObjectRef {
            resource: Some(self.resource.clone()),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            subresource: subresource.to_owned(),
        })
    }

    fn object_path(&self, object: &api::ObjectRef) -> Result<String> {
        if object.name.is_empty() {
            return Err(Status::bad_request("ref.name: required"));
        }
        self.path(&object.namespace, &object.name, &object.subresource)
    }

    pub(super) async fn get(
        &self,
        context: &mut CallContext,
        object: &api::ObjectRef,
        revision: i64,
    ) -> Result<api::Object> {
        if revision != 0 {
            return Err(Status::bad_request(
                "revision: not supported by aggregated APIs",
            ));
        }
        let request = build_request(Method::GET, &self.object_path(object)?, &[])?;
        Ok(from_json(&self.bridge.json(context, request).await?))
    }

    /// Returns a list's message without objects, and its objects.
    async fn read_list(
        &self,
        context: &mut CallContext,
        request: &api::ListRequest,
    ) -> Result<(api::ListResponse, Vec<api::Object>)> {
        let path = self.path(&request.namespace, "", "")?;
        let request = build_request(Method::GET, &path, &list_query(request)?)?;
        let body = self.bridge.fetch(context, request).await?;
        let list: RemoteList<'_> = rest_bridge::parse_json(&body)?;
        let head = api::ListResponse {
            revision: from_json(&json!({"metadata": list.metadata})).revision,
            items: Vec::new(),
            continue_token: str_at(&list.metadata, &["continue"]).to_owned(),
            remaining: json::int_at(&list.metadata, &["remainingItemCount"]),
        };
        let kind = list.kind.strip_suffix("List").unwrap_or(&list.kind);
        let to_object = |item: &&RawValue| {
            let mut item: Value = rest_bridge::parse_json(item.get().as_bytes())?;
            // The items of a list can omit their type.
            let fields = json::ensure_map(&mut item, &[]);
            json::set_default_str(fields, "apiVersion", &list.api_version);
            json::set_default_str(fields, "kind", kind);
            Ok(from_json(&item))
        };
        let items = list.items.iter().flatten().map(to_object);
        Ok((head, items.collect::<Result<_>>()?))
    }

    pub(super) async fn list(
        &self,
        context: &mut CallContext,
        request: &api::ListRequest,
    ) -> Result<ResponseStream<api::ListResponse>> {
        let (head, items) = self.read_list(context, request).await?;
        Ok(streams::batched(head, items.into_iter()))
    }

    pub(super) async fn watch(
        &self,
        context: &mut CallContext,
        request: &api::WatchRequest,
    ) -> Result<ResponseStream<api::WatchResponse>> {
        let list = api::ListRequest {
            namespace: request.namespace.clone(),
            label_selector: request.label_selector.clone(),
            field_selector: request.field_selector.clone(),
            ..api::ListRequest::default()
        };
        let mut initial = Vec::new();
        let mut revision = request.after_revision;
        if convert::parse_revision(revision)?.is_none() {
            let (head, items) = self.read_list(context, &list).await?;
            revision = head.revision;
            let added = |object| streams::event(api::EventType::Added, Some(object), 0);
            initial.extend(items.into_iter().map(added));
            initial.push(streams::event(api::EventType::Bookmark, None, revision));
        }
        let mut query = list_query(&list)?;
        query.extend([
            ("watch", flag(true)),
            ("allowWatchBookmarks", flag(request.bookmarks)),
            ("resourceVersion", revision.to_string()),
        ]);
        let request = build_request(Method::GET, &self.path(&list.namespace, "", "")?, &query)?;
        let body = self.bridge.open(context, request).await?;
        let reader = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
        let lines = FramedRead::new(
            reader,
            LinesCodec::new_with_max_length(limits::MAX_BODY_BYTES),
        );
        let changes = lines.map(|line| {
            line.map_err(|error| rest_bridge::read_error(&error))
                .and_then(|line| parse_event(&line))
                .map_err(|status| to_tonic(&status))
        });
        Ok(Box::pin(stream::iter(initial).map(Ok).chain(changes)))
    }

    pub(super) async fn create(
        &self,
        context: &mut CallContext,
        request: &api::CreateRequest,
    ) -> Result<api::Object> {
        let name = if request.subresource.is_empty() {
            ""
        } else {
            &request.name
        };
        let path = self.path(&request.namespace, name, &request.subresource)?;
        let object = parse_object(request.object.as_ref()).await?;
        let write = RemoteWrite::new(Method::POST, path, request.options.as_ref(), &object);
        Ok(from_json(&self.write(context, write).await?))
    }

    pub(super) async fn update(
        &self,
        context: &mut CallContext,
        target: &api::ObjectRef,
        request: &api::UpdateRequest,
    ) -> Result<api::Object> {
        let mut object = parse_object(request.object.as_ref()).await?;
        convert::require_revision(&mut object, request.object.as_ref(), &mut context.warnings)?;
        let path = self.object_path(target)?;
        let write = RemoteWrite::new(Method::PUT, path, request.options.as_ref(), &object);
        Ok(from_json(&self.write(context, write).await?))
    }

    pub(super) async fn patch(
        &self,
        context: &mut CallContext,
        target: &api::ObjectRef,
        request: &api::PatchRequest,
    ) -> Result<api::Object> {
        let path = self.object_path(target)?;
        let write = RemoteWrite {
            content_type: convert::patch_type(request)?.media_type(),
            body: request.patch.clone(),
            ..RemoteWrite::new(Method::PATCH, path, request.options.as_ref(), &Value::Null)
        };
        Ok(from_json(&self.write(context, write).await?))
    }

    pub(super) async fn apply(
        &self,
        context: &mut CallContext,
        target: &api::ObjectRef,
        request: &api::ApplyRequest,
    ) -> Result<api::Object> {
        let mut object = parse_object(request.object.as_ref()).await?;
        convert::require_revision(&mut object, request.object.as_ref(), &mut context.warnings)?;
        let options = api::WriteOptions {
            field_manager: convert::apply_manager(request)?,
            ..request.options.clone().unwrap_or_default()
        };
        let write = RemoteWrite {
            content_type: PatchType::ApplyYaml.media_type(),
            query: vec![("force", flag(request.force))],
            ..RemoteWrite::new(
                Method::PATCH,
                self.object_path(target)?,
                Some(&options),
                &object,
            )
        };
        Ok(from_json(&self.write(context, write).await?))
    }

    pub(super) async fn delete(
        &self,
        context: &mut CallContext,
        target: &api::ObjectRef,
        request: &api::DeleteRequest,
    ) -> Result<api::DeleteResponse> {
        let options = request.options.as_ref();
        let mut body = delete_body(
            request.grace_period_seconds,
            &request.propagation_policy,
            options,
        );
        let preconditions = convert::delete_options(request)?;
        body["preconditions"] =
            json!({"uid": preconditions.uid, "resourceVersion": preconditions.resource_version});
        let write = RemoteWrite::new(Method::DELETE, self.object_path(target)?, options, &body);
        let response = self.write(context, write).await?;
        Ok(api::DeleteResponse {
            gone: response["metadata"]["deletionTimestamp"].is_null(),
            object: (response["kind"] != "Status").then(|| from_json(&response)),
        })
    }

    pub(super) async fn delete_collection(
        &self,
        context: &mut CallContext,
        list: &api::ListRequest,
        request: &api::DeleteCollectionRequest,
    ) -> Result<api::DeleteCollectionResponse> {
        let options = request.options.as_ref();
        let body = delete_body(
            request.grace_period_seconds,
            &request.propagation_policy,
            options,
        );
        let path = self.path(&list.namespace, "", "")?;
        let write = RemoteWrite {
            query: list_query(list)?,
            ..RemoteWrite::new(Method::DELETE, path, options, &body)
        };
        let deleted = list_at(&self.write(context, write).await?, &["items"]).len();
        Ok(api::DeleteCollectionResponse {
            deleted: i64::try_from(deleted).unwrap_or(i64::MAX),
        })
    }

    async fn write(&self, context: &mut CallContext, mut write: RemoteWrite<'_>) -> Result<Value> {
        let options = context.with_default_manager(write.options);
        if options.fence_term != 0 {
            return Err(Status::bad_request(
                "options.fence_term: not supported by aggregated APIs",
            ));
        }
        if context.has_idempotency_key() {
            let warning = "idempotency-key has no effect: another server stores this resource";
            context.warnings.push(warning.into());
        }
        write.query.extend([
            ("dryRun", optional(options.dry_run.then_some("All"))),
            ("fieldManager", options.field_manager),
            ("fieldValidation", options.field_validation),
        ]);
        let mut request = build_request(write.method, &write.path, &write.query)?;
        let content_type = HeaderValue::from_static(write.content_type);
        request
            .headers_mut()
            .insert(header::CONTENT_TYPE, content_type);
        *request.body_mut() = Body::from(write.body);
        self.bridge.json(context, request).await
    }
}

fn list_query(request: &api::ListRequest) -> Result<Vec<(&'static str, String)>> {
    let revision = convert::parse_revision(request.revision)?;
    Ok(vec![
        ("labelSelector", request.label_selector.clone()),
        ("fieldSelector", request.field_selector.clone()),
        (
            "limit",
            optional(Some(request.limit).filter(|limit| *limit > 0)),
        ),
        ("continue", request.continue_token.clone()),
        ("resourceVersion", optional(revision)),
        ("resourceVersionMatch", optional(revision.map(|_| "Exact"))),
    ])
}

/// Returns `DeleteOptions`. A server that gets them ignores the query, so they repeat `dryRun`.
fn delete_body(grace: Option<i64>, policy: &str, options: Option<&api::WriteOptions>) -> Value {
    json!({
        "gracePeriodSeconds": grace,
        "propagationPolicy": Some(policy).filter(|policy| !policy.is_empty()),
        "dryRun": options.filter(|options| options.dry_run).map(|_| ["All"]),
    })
}

async fn parse_object(object: Option<&api::Object>) -> Result<Value> {
    let object = object.ok_or_else(|| Status::bad_request("object: required"))?;
    let value = body::decode_value(convert::media_type(object), &object.raw, &object.kind).await?;
    Some(value)
        .filter(Value::is_object)
        .ok_or_else(|| Status::bad_request("object.raw: must be a JSON object"))
}

fn parse_event(line: &str) -> Result<api::WatchResponse> {
    let event: Value = rest_bridge::parse_json(line.as_bytes())?;
    let Some(kind) = api::EventType::from_str_name(str_at(&event, &["type"])) else {
        let code = json::int_at(&event, &["object", "code"]).and_then(|c| u16::try_from(c).ok());
        return Err(rest_bridge::parse_status(
            code.unwrap_or(500),
            &event["object"],
        ));
    };
    let object = from_json(&event["object"]);
    let revision = object.revision;
    let object = (kind != api::EventType::Bookmark).then_some(object);
    Ok(streams::event(kind, object, revision))
}
