//! What every request goes through before a verb sees it, in this order, whichever door it came by:
//!
//! 1. a panic is answered with 500, and the connection lives on;
//! 2. a span, a metric, a trail for the audit log;
//! 3. who asks: certificate, token, nobody;
//! 4. a permit among the requests in flight, and memory for a large message of gRPC;
//! 5. whom they act as: impersonation;
//! 6. their turn: priority and fairness;
//! 7. a deadline;
//! 8. may they: authorization;
//! 9. the verb.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};

use axum::body::{Body, HttpBody as _};
use futures::FutureExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use kontiki_base::Code;
use kontiki_proto::trace;
use kontiki_registry::rbac::{self, User};
use kontiki_registry::status::{Details, Status};
use tower::ServiceExt as _;
use tracing::Instrument as _;

use crate::audit::trail::Trail;
use crate::auth::{self, Caller};
use crate::budget::Room;
use crate::core::Core;
use crate::deed::{self, Deed};
use crate::error::Result;
use crate::facts::{DEADLINE, Facts};
use crate::fairness::weigh::{Seated, is_probe};
use crate::impersonation::Wanted;
use crate::inflight::InFlight;
use crate::offload::{LARGE_BODY_BYTES, Offload};
use crate::path::Path;
use crate::rest::respond::failure;
use crate::rest::{self, Call};
use crate::tokens::documents;
use crate::verbs::Said;
use crate::{aggregate, compress, endpoints, websocket};

/// Paths that the process around this server answers, through its extra routes.
const PAGES: [&str; 3] = ["/console", "/console/status", "/metrics/store"];

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    /// Its address.
    pub(crate) addr: SocketAddr,
    /// Who its certificate says it is.
    pub(crate) user: Option<User>,
    /// When the certificate ends, in seconds since the epoch.
    pub(crate) expires: Option<i64>,
}

/// The shared parts of the stack.
pub(crate) struct Stack {
    pub(crate) core: Arc<Core>,
    pub(crate) in_flight: InFlight,
    pub(crate) offload: Offload,
    /// The gRPC door.
    pub(crate) grpc: axum::Router,
}

impl Stack {
    /// Answers a request.
    pub(crate) async fn serve(self: Arc<Self>, peer: Arc<Peer>, request: Request<Body>) -> Response<Body> {
        let core = self.core.clone();
        match AssertUnwindSafe(self.traced(peer, request)).catch_unwind().await {
            Ok(response) => response,
            Err(panic) => {
                let what = panic.downcast_ref::<String>().map(String::as_str).or_else(|| panic.downcast_ref::<&str>().copied());
                tracing::error!(panic = what.unwrap_or("?"), "a handler panicked");
                core.metrics.panics.inc();
                failure(&Status::internal("This request caused apiserver to panic. Look in the logs for details."))
            }
        }
    }

    async fn traced(self: Arc<Self>, peer: Arc<Peer>, request: Request<Body>) -> Response<Body> {
        let began = self.core.env.now_mono();
        let facts = Facts::of(&request, &self.core.registry());
        let span = facts.span(peer.addr);
        trace::adopt_headers(&span, request.headers());
        let core = self.core.clone();
        let audit = audit_id(&core, request.headers());
        let (door, labels, dry_run) = (facts.door, facts.labels.clone(), facts.query.has("dryRun"));
        let trail = Trail::new(&core, audit.as_ref(), peer.addr, &facts, &request);
        let accepts_gzip = compress::accepts_gzip(request.headers());
        let response = trail.noting(self.identified(&peer, &trail, facts, request)).instrument(span.clone()).await;
        let mut response = compress::gzip(trail.answer(response), accepts_gzip);
        let code = code_of(door, &response);
        span.record("code", code);
        core.metrics.request(labels, dry_run, code, core.env.now_mono().since(began));
        let headers = response.headers_mut();
        if let Some(audit) = audit {
            headers.insert("audit-id", audit);
        }
        headers.entry(header::CACHE_CONTROL).or_insert(HeaderValue::from_static("no-cache, private"));
        response
    }

