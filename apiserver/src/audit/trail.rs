//! The events of one request. The last one is written when the trail is dropped, so a request that panics, or whose caller hangs up, has it, too.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use axum::body::Body;
use bytes::Bytes;
use http::{HeaderValue, Request, Response};
use kontiki_base::env::Env;
use kontiki_base::limits;
use kontiki_registry::audit::{Level, Stage, Wanted};
use kontiki_registry::rbac::User;
use kontiki_registry::{protobuf, schema, time, val};
use serde_json::{Value, json};

use super::notes::{NOTES, Notes};
use super::sink::Audit;
use crate::body;
use crate::core::Core;
use crate::deed::{self, Deed};
use crate::facts::Facts;
use crate::path::Path;
use crate::tap::tap;

/// What of a header is kept.
const HEADER_BYTES: usize = 1_024;

/// A request as the audit log sees it; nothing where there is no such log.
pub(crate) struct Trail(Option<Arc<Mutex<Record>>>);

struct Record {
    audit: Arc<Audit>,
    env: Arc<dyn Env>,
    /// What all of its events say.
    common: Value,
    /// At the gRPC door.
    method: Option<String>,
    /// Nobody until the credentials are known to be good.
    user: User,
    deeds: Vec<Deed>,
    notes: Arc<Mutex<Notes>>,
    /// `None` until the answer begins.
    code: Option<u16>,
    /// Bodies, or as much of them as shows that they are too long.
    sent: Vec<u8>,
    answered: Vec<u8>,
}

fn lock<T>(shared: &Mutex<T>) -> MutexGuard<'_, T> {
    shared.lock().unwrap_or_else(PoisonError::into_inner)
}

fn now(env: &dyn Env) -> String {
    let millis = env.now_wall().0;
    time::format_micro(millis.div_euclid(1_000), i32::try_from(millis.rem_euclid(1_000) * 1_000_000).unwrap_or(0))
}

fn keep(kept: &mut Vec<u8>, piece: &[u8]) {
    kept.extend_from_slice(&piece[..piece.len().min(limits::AUDIT_BODY_BYTES + 1 - kept.len())]);
}

impl Trail {
    pub(crate) fn new(core: &Core, id: Option<&HeaderValue>, from: SocketAddr, facts: &Facts, request: &Request<Body>) -> Self {
        let Some(audit) = core.guards.audit.clone() else { return Self(None) };
        let text = |value: Option<&HeaderValue>| {
            value.map(|value| String::from_utf8_lossy(&value.as_bytes()[..value.len().min(HEADER_BYTES)]).into_owned()).unwrap_or_default()
        };
        // Only the last one is more than the caller's word.
        let forwarded = text(request.headers().get("x-forwarded-for"));
        let sources: Vec<_> = forwarded.split(',').filter_map(|ip| ip.trim().parse().ok()).chain([from.ip()]).collect();
        let common = json!({
            "kind": "Event",
            "apiVersion": "audit.k8s.io/v1",
            "auditID": text(id),
            "requestURI": request.uri().path_and_query().map_or("", |path| path.as_str()),
            "user": {},
            "sourceIPs": sources,
            "userAgent": text(request.headers().get("user-agent")),
            "requestReceivedTimestamp": now(&*core.env),
        });
        let (env, method, deeds) = (core.env.clone(), (facts.door == "grpc").then(|| facts.verb().to_owned()), vec![Deed::of(facts)]);
        let (user, notes, code, sent, answered) = Default::default();
        Self(Some(Arc::new(Mutex::new(Record { audit, env, common, method, user, deeds, notes, code, sent, answered }))))
    }

    /// Who asks. The policy goes by this user, whomever it acts as.
    pub(crate) fn asked_by(&self, user: &User) {
        let Some(mut record) = self.0.as_deref().map(lock) else { return };
        (record.common["user"], record.user) = (user.to_json(), user.clone());
    }

    /// Records the verb of the constrained impersonation mode that allowed the request.
    pub(crate) fn impersonation_constraint(&self, verb: &str) {
        if let Some(mut record) = self.0.as_deref().map(lock) {
            record.common["authenticationMetadata"] = json!({"impersonationConstraint": verb});
        }
    }

    /// The request is understood, and nothing of it is done yet.
    pub(crate) fn received(&self, acting_as: &User, deeds: &[Deed], request: &mut Request<Body>) {
        let Some(shared) = &self.0 else { return };
        let mut record = lock(shared);
        if *acting_as != record.user {
            record.common["impersonatedUser"] = acting_as.to_json();
        }
        record.deeds = deeds.to_vec();
        record.write(Stage::RequestReceived);
        // The name of a new object is in its body.
        let from = if deeds.iter().any(|deed| deed.verb == "create") { Level::Metadata } else { Level::Request };
        if record.method.is_none() && record.wants_bodies(from) {
            let shared = Arc::downgrade(shared);
            let see = move |piece: &Bytes| shared.upgrade().into_iter().for_each(|record| keep(&mut lock(&record).sent, piece));
            *request.body_mut() = tap(std::mem::take(request.body_mut()), see);
        }
    }

    /// Work on the request, whose notes are kept.
    pub(crate) fn noting<F: Future>(&self, work: F) -> impl Future<Output = F::Output> + use<F> {
        NOTES.scope(self.0.as_ref().map(|record| lock(record).notes.clone()), work)
    }

