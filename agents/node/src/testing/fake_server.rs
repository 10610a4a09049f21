//! A fake server for node agent tests. It serves the node session, the node feed and the resource
//! API from memory, and records what the agent sends.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::key_of;
use kontiki_client::feed::{EncodedChunk, to_messages};
use kontiki_model::Kind;
use kontiki_model::cluster_state::{Change, ClusterState};
use kontiki_model::feed::{OBSERVED_KINDS, Publisher};
use kontiki_proto::api::resources_server::{Resources, ResourcesServer};
use kontiki_proto::api::{self as api};
use kontiki_proto::node::agent_message::Message as Up;
use kontiki_proto::node::node_session_server::{NodeSession, NodeSessionServer};
use kontiki_proto::node::server_message::Message as Down;
use kontiki_proto::node::{self as pb};
use parking_lot::{Mutex, MutexGuard};
use serde_json::Value;
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::{Request, Response, Status, Streaming};

/// The state of a [`FakeServer`].
#[derive(Default)]
pub(crate) struct State {
    /// Pods by UID.
    pub(crate) pods: BTreeMap<String, Value>,
    /// Other objects by "resource/namespace/name".
    pub(crate) objects: BTreeMap<String, Value>,
    /// Every status received, by pod UID.
    pub(crate) statuses: BTreeMap<String, Vec<Value>>,
    /// The amount by which restores have raised the revision of pod sets.
    pub(crate) revision_bump: i64,
    /// Every `Hello` message received.
    pub(crate) hellos: Vec<pb::Hello>,
    /// The error with which every `Hello` is answered.
    pub(crate) session_error: Option<Status>,
    /// Whether new sessions get no response, and heartbeats no acknowledgement.
    pub(crate) hangs: bool,
    /// Whether the acknowledgements say that the leader has not received the heartbeats.
    pub(crate) has_no_leader: bool,
    /// The number of heartbeats that were received with `hangs` or `has_no_leader`.
    pub(crate) lost_heartbeats: usize,
    /// Recorded events, as "reason: message".
    pub(crate) events: Vec<String>,
    /// The field selector of every DeleteCollection request.
    pub(crate) deleted_collections: Vec<String>,
    pub(crate) tokens_issued: i64,
    /// The number of PodCertificateRequests that were created.
    pub(crate) certificate_requests: usize,
    /// The status that a new PodCertificateRequest gets at once.
    pub(crate) certificate_status: Value,
    /// Node usage from the latest heartbeat.
    pub(crate) usage: Option<pb::NodeUsage>,
    /// Write history for lists, watches and the feed: resource, object, and whether the write is a
    /// deletion. The position is the revision.
    pub(crate) log: Vec<(&'static str, Value, bool)>,
    /// Watches that start before this revision fail.
    pub(crate) compacted: usize,
    /// Whether every list is forbidden.
    pub(crate) refuses_lists: bool,
    /// The valid bearer tokens. Each is also the name of its user.
    pub(crate) tokens: Vec<&'static str>,
    /// What SubjectAccessReviews allow, as "USER VERB RESOURCE/SUBRESOURCE NAME".
    pub(crate) grants: Vec<&'static str>,
    /// The number of TokenReviews and SubjectAccessReviews.
    pub(crate) reviews: usize,
}

impl State {
    /// Returns the existing objects of a resource.
    fn current_objects(&self, resource: &str) -> Vec<Value> {
        let mut objects = BTreeMap::new();
        for (_, object, deleted) in self
            .log
            .iter()
            .filter(|(logged_resource, _, _)| *logged_resource == resource)
        {
            let name = (
                object["metadata"]["namespace"].to_string(),
                object["metadata"]["name"].to_string(),
            );
            if *deleted {
                drop(objects.remove(&name))
            } else {
                drop(objects.insert(name, object.clone()))
            }
        }
        objects.into_values().collect()
    }

    /// Returns the watch events of a resource after a revision.
    fn events_since(&self, resource: &str, after: usize) -> Vec<api::WatchResponse> {
        let writes = self
            .log
            .iter()
            .enumerate()
            .skip(after)
            .filter(|(_, (logged_resource, _, _))| *logged_resource == resource);
        writes
            .map(|(index, (_, object, deleted))| api::WatchResponse {
                r#type: if *deleted {
                    api::EventType::Deleted
                } else {
                    api::EventType::Modified
                }
                .into(),
                object: Some(to_api_object(object)),
                revision: i64::try_from(index + 1).unwrap(),
            })
            .collect()
    }
}

