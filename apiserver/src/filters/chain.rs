//! The handler chain. Every REST and gRPC request passes through these filters, in order:
//!
//! 1. panic recovery, which returns 500 and keeps the connection open;
//! 2. tracing, metrics and audit;
//! 3. authentication;
//! 4. the limit on requests in flight, the user's share of memory, and the arrival of a gRPC message;
//! 5. impersonation;
//! 6. the faults of chaos experiments and test suites, if they are enabled;
//! 7. flow control (API Priority and Fairness);
//! 8. the request timeout;
//! 9. authorization;
//! 10. the handler of the verb.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt as _;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, header};
use kontiki_base::Code;
use kontiki_base::env::Env;
use kontiki_proto::memory::Budget;
use kontiki_proto::trace;
use kontiki_registry::authz::{self, User};
use kontiki_registry::status::{Details, Status};
use tracing::Instrument as _;

use super::audit::AuditRecorder;
use super::body_summary::BodySummary;
use super::faults::{self, Injection};
use super::flow_control::work_estimator::{FlowControlFilter, FlowPermit, is_health_probe};
use super::grpc_gzip;
use super::handler::Handler;
use super::impersonation::ImpersonationRequest;
use super::max_in_flight::InFlightLimiter;
use super::memory::{self, Connection};
use crate::audit::backend::AuditBackend;
use crate::authn::{Authenticator, credentials};
use crate::authz::{AccessDetails, Authorizer, Checks};
use crate::error::Result;
use crate::faults::leases::FaultLeases;
use crate::faults::seeded::{SeededClient, SeededFaults};
use crate::memory::offload::Offload;
use crate::memory::response::metered;
use crate::memory::{Charge, Meter};
use crate::metrics::Metrics;
use crate::request::attributes::{self, RequestAttributes};
use crate::request::latency_tracker::{self, Wait};
use crate::request::protocol::Protocol;
use crate::request::request_info::{REQUEST_TIMEOUT, RequestInfo};
use crate::request::user::{Caller, PeerAddr};
use crate::response::basic::error_response;
use crate::response::compress;
use crate::response::grpc_status::to_tonic;
use crate::storage::Storage;
use crate::util::env::EnvExt as _;
use crate::websocket;

/// The client of a connection.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) addr: SocketAddr,
    /// The user from the client certificate.
    pub(crate) user: Option<User>,
    /// Expiry of the client certificate, in seconds since the epoch.
    pub(crate) expires: Option<i64>,
    /// Whether the client certificate was already revoked when the connection was opened.
    pub(crate) is_revoked: bool,
    /// `None` within the process.
    pub(crate) connection: Option<Arc<Connection>>,
}

/// What the filters up to impersonation have established about a request.
struct Identified<'a> {
    peer: &'a Peer,
    meter: &'a Meter,
    audit_context: &'a AuditRecorder,
    caller: User,
    /// The user that the caller acts as.
    user: User,
}

/// The filters and handlers that all connections share.
pub(crate) struct HandlerChain<H> {
    pub(crate) env: Arc<dyn Env>,
    pub(crate) storage: Arc<Storage>,
    pub(crate) metrics: Arc<Metrics>,
    pub(crate) audit: Option<Arc<AuditBackend>>,
    pub(crate) authenticator: Arc<Authenticator>,
    pub(crate) in_flight: InFlightLimiter,
    pub(crate) budget: Budget,
    pub(crate) enable_experiments: bool,
    pub(crate) fault_leases: Arc<FaultLeases>,
    pub(crate) seeded_faults: Option<Arc<SeededFaults>>,
    pub(crate) flow_control: FlowControlFilter,
    pub(crate) offload: Arc<Offload>,
    pub(crate) authorizer: Arc<Authorizer>,
    pub(crate) handler: H,
}

