//! Builds the audit events of one request.
//!
//! The final event is written on drop, so it is also recorded if the handler panics or the client
//! disconnects.

use std::mem::take;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response};
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_registry::audit::{Level, RequestAuditConfig, Stage};
use kontiki_registry::authz::User;
use kontiki_registry::{json, time};
use kontiki_tree::{ToValue as _, Value, json};
use kontiki_typed::service::Verb;
use parking_lot::Mutex;
use tonic::Code;

use crate::audit::backend::{AuditBackend, QueuedEvent};
use crate::audit::cluster_calls;
use crate::audit::context::{AUDIT_CONTEXT, AuditContext, Findings};
use crate::memory::objects::READ_COPIES;
use crate::memory::{self, Charge, Meter, estimate};
use crate::request::attributes::{self, RequestAttributes};
use crate::request::body;
use crate::request::grpc_call::TypedMethod;
use crate::request::grpc_frames::split_messages;
use crate::request::path::{Path, ResourcePath};
use crate::request::protocol::Protocol;
use crate::request::request_info::RequestInfo;
use crate::response::typed::objects_in;
use crate::storage::writer::SERVER_PREFIX;
use crate::util::body_tap::tap;

/// Header values are truncated to this length.
const MAX_HEADER_BYTES: usize = 1_024;
/// The names and the error message in the event of a gRPC call are truncated to this length. A
/// message can have megabytes of them, and a transaction has hundreds of events.
const MAX_GRPC_TEXT_BYTES: usize = 1_024;

/// Final events that need this much memory reserve it first.
const MIN_DEFERRED_BYTES: usize = 1 << 20;

/// Records one request for the audit log. Does nothing if auditing is off.
pub(crate) struct AuditRecorder(Option<Arc<Mutex<RequestRecord>>>);

struct RequestRecord {
    audit: Arc<AuditBackend>,
    env: Arc<dyn Env>,
    /// The fields that all events of the request share.
    base_event: Value,
    /// The gRPC method; `None` for a REST request.
    grpc_method: Option<String>,
    /// Whether [`cluster_calls`] has provided the attributes. Such messages hold tokens and keys.
    is_cluster_call: bool,
    /// Converts the objects of a call to a typed service.
    typed: Option<TypedMethod>,
    /// The default user until authentication has succeeded.
    user: User,
    /// The user for whose chaos experiment a server makes the request.
    author: Option<User>,
    attributes: Vec<RequestAttributes>,
    context: Arc<Mutex<AuditContext>>,
    /// `None` until the response starts.
    status_code: Option<u16>,
    /// The captured bodies. An oversized body is cut off one byte past the limit, which marks it as
    /// too long.
    request_body: Vec<u8>,
    response_body: Vec<u8>,
    /// Counts the bodies while the response is sent.
    held: Option<Charge>,
    /// `None` once the final event has the memory that it needs.
    meter: Option<Arc<Meter>>,
}

fn format_now(env: &dyn Env) -> String {
    let millis = env.now_wall().0;
    time::format_micro(
        millis.div_euclid(1_000),
        i32::try_from(millis.rem_euclid(1_000) * 1_000_000).unwrap_or(0),
    )
}

/// Returns whether a server relays a request of a node, which has authenticated to that server.
fn is_node_session(caller: &User, effective_user: &User) -> bool {
    caller.name.starts_with(SERVER_PREFIX)
        && caller.in_group("system:masters")
        && effective_user.node_name().is_some()
}

/// Appends `chunk` to `buffer`, up to one byte more than the limit for audited bodies.
fn capture(buffer: &mut Vec<u8>, chunk: &[u8]) {
    buffer.extend_from_slice(
        &chunk[..chunk
            .len()
            .min(limits::MAX_AUDIT_BODY_BYTES + 1 - buffer.len())],
    );
}

