//! The API client: gRPC over TLS to any of several servers. A request fails over to the next server
//! when one is unavailable, and is retried if its error code allows that.
//!
//! Writes are safe to retry because each is tied to a name, a UID or a revision. Repeating a write
//! that was already applied returns `AlreadyExists`, `Conflict` or `NotFound`, and never applies it
//! twice.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::backoff::Backoff;
use kontiki_base::code::Retry;
use kontiki_base::env::Env;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, Revision, Term, Uid};
use kontiki_model::Kind;
use kontiki_model::plan::PatchType;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self as pb};
use kontiki_proto::node::node_session_client::NodeSessionClient;
use kontiki_proto::node::{FeedRequest, FeedUpdate};
use serde_json::Value;
use tonic::service::interceptor::InterceptedService;

use crate::error::{ApiError, ConfigError};
use crate::headers::{Impersonation, RequestHeaders};
use crate::metrics::RequestMetrics;
use crate::rest;
use crate::server_probe::ServerProbe;
use crate::transport::{ApiConfig, Channel, ServerPool};

/// Timeout of one attempt against one server, for a request that no webhook can delay.
pub const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout of a request that may wait for webhooks: kube-apiserver's `--request-timeout`. The
/// client still leaves a server that has stopped responding after [`ATTEMPT_TIMEOUT`].
pub const WEBHOOK_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Time after which a request is no longer retried, counted from its first attempt.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(10), Duration::from_secs(1));

/// Maximum size of a gRPC message. Current servers stay far below it, but earlier versions put 256
/// objects into one message regardless of their size.
const MAX_MESSAGE_BYTES: usize = 64 << 20;

/// An API object as received from the server, not yet decoded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Object {
    /// The object as JSON.
    pub raw: Bytes,
    /// `metadata.resourceVersion`.
    pub revision: Revision,
}

impl Object {
    /// Decodes the JSON.
    pub fn parse<T: serde::de::DeserializeOwned>(&self) -> Result<T, ApiError> {
        kontiki_model::decode::from_slice(&self.raw)
            .map_err(|e| ApiError::new("decode", Code::Internal, e.to_string()))
    }
}

impl From<pb::Object> for Object {
    fn from(wire: pb::Object) -> Self {
        Self {
            raw: wire.raw,
            revision: Revision::new(wire.revision),
        }
    }
}

/// An event on a watch stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The object was added or modified. A watch from revision zero also starts with this event for
    /// each existing object.
    Upsert(Object),
    /// The object was deleted. Carries its last state.
    Removed(Object),
    /// All events up to this revision have been delivered.
    Bookmark(Revision),
}

/// Selects the objects of a kind that a list or watch returns.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Scope {
    /// Empty selects all namespaces.
    pub namespace: String,
    /// Empty selects all objects.
    pub label_selector: String,
    /// For example `spec.nodeName=n1`. Empty selects all objects.
    pub field_selector: String,
}

/// The result of a delete request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeleteResult {
    /// The terminating object, or its last state if it has been removed.
    pub object: Option<Object>,
    /// Whether the object has already been removed from the store.
    pub removed: bool,
}

/// Preconditions and options of a delete request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// The object must have this UID.
    pub uid: Option<Uid>,
    /// The object must be at this revision.
    pub expected_revision: Option<Revision>,
    /// `None` uses the object's own grace period.
    pub grace_period_seconds: Option<i64>,
    /// `Background`, `Foreground` or `Orphan`. Empty uses the kind's default.
    pub propagation_policy: &'static str,
}

type InterceptedChannel = InterceptedService<Channel, RequestHeaders>;

/// How long one attempt of a request may take.
#[derive(Clone, Copy, Debug)]
enum Deadline {
    /// [`ATTEMPT_TIMEOUT`].
    Short,
    /// [`WEBHOOK_REQUEST_TIMEOUT`], for as long as the server answers other requests.
    Webhooks,
    /// The caller limits the wait for each message.
    PerMessage,
}

/// An API client. Cheap to clone: clones share their connections and the current server.
#[derive(Clone)]
pub struct Client {
    servers: Arc<ServerPool>,
    /// Index of the server that responded last.
    current_server: Arc<AtomicUsize>,
    env: Arc<dyn Env>,
    /// If set, writes are applied only while this is the store's Raft term.
    fence_term: Option<Term>,
    field_manager: &'static str,
    headers: RequestHeaders,
    metrics: Arc<RequestMetrics>,
    probe: Arc<ServerProbe>,
    /// Time after which a request is no longer retried.
    retry_timeout: Duration,
}