/// Passes the writes of [`State::log`] to a publisher, as the informers of a real server do.
#[derive(Default)]
struct Feed {
    objects: ClusterState,
    publisher: Publisher<EncodedChunk>,
    revision: usize,
}

impl Feed {
    fn catch_up(&mut self, state: &State) {
        for (resource, object, deleted) in &state.log[self.revision..] {
            let mut kinds = OBSERVED_KINDS.into_iter();
            let Some(kind) = kinds.find(|kind| kind.plural() == *resource) else {
                continue;
            };
            let key = key_of(object);
            let json = object.to_string();
            let change = match deleted {
                true => Change::Remove(&key),
                false => Change::Upsert(json.as_bytes()),
            };
            for delta in &self.objects.apply(kind, change).unwrap().deltas {
                self.publisher.observe(&key, delta);
            }
        }
        self.revision = state.log.len();
    }
}

fn to_api_object(object: &Value) -> api::Object {
    api::Object {
        raw: object.to_string().into_bytes().into(),
        ..Default::default()
    }
}

/// Builds an error in the format that real servers use.
fn api_error(code: tonic::Code, reason: &str, message: String) -> Status {
    use tonic_types::StatusExt as _;
    let details = tonic_types::ErrorDetails::with_error_info(
        reason,
        "kontiki.dev",
        std::collections::HashMap::new(),
    );
    Status::with_error_details(code, message, details)
}

/// The fake server. Clones share their state.
#[derive(Clone)]
pub(crate) struct FakeServer {
    state: Arc<Mutex<State>>,
    changed: Arc<watch::Sender<u64>>,
    disconnect: Arc<watch::Sender<u64>>,
    /// The pod CIDR that the server assigns to nodes.
    pub(crate) pod_cidr: String,
}