impl AuditRecorder {
    pub(crate) fn new(
        backend: Option<&Arc<AuditBackend>>,
        env: &Arc<dyn Env>,
        id: Option<&HeaderValue>,
        peer: SocketAddr,
        info: &RequestInfo,
        request: &Request<Body>,
    ) -> Self {
        let Some(audit) = backend.cloned() else {
            return Self(None);
        };
        let header_text = |value: Option<&HeaderValue>| {
            value
                .map(|value| {
                    String::from_utf8_lossy(&value.as_bytes()[..value.len().min(MAX_HEADER_BYTES)])
                        .into_owned()
                })
                .unwrap_or_default()
        };
        // Only the last address, that of the connection, is trustworthy. The client can forge
        // `X-Forwarded-For`.
        let forwarded = header_text(request.headers().get("x-forwarded-for"));
        let sources: Vec<_> = forwarded
            .split(',')
            .filter_map(|ip| ip.trim().parse().ok())
            .chain([peer.ip()])
            .collect();
        // The query of a gRPC call has no effect, so it must not pass for the call's options.
        let uri = match request.uri().path_and_query() {
            Some(uri) if info.protocol == Protocol::Rest => uri.as_str(),
            _ => request.uri().path(),
        };
        let base_event = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "auditID": header_text(id),
            "requestURI": uri,
            "user": {},
            "sourceIPs": sources,
            "userAgent": header_text(request.headers().get("user-agent")),
            "requestReceivedTimestamp": format_now(&**env),
        });
        let env = env.clone();
        let grpc_method = (info.protocol == Protocol::Grpc).then(|| info.verb().to_owned());
        let attributes = RequestAttributes::from_request_info(info);
        let cluster_call = cluster_calls::attributes(&attributes).filter(|_| grpc_method.is_some());
        let is_cluster_call = cluster_call.is_some();
        let attributes = vec![cluster_call.unwrap_or(attributes)];
        let (user, context, status_code, request_body, response_body) = Default::default();
        Self(Some(Arc::new(Mutex::new(RequestRecord {
            audit,
            env,
            base_event,
            grpc_method,
            is_cluster_call,
            typed: info.typed.clone(),
            user,
            author: None,
            attributes,
            context,
            status_code,
            request_body,
            response_body,
            held: memory::hold(0),
            meter: Meter::current(),
        }))))
    }

    /// Sets the authenticated user. The audit policy matches on this user, not on an impersonated
    /// one.
    pub(crate) fn set_user(&self, user: &User) {
        let Some(mut record) = self.0.as_deref().map(Mutex::lock) else {
            return;
        };
        (record.base_event["user"], record.user) = (user.to_json(), user.clone());
    }

    /// Records the verb of the constrained impersonation mode that allowed the request.
    pub(crate) fn set_impersonation_constraint(&self, verb: &str) {
        if let Some(mut record) = self.0.as_deref().map(Mutex::lock) {
            record.base_event["authenticationMetadata"] = json!({"impersonationConstraint": verb});
        }
    }

    /// Records what a gRPC call was for, if it is refused before [`Self::record_request`].
    pub(crate) fn set_attributes(&self, attributes: Vec<RequestAttributes>) {
        if let Some(mut record) = self.0.as_deref().map(Mutex::lock) {
            record.set_attributes(attributes);
        }
    }

    /// Writes the `RequestReceived` stage, after the request is parsed and before it is handled.
    /// Starts capturing the request body if it is needed. Returns what the request must wait for.
    pub(crate) fn record_request(
        &self,
        effective_user: &User,
        attributes: &[RequestAttributes],
        request: &mut Request<Body>,
    ) -> Option<QueuedEvent> {
        let shared = self.0.as_ref()?;
        let mut record = shared.lock();
        if is_node_session(&record.user, effective_user) {
            record.base_event["user"] = effective_user.to_json();
            record.user = effective_user.clone();
        } else if *effective_user != record.user {
            record.base_event["impersonatedUser"] = effective_user.to_json();
            record.author = effective_user
                .in_group(kontiki_experiment::author::GROUP)
                .then(|| effective_user.clone());
        }
        record.set_attributes(attributes.to_vec());
        let queued = record.write_events(Stage::RequestReceived);
        // A create needs its body even at the Metadata level, because the object's name is in the
        // body.
        let min_level = if attributes.iter().any(|attrs| attrs.verb == "create") {
            Level::Metadata
        } else {
            Level::Request
        };
        if record.grpc_method.is_none() && record.wants_bodies(min_level) {
            let shared = Arc::downgrade(shared);
            let on_chunk = move |chunk: &Bytes| {
                shared
                    .upgrade()
                    .into_iter()
                    .for_each(|record| capture(&mut record.lock().request_body, chunk))
            };
            *request.body_mut() = tap(std::mem::take(request.body_mut()), on_chunk);
        }
        queued
    }

    /// Runs `future` with this request's audit context.
    pub(crate) fn with_context<F: Future>(
        &self,
        future: F,
    ) -> impl Future<Output = F::Output> + use<F> {
        AUDIT_CONTEXT.scope(
            self.0.as_ref().map(|record| record.lock().context.clone()),
            future,
        )
    }

    /// Records the start of the response. The final event is written when the response body is
    /// dropped.
    pub(crate) fn record_response(self, response: Response<Body>) -> Response<Body> {
        let Some(shared) = self.0 else {
            return response;
        };
        let mut record = shared.lock();
        // A request that the gRPC transport rejects, or another service than the API's, has no
        // Kubernetes Status.
        let grpc_status = response.headers().get("grpc-status");
        let grpc_status = grpc_status.filter(|_| record.grpc_method.is_some());
        record.status_code = Some(
            match grpc_status.map(|code| Code::from_bytes(code.as_bytes())) {
                None | Some(Code::Ok) => response.status().as_u16(),
                Some(Code::Unauthenticated) => 401,
                Some(Code::PermissionDenied) => 403,
                Some(Code::NotFound) => 404,
                Some(Code::AlreadyExists) => 409,
                Some(Code::Unavailable) => 503,
                Some(_) => 400,
            },
        );
        if record.is_long_running() {
            record.write_events(Stage::ResponseStarted);
        }
        let capture_body = record.wants_bodies(Level::RequestResponse);
        record.count_bodies();
        drop(record);
        let on_chunk = move |chunk: &Bytes| {
            if capture_body {
                let mut record = shared.lock();
                capture(&mut record.response_body, chunk);
                record.count_bodies();
            }
        };
        response.map(|body| tap(body, on_chunk))
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.write_events(Stage::Panic);
        } else if let Some(meter) = self.meter.take()
            && let bytes @ MIN_DEFERRED_BYTES.. = self.bytes_to_parse_bodies()
        {
            self.finish_later(meter, bytes);
        } else {
            self.write_events(Stage::ResponseComplete);
        }
    }
}

