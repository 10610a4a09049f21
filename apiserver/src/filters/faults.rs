//! Injects leased and seeded API faults into requests, and serves `/faults`, where leases are
//! created. This comes before flow control, so that a delayed request occupies no seat.

use axum::body::Body;
use http::{Method, Request, Response};
use kontiki_base::env::Env;
use kontiki_base::kv::{Compare, CompareOp, CompareTarget, Op, PutReq, Txn};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, KeyRange, Revision};
use kontiki_experiment::fault::{Fault, is_write};
use kontiki_experiment::lease::{Call, LEASES_PATH, resource_name};
use kontiki_registry::authz::User;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::status::Status;
use tokio::sync::OwnedSemaphorePermit;

use super::body_summary::BodySummary;
use crate::error::Result;
use crate::faults::leases::{FaultLeases, Hit};
use crate::faults::seeded::{Draw, SeededClient, marker};
use crate::request::attributes::RequestAttributes;
use crate::request::body;
use crate::request::path::Path;
use crate::request::query::invalid_list_options;
use crate::request::request_info::RequestInfo;
use crate::response::basic::respond;
use crate::storage::{Storage, Target};

/// The name in a body is not validated yet.
const MAX_NAME_CHARS: usize = 253;
const CONFLICT: Fault = Fault::ApiError { code: 409 };

/// Returns the ID of the lease that a request is about.
pub(super) fn lease_id(info: &RequestInfo) -> Option<&str> {
    match &info.path {
        Path::NonResource(path) => path.strip_prefix(LEASES_PATH)?.strip_prefix('/'),
        Path::Resource(_) => None,
    }
}

/// Creates, renews or ends a lease.
pub(super) async fn serve_lease(
    leases: &FaultLeases,
    user: &User,
    id: &str,
    revision: Revision,
    request: Request<Body>,
) -> Result<Response<Body>> {
    if !user.in_group("system:masters") {
        let message = "only system:masters may inject faults directly; create an Experiment";
        return Err(Status::new(Code::Forbidden, message));
    }
    let status = match *request.method() {
        Method::PUT => {
            let lease = serde_json::from_slice(&body::read(request.into_body()).await?);
            let lease = lease.map_err(|error| Status::new(Code::Invalid, error.to_string()))?;
            leases.put(id, lease, revision)?
        }
        Method::DELETE => leases.delete(id),
        _ => return Err(Status::method_not_allowed()),
    };
    Ok(respond(
        200,
        "application/json",
        serde_json::json!(status).to_string(),
    ))
}

/// Describes a request, unless it is not for a resource. A transaction counts as its first write.
pub(super) fn to_call(info: &RequestInfo, actions: &[RequestAttributes]) -> Option<Call> {
    let action = actions.first()?;
    let Path::Resource(path) = &action.path else {
        return None;
    };
    Some(Call {
        verb: action.verb.clone(),
        resource: resource_name(&path.plural, &path.group, &path.subresource),
        namespace: path.namespace.clone(),
        name: path.name.clone(),
        accepts_stale: action.verb == "list"
            && info.query.get("resourceVersion") == "0"
            && info.query.get("continue").is_empty(),
        streams_list: action.verb == "watch" && info.query.flag("sendInitialEvents"),
        is_dry_run: !info.query.get("dryRun").is_empty() || action.options.is_dry_run(),
        ..Call::default()
    })
}

/// Guesses whether an operator, and not its test, has sent a request: it writes the status of a
/// custom resource, or creates or applies an object that one controls. Tests stand in for the
/// built-in controllers, so they create the pods of a StatefulSet, and update an operator's Jobs.
fn is_controller_write(
    call: &Call,
    info: &RequestInfo,
    body: &BodySummary,
    registry: &Registry,
) -> bool {
    let subresource = call.resource.split_once('/').map(|(_, name)| name);
    let reconciled = match (call.verb.as_str(), subresource) {
        ("update" | "patch", Some("status")) => info.resource_type.clone(),
        ("create" | "patch", None) => body.controller.as_ref().and_then(|gvk| registry.kind(gvk)),
        _ => None,
    };
    !call.is_dry_run && reconciled.is_some_and(|kind| kind.custom_schema.is_some())
}