impl std::fmt::Debug for Client {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Client")
            .field("servers", &self.servers.current().len())
            .field("fence_term", &self.fence_term)
            .finish_non_exhaustive()
    }
}

/// A list that is being received.
#[derive(Debug)]
pub struct Pages<'a> {
    client: &'a Client,
    op: String,
    revision: Revision,
    first: Option<pb::ListResponse>,
    stream: tonic::Streaming<pb::ListResponse>,
}

impl Pages<'_> {
    /// Returns the revision of the list, which is known after the last page.
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the next objects, or `None` at the end of the list.
    pub async fn next(&mut self) -> Result<Option<Vec<Object>>, ApiError> {
        let page = match self.first.take() {
            Some(first) => Ok(Some(first)),
            None => {
                self.client
                    .with_attempt_timeout(self.stream.message())
                    .await
            }
        };
        let page = page.map_err(|status| ApiError::from_status(self.op.as_str(), &status))?;
        Ok(page.map(|page| {
            self.revision = Revision::new(page.revision);
            page.items.into_iter().map(Object::from).collect()
        }))
    }
}

/// An open watch stream.
#[derive(Debug)]
pub struct Watch {
    op: String,
    stream: tonic::Streaming<pb::WatchResponse>,
    resume_revision: Revision,
}

impl Watch {
    /// Returns the revision from which a new watch misses no event and repeats as few as possible.
    /// The revision of the last object is not safe to resume from, because other objects may have
    /// changed at the same revision and not been delivered yet.
    pub fn resume_revision(&self) -> Revision {
        self.resume_revision
    }

    /// Returns the next event, or `None` if the server closed the stream.
    pub async fn next(&mut self) -> Result<Option<WatchEvent>, ApiError> {
        loop {
            let Some(message) = self
                .stream
                .message()
                .await
                .map_err(|status| ApiError::from_status(self.op.as_str(), &status))?
            else {
                return Ok(None);
            };
            let revision = Revision::new(message.revision);
            self.resume_revision = self.resume_revision.max(revision);
            let event = match (message.r#type(), message.object) {
                (pb::EventType::Added | pb::EventType::Modified, Some(object)) => {
                    WatchEvent::Upsert(object.into())
                }
                (pb::EventType::Deleted, Some(object)) => WatchEvent::Removed(object.into()),
                (pb::EventType::Bookmark, _) => WatchEvent::Bookmark(revision),
                (pb::EventType::Unspecified, _) => continue,
                (_, None) => {
                    return Err(ApiError::new(
                        self.op.as_str(),
                        Code::Internal,
                        "watch event has no object",
                    ));
                }
            };
            return Ok(Some(event));
        }
    }
}

impl Client {
    /// Creates a client for the servers in `config`. It connects on first use. Must be called
    /// inside a tokio runtime.
    pub fn new(config: &ApiConfig, env: Arc<dyn Env>) -> Result<Self, ConfigError> {
        let servers = ServerPool::new(config)?;
        let headers = RequestHeaders::default();
        Ok(Self {
            servers: Arc::new(servers),
            current_server: Arc::new(AtomicUsize::new(0)),
            env,
            fence_term: None,
            field_manager: "kontiki",
            headers,
            metrics: RequestMetrics::of_process().clone(),
            probe: Arc::default(),
            retry_timeout: REQUEST_TIMEOUT,
        })
    }

    /// Returns a clone that makes only one attempt for each request.
    #[must_use]
    pub fn without_retries(&self) -> Self {
        Self {
            retry_timeout: Duration::ZERO,
            ..self.clone()
        }
    }

    /// Returns a clone that starts at the first server, and whose failovers move no other clone.
    #[must_use]
    pub fn detached(&self) -> Self {
        Self {
            current_server: Arc::default(),
            ..self.clone()
        }
    }

    /// Returns a clone that records its requests in `metrics`.
    #[must_use]
    pub fn with_metrics(&self, metrics: Arc<RequestMetrics>) -> Self {
        Self {
            metrics,
            ..self.clone()
        }
    }

    /// Returns a clone that uses this `fieldManager` for its writes.
    #[must_use]
    pub fn with_field_manager(&self, field_manager: &'static str) -> Self {
        Self {
            field_manager,
            ..self.clone()
        }
    }