    async fn identified(self: Arc<Self>, peer: &Peer, trail: &Trail, facts: Facts, mut request: Request<Body>) -> Response<Body> {
        if let Err(status) = websocket::take_token(request.headers_mut()) {
            return facts.refusal(&status);
        }
        let caller = match self.authenticate(peer, request.headers(), request.uri().path()).await {
            Ok(caller) => caller,
            Err(status) => return facts.refusal(&status),
        };
        auth::strip(request.headers_mut());
        trail.asked_by(&caller);
        let Ok(_permit) = (!is_probe(&facts)).then(|| self.in_flight.try_acquire(&caller, peer.addr.ip())).transpose() else {
            self.core.metrics.refused.inc();
            self.core.metrics.terminated(&facts.labels, 429);
            return facts.refusal(&Status::too_many_requests("Too many requests, please try again later.", 1));
        };
        let _inflight = self.core.metrics.inflight(&facts.labels);
        let room = match self.room(&caller, &facts, &mut request).await {
            Ok(room) => room,
            Err(status) => return facts.refusal(&status),
        };
        let user = match self.impersonate(&caller, trail, &facts, &mut request).await {
            Ok(user) => user,
            Err(status) => return facts.refusal(&status),
        };
        // Whoever the request is passed on to would take them for a wish of the server's.
        remove_all(request.headers_mut(), "impersonate-");
        match self.turn(&caller, &user, trail, &facts, &mut request).await {
            Ok(seated) if is_large(&facts, &request, room.as_ref()) => {
                let answer = Box::pin(self.timed(user, peer, facts, request));
                seated.answer(&*self.core.env, self.offload.run(answer).await)
            }
            Ok(seated) => seated.answer(&*self.core.env, self.timed(user, peer, facts, request).await),
            Err(status) => {
                self.core.metrics.terminated(&facts.labels, status.http.into());
                facts.refusal(&status)
            }
        }
    }

    /// Who makes the request. TLS verified the client certificate when the connection was opened, and it may have expired since: then only
    /// a token can authenticate the request.
    async fn authenticate(&self, peer: &Peer, headers: &HeaderMap, path: &str) -> Result<User> {
        let seconds_left = peer.expires.map(|end| end - self.core.now_seconds());
        if let Some(seconds) = seconds_left {
            self.core.metrics.certificate(seconds);
        }
        let expired = seconds_left.is_some_and(|seconds| seconds < 0);
        let user = self.core.identify(peer.user.as_ref().filter(|_| !expired), headers, path).await?;
        if expired && user == User::anonymous() { Err(Status::unauthorized()) } else { Ok(user) }
    }

    /// The user that the request acts as: the caller, or the one that its headers name if the caller may impersonate that one.
    async fn impersonate(&self, caller: &User, trail: &Trail, facts: &Facts, request: &mut Request<Body>) -> Result<User> {
        let Some(wanted) = Wanted::from_headers(request.headers())? else { return Ok(caller.clone()) };
        let authorizer = |verb: &str, target: rbac::Target<'_>| self.core.decide(caller, verb, target).0;
        // Constrained impersonation depends on what the request does, which a gRPC call says in its message.
        let deeds =
            if wanted.has_constrained_mode(caller, &authorizer) { self.deeds(facts, request).await? } else { vec![Deed::of(facts)] };
        let actions: Vec<_> = deeds.iter().map(|deed| (deed.verb.as_str(), deed.target())).collect();
        let granted = wanted.authorize(caller, &actions, &authorizer)?;
        if let Some(verb) = &granted.constraint {
            trail.impersonation_constraint(verb);
        }
        Ok(granted.user)
    }