fn injected_error(code: u16, seeded: Option<&SeededClient>) -> Status {
    let marker = marker(seeded);
    match code {
        429 => Status::too_many_requests(format!("Too many requests {marker}"), 1),
        503 => Status::new(
            Code::Unavailable,
            format!("the server is unavailable {marker}"),
        ),
        504 => Status::new(
            Code::Timeout,
            format!("Timeout: request did not complete {marker}"),
        ),
        _ => Status::internal(&marker),
    }
}

/// The response of a server without the WatchList feature. client-go then sends a list.
fn streamed_list_error() -> Status {
    let marker = marker(None);
    let detail = format!("this server does not stream lists; send a list instead {marker}");
    invalid_list_options("sendInitialEvents", |errors, path| {
        errors.forbidden(path, detail)
    })
}

/// Gives an object a new resourceVersion, as another client's write would. This causes a real
/// conflict: only a request with the old version fails, and watchers see an event. A client may
/// rely on both.
pub(super) async fn rewrite_object(storage: &Storage, path: &Path) -> Result<()> {
    let Path::Resource(path) = path else {
        return Ok(());
    };
    let registry = storage.registry();
    let mut types = registry.resource_types();
    let Some(resource_type) = types.find(|t| t.group == path.group && t.plural == path.plural)
    else {
        return Ok(());
    };
    let key = Target::new(resource_type, &path.namespace, &path.name).key();
    let exists = Compare {
        range: KeyRange::single(key.clone()),
        target: CompareTarget::Version(0),
        op: CompareOp::Greater,
    };
    let put = PutReq {
        key,
        ignore_value: true,
        ignore_lease: true,
        ..PutReq::default()
    };
    let txn = Txn {
        compare: vec![exists],
        success: vec![Op::Put(put)],
        failure: Vec::new(),
    };
    storage.kv.txn(txn, None).await?;
    Ok(())
}

/// The faults that hit one request.
pub(super) struct Injection<'a> {
    leases: &'a FaultLeases,
    user: &'a User,
    seeded: Option<&'a SeededClient>,
    call: Call,
    hits: Vec<Hit>,
    /// A seeded fault that hits only if the write of this object succeeds.
    after_write: Option<(Draw, ObjectKey)>,
    write_permit: Option<OwnedSemaphorePermit>,
}

impl<'a> Injection<'a> {
    pub(super) fn new(
        leases: &'a FaultLeases,
        user: &'a User,
        seeded: Option<&'a SeededClient>,
        call: Call,
    ) -> Self {
        Self {
            leases,
            user,
            seeded,
            call,
            hits: Vec::new(),
            after_write: None,
            write_permit: None,
        }
    }

    pub(super) fn needs_body(&self) -> bool {
        let is_inspected = self.seeded.is_some() || self.leases.is_recorded(self.user);
        self.call.verb.starts_with("delete") || (is_inspected && is_write(&self.call.verb))
    }

    /// Finds the faults that precede the execution. Fails if the request is not executed.
    pub(super) async fn begin(&mut self, info: &RequestInfo, body: &BodySummary) -> Result<()> {
        self.call.is_dry_run |= body.is_dry_run;
        self.call.has_resource_version = body.has_resource_version;
        if self.call.name.is_empty() {
            self.call.name = body.name.chars().take(MAX_NAME_CHARS).collect();
        }
        self.check_not_killed().await?;
        // Such a list must be consistent, unlike the one to which the client falls back.
        let stale_list = Fault::StaleList {};
        if self.call.streams_list
            && info.query.get("resourceVersion").is_empty()
            && self.leases.is_armed(self.user, &stale_list, &self.call)
        {
            self.call.fault = Some(stale_list.name().to_owned());
            return Err(streamed_list_error());
        }
        self.hits = self.leases.hit_request(self.user, &self.call);
        self.call.fault = self.hits.first().map(|hit| hit.fault.name().to_owned());
        Ok(())
    }