    /// The answer begins. The trail ends with its body.
    pub(crate) fn answer(self, response: Response<Body>) -> Response<Body> {
        let Some(shared) = self.0 else { return response };
        let mut record = lock(&shared);
        // What the transport of gRPC refuses by itself has no Status.
        let refused = record.method.is_some() && response.headers().get("grpc-status").is_some_and(|status| status != "0");
        record.code = Some(if refused { 400 } else { response.status().as_u16() });
        if record.lasts() {
            record.write(Stage::ResponseStarted);
        }
        let wanted = record.wants_bodies(Level::RequestResponse);
        drop(record);
        let see = move |piece: &Bytes| {
            if wanted {
                keep(&mut lock(&shared).answered, piece);
            }
        };
        response.map(|body| tap(body, see))
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        self.write(if std::thread::panicking() { Stage::Panic } else { Stage::ResponseComplete });
    }
}

impl Record {
    fn wanted(&self, deed: &Deed) -> Option<Wanted> {
        self.audit.policy.wants(&self.user, &deed.verb, deed.target())
    }

    fn lasts(&self) -> bool {
        let is_stream = |deed: &Deed| self.method.is_some() && matches!(deed.path, Path::Other(_));
        self.deeds.iter().any(|deed| deed.verb == "watch" || deed.is_connection() || is_stream(deed))
    }

    fn wants_bodies(&self, from: Level) -> bool {
        let wants = |deed: &Deed| matches!(deed.path, Path::Resource(_)) && self.wanted(deed).is_some_and(|wanted| wanted.level >= from);
        !self.lasts() && self.deeds.iter().any(wants)
    }

    /// One event for each deed that the policy wants at this stage.
    fn write(&self, stage: Stage) {
        let (notes, mut answers) = (lock(&self.notes), self.answers().into_iter());
        for deed in &self.deeds {
            let answered = answers.next().flatten();
            let Some(wanted) = self.wanted(deed).filter(|wanted| !wanted.omit_stages.contains(&stage)) else { continue };
            let mut event = self.common.clone();
            (event["level"], event["verb"]) = (json!(wanted.level), json!(deed.verb));
            (event["stage"], event["stageTimestamp"]) = (json!(stage), json!(now(&*self.env)));
            let body: &[u8] = if self.method.is_some() { &deed.sent } else { &self.sent };
            let created = notes.created.as_deref().filter(|_| self.deeds.len() == 1);
            if let Path::Resource(path) = &deed.path {
                let name = match (path.name.as_str(), deed.verb.as_str(), created) {
                    ("", "create", Some(name)) => name.to_owned(),
                    ("", "create", None) => val::str_at(&object(body).unwrap_or_default(), &["metadata", "name"]).to_owned(),
                    (name, ..) => name.to_owned(),
                };
                let fields = ["apiGroup", "apiVersion", "resource", "subresource", "namespace", "name"];
                let texts = fields.into_iter().zip([&path.group, &path.version, &path.plural, &path.sub, &path.namespace, &name]);
                event["objectRef"] = texts.filter(|(_, text)| !text.is_empty()).map(|(field, text)| (field, text.as_str())).collect();
            }
            if stage != Stage::RequestReceived {
                (event["responseStatus"], event["annotations"]) = (self.status(deed, &notes, wanted.level), json!(notes.annotations));
                if wanted.level >= Level::Request {
                    attach(&mut event, "requestObject", body, object(body), &wanted);
                }
                if wanted.level == Level::RequestResponse {
                    attach(&mut event, "responseObject", &self.answered, answered, &wanted);
                }
            }
            self.audit.write(&event, self.env.now_wall());
        }
    }

    /// What was answered, for each deed.
    fn answers(&self) -> Vec<Option<Value>> {
        let Some(method) = &self.method else { return vec![object(&self.answered)] };
        let objects: Vec<_> = deed::answered(method, Bytes::copy_from_slice(&self.answered)).iter().map(|raw| object(raw)).collect();
        if method == "List" { vec![Some(json!({"kind": "List", "apiVersion": "v1", "items": objects}))] } else { objects }
    }

    fn status(&self, deed: &Deed, notes: &Notes, level: Level) -> Value {
        match (&notes.failure, self.code) {
            (Some(failure), _) => {
                let mut status = json!({"metadata": {}, "status": "Failure", "code": failure.http, "reason": failure.reason});
                // These quote what was sent, which may be a secret.
                if level >= Level::Request || !matches!(failure.http, 400 | 422 | 500) {
                    status["message"] = json!(failure.message);
                }
                status
            }
            (None, Some(200)) if self.method.is_some() && deed.verb == "create" => json!({"metadata": {}, "code": 201}),
            (None, Some(code)) => json!({"metadata": {}, "code": code}),
            (None, None) => {
                json!({"metadata": {}, "status": "Failure", "code": 500, "message": "it ended without an answer, and may have been carried out"})
            }
        }
    }
}

/// A body as JSON, whatever it came as. The caller may be anonymous, so it is read within the limits of a request body.
fn object(bytes: &[u8]) -> Option<Value> {
    if bytes.is_empty() || bytes.len() > limits::AUDIT_BODY_BYTES {
        return None;
    }
    if protobuf::is_enveloped(bytes) {
        return protobuf::decode(bytes).ok().map(|(_, object)| object);
    }
    schema::json::parse(bytes).ok().or_else(|| body::yaml(bytes).ok()).map(|parsed| parsed.value)
}

fn attach(event: &mut Value, field: &str, body: &[u8], object: Option<Value>, wanted: &Wanted) {
    if body.len() > limits::AUDIT_BODY_BYTES {
        event["annotations"]["audit.k8s.io/truncated"] = json!("true");
    } else if let Some(mut object) = object {
        if wanted.omit_managed_fields {
            let strip = |object: &mut Value| drop(val::take(object, &["metadata", "managedFields"]));
            val::list_mut(&mut object, &["items"]).iter_mut().for_each(strip);
            strip(&mut object);
        }
        event[field] = object;
    }
}