    /// Returns a clone whose requests impersonate the user `system:node:NODE` in the group
    /// `system:nodes`. The API server authorizes, admits and audits them as that node's requests.
    pub fn impersonate_node(&self, node: &str) -> Result<Self, ConfigError> {
        let invalid = || ConfigError::Invalid(format!("{node:?} is not a valid node name"));
        if node.is_empty() || !node.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(invalid());
        }
        self.with_field_manager("kubelet")
            .impersonate(&Impersonation {
                user: format!("system:node:{node}"),
                groups: vec!["system:nodes".into()],
                ..Impersonation::default()
            })
    }

    /// Returns a clone whose requests impersonate a user.
    pub fn impersonate(&self, identity: &Impersonation) -> Result<Self, ConfigError> {
        let headers = identity.to_headers().map_err(|error| {
            ConfigError::Invalid(format!("cannot impersonate {:?}: {error}", identity.user))
        })?;
        Ok(Self {
            headers: RequestHeaders(Arc::new(headers)),
            ..self.clone()
        })
    }

    /// Returns a clone whose writes are applied only while `term` is the store's Raft term.
    #[must_use]
    pub fn fenced_by(&self, term: Term) -> Self {
        Self {
            fence_term: Some(term),
            ..self.clone()
        }
    }

    /// Returns the URL of the server that is tried first.
    pub fn current_server_url(&self) -> String {
        self.servers
            .nth(self.current_server.load(Ordering::Relaxed))
            .0
    }

    /// Gets an object with a linearizable read.
    pub async fn get(&self, kind: Kind, key: &ObjectKey) -> Result<Object, ApiError> {
        self.get_subresource(kind, key, "").await
    }

    /// Gets the JSON at a REST path, without retries. Aggregated APIs are only reachable over REST.
    pub async fn get_path(&self, path: &str) -> Result<Value, ApiError> {
        let (_, channel) = self
            .servers
            .nth(self.current_server.load(Ordering::Relaxed));
        self.with_attempt_timeout(rest::get(channel, &self.headers.0, path))
            .await
            .map_err(|status| ApiError::from_status(format!("get {path}"), &status))
    }

    /// Returns the source of this client's time.
    pub fn env(&self) -> &dyn Env {
        &*self.env
    }

    /// Returns the number of servers that this client knows.
    pub fn server_count(&self) -> usize {
        self.servers.current().len()
    }

    /// Sends a REST request to the server with this index, without retries.
    pub async fn send_to(
        &self,
        server: usize,
        request: &rest::Request,
        timeout: Duration,
    ) -> Result<rest::Response, ApiError> {
        let op = format!("{} {}", request.method, request.path);
        let (url, channel) = self.servers.nth(server);
        tokio::select! {
            biased;
            result = rest::send(channel, &self.headers.0, request) => {
                result.map_err(|status| ApiError::from_status(op, &status))
            }
            () = self.env.sleep(timeout) => {
                Err(ApiError::new(op, Code::Timeout, format!("request to {url} timed out")))
            }
        }
    }

    /// Sends a REST request, which must be safe to repeat. If a server cannot be reached, tries the
    /// next one.
    pub async fn send(
        &self,
        request: &rest::Request,
        timeout: Duration,
    ) -> Result<rest::Response, ApiError> {
        let first = self.current_server.load(Ordering::Relaxed);
        let mut offset = 0;
        loop {
            let index = first.wrapping_add(offset);
            let result = self.send_to(index, request, timeout).await;
            offset += 1;
            match &result {
                Err(error) if error.code != Code::Timeout && offset < self.server_count() => {}
                Ok(_) if offset > 1 => {
                    self.current_server.store(index, Ordering::Relaxed);
                    return result;
                }
                _ => return result,
            }
        }
    }

    /// Gets an object of any resource, in its preferred version.
    pub async fn get_resource(
        &self,
        group: &str,
        plural: &str,
        key: &ObjectKey,
    ) -> Result<Object, ApiError> {
        let resource = pb::Resource {
            group: group.into(),
            version: String::new(),
            resource: plural.into(),
        };
        let object = pb::ObjectRef {
            resource: Some(resource),
            namespace: key.namespace.clone(),
            name: key.name.clone(),
            subresource: String::new(),
        };
        self.get_by_ref(&format!("get {plural} {key}"), Deadline::Webhooks, object)
            .await
    }

    /// Gets the current state of a subresource, such as `scale`.
    pub async fn get_subresource(
        &self,
        kind: Kind,
        key: &ObjectKey,
        subresource: &str,
    ) -> Result<Object, ApiError> {
        // A custom resource may need its conversion webhook.
        let deadline = match kind {
            Kind::Other(_) => Deadline::Webhooks,
            _ => Deadline::Short,
        };
        self.get_by_ref(
            &format!("get {kind} {key}"),
            deadline,
            object_ref(kind, key, subresource),
        )
        .await
    }

    async fn get_by_ref(
        &self,
        op: &str,
        deadline: Deadline,
        object: pb::ObjectRef,
    ) -> Result<Object, ApiError> {
        let request = pb::GetRequest {
            r#ref: Some(object),
            revision: 0,
        };
        self.call(op, deadline, |mut client| {
            let request = request.clone();
            async move { client.get(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Lists the objects in `scope` at one revision, with a linearizable read.
    pub async fn list(
        &self,
        kind: Kind,
        scope: &Scope,
    ) -> Result<(Revision, Vec<Object>), ApiError> {
        let op = format!("list {kind}");
        let request = list_request(kind, scope);
        // The timeout applies to each message instead of the whole list, which can be arbitrarily
        // long.
        self.call(&op, Deadline::PerMessage, |mut client| {
            let request = request.clone();
            async move {
                let mut stream = self
                    .with_attempt_timeout(client.list(request))
                    .await?
                    .into_inner();
                let mut revision = Revision::ZERO;
                let mut items = Vec::new();
                while let Some(page) = self.with_attempt_timeout(stream.message()).await? {
                    revision = Revision::new(page.revision);
                    items.extend(page.items.into_iter().map(Object::from));
                }
                Ok(tonic::Response::new((revision, items)))
            }
        })
        .await
    }

    /// Like [`Client::list`], but returns the objects in pages, so that they need not all be in
    /// memory at once. An error after the first page is not retried.
    pub async fn list_pages(&self, kind: Kind, scope: &Scope) -> Result<Pages<'_>, ApiError> {
        let op = format!("list {kind}");
        let request = list_request(kind, scope);
        let (first, stream) = self
            .call(&op, Deadline::PerMessage, |mut client| {
                let request = request.clone();
                async move {
                    let response = self.with_attempt_timeout(client.list(request)).await?;
                    let mut stream = response.into_inner();
                    let first = self.with_attempt_timeout(stream.message()).await?;
                    Ok(tonic::Response::new((first, stream)))
                }
            })
            .await?;
        Ok(Pages {
            client: self,
            op,
            revision: Revision::ZERO,
            first,
            stream,
        })
    }

    async fn with_attempt_timeout<T>(
        &self,
        future: impl Future<Output = Result<T, tonic::Status>>,
    ) -> Result<T, tonic::Status> {
        tokio::select! {
            result = future => result,
            () = self.env.sleep(ATTEMPT_TIMEOUT) => Err(tonic::Status::deadline_exceeded(
                "timed out waiting for the server's next message",
            )),
        }
    }

    /// Returns the store's current revision, with a linearizable read.
    pub async fn current_revision(&self, kind: Kind) -> Result<Revision, ApiError> {
        let op = format!("revision {kind}");
        let request = pb::ListRequest {
            resource: Some(to_wire_resource(kind)),
            limit: 1,
            ..Default::default()
        };
        self.call(&op, Deadline::Short, |mut client| {
            let request = request.clone();
            async move {
                let mut stream = client.list(request).await?.into_inner();
                let mut revision = 0;
                while let Some(page) = stream.message().await? {
                    revision = page.revision;
                }
                Ok(tonic::Response::new(Revision::new(revision)))
            }
        })
        .await
    }

    /// Watches for changes after revision `after`. Fails with [`Code::Compacted`] if that revision
    /// has been compacted, in which case the caller must relist.
    pub async fn watch(
        &self,
        kind: Kind,
        scope: &Scope,
        after: Revision,
    ) -> Result<Watch, ApiError> {
        let op = format!("watch {kind}");
        let request = pb::WatchRequest {
            resource: Some(to_wire_resource(kind)),
            namespace: scope.namespace.clone(),
            label_selector: scope.label_selector.clone(),
            field_selector: scope.field_selector.clone(),
            after_revision: after.get(),
            bookmarks: true,
        };
        let stream = self
            .call(&op, Deadline::Short, |mut client| {
                let request = request.clone();
                async move { client.watch(request).await }
            })
            .await?;
        Ok(Watch {
            op,
            stream,
            resume_revision: after,
        })
    }

    /// Streams the metadata of all objects except Events, using the `Survey` RPC. The stream starts
    /// with all existing objects if `after` is zero, and otherwise with the changes after that
    /// revision.
    pub async fn watch_metadata(
        &self,
        after: Revision,
    ) -> Result<tonic::Streaming<pb::SurveyResponse>, ApiError> {
        let request = pb::SurveyRequest {
            after_revision: after.get(),
            without: vec![Kind::Event.to_string(), "events.events.k8s.io".into()],
        };
        self.call("survey", Deadline::Short, |mut client| {
            let request = request.clone();
            async move { client.survey(request).await }
        })
        .await
    }

    /// Opens a node's feed at the server with this index. It does not fail over or retry.
    pub async fn feed(
        &self,
        server: usize,
        request: FeedRequest,
    ) -> Result<tonic::Streaming<FeedUpdate>, ApiError> {
        let mut client = NodeSessionClient::new(self.servers.nth(server).1);
        let response = self.with_attempt_timeout(client.feed(request)).await;
        response
            .map(tonic::Response::into_inner)
            .map_err(|status| ApiError::from_status("feed", &status))
    }

    /// Makes the next server the one that is tried first.
    pub fn switch_server(&self) {
        self.current_server.fetch_add(1, Ordering::Relaxed);
    }

    /// Goes back to the first server if the client has left it and it serves consistent reads again.
    /// Returns whether it did.
    pub async fn return_to_first_server(&self) -> bool {
        if self.current_server.load(Ordering::Relaxed) == 0 || self.server_count() == 1 {
            return false;
        }
        let probe = self.detached();
        let has_recovered = probe.current_revision(Kind::Namespace).await.is_ok()
            && probe.current_server.load(Ordering::Relaxed) == 0;
        if has_recovered {
            self.current_server.store(0, Ordering::Relaxed);
        }
        has_recovered
    }

    /// Creates an object. `AlreadyExists` can mean that an earlier attempt of this same call
    /// succeeded, so the caller should compare the owner.
    pub async fn create(&self, kind: Kind, object: &Value) -> Result<Object, ApiError> {
        let key = key_of(object);
        let op = format!("create {kind} {key}");
        let request = self.create_request(kind, &key.namespace, object, "", "");
        self.call(&op, Deadline::Webhooks, |mut client| {
            let request = request.clone();
            async move { client.create(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Like [`Client::create`], but all calls and retries with the same idempotency key create one
    /// object.
    pub async fn create_once(
        &self,
        kind: Kind,
        object: &Value,
        idempotency_key: &str,
    ) -> Result<Object, ApiError> {
        let key = key_of(object);
        let op = format!("create {kind} {key}");
        let message = self.create_request(kind, &key.namespace, object, "", "");
        let value: tonic::metadata::AsciiMetadataValue = idempotency_key.parse().map_err(|_| {
            ApiError::new(
                &op,
                Code::BadRequest,
                "the idempotency key is not printable ASCII",
            )
        })?;
        self.call(&op, Deadline::Webhooks, |mut client| {
            let mut request = tonic::Request::new(message.clone());
            request
                .metadata_mut()
                .insert("idempotency-key", value.clone());
            async move { client.create(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Has the API server evaluate a `v1` review, such as a TokenReview, which it does not store.
    pub async fn create_review(
        &self,
        group: &str,
        kind: &str,
        spec: Value,
    ) -> Result<Object, ApiError> {
        let review =
            serde_json::json!({"apiVersion": format!("{group}/v1"), "kind": kind, "spec": spec});
        let request = pb::CreateRequest {
            resource: Some(pb::Resource {
                group: group.into(),
                version: "v1".into(),
                resource: format!("{}s", kind.to_lowercase()),
            }),
            object: Some(to_wire_object(&review)),
            ..Default::default()
        };
        self.call(&format!("create {kind}"), Deadline::Short, |mut client| {
            let request = request.clone();
            async move { client.create(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Creates a subresource of an object, such as `binding`, `eviction` or `token`.
    pub async fn create_subresource(
        &self,
        kind: Kind,
        key: &ObjectKey,
        subresource: &str,
        object: &Value,
    ) -> Result<Object, ApiError> {
        let op = format!("create {kind}/{subresource} {key}");
        let request = self.create_request(kind, &key.namespace, object, subresource, &key.name);
        self.call(&op, Deadline::Webhooks, |mut client| {
            let request = request.clone();
            async move { client.create(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Replaces an object or its `subresource`. The `resourceVersion` in `object` must match the
    /// stored one.
    pub async fn update(
        &self,
        kind: Kind,
        subresource: &str,
        object: &Value,
    ) -> Result<Object, ApiError> {
        let key = key_of(object);
        let op = format!("update {kind} {key}");
        let request = self.update_request(kind, &key, subresource, object);
        self.call(&op, Deadline::Webhooks, |mut client| {
            let request = request.clone();
            async move { client.update(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Patches an object or its `subresource`.
    pub async fn patch(
        &self,
        kind: Kind,
        key: &ObjectKey,
        subresource: &str,
        patch_type: PatchType,
        patch: &Value,
    ) -> Result<Object, ApiError> {
        let op = format!("patch {kind} {key}");
        let request = self.patch_request(kind, key, subresource, patch_type, patch);
        self.call(&op, Deadline::Webhooks, |mut client| {
            let request = request.clone();
            async move { client.patch(request).await }
        })
        .await
        .map(Object::from)
    }

    /// Deletes an object, or starts its graceful deletion.
    pub async fn delete(
        &self,
        kind: Kind,
        key: &ObjectKey,
        options: &DeleteOptions,
    ) -> Result<DeleteResult, ApiError> {
        let op = format!("delete {kind} {key}");
        let request = self.delete_request(kind, key, options);
        let response = self
            .call(&op, Deadline::Webhooks, |mut client| {
                let request = request.clone();
                async move { client.delete(request).await }
            })
            .await?;
        Ok(DeleteResult {
            object: response.object.map(Object::from),
            removed: response.gone,
        })
    }

    /// Deletes up to `limit` objects of a kind in a namespace, and returns how many there were.
    pub async fn delete_collection(
        &self,
        kind: Kind,
        namespace: &str,
        limit: u32,
    ) -> Result<i64, ApiError> {
        let scope = Scope {
            namespace: namespace.to_owned(),
            ..Scope::default()
        };
        self.delete_selected(kind, &scope, limit).await
    }

    /// Like [`Self::delete_collection`], for the objects in `scope`.
    pub async fn delete_selected(
        &self,
        kind: Kind,
        scope: &Scope,
        limit: u32,
    ) -> Result<i64, ApiError> {
        let op = format!("deletecollection {kind} {}", scope.namespace);
        let list = pb::ListRequest {
            limit: limit.into(),
            ..list_request(kind, scope)
        };
        let request = pb::DeleteCollectionRequest {
            list: Some(list),
            grace_period_seconds: None,
            propagation_policy: "Background".into(),
            options: Some(self.write_options()),
        };
        let response = self
            .call(&op, Deadline::Webhooks, |mut client| {
                let request = request.clone();
                async move { client.delete_collection(request).await }
            })
            .await?;
        Ok(response.deleted)
    }

    /// Applies several writes atomically, at one revision.
    pub async fn transact(
        &self,
        writes: Vec<pb::Write>,
    ) -> Result<(Revision, Vec<Object>), ApiError> {
        let op = format!("transact {} writes", writes.len());
        let request = pb::TransactRequest {
            writes,
            options: Some(self.write_options()),
        };
        let response = self
            .call(&op, Deadline::Webhooks, |mut client| {
                let request = request.clone();
                async move { client.transact(request).await }
            })
            .await?;
        Ok((
            Revision::new(response.revision),
            response.objects.into_iter().map(Object::from).collect(),
        ))
    }

    /// Builds a write that binds a pod to a node, for [`Client::transact`].
    pub fn bind_write(&self, pod: &ObjectKey, uid: &Uid, node: &str) -> pb::Write {
        let request = self.create_request(
            Kind::Pod,
            &pod.namespace,
            &binding_object(pod, uid, node),
            "binding",
            &pod.name,
        );
        pb::Write {
            write: Some(pb::write::Write::Create(request)),
        }
    }

    /// Builds a write that patches an object, for [`Client::transact`].
    pub fn patch_write(
        &self,
        kind: Kind,
        key: &ObjectKey,
        subresource: &str,
        patch_type: PatchType,
        patch: &Value,
    ) -> pb::Write {
        pb::Write {
            write: Some(pb::write::Write::Patch(self.patch_request(
                kind,
                key,
                subresource,
                patch_type,
                patch,
            ))),
        }
    }

    fn grpc_client(&self, channel: Channel) -> ResourcesClient<InterceptedChannel> {
        let client = ResourcesClient::new(InterceptedChannel::new(channel, self.headers.clone()));
        client
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES)
    }

    fn write_options(&self) -> pb::WriteOptions {
        pb::WriteOptions {
            dry_run: false,
            field_manager: self.field_manager.into(),
            field_validation: "Ignore".into(),
            fence_term: self.fence_term.map_or(0, Term::get),
        }
    }

    /// An aggregated API knows no leadership terms. There, only the preconditions of a write keep a
    /// former leader from acting on an old state.
    fn write_options_for(&self, kind: Kind) -> pb::WriteOptions {
        let mut options = self.write_options();
        if kind.is_aggregated() {
            options.fence_term = 0;
        }
        options
    }

    fn create_request(
        &self,
        kind: Kind,
        namespace: &str,
        object: &Value,
        subresource: &str,
        name: &str,
    ) -> pb::CreateRequest {
        pb::CreateRequest {
            resource: Some(to_wire_resource(kind)),
            namespace: namespace.to_owned(),
            object: Some(to_wire_object(object)),
            options: Some(self.write_options()),
            subresource: subresource.to_owned(),
            name: name.to_owned(),
        }
    }

    fn update_request(
        &self,
        kind: Kind,
        key: &ObjectKey,
        subresource: &str,
        object: &Value,
    ) -> pb::UpdateRequest {
        pb::UpdateRequest {
            r#ref: Some(object_ref(kind, key, subresource)),
            object: Some(to_wire_object(object)),
            options: Some(self.write_options()),
        }
    }

    fn patch_request(
        &self,
        kind: Kind,
        key: &ObjectKey,
        subresource: &str,
        patch_type: PatchType,
        patch: &Value,
    ) -> pb::PatchRequest {
        let patch_type = match patch_type {
            PatchType::Json => pb::PatchType::JsonPatch,
            PatchType::Merge => pb::PatchType::MergePatch,
            PatchType::Strategic => pb::PatchType::StrategicMergePatch,
        };
        pb::PatchRequest {
            r#ref: Some(object_ref(kind, key, subresource)),
            r#type: patch_type.into(),
            patch: patch.to_string().into_bytes().into(),
            options: Some(self.write_options_for(kind)),
        }
    }

    fn delete_request(
        &self,
        kind: Kind,
        key: &ObjectKey,
        options: &DeleteOptions,
    ) -> pb::DeleteRequest {
        let preconditions =
            (options.uid.is_some() || options.expected_revision.is_some()).then(|| {
                pb::Preconditions {
                    uid: options.uid.clone().unwrap_or_default().0,
                    revision: options.expected_revision.map_or(0, Revision::get),
                }
            });
        pb::DeleteRequest {
            r#ref: Some(object_ref(kind, key, "")),
            preconditions,
            grace_period_seconds: options.grace_period_seconds,
            propagation_policy: options.propagation_policy.to_owned(),
            options: Some(self.write_options_for(kind)),
        }
    }

    /// Completes when an attempt against this server must be given up.
    async fn wait_for_deadline(&self, deadline: Deadline, url: &str, channel: &Channel) {
        // Mutant M110: a write that waits for a webhook is given up after 5 s.
        kontiki_base::mutant!(
            "M110",
            if matches!(deadline, Deadline::Webhooks) {
                return self.env.sleep(ATTEMPT_TIMEOUT).await;
            }
        );
        match deadline {
            Deadline::Short => self.env.sleep(ATTEMPT_TIMEOUT).await,
            Deadline::PerMessage => std::future::pending().await,
            // Without another server, giving up on a busy one would only repeat the webhook calls.
            Deadline::Webhooks if self.server_count() == 1 => {
                self.env.sleep(WEBHOOK_REQUEST_TIMEOUT).await;
            }
            Deadline::Webhooks => {
                let read = || Box::pin(self.serves_reads(channel.clone()));
                self.probe
                    .wait_while_responsive(&*self.env, url, WEBHOOK_REQUEST_TIMEOUT, read)
                    .await;
            }
        }
    }

    /// Returns whether a server answers a linearizable read, which needs its store's quorum and no
    /// webhook. A refusal is an answer too.
    async fn serves_reads(&self, channel: Channel) -> bool {
        let request = pb::GetRequest {
            r#ref: Some(object_ref(
                Kind::Namespace,
                &ObjectKey::new("", "default"),
                "",
            )),
            revision: 0,
        };
        let headers = RequestHeaders::default();
        let mut client = ResourcesClient::new(InterceptedChannel::new(channel, headers));
        let response = client.get(request).await;
        !response.is_err_and(|status| ApiError::from_status("probe", &status).is_ambiguous())
    }

    /// Calls the current server, and then the others, until the call succeeds, fails with a
    /// non-retryable error, or exceeds [`REQUEST_TIMEOUT`].
    async fn call<T, F, Fut>(&self, op: &str, deadline: Deadline, send: F) -> Result<T, ApiError>
    where
        F: Fn(ResourcesClient<InterceptedChannel>) -> Fut,
        Fut: Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    {
        let started = self.env.now_mono();
        let mut backoff = RETRY_BACKOFF;
        let mut attempts: usize = 0;
        let mut has_failed_webhook = false;
        loop {
            let index = self.current_server.load(Ordering::Relaxed);
            let next = index.wrapping_add(usize::from(has_failed_webhook));
            let (url, channel) = self.servers.nth(next);
            let sent = self.env.now_mono();
            let result = tokio::select! {
                response = send(self.grpc_client(channel.clone())) => {
                    response.map_err(|status| ApiError::from_status(op, &status))
                }
                () = self.wait_for_deadline(deadline, &url, &channel) => {
                    Err(ApiError::new(op, Code::Timeout, format!("request to {url} timed out")))
                }
            };
            let code = result.as_ref().err().map(|error| error.code);
            self.metrics
                .record(op, &url, code, self.env.now_mono().since(sent));
            let error = match result {
                Ok(response) => return Ok(response.into_inner()),
                Err(error) => error,
            };
            attempts += 1;
            // The webhook may fail only for this server. Nothing was written, so the next server
            // gets one attempt. It does not become the current server.
            if has_failed_webhook {
                return Err(error);
            }
            if error.is_failed_webhook_call() && self.server_count() > 1 {
                has_failed_webhook = true;
                continue;
            }
            let retry = error.code.retry();
            let retryable = matches!(retry, Retry::OtherNode | Retry::Backoff);
            if !retryable || self.env.now_mono().since(started) >= self.retry_timeout {
                return Err(error);
            }
            if retry == Retry::OtherNode || error.code == Code::Timeout {
                // If several concurrent calls fail, only the first one switches servers. The others
                // use its choice.
                let _ = self.current_server.compare_exchange(
                    index,
                    index.wrapping_add(1),
                    Ordering::Relaxed,
                    Ordering::Relaxed,
                );
            }
            if retry == Retry::Backoff || attempts.is_multiple_of(self.servers.current().len()) {
                tracing::debug!(op, %error, attempts, "retrying API request");
                backoff.wait(&*self.env).await;
            }
        }
    }
}

/// Returns the group, version and resource of a kind as a protobuf message.
pub fn to_wire_resource(kind: Kind) -> pb::Resource {
    pb::Resource {
        group: kind.group().into(),
        version: kind.version().into(),
        resource: kind.plural().into(),
    }
}

fn list_request(kind: Kind, scope: &Scope) -> pb::ListRequest {
    pb::ListRequest {
        resource: Some(to_wire_resource(kind)),
        namespace: scope.namespace.clone(),
        label_selector: scope.label_selector.clone(),
        field_selector: scope.field_selector.clone(),
        ..Default::default()
    }
}

fn object_ref(kind: Kind, key: &ObjectKey, subresource: &str) -> pb::ObjectRef {
    pb::ObjectRef {
        resource: Some(to_wire_resource(kind)),
        namespace: key.namespace.clone(),
        name: key.name.clone(),
        subresource: subresource.to_owned(),
    }
}

fn to_wire_object(object: &Value) -> pb::Object {
    let text = |field: &str| object[field].as_str().unwrap_or_default().to_owned();
    pb::Object {
        api_version: text("apiVersion"),
        kind: text("kind"),
        encoding: pb::Encoding::Json.into(),
        raw: object.to_string().into_bytes().into(),
        revision: 0,
    }
}

/// Returns the namespace and name of a JSON object.
pub fn key_of(object: &Value) -> ObjectKey {
    let meta = &object["metadata"];
    ObjectKey::new(
        meta["namespace"].as_str().unwrap_or_default(),
        meta["name"].as_str().unwrap_or_default(),
    )
}

fn binding_object(pod: &ObjectKey, uid: &Uid, node: &str) -> Value {
    serde_json::json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": { "namespace": pod.namespace, "name": pod.name, "uid": uid.0 },
        "target": { "apiVersion": "v1", "kind": "Node", "name": node },
    })
}