impl<H: Handler> HandlerChain<H> {
    pub(crate) async fn serve(
        self: Arc<Self>,
        peer: Arc<Peer>,
        request: Request<Body>,
    ) -> Response<Body> {
        let connection = peer
            .connection
            .as_ref()
            .map(|connection| connection.close.clone());
        let account = self
            .budget
            .open(&memory::anonymous_holder(peer.addr.ip()), connection);
        let meter = Meter::new(account, self.env.clone(), self.offload.clone());
        // Boxed, so that a long-lived response does not keep the handler's large state allocated.
        let served = Box::pin(
            self.clone()
                .with_observability(peer, meter.clone(), request),
        );
        match AssertUnwindSafe(meter.run(served)).catch_unwind().await {
            Ok(response) => response,
            Err(panic) => {
                let message = panic
                    .downcast_ref::<String>()
                    .map(String::as_str)
                    .or_else(|| panic.downcast_ref::<&str>().copied());
                tracing::error!(panic = message.unwrap_or("?"), "a handler panicked");
                self.metrics.panics.inc();
                error_response(&Status::internal(
                    "This request caused apiserver to panic. Look in the logs for details.",
                ))
            }
        }
    }

    /// Wraps a request in its span, metrics, audit context and response compression.
    async fn with_observability(
        self: Arc<Self>,
        peer: Arc<Peer>,
        meter: Arc<Meter>,
        request: Request<Body>,
    ) -> Response<Body> {
        let start = self.env.now_mono();
        let info = RequestInfo::from_request(&request, &self.storage.kinds());
        let span = info.span(peer.addr);
        trace::adopt_headers(&span, request.headers());
        let request_id = audit_id(&*self.env, request.headers());
        let protocol = info.protocol;
        let labels = info.labels.clone();
        let dry_run = info.query.has("dryRun");
        let audit_context = AuditRecorder::new(
            self.audit.as_ref(),
            &self.env,
            request_id.as_ref(),
            peer.addr,
            &info,
            &request,
        );
        let accepts_gzip = compress::accepts_gzip(request.headers());
        let uses_grpc_gzip = protocol == Protocol::Grpc && grpc_gzip::is_used(request.headers());
        // Boxed, because each wrapper would copy the handler's large state.
        let response = Box::pin(self.with_filters(&peer, &meter, &audit_context, info, request));
        let (response, waited) = audit_context
            .with_context(latency_tracker::measure(response))
            .instrument(span.clone())
            .await;
        let mut response = compress::gzip(audit_context.record_response(response), accepts_gzip);
        if uses_grpc_gzip {
            response = grpc_gzip::compress(response);
        }
        let code = response_code(protocol, &response);
        span.record("code", code);
        let duration = self.env.now_mono().since(start);
        self.metrics
            .record_request(labels, dry_run, code, duration, waited);
        let headers = response.headers_mut();
        if let Some(request_id) = request_id {
            headers.insert("audit-id", request_id);
        }
        headers
            .entry(header::CACHE_CONTROL)
            .or_insert(HeaderValue::from_static("no-cache, private"));
        response.map(metered)
    }