impl RequestRecord {
    fn set_attributes(&mut self, attributes: Vec<RequestAttributes>) {
        if !self.is_cluster_call {
            self.attributes = attributes;
        }
    }

    fn count_bodies(&mut self) {
        let payloads = self.attributes.iter().map(|attrs| attrs.payload.len());
        let bytes =
            payloads.sum::<usize>() + self.request_body.capacity() + self.response_body.capacity();
        self.held.iter_mut().for_each(|held| held.resize(bytes));
    }

    /// Returns how much memory the final events need for their objects.
    fn bytes_to_parse_bodies(&self) -> usize {
        let context = self.context.lock();
        let parsed_request = |(index, attrs): (usize, &RequestAttributes)| {
            let findings = context.findings_of(index);
            let lacks_name = attrs.verb == "create" && findings.created_name.is_none();
            let is_parsed = self.audit_config(attrs)?.level >= Level::Request || lacks_name;
            let body = self.request_body(attrs, &findings);
            is_parsed.then(|| match &self.typed {
                Some(_) => estimate::of_protobuf(body),
                None => estimate::of_any(body),
            })
        };
        let request = self
            .attributes
            .iter()
            .enumerate()
            .filter_map(parsed_request)
            .max();
        let response = match self.grpc_method {
            None => estimate::of_any(&self.response_body),
            Some(_) => split_messages(Bytes::copy_from_slice(&self.response_body))
                .map(|message| estimate::of_protobuf(&message))
                .sum(),
        };
        READ_COPIES * (request.unwrap_or(0) + response)
    }

    /// Writes the final events off the async workers, when there is memory for them. If there is
    /// none in time they are still written, because a user must not be able to suppress them.
    fn finish_later(&mut self, meter: Arc<Meter>, bytes: usize) {
        let record = Self {
            audit: self.audit.clone(),
            env: self.env.clone(),
            base_event: self.base_event.take(),
            grpc_method: self.grpc_method.take(),
            is_cluster_call: self.is_cluster_call,
            typed: self.typed.take(),
            user: take(&mut self.user),
            author: self.author.take(),
            attributes: take(&mut self.attributes),
            context: self.context.clone(),
            status_code: self.status_code,
            request_body: take(&mut self.request_body),
            response_body: take(&mut self.response_body),
            held: self.held.take(),
            meter: None,
        };
        let finish = Box::pin(async move {
            let reserving = memory::reserve_for_response(bytes);
            if let Some(Err(error)) = record.audit.flushing.run_until_cancelled(reserving).await {
                tracing::debug!(%error, "writing an audit event without reserved memory");
            }
            drop(record);
        });
        self.env.spawn(
            "audit-event",
            Box::pin(
                self.audit
                    .deferred
                    .track_future(async move { meter.run(finish).await }),
            ),
        );
    }