    /// Waits until there is memory for a large message of gRPC, and for the message. Who is nobody keeps no other waiting.
    async fn room(&self, user: &User, facts: &Facts, request: &mut Request<Body>) -> Result<Option<Room<'_>>> {
        if !deed::brings_objects(facts) || !user.in_group("system:authenticated") {
            return Ok(None);
        }
        self.in_time(async {
            let budget = &self.core.budget;
            let length = deed::announced(request).await;
            let _turn = if user.in_group("system:masters") { None } else { budget.turn_before_authorization(&user.name, length).await };
            let Some(room) = budget.room(length).await else { return Ok(None) };
            deed::arrived(request).await.map(|_| Some(room))
        })
        .await
    }

    async fn in_time<T>(&self, reading: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            read = reading => read,
            () = self.core.env.sleep(DEADLINE) => Err(Status::new(Code::Timeout, "Timeout: the request's message did not arrive")),
        }
    }

    /// What a request does: at least one deed.
    async fn deeds(&self, facts: &Facts, request: &mut Request<Body>) -> Result<Vec<Deed>> {
        let mut deeds = Vec::new();
        if deed::is_in_body(facts) {
            deeds = self.in_time(deed::read(&self.core.registry(), facts.verb(), request)).await?;
        }
        if deeds.is_empty() {
            deeds.push(Deed::of(facts));
        }
        Ok(deeds)
    }

    /// Finds out what a request does, writes that down, and waits for its turn. `user`: whom the caller acts as.
    async fn turn(&self, caller: &User, user: &User, trail: &Trail, facts: &Facts, request: &mut Request<Body>) -> Result<Seated> {
        let core = &self.core;
        // A server writes for a node session by impersonating the node. No FlowSchema may hold that up.
        let is_admin = caller.in_group("system:masters");
        let flow_user = if is_admin && user.node().is_some() { caller } else { user };
        if facts.door == "grpc" && core.guards.audit.is_none() && !core.takes_seats(flow_user, facts) {
            if !is_admin && deed::is_in_body(facts) {
                // The handler would wait for the message without a deadline.
                self.in_time(deed::arrived(request)).await?;
            }
            return Ok(Seated::default());
        }
        let deeds = self.deeds(facts, request).await?;
        trail.received(user, &deeds, request);
        core.seat(flow_user, facts, &deeds).await
    }

    async fn timed(&self, user: User, peer: &Peer, facts: Facts, mut request: Request<Body>) -> Response<Body> {
        if facts.door == "grpc" {
            // The other services wait for their first message before they look at the caller.
            let needs_deadline = !deed::is_in_body(&facts) && !user.in_group("system:masters");
            request.extensions_mut().insert(Caller(user));
            let call = async { Ok(self.grpc.clone().oneshot(request).await.unwrap_or_else(|never| match never {})) };
            let response = if needs_deadline { self.in_time(call).await } else { call.await };
            return response.unwrap_or_else(|status| facts.refusal(&status));
        }
        let deadline = match facts.deadline() {
            Ok(deadline) => deadline,
            Err(status) => return failure(&status),
        };
        let (env, labels) = (self.core.env.clone(), facts.labels.clone());
        let answer = self.allowed(user, peer.addr, facts, request);
        match deadline {
            None => answer.await,
            Some(limit) => tokio::select! {
                answer = answer => answer,
                () = env.sleep(limit) => {
                    self.core.metrics.terminated(&labels, 504);
                    let details = Details { retry_after_seconds: 1, ..Details::default() };
                    failure(&Status::new(Code::Timeout, "Timeout: request did not complete within the allotted timeout").with_details(details))
                }
            },
        }
    }

    async fn allowed(&self, user: User, from: SocketAddr, facts: Facts, request: Request<Body>) -> Response<Body> {
        let (mut parts, body) = request.into_parts();
        if let Err(status) = self.core.allow_patiently(&user, facts.verb(), facts.target(), facts.query.get("labelSelector")).await {
            return failure(&status);
        }
        let Facts { path, query, row, .. } = facts;
        if row.is_none()
            && let Some(api) = self.core.api_of(&path)
        {
            return aggregate::pass::request(&self.core, &user, &api, parts, body).await;
        }
        if let Some(answer) = aggregate::usage::serve(&self.core, &path, &query, &parts).await {
            return answer.unwrap_or_else(|status| failure(&status));
        }
        match path {
            Path::Other(path) if PAGES.contains(&path.as_str()) => {
                self.grpc.clone().oneshot(Request::from_parts(parts, body)).await.unwrap_or_else(|never| match never {})
            }
            Path::Other(path) => {
                let answer = match documents::serve(&self.core, &parts.method, &path).await {
                    Some(answer) => answer,
                    None => endpoints::serve(&self.core, &parts.method, &path, &query, &parts.headers),
                };
                answer.unwrap_or_else(|status| failure(&status))
            }
            Path::Resource(path) => {
                let Some(row) = row else {
                    let known = self.core.registry().has_group(&path.group);
                    return if known { failure(&Status::no_such_resource()) } else { endpoints::page_not_found() };
                };
                // It was let in for that namespace, in which objects of this kind do not lie.
                let is_itself = path.object_namespace().is_empty() && path.name == path.namespace;
                if !row.namespaced && !path.namespace.is_empty() && !is_itself {
                    return failure(&Status::no_such_resource());
                }
                let core = self.core.clone();
                let (upgrade, body) = (parts.extensions.remove(), Mutex::new(body));
                let (warnings, said) = (Vec::new(), Said::default());
                let (method, uri, headers) = (parts.method, parts.uri, parts.headers);
                let mut call = Call { core, user, from, row, path, method, query, headers, body, uri, upgrade, warnings, said };
                let mut response = rest::serve(&mut call).await.unwrap_or_else(|status| failure(&status));
                call.warnings.extend(call.said.take());
                add_warnings(&mut response, &call.warnings);
                response
            }
        }
    }
}