    /// Runs authentication, the in-flight limit and impersonation, and then the rest of the chain.
    async fn with_filters(
        &self,
        peer: &Peer,
        meter: &Meter,
        audit_context: &AuditRecorder,
        info: RequestInfo,
        mut request: Request<Body>,
    ) -> Response<Body> {
        if let Err(status) = websocket::extract_bearer_token(request.headers_mut()) {
            return reject(&info, &status);
        }
        let caller = match self
            .authenticate(peer, request.headers(), request.uri().path())
            .await
        {
            Ok(caller) => caller,
            Err(status) => {
                Box::pin(self.audit_unauthenticated(peer, meter, audit_context, &info, request))
                    .await;
                return reject(&info, &status);
            }
        };
        credentials::strip_credentials(request.headers_mut());
        audit_context.set_user(&caller);
        let Ok(_permit) = (!is_health_probe(&info))
            .then(|| self.in_flight.try_acquire(&caller, peer.addr.ip()))
            .transpose()
        else {
            self.metrics.rejected.inc();
            self.metrics.record_termination(&info.labels, 429);
            return reject(
                &info,
                &Status::too_many_requests("Too many requests, please try again later.", 1),
            );
        };
        let _inflight = self.metrics.track_inflight(&info.labels);
        let _memory = match self
            .admit_memory(peer, meter, &caller, &info, &mut request)
            .await
        {
            Ok(memory) => memory,
            Err(status) => {
                self.metrics
                    .record_termination(&info.labels, status.http_code.into());
                return reject(&info, &status);
            }
        };
        let user = match self
            .impersonate(&caller, audit_context, &info, &mut request)
            .await
        {
            Ok(user) => user,
            Err(status) => {
                Box::pin(self.audit_refused(audit_context, &info, request)).await;
                return reject(&info, &status);
            }
        };
        if *accountable_user(&caller, &user) != caller {
            meter.assign(&memory::holder_of(&user, peer.addr.ip()));
        }
        // If the request is proxied, the backend would treat these headers as impersonation by the
        // API server itself.
        remove_headers_with_prefix(request.headers_mut(), "impersonate-");
        let seeded = self
            .seeded_faults
            .as_ref()
            .filter(|_| peer.connection.is_some())
            .and_then(|faults| faults.for_client(&self.env, &user.name, request.headers()));
        let has_faults = seeded.is_some()
            || (self.enable_experiments && may_be_hit(&self.fault_leases, &user, &info));
        let identified = Identified {
            peer,
            meter,
            audit_context,
            caller,
            user,
        };
        if has_faults {
            Box::pin(self.with_faults(seeded, identified, info, request)).await
        } else {
            self.with_flow_control(identified, info, request).await
        }
    }

    /// Reads the target of a refused gRPC call from its message, because the audit policy selects
    /// events by it. If the message is unreadable, the call's method stays its target.
    async fn audit_refused(
        &self,
        audit_context: &AuditRecorder,
        info: &RequestInfo,
        mut request: Request<Body>,
    ) {
        if self.audit.is_some()
            && let Ok(actions) = self.request_attributes(info, &mut request).await
        {
            audit_context.set_attributes(actions);
        }
    }

    /// Like [`Self::audit_refused`], but the caller counts as anonymous.
    async fn audit_unauthenticated(
        &self,
        peer: &Peer,
        meter: &Meter,
        audit_context: &AuditRecorder,
        info: &RequestInfo,
        mut request: Request<Body>,
    ) {
        if self.audit.is_none() || !attributes::has_attributes_in_body(info) {
            return;
        }
        let anonymous = User::anonymous();
        let Ok(_permit) = self.in_flight.try_acquire(&anonymous, peer.addr.ip()) else {
            return;
        };
        if let Ok(_memory) = self
            .admit_memory(peer, meter, &anonymous, info, &mut request)
            .await
        {
            self.audit_refused(audit_context, info, request).await;
        }
    }

    /// Serves a request for a fault's lease, or applies the user's faults to the rest of the chain.
    async fn with_faults(
        &self,
        seeded: Option<SeededClient>,
        identified: Identified<'_>,
        mut info: RequestInfo,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let user = identified.user.clone();
        let leases = &self.fault_leases;
        if let Some(id) = faults::lease_id(&info).filter(|_| self.enable_experiments) {
            let revision = self.storage.watch_cache.applied_revision();
            let response = faults::serve_lease(leases, &user, id, revision, request).await;
            return response.unwrap_or_else(|status| error_response(&status));
        }
        let protocol = info.protocol;
        let actions = match self.request_attributes(&info, &mut request).await {
            Ok(actions) => actions,
            Err(status) => return reject(&info, &status),
        };
        let Some(call) = faults::to_call(&info, &actions) else {
            return self.with_flow_control(identified, info, request).await;
        };
        let mut injection = Injection::new(leases, &user, seeded.as_ref(), call);
        let prepared = self
            .inject_before_execution(&mut injection, &user, &actions[0], &mut info, &mut request)
            .await;
        let response = match prepared {
            Ok(()) => {
                let served = self.with_flow_control(identified, info, request);
                crate::faults::watch::scope(
                    Arc::clone(leases),
                    user.name.clone(),
                    seeded.clone(),
                    served,
                )
                .await
            }
            Err(status) => reject_in(protocol, &status),
        };
        let code = response_code(protocol, &response);
        let has_succeeded = match protocol {
            Protocol::Rest => code < 300,
            Protocol::Grpc => code == 0,
        };
        match injection.finish(code, has_succeeded).await {
            Ok(()) => response,
            Err(status) => reject_in(protocol, &status),
        }
    }

