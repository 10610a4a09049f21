//! A small in-memory API server that is served over real gRPC. It can inject faults: lagging
//! watches, failed requests, closed watches and compaction.

#![allow(
    dead_code,
    unreachable_pub,
    reason = "each test binary uses only some of the helpers"
)]
#![allow(
    clippy::unwrap_used,
    reason = "a test may panic when it cannot continue"
)]

mod rest;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::ApiConfig;
use kontiki_control::Kind;
use kontiki_proto::api as pb;
use kontiki_tree::ToValue as _;
use kontiki_wait::let_time_pass;
use parking_lot::Mutex;
use pb::resources_server::{Resources, ResourcesServer};
use serde_json::{Value, json};
use tokio::sync::watch;
use tonic::{Request, Response, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

#[derive(Default)]
pub struct State {
    pub objects: BTreeMap<(Kind, ObjectKey), Value>,
    history: Vec<HistoryEntry>,
    revision: i64,
    compacted: i64,
    /// Each write as "verb plural". Events are not included.
    pub writes: Vec<String>,
    /// The store's term. Zero disables fencing.
    pub term: u64,
    /// The number of writes that were rejected for their term.
    pub fenced_writes: usize,
    /// Each entry makes the next request with that verb fail with that code.
    pub injected_errors: Vec<(&'static str, Code)>,
    /// The largest number of writes in one transaction so far.
    pub largest_transaction: usize,
    /// Lists of this kind fail as if the response exceeded the client's message size limit.
    pub unlistable: Option<Kind>,
    /// Watches send no bookmarks. A real server sends one a minute.
    pub omits_bookmarks: bool,
    /// Lists of this kind fail with `NotFound`, as on a server of an earlier version.
    pub unserved: Option<Kind>,
    /// Delay before watches deliver changes.
    pub lag: Duration,
    /// The documents of aggregated APIs, by path.
    pub rest: BTreeMap<String, Value>,
    /// Those documents cannot be replaced.
    pub is_rest_read_only: bool,
}

pub struct FakeApiServer {
    pub state: Mutex<State>,
    revision: watch::Sender<i64>,
    /// Incremented to close all watches.
    watch_epoch: watch::Sender<u64>,
    /// While set, creations and bindings of pods in namespaces with this prefix wait, as they would
    /// for a webhook.
    pub held_namespaces: watch::Sender<Option<&'static str>>,
    /// The number of requests that have been held.
    pub held_requests: AtomicUsize,
}

pub fn api_status(code: Code, message: &str) -> Status {
    let mut details = ErrorDetails::with_error_info(
        code.reason(),
        "kontiki.dev",
        std::collections::HashMap::new(),
    );
    if code == Code::Fenced {
        details.add_precondition_failure_violation("FENCE_TERM", "", message);
    }
    Status::with_error_details(tonic::Code::from(code.grpc()), message, details)
}

fn merge_patch(target: &mut Value, patch: &Value) {
    let Value::Object(patch) = patch else {
        *target = patch.clone();
        return;
    };
    if !target.is_object() {
        *target = json!({});
    }
    for (k, v) in patch {
        if v.is_null() {
            target.as_object_mut().unwrap().remove(k);
        } else {
            merge_patch(&mut target[k], v);
        }
    }
}

impl State {
    fn take_injected_error(&mut self, verb: &'static str) -> Result<(), Status> {
        match self.injected_errors.iter().position(|(v, _)| *v == verb) {
            Some(i) => Err(api_status(
                self.injected_errors.remove(i).1,
                "injected error",
            )),
            None => Ok(()),
        }
    }

    fn check_fence(&mut self, options: Option<&pb::WriteOptions>) -> Result<(), Status> {
        let fence_term = options.map_or(0, |o| o.fence_term);
        if self.term != 0 && fence_term != 0 && fence_term != self.term {
            self.fenced_writes += 1;
            return Err(api_status(
                Code::Fenced,
                "fenced: written under an old term",
            ));
        }
        Ok(())
    }

    fn record_write(&mut self, verb: &str, kind: Kind) {
        if kind != Kind::Event {
            self.writes.push(format!("{verb} {}", kind.plural()));
        }
    }

    fn append_history(&mut self, event: pb::EventType, kind: Kind, mut object: Value) -> Value {
        self.revision += 1;
        object["metadata"]["resourceVersion"] = json!(self.revision.to_string());
        self.history
            .push((self.revision, event, kind, object.clone()));
        object
    }

    pub fn put(&mut self, kind: Kind, object: Value) -> Value {
        let key = key_of(&object);
        let is_new = !self.objects.contains_key(&(kind, key.clone()));
        let object = self.append_history(
            if is_new {
                pb::EventType::Added
            } else {
                pb::EventType::Modified
            },
            kind,
            object,
        );
        let has_finalizers = object["metadata"]["finalizers"]
            .as_array()
            .is_some_and(|f| !f.is_empty());
        let is_bound_pod = kind == Kind::Pod && !object["spec"]["nodeName"].is_null();
        if !object["metadata"]["deletionTimestamp"].is_null() && !has_finalizers && !is_bound_pod {
            self.remove(kind, &key);
        } else {
            self.objects.insert((kind, key), object.clone());
        }
        object
    }

    pub fn remove(&mut self, kind: Kind, key: &ObjectKey) {
        if let Some(old) = self.objects.remove(&(kind, key.clone())) {
            self.append_history(pb::EventType::Deleted, kind, old);
        }
    }

    pub fn create(&mut self, kind: Kind, mut object: Value) -> Result<Value, Status> {
        let key = key_of(&object);
        if self.objects.contains_key(&(kind, key.clone())) {
            return Err(api_status(
                Code::AlreadyExists,
                &format!("{kind} {key} already exists"),
            ));
        }
        object["metadata"]["uid"] = json!(format!("uid-{}", self.revision + 1));
        object["metadata"]["creationTimestamp"] = json!("2024-01-01T00:00:00Z");
        object["metadata"]["generation"] = json!(1);
        Ok(self.put(kind, object))
    }

    fn replace(
        &mut self,
        kind: Kind,
        key: &ObjectKey,
        mut object: Value,
        subresource: &str,
    ) -> Result<Value, Status> {
        let Some(old) = self.objects.get(&(kind, key.clone())).cloned() else {
            return Err(api_status(
                Code::NotFound,
                &format!("{kind} {key} not found"),
            ));
        };
        for field in ["resourceVersion", "uid"] {
            let requested = &object["metadata"][field];
            if !requested.is_null() && *requested != old["metadata"][field] {
                return Err(api_status(
                    Code::Conflict,
                    &format!("{kind} {key}: stale {field}"),
                ));
            }
        }
        if subresource == "status" {
            let status = object["status"].take();
            let annotations = object["metadata"]["annotations"].take();
            object = old.clone();
            object["status"] = status;
            if kind == Kind::Deployment {
                object["metadata"]["annotations"] = annotations;
            }
        } else {
            object["metadata"]["uid"] = old["metadata"]["uid"].clone();
            object["status"] = old["status"].clone();
            let bump = i64::from(object["spec"] != old["spec"]);
            object["metadata"]["generation"] =
                json!(old["metadata"]["generation"].as_i64().unwrap_or(1) + bump);
        }
        object.as_object_mut().unwrap().retain(|_, v| !v.is_null());
        let mut normalized = object.clone();
        normalized["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
        if normalized == old {
            Ok(old)
        } else {
            Ok(self.put(kind, object))
        }
    }

    fn patch(&mut self, request: &pb::PatchRequest) -> Result<(Kind, Value), Status> {
        let (kind, key, subresource) = parse_ref(request.r#ref.as_ref());
        let patch: Value = serde_json::from_slice(&request.patch).unwrap();
        let Some(old) = self.objects.get(&(kind, key.clone())) else {
            return Err(api_status(Code::NotFound, "not found"));
        };
        let mut object = old.clone();
        if request.r#type() == pb::PatchType::StrategicMergePatch {
            let resource_type = kontiki_registry::resource_table::Registry::builtin()
                .resource(kind.group(), kind.version(), kind.plural())
                .unwrap();
            let patched = kontiki_registry::patch::strategic(
                &old.to_value(),
                &patch.to_value(),
                &resource_type.gvk(),
            );
            object = serde_json::json!(patched.unwrap());
        } else {
            merge_patch(&mut object, &patch);
        }
        self.record_write("patch", kind);
        Ok((kind, self.replace(kind, &key, object, &subresource)?))
    }

    fn handle_create(&mut self, request: &pb::CreateRequest) -> Result<(Kind, Value), Status> {
        let kind = kind_of(request.resource.as_ref());
        let object: Value = serde_json::from_slice(&request.object.as_ref().unwrap().raw).unwrap();
        if request.subresource == "binding" {
            let key = ObjectKey::new(request.namespace.clone(), request.name.clone());
            let Some(mut pod) = self.objects.get(&(kind, key.clone())).cloned() else {
                return Err(api_status(Code::NotFound, "no pod"));
            };
            if pod["metadata"]["uid"] != object["metadata"]["uid"]
                || !pod["spec"]["nodeName"].is_null()
            {
                return Err(api_status(
                    Code::Conflict,
                    "pod is already bound or has a different UID",
                ));
            }
            pod["spec"]["nodeName"] = object["target"]["name"].clone();
            self.record_write("bind", kind);
            return Ok((kind, self.put(kind, pod)));
        }
        let created = self.create(kind, object)?;
        self.record_write("create", kind);
        Ok((kind, created))
    }

    fn delete(&mut self, request: &pb::DeleteRequest) -> Result<pb::DeleteResponse, Status> {
        let (kind, key, _) = parse_ref(request.r#ref.as_ref());
        let Some(mut object) = self.objects.get(&(kind, key.clone())).cloned() else {
            return Err(api_status(Code::NotFound, "not found"));
        };
        if let Some(p) = &request.preconditions {
            let stale = p.revision != 0
                && object["metadata"]["resourceVersion"].as_str()
                    != Some(p.revision.to_string().as_str());
            if stale || (!p.uid.is_empty() && object["metadata"]["uid"] != p.uid) {
                return Err(api_status(Code::Conflict, "precondition"));
            }
        }
        self.record_write("delete", kind);
        let graceful = kind == Kind::Pod
            && !object["spec"]["nodeName"].is_null()
            && request.grace_period_seconds != Some(0);
        if graceful {
            if object["metadata"]["deletionTimestamp"].is_null() {
                object["metadata"]["deletionTimestamp"] = json!("2024-01-01T00:00:00Z");
                object = self.put(kind, object);
            }
            return Ok(pb::DeleteResponse {
                object: Some(to_wire(&object)),
                gone: false,
            });
        }
        self.remove(kind, &key);
        Ok(pb::DeleteResponse {
            object: Some(to_wire(&object)),
            gone: true,
        })
    }
}

fn key_of(object: &Value) -> ObjectKey {
    let meta = &object["metadata"];
    ObjectKey::new(
        meta["namespace"].as_str().unwrap_or_default(),
        meta["name"].as_str().unwrap_or_default(),
    )
}

fn kind_of(request: Option<&pb::Resource>) -> Kind {
    let request = request.unwrap();
    Kind::from_resource(&request.group, &request.resource).unwrap()
}

fn parse_ref(request: Option<&pb::ObjectRef>) -> (Kind, ObjectKey, String) {
    let request = request.unwrap();
    (
        kind_of(request.resource.as_ref()),
        ObjectKey::new(request.namespace.clone(), request.name.clone()),
        request.subresource.clone(),
    )
}

/// An object has a `scale` subresource if it has `spec.replicas`.
fn scale_of(object: &Value) -> Option<Value> {
    let replicas = object["spec"]["replicas"].as_i64()?;
    Some(json!({ "metadata": object["metadata"], "spec": { "replicas": replicas } }))
}

fn to_wire(object: &Value) -> pb::Object {
    let text = |f: &str| object[f].as_str().unwrap_or_default().to_owned();
    let revision = object["metadata"]["resourceVersion"]
        .as_str()
        .unwrap_or("0")
        .parse()
        .unwrap();
    pb::Object {
        api_version: text("apiVersion"),
        kind: text("kind"),
        encoding: 0,
        raw: object.to_string().into_bytes().into(),
        revision,
    }
}

impl FakeApiServer {
    pub fn new() -> Arc<Self> {
        let state = State {
            revision: 1,
            ..State::default()
        };
        Arc::new(Self {
            state: Mutex::new(state),
            revision: watch::Sender::new(1),
            watch_epoch: watch::Sender::new(0),
            held_namespaces: watch::Sender::new(None),
            held_requests: AtomicUsize::new(0),
        })
    }

    async fn wait_for_webhook(&self, request: &pb::CreateRequest) {
        let is_held = |prefix: &Option<&str>| {
            kind_of(request.resource.as_ref()) == Kind::Pod
                && prefix.is_some_and(|prefix| request.namespace.starts_with(prefix))
        };
        let mut held = self.held_namespaces.subscribe();
        if is_held(&held.borrow()) {
            self.held_requests.fetch_add(1, Ordering::SeqCst);
        }
        held.wait_for(|prefix| !is_held(prefix)).await.unwrap();
    }

    /// Starts serving on a free port, and returns the URL. The server stops with the runtime.
    pub async fn serve(self: &Arc<Self>) -> String {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let service = ResourcesServer::new(ResourcesService(self.clone()));
        let incoming = tokio_stream::wrappers::TcpListenerStream::new(listener);
        tokio::spawn(
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(rest::RestService(self.clone()))
                .serve_with_incoming(incoming),
        );
        url
    }

    pub fn with_state<T>(&self, f: impl FnOnce(&mut State) -> T) -> T {
        let (result, revision) = {
            let mut state = self.state.lock();
            let result = f(&mut state);
            (result, state.revision)
        };
        self.revision.send_replace(revision);
        result
    }

    pub fn create(&self, object: Value) -> Value {
        let kind = Kind::from_gvk(
            object["apiVersion"].as_str().unwrap(),
            object["kind"].as_str().unwrap(),
        )
        .unwrap();
        self.with_state(|s| s.create(kind, object)).unwrap()
    }

    pub fn update(&self, kind: Kind, key: &ObjectKey, f: impl FnOnce(&mut Value)) {
        self.with_state(|s| {
            let mut object = s.objects[&(kind, key.clone())].clone();
            f(&mut object);
            s.replace(kind, key, object, "").unwrap();
        });
    }

    pub fn get(&self, kind: Kind, key: &ObjectKey) -> Option<Value> {
        self.state.lock().objects.get(&(kind, key.clone())).cloned()
    }

    pub fn list(&self, kind: Kind) -> Vec<Value> {
        self.state
            .lock()
            .objects
            .iter()
            .filter(|((k, _), _)| *k == kind)
            .map(|(_, o)| o.clone())
            .collect()
    }

    pub fn writes(&self) -> Vec<String> {
        self.state.lock().writes.clone()
    }

    /// Drops the history and closes all watches.
    pub fn compact(&self) {
        self.compact_after(|_| {});
    }

    /// Like [`Self::compact`], after changes that no watch delivers.
    pub fn compact_after(&self, change: impl FnOnce(&mut State)) {
        self.with_state(|s| {
            change(s);
            s.compacted = s.revision;
            s.history.clear();
        });
        self.close_watches();
    }

    pub fn close_watches(&self) {
        self.watch_epoch.send_modify(|n| *n += 1);
    }

    fn watch_from(
        self: &Arc<Self>,
        request: pb::WatchRequest,
    ) -> Result<Stream<pb::WatchResponse>, Status> {
        let kind = kind_of(request.resource.as_ref());
        let sends_bookmarks = !self.with_state(|s| s.omits_bookmarks);
        self.stream_changes(request.after_revision, move |entries, current_revision| {
            let matching = entries.iter().filter(|(_, _, k, _)| *k == kind);
            let event = |(revision, event, _, object): &HistoryEntry| pb::WatchResponse {
                r#type: (*event).into(),
                object: Some(to_wire(object)),
                revision: *revision,
            };
            let bookmark = pb::WatchResponse {
                r#type: pb::EventType::Bookmark.into(),
                object: None,
                revision: current_revision,
            };
            matching
                .map(event)
                .chain(sends_bookmarks.then_some(bookmark))
                .collect()
        })
    }

    fn survey_from(
        self: &Arc<Self>,
        request: &pb::SurveyRequest,
    ) -> Result<Stream<pb::SurveyResponse>, Status> {
        let (revision, objects) = self.with_state(|s| {
            (
                s.revision,
                s.objects
                    .iter()
                    .map(|((k, _), o)| to_wire_metadata(*k, o, false))
                    .collect(),
            )
        });
        let (after, initial) = if request.after_revision == 0 {
            (revision, Some(objects))
        } else {
            (request.after_revision, None)
        };
        let changes = self.stream_changes(after, |entries, current_revision| {
            let changed = |(_, event, kind, object): &HistoryEntry| {
                to_wire_metadata(*kind, object, *event == pb::EventType::Deleted)
            };
            vec![pb::SurveyResponse {
                revision: current_revision,
                kinds: entries.iter().filter_map(custom_kind_names).collect(),
                objects: entries.iter().map(changed).collect(),
            }]
        })?;
        let initial = initial.map(|objects| {
            Ok(pb::SurveyResponse {
                revision,
                kinds: Vec::new(),
                objects,
            })
        });
        Ok(Box::pin(tokio_stream::StreamExt::chain(
            tokio_stream::iter(initial),
            changes,
        )))
    }

    /// Streams the changes after a revision as they happen, converted by `to_messages`.
    fn stream_changes<T: Send + 'static>(
        self: &Arc<Self>,
        mut last_sent: i64,
        to_messages: impl Fn(&[HistoryEntry], i64) -> Vec<T> + Send + 'static,
    ) -> Result<Stream<T>, Status> {
        if last_sent < self.state.lock().compacted {
            return Err(api_status(Code::Compacted, "too old resource version"));
        }
        let server = self.clone();
        let mut revision = self.revision.subscribe();
        let mut watch_epoch = self.watch_epoch.subscribe();
        watch_epoch.mark_unchanged();
        let (sender, stream) = tokio::sync::mpsc::channel(64);
        tokio::spawn(async move {
            loop {
                let lag = server.state.lock().lag;
                // Even a sleep of zero yields, and would miss a lag that a test sets meanwhile.
                if !lag.is_zero() {
                    let_time_pass(lag).await;
                }
                revision.mark_unchanged();
                let (entries, current_revision) = {
                    let s = server.state.lock();
                    if last_sent < s.compacted {
                        return;
                    }
                    (
                        s.history
                            .iter()
                            .filter(|(rev, ..)| *rev > last_sent)
                            .cloned()
                            .collect::<Vec<_>>(),
                        s.revision,
                    )
                };
                if current_revision > last_sent {
                    last_sent = current_revision;
                    for message in to_messages(&entries, current_revision) {
                        if sender.send(Ok(message)).await.is_err() {
                            return;
                        }
                    }
                }
                tokio::select! {
                    changed = revision.changed() => if changed.is_err() { return },
                    _ = watch_epoch.changed() => return,
                    () = sender.closed() => return,
                }
            }
        });
        Ok(Box::pin(tokio_stream::wrappers::ReceiverStream::new(
            stream,
        )))
    }
}

fn custom_kind_names((_, _, kind, _): &HistoryEntry) -> Option<pb::KindNames> {
    matches!(kind, Kind::Other(_)).then(|| pb::KindNames {
        group: kind.group().into(),
        resource: kind.plural().into(),
        kind: kind.name().into(),
        namespaced: kind.namespaced(),
    })
}

fn to_wire_metadata(kind: Kind, object: &Value, deleted: bool) -> pb::ObjectMetadata {
    let meta = &object["metadata"];
    let text = |v: &Value| v.as_str().unwrap_or_default().to_owned();
    let owner = |o: &Value| pb::Owner {
        api_version: text(&o["apiVersion"]),
        kind: text(&o["kind"]),
        name: text(&o["name"]),
        uid: text(&o["uid"]),
        controller: o["controller"].as_bool(),
        block_owner_deletion: o["blockOwnerDeletion"].as_bool(),
    };
    pb::ObjectMetadata {
        group: kind.group().into(),
        resource: kind.plural().into(),
        namespace: text(&meta["namespace"]),
        name: text(&meta["name"]),
        gone: deleted,
        revision: text(&meta["resourceVersion"]).parse().unwrap(),
        uid: text(&meta["uid"]),
        owners: meta["ownerReferences"]
            .as_array()
            .into_iter()
            .flatten()
            .map(owner)
            .collect(),
        finalizers: meta["finalizers"]
            .as_array()
            .into_iter()
            .flatten()
            .map(text)
            .collect(),
        deleting: !meta["deletionTimestamp"].is_null(),
    }
}

/// The revision, event type, kind and object of one change.
type HistoryEntry = (i64, pb::EventType, Kind, Value);

type Stream<T> = Pin<Box<dyn futures::Stream<Item = Result<T, Status>> + Send>>;

struct ResourcesService(Arc<FakeApiServer>);

#[tonic::async_trait]
impl Resources for ResourcesService {
    type ListStream = Stream<pb::ListResponse>;
    type WatchStream = Stream<pb::WatchResponse>;
    type SurveyStream = Stream<pb::SurveyResponse>;

    async fn get(&self, request: Request<pb::GetRequest>) -> Result<Response<pb::Object>, Status> {
        let (kind, key, subresource) = parse_ref(request.get_ref().r#ref.as_ref());
        self.0
            .get(kind, &key)
            .and_then(|o| {
                if subresource == "scale" {
                    scale_of(&o)
                } else {
                    Some(o)
                }
            })
            .map(|o| Response::new(to_wire(&o)))
            .ok_or_else(|| api_status(Code::NotFound, "not found"))
    }

    async fn list(
        &self,
        request: Request<pb::ListRequest>,
    ) -> Result<Response<Self::ListStream>, Status> {
        let kind = kind_of(request.get_ref().resource.as_ref());
        let (revision, items) = self.0.with_state(|s| {
            s.take_injected_error("list")?;
            if s.unserved == Some(kind) {
                return Err(api_status(
                    Code::NotFound,
                    "the server does not serve this resource",
                ));
            }
            if s.unlistable == Some(kind) {
                return Err(Status::out_of_range(
                    "Error, decoded message length too large: found 70000000 bytes, the limit is: \
                     67108864 bytes",
                ));
            }
            let node = request
                .get_ref()
                .field_selector
                .strip_prefix("spec.nodeName=")
                .map(str::to_owned);
            let selected = |o: &Value| {
                node.as_ref()
                    .is_none_or(|n| o["spec"]["nodeName"] == n.as_str())
            };
            let items = s
                .objects
                .iter()
                .filter(|((k, _), o)| *k == kind && selected(o))
                .map(|(_, o)| to_wire(o))
                .collect();
            Ok::<_, Status>((s.revision, items))
        })?;
        Ok(Response::new(Box::pin(tokio_stream::iter([Ok(
            pb::ListResponse {
                revision,
                items,
                ..Default::default()
            },
        )]))))
    }

    async fn watch(
        &self,
        request: Request<pb::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        self.0.watch_from(request.into_inner()).map(Response::new)
    }

    async fn survey(
        &self,
        request: Request<pb::SurveyRequest>,
    ) -> Result<Response<Self::SurveyStream>, Status> {
        self.0.survey_from(request.get_ref()).map(Response::new)
    }

    async fn create(
        &self,
        request: Request<pb::CreateRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        self.0.wait_for_webhook(request.get_ref()).await;
        self.0.with_state(|s| {
            s.check_fence(request.get_ref().options.as_ref())?;
            s.take_injected_error("create")?;
            s.handle_create(request.get_ref())
                .map(|(_, o)| Response::new(to_wire(&o)))
        })
    }

    async fn update(
        &self,
        request: Request<pb::UpdateRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        let (kind, key, subresource) = parse_ref(request.get_ref().r#ref.as_ref());
        let object: Value =
            serde_json::from_slice(&request.get_ref().object.as_ref().unwrap().raw).unwrap();
        self.0.with_state(|s| {
            s.check_fence(request.get_ref().options.as_ref())?;
            s.take_injected_error("update")?;
            s.record_write("update", kind);
            s.replace(kind, &key, object, &subresource)
                .map(|o| Response::new(to_wire(&o)))
        })
    }

    async fn patch(
        &self,
        request: Request<pb::PatchRequest>,
    ) -> Result<Response<pb::Object>, Status> {
        self.0.with_state(|s| {
            s.check_fence(request.get_ref().options.as_ref())?;
            s.take_injected_error("patch")?;
            s.patch(request.get_ref())
                .map(|(_, o)| Response::new(to_wire(&o)))
        })
    }

    async fn apply(&self, _: Request<pb::ApplyRequest>) -> Result<Response<pb::Object>, Status> {
        Err(api_status(Code::Unimplemented, "apply"))
    }

    async fn delete(
        &self,
        request: Request<pb::DeleteRequest>,
    ) -> Result<Response<pb::DeleteResponse>, Status> {
        self.0.with_state(|s| {
            s.check_fence(request.get_ref().options.as_ref())?;
            s.take_injected_error("delete")?;
            s.delete(request.get_ref()).map(Response::new)
        })
    }

    async fn delete_collection(
        &self,
        _: Request<pb::DeleteCollectionRequest>,
    ) -> Result<Response<pb::DeleteCollectionResponse>, Status> {
        Err(api_status(Code::Unimplemented, "deletecollection"))
    }

    async fn transact(
        &self,
        request: Request<pb::TransactRequest>,
    ) -> Result<Response<pb::TransactResponse>, Status> {
        for write in &request.get_ref().writes {
            if let Some(pb::write::Write::Create(create)) = &write.write {
                self.0.wait_for_webhook(create).await;
            }
        }
        self.0.with_state(|s| {
            s.check_fence(request.get_ref().options.as_ref())?;
            s.take_injected_error("transact")?;
            s.largest_transaction = s.largest_transaction.max(request.get_ref().writes.len());
            let before = (
                s.objects.clone(),
                s.history.len(),
                s.revision,
                s.writes.len(),
            );
            let mut objects = Vec::new();
            for write in &request.get_ref().writes {
                let result = match write.write.as_ref().unwrap() {
                    pb::write::Write::Create(c) => s.handle_create(c),
                    pb::write::Write::Patch(p) => s.patch(p),
                    _ => Err(api_status(
                        Code::Unimplemented,
                        "write type is not supported in a transaction",
                    )),
                };
                match result {
                    Ok((_, object)) => objects.push(to_wire(&object)),
                    Err(e) => {
                        s.objects = before.0;
                        s.history.truncate(before.1);
                        s.revision = before.2;
                        s.writes.truncate(before.3);
                        return Err(e);
                    }
                }
            }
            Ok(Response::new(pb::TransactResponse {
                revision: s.revision,
                objects,
            }))
        })
    }
}

pub fn api_config(urls: &[&str]) -> ApiConfig {
    let endpoints = urls.iter().map(|u| (*u).to_owned()).collect();
    ApiConfig {
        endpoints,
        ca_pem: Vec::new(),
        cert_pem: Vec::new(),
        key_pem: Vec::new(),
        transport: None,
    }
}

/// [`kontiki_wait::eventually`] for a condition that awaits nothing.
pub async fn eventually(description: &str, condition: impl Fn() -> bool) {
    kontiki_wait::eventually(description, async || condition()).await;
}