/// Whether a request has a large body, or one of unknown length. `room`: what is reserved for a gRPC message.
fn is_large(facts: &Facts, request: &Request<Body>, room: Option<&Room<'_>>) -> bool {
    if facts.door == "grpc" {
        return room.is_some_and(|room| room.bytes() > LARGE_BODY_BYTES);
    }
    let length = request.body().size_hint().upper();
    !request.method().is_safe() && length.is_none_or(|length| length > LARGE_BODY_BYTES as u64)
}

/// Removes all headers whose names begin like this.
fn remove_all(headers: &mut HeaderMap, beginning: &str) {
    let names: Vec<HeaderName> = headers.keys().filter(|name| name.as_str().starts_with(beginning)).cloned().collect();
    names.iter().for_each(|name| _ = headers.remove(name));
}

/// The HTTP status of a REST answer. At the gRPC door, where that is always 200, the gRPC status, as far as it is known when the answer
/// begins: what goes wrong in the middle of a stream is not.
fn code_of(door: &str, response: &Response<Body>) -> u32 {
    if door == "grpc" {
        let status = response.headers().get("grpc-status");
        return status.map_or(0, |status| tonic::Code::from_bytes(status.as_bytes()) as u32);
    }
    u32::from(response.status().as_u16())
}

fn audit_id(core: &Core, headers: &HeaderMap) -> Option<HeaderValue> {
    let given = headers.get("audit-id").and_then(|v| v.to_str().ok()).map(|t| t.chars().take(64).collect::<String>());
    HeaderValue::from_str(&given.unwrap_or_else(|| core.uid())).ok()
}

/// So many characters all warnings of an answer may have together; if they have more, each is cut.
const WARNINGS: usize = 4_096;
const WARNING: usize = 256;

fn add_warnings(response: &mut Response<Body>, warnings: &[String]) {
    let mut seen = BTreeSet::new();
    let each: Vec<&String> = warnings.iter().filter(|warning| seen.insert(*warning)).collect();
    let most = if each.iter().map(|warning| warning.chars().count()).sum::<usize>() > WARNINGS { WARNING } else { WARNINGS };
    let mut room = WARNINGS;
    for warning in each {
        let warning: String = warning.chars().take(most).collect();
        let Some(left) = room.checked_sub(warning.chars().count()) else { break };
        room = left;
        let escaped = warning.replace('\\', "\\\\").replace('"', "\\\"");
        if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{escaped}\"")) {
            response.headers_mut().append(header::WARNING, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_take_no_more_room_than_clients_have() {
        let told = |warnings: &[String]| {
            let mut response = Response::new(Body::empty());
            add_warnings(&mut response, warnings);
            response.headers().get_all(header::WARNING).iter().map(HeaderValue::len).collect::<Vec<_>>()
        };
        let around = "299 - \"\"".len();
        assert_eq!(told(&["a".repeat(3_000), "a".repeat(3_000)]), [3_000 + around], "once, and whole");
        let many: Vec<String> = (0..100).map(|i| format!("{i:03}{}", "b".repeat(1_000))).collect();
        assert_eq!(told(&many), [WARNING + around; WARNINGS / WARNING]);
    }
}