    /// Adds the fault that the seed selects for the request.
    pub(super) fn draw_seeded(
        &mut self,
        info: &RequestInfo,
        body: &BodySummary,
        storage: &Storage,
    ) {
        let Some(seeded) = self.seeded else { return };
        let call = &self.call;
        let is_controller = is_controller_write(call, info, body, &storage.registry());
        let Some(draw) = seeded.draw_for_request(call, is_controller, call.has_resource_version)
        else {
            return;
        };
        // For authorization, a Namespace is inside itself.
        let object = match call.resource.split('/').next() {
            Some("namespaces") => ObjectKey::new("", &call.name),
            _ => ObjectKey::new(&call.namespace, &call.name),
        };
        if draw.fault.follows_write() {
            self.after_write = Some((draw, object));
        } else {
            self.hits
                .push(seeded.hit(draw, &call.verb, &call.resource, &object));
        }
    }

    async fn check_not_killed(&self) -> Result<()> {
        if self.leases.wait_for_kill(self.user).await {
            return Err(injected_error(503, self.seeded));
        }
        Ok(())
    }

    /// Returns whether the request's object must be rewritten before the request is executed.
    pub(super) fn wants_conflict(&self) -> bool {
        self.hits.iter().any(|hit| hit.fault == CONFLICT)
    }

    /// Applies the faults that precede the execution of a request. Fails if it is not executed.
    pub(super) async fn apply(&mut self, env: &dyn Env, info: &mut RequestInfo) -> Result<()> {
        for hit in &self.hits {
            match hit.fault {
                CONFLICT => {}
                Fault::ApiDelay { by } => env.sleep(by.0).await,
                Fault::ApiError { code } => return Err(injected_error(code, self.seeded)),
                Fault::StaleList {} => {
                    info.query
                        .set("resourceVersion", hit.revision.to_resource_version());
                    info.query.set("resourceVersionMatch", "Exact".to_owned());
                    // A list with `resourceVersion=0` is never paginated.
                    info.query.set("limit", String::new());
                }
                _ => {}
            }
        }
        self.write_permit = self
            .leases
            .acquire_write_permit(self.user, &self.call)
            .await;
        self.check_not_killed().await
    }

    /// Reads [`Call::revision`] from the store, because the watch cache sends events before it
    /// advances its own revision.
    pub(super) async fn record_revision(&mut self, storage: &Storage) -> Result<()> {
        if is_write(&self.call.verb) && self.leases.is_recorded(self.user) {
            self.call.revision = storage.quorum_revision().await?.get();
        }
        Ok(())
    }

    /// Records the request, and applies the faults that follow a successful write. Fails if the
    /// client must not get the response.
    pub(super) async fn finish(mut self, code: u32, has_succeeded: bool) -> Result<()> {
        let mut hits = Vec::new();
        if has_succeeded && !self.call.is_dry_run {
            hits = self.leases.hit_response(self.user, &self.call);
            if let (Some(seeded), Some((draw, object))) = (self.seeded, self.after_write.take()) {
                hits.push(seeded.hit(draw, &self.call.verb, &self.call.resource, &object));
            }
        }
        if let Some(hit) = hits.first() {
            self.call.fault = Some(hit.fault.name().to_owned());
        }
        self.call.code = code;
        self.leases.record(self.user, &self.call);
        drop(self.write_permit.take());
        if hits.is_empty() {
            return Ok(());
        }
        for hit in hits {
            if let (Fault::ClientKill {}, Some(id)) = (hit.fault, hit.lease) {
                self.leases.request_kill(&id);
            }
        }
        self.leases.wait_for_kill(self.user).await;
        Err(injected_error(504, self.seeded))
    }
}