    /// Fails if the request must not be executed.
    async fn inject_before_execution(
        &self,
        injection: &mut Injection<'_>,
        user: &User,
        action: &RequestAttributes,
        info: &mut RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<()> {
        let body = if info.protocol == Protocol::Rest && injection.needs_body() {
            self.with_read_timeout(Box::pin(BodySummary::peek(request)))
                .await?
        } else {
            BodySummary::default()
        };
        injection.begin(info, &body).await?;
        injection.draw_seeded(info, &body, &self.storage);
        injection.apply(&*self.env, info).await?;
        if injection.wants_conflict() {
            // The client must not get an object rewritten that it may not write.
            let authorized = self
                .authorizer
                .check_access(user, &action.verb, action.target(), AccessDetails::of(info))
                .await;
            if authorized.is_ok() {
                faults::rewrite_object(&self.storage, &action.path).await?;
            }
        }
        injection.record_revision(&self.storage).await
    }

    /// Runs flow control, and then the rest of the chain.
    async fn with_flow_control(
        &self,
        identified: Identified<'_>,
        info: RequestInfo,
        mut request: Request<Body>,
    ) -> Response<Body> {
        let Identified {
            peer,
            meter,
            audit_context,
            caller,
            user,
        } = identified;
        match self
            .wait_for_flow_control(&caller, &user, audit_context, &info, &mut request)
            .await
        {
            Ok(seats) => {
                meter.pace().await;
                let response = self.with_timeout(user, peer, info, request).await;
                seats.attach_to_response(&*self.env, response)
            }
            Err(status) => {
                self.metrics
                    .record_termination(&info.labels, status.http_code.into());
                reject(&info, &status)
            }
        }
    }

    /// Authenticates the request. TLS verified the client certificate when the connection was
    /// opened, but it may have expired since. In that case, or if it is revoked, only a token can
    /// authenticate the request.
    async fn authenticate(&self, peer: &Peer, headers: &HeaderMap, path: &str) -> Result<User> {
        let seconds_left = peer.expires.map(|expiry| expiry - self.env.now_seconds());
        if let Some(seconds) = seconds_left {
            self.metrics.record_cert_expiry(seconds);
        }
        let expired = peer.is_revoked || seconds_left.is_some_and(|seconds| seconds < 0);
        let user = self
            .authenticator
            .authenticate_request(peer.user.as_ref().filter(|_| !expired), headers, path)
            .await?;
        if expired && user == User::anonymous() {
            Err(Status::unauthorized())
        } else {
            Ok(user)
        }
    }

    /// Returns the user that the request acts as: the caller, or the impersonated user if the
    /// caller is allowed to impersonate.
    async fn impersonate(
        &self,
        caller: &User,
        audit_context: &AuditRecorder,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<User> {
        let Some(requested) = ImpersonationRequest::from_headers(request.headers())? else {
            return Ok(caller.clone());
        };
        let checks = Checks::new(&self.authorizer);
        let authorizer =
            |verb: &str, target: authz::Target<'_>| checks.decide(caller, verb, target);
        // Constrained impersonation depends on the verb and target, which for gRPC are in the
        // message.
        let is_constrained = checks.run(|_| requested.has_constrained_mode(caller, &authorizer));
        let all_attributes = if is_constrained.await? {
            self.request_attributes(info, request).await?
        } else {
            vec![RequestAttributes::from_request_info(info)]
        };
        let actions: Vec<_> = all_attributes
            .iter()
            .map(|attributes| (attributes.verb.as_str(), attributes.target()))
            .collect();
        let granted = checks
            .run(|_| requested.clone().authorize(caller, &actions, &authorizer))
            .await??;
        if let Some(verb) = &granted.constraint {
            audit_context.set_impersonation_constraint(verb);
        }
        Ok(granted.user)
    }

    /// Charges a request to its caller, and waits for its gRPC message. A health probe is free.
    async fn admit_memory(
        &self,
        peer: &Peer,
        meter: &Meter,
        caller: &User,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<Option<Charge>> {
        if is_health_probe(info) {
            *request.body_mut() = Body::empty();
            return Ok(None);
        }
        let holder = memory::holder_of(caller, peer.addr.ip());
        if let Some(connection) = peer
            .connection
            .as_ref()
            .filter(|_| caller.in_group("system:authenticated"))
        {
            connection.charge_to(&holder);
        }
        meter.assign(&holder);
        let handler = memory::admit(meter, info, request)?;
        if info.protocol == Protocol::Grpc {
            let receiving = memory::receive_grpc(meter, caller, holder.class, info, request);
            self.with_read_timeout(receiving).await?;
        }
        meter.pace().await;
        Ok(Some(handler))
    }

    async fn with_read_timeout<T>(&self, future: impl Future<Output = Result<T>>) -> Result<T> {
        tokio::select! {
            biased;
            result = future => result,
            () = async { self.env.sleep(REQUEST_TIMEOUT).await } => Err(Status::new(
                Code::Timeout,
                "Timeout: the request's message did not arrive",
            )),
        }
    }

    /// Returns the attributes of each action that the request performs. The result is never empty.
    async fn request_attributes(
        &self,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<Vec<RequestAttributes>> {
        let mut actions = Vec::new();
        if attributes::has_attributes_in_body(info) {
            actions = attributes::read_attributes(&self.storage.registry(), info, request).await?;
        }
        if actions.is_empty() {
            actions.push(RequestAttributes::from_request_info(info));
        }
        Ok(actions)
    }

    /// Determines the request's attributes, records them for audit, and waits for flow control to
    /// admit it. `user` is the user that the caller acts as.
    async fn wait_for_flow_control(
        &self,
        caller: &User,
        user: &User,
        audit_context: &AuditRecorder,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<FlowPermit> {
        let flow_user = accountable_user(caller, user);
        if info.protocol == Protocol::Grpc
            && self.audit.is_none()
            && !self.flow_control.is_flow_controlled(flow_user, info)
        {
            return Ok(FlowPermit::default());
        }
        let actions = self.request_attributes(info, request).await?;
        if let Some(event) = audit_context.record_request(user, &actions, request)
            && let Some(audit) = &self.audit
        {
            Box::pin(audit.wait_until_logged(event)).await?;
        }
        let _wait = Wait::begin(&*self.env);
        self.flow_control
            .acquire_seats(flow_user, info, &actions)
            .await
    }

    async fn with_timeout(
        &self,
        user: User,
        peer: &Peer,
        info: RequestInfo,
        mut request: Request<Body>,
    ) -> Response<Body> {
        if info.protocol == Protocol::Grpc {
            // The other gRPC services wait for their first message before they authorize the
            // caller.
            let needs_deadline =
                !attributes::has_attributes_in_body(&info) && !user.in_group("system:masters");
            let extensions = request.extensions_mut();
            extensions.insert(Caller(user));
            extensions.insert(PeerAddr(peer.addr));
            if let Some(method) = &info.typed {
                extensions.insert(method.clone());
            }
            let call = async { Ok(self.handler.serve_grpc(request).await) };
            let response = if needs_deadline {
                self.with_read_timeout(call).await
            } else {
                call.await
            };
            return response.unwrap_or_else(|status| reject(&info, &status));
        }
        let timeout = match info.timeout() {
            Ok(timeout) => timeout,
            Err(status) => return error_response(&status),
        };
        let env = self.env.clone();
        let labels = info.labels.clone();
        let handler = self.authorize_and_dispatch(user, peer.addr, info, request);
        match timeout {
            None => handler.await,
            Some(limit) => tokio::select! {
                response = handler => response,
                () = env.sleep(limit) => {
                    self.metrics.record_termination(&labels, 504);
                    let details = Details {
                        retry_after_seconds: 1,
                        ..Details::default()
                    };
                    error_response(
                        &Status::new(
                            Code::Timeout,
                            "Timeout: request did not complete within the allotted timeout",
                        )
                        .with_details(details),
                    )
                }
            },
        }
    }

    async fn authorize_and_dispatch(
        &self,
        user: User,
        peer_addr: SocketAddr,
        info: RequestInfo,
        request: Request<Body>,
    ) -> Response<Body> {
        if let Err(status) = self
            .authorizer
            .check_access(&user, info.verb(), info.target(), AccessDetails::of(&info))
            .await
        {
            return error_response(&status);
        }
        self.handler
            .serve_rest(user, peer_addr, info, request)
            .await
    }
}

/// Returns whether a request concerns the faults of experiments. Any watch may be hit later.
fn may_be_hit(leases: &FaultLeases, user: &User, info: &RequestInfo) -> bool {
    info.verb().eq_ignore_ascii_case("watch")
        || faults::lease_id(info).is_some()
        || leases.is_target(user)
}

/// Returns an error response in the protocol of the request.
fn reject(info: &RequestInfo, status: &Status) -> Response<Body> {
    reject_in(info.protocol, status)
}

fn reject_in(protocol: Protocol, status: &Status) -> Response<Body> {
    match protocol {
        Protocol::Rest => error_response(status),
        Protocol::Grpc => to_tonic(status).into_http(),
    }
}

/// Returns whose share of seats and memory a request uses. A server writes for a node session by
/// impersonating the node, and no FlowSchema may delay such a write.
fn accountable_user<'a>(caller: &'a User, user: &'a User) -> &'a User {
    if caller.in_group("system:masters") && user.node_name().is_some() {
        caller
    } else {
        user
    }
}

fn remove_headers_with_prefix(headers: &mut HeaderMap, prefix: &str) {
    let names: Vec<HeaderName> = headers
        .keys()
        .filter(|name| name.as_str().starts_with(prefix))
        .cloned()
        .collect();
    names.iter().for_each(|name| _ = headers.remove(name));
}

/// Returns the HTTP status code of a REST response, or the gRPC status code of a gRPC response,
/// whose HTTP status is always 200. An error in the middle of a stream is not known yet, and so is
/// not reflected.
fn response_code(protocol: Protocol, response: &Response<Body>) -> u32 {
    match protocol {
        Protocol::Rest => u32::from(response.status().as_u16()),
        Protocol::Grpc => response.headers().get("grpc-status").map_or(0, |status| {
            tonic::Code::from_bytes(status.as_bytes()) as u32
        }),
    }
}

/// Returns the client's `Audit-ID`, truncated to 64 characters, or a new one.
fn audit_id(env: &dyn Env, headers: &HeaderMap) -> Option<HeaderValue> {
    let from_client = headers
        .get("audit-id")
        .and_then(|v| v.to_str().ok())
        .map(|t| t.chars().take(64).collect::<String>());
    HeaderValue::from_str(&from_client.unwrap_or_else(|| env.random_uid())).ok()
}