impl FakeServer {
    pub(crate) fn new(pod_cidr: &str) -> Self {
        let changed = Arc::new(watch::Sender::new(0));
        let disconnect = Arc::new(watch::Sender::new(0));
        Self {
            state: Arc::default(),
            changed,
            disconnect,
            pod_cidr: pod_cidr.to_owned(),
        }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Modifies the state and notifies sessions and watches.
    pub(crate) fn update_state(&self, update: impl FnOnce(&mut State)) {
        update(&mut self.state());
        self.changed.send_modify(|n| *n += 1);
    }

    /// Closes all sessions, feeds and watches.
    pub(crate) fn drop_sessions(&self) {
        self.disconnect.send_modify(|n| *n += 1);
    }

    /// Marks a pod for graceful deletion.
    pub(crate) fn delete_pod(&self, uid: &str, grace: i64) {
        self.update_state(|s| {
            let meta = &mut s.pods.get_mut(uid).unwrap()["metadata"];
            meta["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
            meta["deletionGracePeriodSeconds"] = grace.into();
        });
    }

    /// Starts serving on `listen`. Returns the URL and the server task.
    pub(crate) async fn serve(&self, listen: SocketAddr) -> (String, tokio::task::JoinHandle<()>) {
        let listener = tokio::net::TcpListener::bind(listen).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        let router = tonic::transport::Server::builder()
            .add_service(NodeSessionServer::new(self.clone()))
            .add_service(ResourcesServer::new(self.clone()));
        let task = tokio::spawn(async move { router.serve_with_incoming(incoming).await.unwrap() });
        (url, task)
    }

    /// Responds to a TokenRequest. The first token is issued at the Unix epoch, and each later one
    /// a second after the previous.
    fn issue_token(&self, request: &Value) -> Value {
        use base64::Engine as _;
        let mut state = self.state();
        let lifetime = request["spec"]["expirationSeconds"].as_i64().unwrap_or(0);
        let claims =
            serde_json::json!({"iat": state.tokens_issued, "exp": state.tokens_issued + lifetime})
                .to_string();
        state.tokens_issued += 1;
        let claims = base64::engine::general_purpose::URL_SAFE_NO_PAD.encode(claims);
        serde_json::json!({
            "kind": "TokenRequest",
            "status": { "token": format!("head.{claims}.signature") },
        })
    }

    fn review(&self, spec: &Value) -> Value {
        let mut state = self.state();
        state.reviews += 1;
        let user = spec["user"].as_str().unwrap_or_default();
        let [verb, resource, subresource, name] =
            ["verb", "resource", "subresource", "name"].map(|field| {
                spec["resourceAttributes"][field]
                    .as_str()
                    .unwrap_or_default()
            });
        let request = format!("{user} {verb} {resource}/{subresource} {name}");
        serde_json::json!({"status": {
            "authenticated": state.tokens.iter().any(|token| spec["token"] == *token),
            "user": {"username": spec["token"].as_str().unwrap_or_default()},
            "allowed": state.grants.contains(&request.as_str()),
        }})
    }

    fn store_statuses(&self, batch: pb::PodStatusBatch) {
        self.update_state(|s| {
            for status in batch.statuses {
                let value: Value = serde_json::from_slice(&status.status_json).unwrap();
                s.statuses
                    .entry(status.uid.clone())
                    .or_default()
                    .push(value.clone());
                if status.finished_deleting {
                    s.pods.remove(&status.uid);
                } else if let Some(pod) = s.pods.get_mut(&status.uid) {
                    pod["status"] = value;
                }
            }
        });
    }

    fn pod_set(&self) -> pb::ServerMessage {
        let pods = self
            .state()
            .pods
            .values()
            .map(|p| p.to_string().into_bytes().into())
            .collect();
        pb::ServerMessage {
            message: Some(Down::Pods(pb::PodSet {
                revision: 1 + self.state().revision_bump,
                full: true,
                pods,
                ..pb::PodSet::default()
            })),
        }
    }
}

type BoxStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

#[tonic::async_trait]
impl NodeSession for FakeServer {
    type SessionStream = BoxStream<pb::ServerMessage>;
    type FeedStream = BoxStream<pb::FeedUpdate>;

    async fn feed(
        &self,
        request: Request<pb::FeedRequest>,
    ) -> Result<Response<Self::FeedStream>, Status> {
        let request = request.into_inner();
        let node: Arc<str> = request.node_name.into();
        let topics = request.topics.into_iter();
        let known = topics.map(|known| (known.topic, known.checksum)).collect();
        let (tx, rx) = tokio::sync::mpsc::channel(64);
        let server = self.clone();
        let mut changed = server.changed.subscribe();
        let mut disconnect = server.disconnect.subscribe();
        let no_versions = |_: Kind, _: &ObjectKey| None;
        let mut feed = Feed::default();
        feed.catch_up(&server.state());
        feed.publisher.flush();
        let mut update = feed.publisher.subscribe(&node, known, &no_versions);
        tokio::spawn(async move {
            loop {
                for message in to_messages(update) {
                    if tx.send(Ok(message)).await.is_err() {
                        return;
                    }
                }
                tokio::select! {
                    _ = changed.changed() => {}
                    _ = disconnect.changed() => return,
                }
                feed.catch_up(&server.state());
                update = feed.publisher.flush().remove(&node).unwrap_or_default();
                update.extend(feed.publisher.update_node(&node, &no_versions));
            }
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(rx),
        )))
    }

    async fn session(
        &self,
        request: Request<Streaming<pb::AgentMessage>>,
    ) -> Result<Response<Self::SessionStream>, Status> {
        if self.state().hangs {
            std::future::pending::<()>().await;
        }
        let mut inbound = request.into_inner();
        let (tx, rx) = tokio::sync::mpsc::channel(64);
        let server = self.clone();
        tokio::spawn(async move {
            let mut changed = server.changed.subscribe();
            let mut disconnect = server.disconnect.subscribe();
            changed.mark_changed();
            let mut registered = false;
            loop {
                let reply = tokio::select! {
                    _ = disconnect.changed() => return,
                    _ = changed.changed(), if registered => server.pod_set(),
                    message = inbound.next() => match message {
                        Some(Ok(pb::AgentMessage {
                            message: Some(message),
                        })) => match message {
                            Up::Hello(hello) => {
                                server.state().hellos.push(hello);
                                if let Some(error) = server.state().session_error.clone() {
                                    return drop(tx.try_send(Err(error)));
                                }
                                registered = true;
                                let welcome = pb::Welcome {
                                    server: "fake".into(),
                                    heartbeat_ms: 100,
                                    pod_cidr: server.pod_cidr.clone(),
                                };
                                pb::ServerMessage {
                                    message: Some(Down::Welcome(welcome)),
                                }
                            }
                            Up::Heartbeat(heartbeat) => {
                                let mut state = server.state();
                                state.usage = heartbeat.usage;
                                state.lost_heartbeats +=
                                    usize::from(state.hangs || state.has_no_leader);
                                if state.hangs {
                                    continue;
                                }
                                pb::ServerMessage {
                                    message: Some(Down::Ack(pb::HeartbeatAck {
                                        seq: heartbeat.seq,
                                        leader_knows: !state.has_no_leader,
                                    })),
                                }
                            }
                            Up::Sample(_) => continue,
                            Up::Statuses(batch) => {
                                let seq = batch.seq;
                                server.store_statuses(batch);
                                pb::ServerMessage {
                                    message: Some(Down::StatusAck(pb::StatusAck {
                                        seq,
                                        refused: Vec::new(),
                                    })),
                                }
                            }
                        },
                        _ => return,
                    },
                };
                if tx.send(Ok(reply)).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(rx),
        )))
    }

    async fn liveness(
        &self,
        _request: Request<pb::LivenessRequest>,
    ) -> Result<Response<pb::LivenessResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }

    async fn usage(
        &self,
        _: Request<pb::UsageRequest>,
    ) -> Result<Response<pb::UsageResponse>, Status> {
        Err(Status::unimplemented("only servers call this method"))
    }

    async fn relay(
        &self,
        _request: Request<pb::RelayRequest>,
    ) -> Result<Response<pb::RelayResponse>, Status> {
        Err(Status::unimplemented("not implemented by the fake server"))
    }
}

fn merge_patch(target: &mut Value, patch: &Value) {
    let Some(fields) = patch.as_object() else {
        return target.clone_from(patch);
    };
    for (name, value) in fields {
        merge_patch(&mut target[name], value);
    }
    if let Some(fields) = target.as_object_mut() {
        fields.retain(|_, value| !value.is_null());
    }
}

fn unimplemented<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("not implemented by the fake server"))
}

#[tonic::async_trait]
impl Resources for FakeServer {
    type ListStream = BoxStream<api::ListResponse>;
    type WatchStream = BoxStream<api::WatchResponse>;
    type SurveyStream = BoxStream<api::SurveyResponse>;

    async fn get(
        &self,
        request: Request<api::GetRequest>,
    ) -> Result<Response<api::Object>, Status> {
        let reference = request.into_inner().r#ref.unwrap_or_default();
        let resource = reference.resource.unwrap_or_default().resource;
        let key = format!("{resource}/{}/{}", reference.namespace, reference.name);
        let found = self.state().objects.get(&key).cloned();
        let object = found.ok_or_else(|| {
            api_error(
                tonic::Code::NotFound,
                "NotFound",
                format!("{key} not found"),
            )
        })?;
        Ok(Response::new(to_api_object(&object)))
    }

    async fn list(
        &self,
        request: Request<api::ListRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let state = self.state();
        if state.refuses_lists {
            return Err(api_error(
                tonic::Code::PermissionDenied,
                "Forbidden",
                "lists are forbidden".to_owned(),
            ));
        }
        let items = state
            .current_objects(&request.into_inner().resource.unwrap_or_default().resource)
            .iter()
            .map(to_api_object)
            .collect();
        let revision = i64::try_from(state.log.len()).unwrap();
        Ok(Response::new(Box::pin(tokio_stream::once(Ok(
            api::ListResponse {
                revision,
                items,
                ..Default::default()
            },
        )))))
    }

    async fn watch(
        &self,
        request: Request<api::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let resource = request.resource.unwrap_or_default().resource;
        let mut after = usize::try_from(request.after_revision).unwrap();
        if after < self.state().compacted {
            return Err(api_error(
                tonic::Code::OutOfRange,
                "Expired",
                "the revision has been compacted".into(),
            ));
        }
        let (tx, rx) = tokio::sync::mpsc::channel(64);
        let server = self.clone();
        tokio::spawn(async move {
            let mut changed = server.changed.subscribe();
            let mut disconnect = server.disconnect.subscribe();
            loop {
                let (events, revision) = {
                    let state = server.state();
                    (state.events_since(&resource, after), state.log.len())
                };
                after = revision;
                for event in events {
                    if tx.send(Ok(event)).await.is_err() {
                        return;
                    }
                }
                tokio::select! {
                    _ = changed.changed() => {}
                    _ = disconnect.changed() => return,
                }
            }
        });
        Ok(Response::new(Box::pin(
            tokio_stream::wrappers::ReceiverStream::new(rx),
        )))
    }

    async fn survey(
        &self,
        _: Request<api::SurveyRequest>,
    ) -> Result<Response<Self::SurveyStream>, Status> {
        unimplemented()
    }