    /// The body of a REST request is captured only if its handler reads it.
    fn request_body<'a>(&'a self, attrs: &'a RequestAttributes, findings: &Findings) -> &'a [u8] {
        match &self.grpc_method {
            None => &self.request_body,
            Some(_) if findings.is_authorized => &attrs.payload,
            Some(_) => &[],
        }
    }

    fn audit_config(&self, attrs: &RequestAttributes) -> Option<RequestAuditConfig> {
        let users = self.author.iter().chain([&self.user]);
        let configs = users.filter_map(|user| {
            self.audit
                .policy
                .evaluate(user, &attrs.verb, attrs.target())
        });
        let mut config = configs.max_by_key(|config| config.level)?;
        if self.is_cluster_call {
            config.level = Level::Metadata;
        }
        Some(config)
    }

    fn is_long_running(&self) -> bool {
        let is_stream = |attrs: &RequestAttributes| {
            self.grpc_method.is_some() && matches!(attrs.path, Path::NonResource(_))
        };
        self.attributes
            .iter()
            .any(|attrs| attrs.verb == "watch" || attrs.is_connection() || is_stream(attrs))
    }

    fn wants_bodies(&self, min_level: Level) -> bool {
        let wants = |attrs: &RequestAttributes| {
            matches!(attrs.path, Path::Resource(_))
                && self
                    .audit_config(attrs)
                    .is_some_and(|config| config.level >= min_level)
        };
        !self.is_long_running() && self.attributes.iter().any(wants)
    }

    /// Writes one event for each operation of the request that the policy audits at this stage.
    /// Returns the last one that was queued for the log file, or the first that was dropped.
    fn write_events(&self, stage: Stage) -> Option<QueuedEvent> {
        let mut last = None;
        let context = self.context.lock();
        let mut responses = self.response_objects().into_iter();
        for (index, attrs) in self.attributes.iter().enumerate() {
            let response_object = responses.next().flatten();
            let Some(config) = self
                .audit_config(attrs)
                .filter(|config| !config.omit_stages.contains(&stage))
            else {
                continue;
            };
            let mut event = self.base_event.clone();
            (event["level"], event["verb"]) = (
                serde_json::json!(config.level).to_value(),
                json!(attrs.verb),
            );
            (event["stage"], event["stageTimestamp"]) = (
                serde_json::json!(stage).to_value(),
                json!(format_now(&*self.env)),
            );
            if !attrs.options.is_empty() {
                let path = json::str_at(&event, &["requestURI"]);
                event["requestURI"] = json!(format!("{path}?{}", attrs.options));
            }
            let findings = context.findings_of(index);
            let body = self.request_body(attrs, &findings);
            if let Path::Resource(path) = &attrs.path {
                event["objectRef"] = self.object_ref(&attrs.verb, path, &findings, body);
            }
            if stage != Stage::RequestReceived {
                event["responseStatus"] = self.response_status(index, &context, config.level);
                event["annotations"] = json!(findings.annotations);
                if config.level >= Level::Request {
                    let is_known = self.grpc_method.is_none() || findings.is_authorized;
                    let object = self.parse_request(body).filter(|_| is_known);
                    attach_body(&mut event, "requestObject", body, object, &config);
                }
                if config.level == Level::RequestResponse {
                    attach_body(
                        &mut event,
                        "responseObject",
                        &self.response_body,
                        response_object,
                        &config,
                    );
                }
            }
            let queued = self.audit.write(&event);
            last = last.filter(QueuedEvent::is_err).or(queued);
        }
        last
    }

    fn object_ref(
        &self,
        verb: &str,
        path: &ResourcePath,
        findings: &Findings,
        body: &[u8],
    ) -> Value {
        let name = match (path.name.as_str(), verb, &findings.created_name) {
            ("", _, Some(name)) => name.clone(),
            ("", "create", None) => {
                let object = self.parse_request(body).unwrap_or_default();
                json::str_at(&object, &["metadata", "name"]).to_owned()
            }
            (name, ..) => name.to_owned(),
        };
        let fields = [
            ("apiGroup", &path.group),
            ("apiVersion", &path.version),
            ("resource", &path.plural),
            ("subresource", &path.subresource),
            ("namespace", &path.namespace),
            ("name", &name),
        ];
        fields
            .into_iter()
            .filter(|(_, text)| !text.is_empty())
            .map(|(field, text)| (field, self.truncate(text)))
            .collect()
    }

    fn truncate<'a>(&self, text: &'a str) -> &'a str {
        match self.grpc_method {
            Some(_) => &text[..text.floor_char_boundary(MAX_GRPC_TEXT_BYTES)],
            None => text,
        }
    }

    /// Parses the object or the patch of a request.
    fn parse_request(&self, body: &[u8]) -> Option<Value> {
        match &self.typed {
            Some(typed)
                if matches!(
                    typed.method().verb,
                    Verb::Create | Verb::Update | Verb::Apply
                ) =>
            {
                parse_typed(typed, body)
            }
            _ => parse_body(body),
        }
    }

    /// Returns the response object of each operation of the request.
    fn response_objects(&self) -> Vec<Option<Value>> {
        let Some(grpc_method) = &self.grpc_method else {
            return vec![parse_body(&self.response_body)];
        };
        let body = Bytes::copy_from_slice(&self.response_body);
        let objects: Vec<_> = match &self.typed {
            Some(typed) => split_messages(body)
                .flat_map(|message| objects_in(typed.method(), message))
                .map(|object| parse_typed(typed, &object).filter(|_| !object.is_empty()))
                .collect(),
            None => attributes::response_objects(grpc_method, body)
                .iter()
                .map(|raw| parse_body(raw))
                .collect(),
        };
        if grpc_method == "List" {
            vec![Some(
                json!({"kind": "List", "apiVersion": "v1", "items": objects}),
            )]
        } else {
            objects
        }
    }

    fn response_status(&self, index: usize, context: &AuditContext, level: Level) -> Value {
        let attrs = &self.attributes[index];
        match (&context.failure, self.status_code) {
            (Some(failure), _) => {
                let mut status = json!({
                    "metadata": {},
                    "status": "Failure",
                    "code": failure.http_code,
                    "reason": failure.reason,
                });
                // The messages of these errors quote the request, which may contain a secret.
                let may_quote = matches!(failure.http_code, 400 | 422 | 500);
                if let Some(other) = context.failed_operation.filter(|failed| *failed != index) {
                    status["message"] = json!(format!("operation {other} of the request failed"));
                } else if level >= Level::Request || !may_quote {
                    status["message"] = json!(self.truncate(&failure.message));
                }
                status
            }
            (None, Some(200)) if self.grpc_method.is_some() && attrs.verb == "create" => {
                json!({"metadata": {}, "code": 201})
            }
            (None, Some(status_code)) => json!({"metadata": {}, "code": status_code}),
            (None, None) => {
                json!({
                    "metadata": {},
                    "status": "Failure",
                    "code": 500,
                    "message": "the request ended without a response and may have been executed",
                })
            }
        }
    }
}

fn parse_body(bytes: &[u8]) -> Option<Value> {
    if bytes.len() > limits::MAX_AUDIT_BODY_BYTES {
        return None;
    }
    body::parse_any(bytes)
}

fn parse_typed(method: &TypedMethod, message: &[u8]) -> Option<Value> {
    if message.len() > limits::MAX_AUDIT_BODY_BYTES {
        return None;
    }
    method.object_to_json(Bytes::copy_from_slice(message)).ok()
}

/// Adds `object` to the event as `field`, or marks the event as truncated if `body` is too large.
fn attach_body(
    event: &mut Value,
    field: &str,
    body: &[u8],
    object: Option<Value>,
    config: &RequestAuditConfig,
) {
    if body.len() > limits::MAX_AUDIT_BODY_BYTES {
        event["annotations"]["audit.k8s.io/truncated"] = json!("true");
    } else if let Some(mut object) = object {
        if config.omit_managed_fields {
            let strip =
                |object: &mut Value| drop(json::remove_at(object, &["metadata", "managedFields"]));
            json::list_mut(&mut object, &["items"])
                .iter_mut()
                .for_each(strip);
            strip(&mut object);
        }
        event[field] = object;
    }
}