    async fn create(
        &self,
        request: Request<api::CreateRequest>,
    ) -> Result<Response<api::Object>, Status> {
        let object = request.into_inner().object.unwrap_or_default();
        let value: Value = serde_json::from_slice(&object.raw).unwrap_or_default();
        if value["kind"] == "TokenRequest" {
            return Ok(Response::new(api::Object {
                raw: self.issue_token(&value).to_string().into_bytes().into(),
                ..object
            }));
        }
        if value["kind"] == "TokenReview" || value["kind"] == "SubjectAccessReview" {
            return Ok(Response::new(to_api_object(&self.review(&value["spec"]))));
        }
        if value["kind"] == "PodCertificateRequest" {
            let mut state = self.state();
            let mut request = value;
            state.certificate_requests += 1;
            let name = format!("req-{}", state.certificate_requests);
            let namespace = request["metadata"]["namespace"]
                .as_str()
                .unwrap_or_default();
            let key = format!("podcertificaterequests/{namespace}/{name}");
            request["metadata"]["name"] = name.into();
            request["status"] = state.certificate_status.clone();
            let response = to_api_object(&request);
            state.objects.insert(key, request);
            return Ok(Response::new(response));
        }
        if value["kind"] == "CSINode" {
            let key = format!(
                "csinodes//{}",
                value["metadata"]["name"].as_str().unwrap_or_default()
            );
            self.state().objects.insert(key, value);
            return Ok(Response::new(object));
        }
        self.state().events.push(format!(
            "{}: {}",
            value["reason"].as_str().unwrap_or_default(),
            value["message"].as_str().unwrap_or_default()
        ));
        Ok(Response::new(object))
    }

    /// Updates a CSINode. As on a real server, the node ID of a listed driver is immutable.
    async fn update(
        &self,
        request: Request<api::UpdateRequest>,
    ) -> Result<Response<api::Object>, Status> {
        let object = request.into_inner().object.unwrap_or_default();
        let value: Value = serde_json::from_slice(&object.raw).unwrap();
        if value["kind"] != "CSINode" {
            return unimplemented();
        }
        let key = format!("csinodes//{}", value["metadata"]["name"].as_str().unwrap());
        let drivers = |object: &Value| object["spec"]["drivers"].as_array().cloned().unwrap();
        let mut state = self.state();
        for old in state.objects.get(&key).into_iter().flat_map(drivers) {
            let changes =
                |new: &Value| new["name"] == old["name"] && new["nodeID"] != old["nodeID"];
            if drivers(&value).iter().any(changes) {
                return Err(Status::invalid_argument("nodeID is immutable"));
            }
        }
        state.objects.insert(key, value);
        Ok(Response::new(object))
    }

    /// Merges a patch into a stored object. Any other patch is recorded as the count update of a
    /// repeated event.
    async fn patch(
        &self,
        request: Request<api::PatchRequest>,
    ) -> Result<Response<api::Object>, Status> {
        let request = request.into_inner();
        let patch: Value = serde_json::from_slice(&request.patch).unwrap_or_default();
        let reference = request.r#ref.unwrap_or_default();
        let key = format!(
            "{}/{}/{}",
            reference.resource.unwrap_or_default().resource,
            reference.namespace,
            reference.name
        );
        if let Some(object) = self.state().objects.get_mut(&key) {
            merge_patch(object, &patch);
            return Ok(Response::new(api::Object {
                raw: object.to_string().into_bytes().into(),
                ..Default::default()
            }));
        }
        let event = format!(
            "again: {} (x{})",
            patch["message"].as_str().unwrap_or_default(),
            patch["count"]
        );
        self.state().events.push(event);
        Ok(Response::new(api::Object::default()))
    }

    async fn apply(&self, _: Request<api::ApplyRequest>) -> Result<Response<api::Object>, Status> {
        unimplemented()
    }

    async fn delete(
        &self,
        _: Request<api::DeleteRequest>,
    ) -> Result<Response<api::DeleteResponse>, Status> {
        unimplemented()
    }

    async fn delete_collection(
        &self,
        request: Request<api::DeleteCollectionRequest>,
    ) -> Result<Response<api::DeleteCollectionResponse>, Status> {
        let list = request.into_inner().list.unwrap_or_default();
        self.state().deleted_collections.push(list.field_selector);
        Ok(Response::new(api::DeleteCollectionResponse::default()))
    }

    async fn transact(
        &self,
        _: Request<api::TransactRequest>,
    ) -> Result<Response<api::TransactResponse>, Status> {
        unimplemented()
    }
}
