//! The handler chain, which every REST and gRPC request passes.
//!
//! [`HandlerChain::serve`] recovers from panics, and `with_observability` adds tracing, metrics and
//! audit. Those two see every response. `run_filters` then lists, in order, everything that can
//! reject or delay a request. The methods below it are its steps.

use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use axum::body::Body;
use futures::FutureExt as _;
use futures::future::Either;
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
use super::max_in_flight::{InFlightLimiter, Permit};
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

/// What the filters share about one request.
#[derive(Clone, Copy)]
struct Context<'a> {
    peer: &'a Peer,
    meter: &'a Meter,
    audit: &'a AuditRecorder,
}

/// A user whose request chaos experiments or seeded faults may hit.
struct FaultTarget {
    user: User,
    seeded: Option<SeededClient>,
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
    /// Serves a request. If that panics, returns 500 and keeps the connection open.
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
        let cx = Context {
            peer: &peer,
            meter: &meter,
            audit: &audit_context,
        };
        // Boxed, because each wrapper would copy the handler's large state. A rejection is encoded
        // within the audit context, which records it.
        let response = Box::pin(self.run_filters(cx, info, request))
            .map(|outcome| outcome.unwrap_or_else(|status| reject(protocol, &status)));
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

    /// Runs the filters in order, and then the handler. A filter that also acts on the response
    /// takes the rest of the chain as a closure.
    async fn run_filters(
        &self,
        cx: Context<'_>,
        info: RequestInfo,
        mut request: Request<Body>,
    ) -> Result<Response<Body>> {
        let caller = &self.authenticate(cx, &info, &mut request).await?;
        let _permit = self.limit_in_flight(cx, caller, &info)?;
        let _inflight = self.metrics.track_inflight(&info.labels);
        let _memory = self
            .admit_memory(cx, caller, &info, &mut request)
            .await
            .inspect_err(|status| self.record_termination(&info, status))?;
        let user = self.impersonate(cx, caller, &info, &mut request).await?;
        let target = self.fault_target(cx, &user, &info, request.headers());
        self.with_faults(target, info, request, move |info, mut request| async move {
            let seats = self
                .wait_for_flow_control(cx, caller, &user, &info, &mut request)
                .await
                .inspect_err(|status| self.record_termination(&info, status))?;
            cx.meter.pace().await;
            let protocol = info.protocol;
            let outcome = match protocol {
                // The service authorizes the call, because its target is in the message.
                Protocol::Grpc => self.call_grpc(cx, user, &info, request).await,
                Protocol::Rest => {
                    self.with_timeout(info, move |info| async move {
                        self.authorize(&user, &info).await?;
                        let addr = cx.peer.addr;
                        Ok(self.handler.serve_rest(user, addr, info, request).await)
                    })
                    .await
                }
            };
            let response = outcome.unwrap_or_else(|status| reject(protocol, &status));
            Ok(seats.attach_to_response(&*self.env, response))
        })
        .await
    }

    fn record_termination(&self, info: &RequestInfo, status: &Status) {
        self.metrics
            .record_termination(&info.labels, status.http_code.into());
    }

    /// Returns the caller, and removes its credentials from the request.
    async fn authenticate(
        &self,
        cx: Context<'_>,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<User> {
        websocket::extract_bearer_token(request.headers_mut())?;
        let verified = self.verify_credentials(cx.peer, request.headers(), request.uri().path());
        let caller = match verified.await {
            Ok(caller) => caller,
            Err(status) => {
                Box::pin(self.audit_unauthenticated(cx, info, request)).await;
                return Err(status);
            }
        };
        credentials::strip_credentials(request.headers_mut());
        cx.audit.set_user(&caller);
        Ok(caller)
    }

    /// TLS verified the client certificate when the connection was opened, but it may have expired
    /// since. In that case, or if it is revoked, only a token can authenticate the request.
    async fn verify_credentials(
        &self,
        peer: &Peer,
        headers: &HeaderMap,
        path: &str,
    ) -> Result<User> {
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

    /// A health probe needs no permit.
    fn limit_in_flight(
        &self,
        cx: Context<'_>,
        caller: &User,
        info: &RequestInfo,
    ) -> Result<Option<Permit<'_>>> {
        if is_health_probe(info) {
            return Ok(None);
        }
        let Ok(permit) = self.in_flight.try_acquire(caller, cx.peer.addr.ip()) else {
            let status = Status::too_many_requests("Too many requests, please try again later.", 1);
            self.metrics.rejected.inc();
            self.record_termination(info, &status);
            return Err(status);
        };
        Ok(Some(permit))
    }

    /// Charges a request to its caller, and waits for its gRPC message. A health probe is free.
    async fn admit_memory(
        &self,
        Context { peer, meter, .. }: Context<'_>,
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

    /// Returns the user that the request acts as, and charges the request to that user.
    async fn impersonate(
        &self,
        cx: Context<'_>,
        caller: &User,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) -> Result<User> {
        let user = match self.check_impersonation(cx, caller, info, request).await {
            Ok(user) => user,
            Err(status) => {
                Box::pin(self.audit_refused(cx, info, request)).await;
                return Err(status);
            }
        };
        if accountable_user(caller, &user) != caller {
            cx.meter
                .assign(&memory::holder_of(&user, cx.peer.addr.ip()));
        }
        // If the request is proxied, the backend would treat these headers as impersonation by the
        // API server itself.
        remove_headers_with_prefix(request.headers_mut(), "impersonate-");
        Ok(user)
    }

    /// Returns the caller, or the impersonated user if the caller is allowed to impersonate.
    async fn check_impersonation(
        &self,
        cx: Context<'_>,
        caller: &User,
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
            cx.audit.set_impersonation_constraint(verb);
        }
        Ok(granted.user)
    }

    /// Reads the target of a refused gRPC call from its message, because the audit policy selects
    /// events by it. If the message is unreadable, the call's method stays its target.
    async fn audit_refused(
        &self,
        cx: Context<'_>,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) {
        if self.audit.is_some()
            && let Ok(actions) = self.request_attributes(info, request).await
        {
            cx.audit.set_attributes(actions);
        }
    }

    /// Like [`Self::audit_refused`], but the caller counts as anonymous.
    async fn audit_unauthenticated(
        &self,
        cx: Context<'_>,
        info: &RequestInfo,
        request: &mut Request<Body>,
    ) {
        if self.audit.is_none() || !attributes::has_attributes_in_body(info) {
            return;
        }
        let anonymous = User::anonymous();
        let Ok(_permit) = self.in_flight.try_acquire(&anonymous, cx.peer.addr.ip()) else {
            return;
        };
        if let Ok(_memory) = self.admit_memory(cx, &anonymous, info, request).await {
            self.audit_refused(cx, info, request).await;
        }
    }

    /// Returns `None` if no fault concerns the request.
    fn fault_target(
        &self,
        cx: Context<'_>,
        user: &User,
        info: &RequestInfo,
        headers: &HeaderMap,
    ) -> Option<FaultTarget> {
        let seeded = self
            .seeded_faults
            .as_ref()
            .filter(|_| cx.peer.connection.is_some())
            .and_then(|faults| faults.for_client(&self.env, &user.name, headers));
        let has_faults = seeded.is_some()
            || (self.enable_experiments && may_be_hit(&self.fault_leases, user, info));
        has_faults.then(|| FaultTarget {
            user: user.clone(),
            seeded,
        })
    }

    /// Runs `next`, under the faults of `target` if there is one. Only then is the future boxed.
    fn with_faults<F: Future<Output = Result<Response<Body>>>>(
        &self,
        target: Option<FaultTarget>,
        info: RequestInfo,
        request: Request<Body>,
        next: impl FnOnce(RequestInfo, Request<Body>) -> F,
    ) -> impl Future<Output = F::Output> {
        match target {
            None => Either::Left(next(info, request)),
            Some(target) => {
                Either::Right(Box::pin(self.inject_faults(target, info, request, next)))
            }
        }
    }

    /// Serves a request for a fault's lease, or applies the user's faults to `next`.
    async fn inject_faults<F: Future<Output = Result<Response<Body>>>>(
        &self,
        FaultTarget { user, seeded }: FaultTarget,
        mut info: RequestInfo,
        mut request: Request<Body>,
        next: impl FnOnce(RequestInfo, Request<Body>) -> F,
    ) -> Result<Response<Body>> {
        let leases = &self.fault_leases;
        if let Some(id) = faults::lease_id(&info).filter(|_| self.enable_experiments) {
            let revision = self.storage.watch_cache.applied_revision();
            return faults::serve_lease(leases, &user, id, revision, request).await;
        }
        let protocol = info.protocol;
        let actions = self.request_attributes(&info, &mut request).await?;
        let Some(call) = faults::to_call(&info, &actions) else {
            return next(info, request).await;
        };
        let mut injection = Injection::new(leases, &user, seeded.as_ref(), call);
        let prepared = self
            .inject_before_execution(&mut injection, &user, &actions[0], &mut info, &mut request)
            .await;
        let outcome = match prepared {
            Ok(()) => {
                crate::faults::watch::scope(
                    Arc::clone(leases),
                    user.name.clone(),
                    seeded.clone(),
                    next(info, request),
                )
                .await
            }
            Err(status) => Err(status),
        };
        let response = outcome.unwrap_or_else(|status| reject(protocol, &status));
        let code = response_code(protocol, &response);
        let has_succeeded = match protocol {
            Protocol::Rest => code < 300,
            Protocol::Grpc => code == 0,
        };
        injection.finish(code, has_succeeded).await?;
        Ok(response)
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

    /// Determines the request's attributes, records them for audit, and waits for flow control to
    /// admit it. `user` is the user that the caller acts as.
    async fn wait_for_flow_control(
        &self,
        cx: Context<'_>,
        caller: &User,
        user: &User,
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
        if let Some(event) = cx.audit.record_request(user, &actions, request)
            && let Some(audit) = &self.audit
        {
            Box::pin(audit.wait_until_logged(event)).await?;
        }
        let _wait = Wait::begin(&*self.env);
        self.flow_control
            .acquire_seats(flow_user, info, &actions)
            .await
    }

    async fn call_grpc(
        &self,
        cx: Context<'_>,
        user: User,
        info: &RequestInfo,
        mut request: Request<Body>,
    ) -> Result<Response<Body>> {
        // The other gRPC services wait for their first message before they authorize the caller.
        let needs_deadline =
            !attributes::has_attributes_in_body(info) && !user.in_group("system:masters");
        let extensions = request.extensions_mut();
        extensions.insert(Caller(user));
        extensions.insert(PeerAddr(cx.peer.addr));
        if let Some(method) = &info.typed {
            extensions.insert(method.clone());
        }
        let call = async { Ok(self.handler.serve_grpc(request).await) };
        if needs_deadline {
            self.with_read_timeout(call).await
        } else {
            call.await
        }
    }

    /// Runs `next` within the timeout of a REST request, unless the request is long-running.
    async fn with_timeout<F: Future<Output = Result<Response<Body>>>>(
        &self,
        info: RequestInfo,
        next: impl FnOnce(RequestInfo) -> F,
    ) -> Result<Response<Body>> {
        let Some(limit) = info.timeout()? else {
            return next(info).await;
        };
        let labels = info.labels.clone();
        let handler = next(info);
        tokio::select! {
            outcome = handler => outcome,
            () = self.env.sleep(limit) => {
                self.metrics.record_termination(&labels, 504);
                let details = Details {
                    retry_after_seconds: 1,
                    ..Details::default()
                };
                let message = "Timeout: request did not complete within the allotted timeout";
                Err(Status::new(Code::Timeout, message).with_details(details))
            }
        }
    }

    async fn authorize(&self, user: &User, info: &RequestInfo) -> Result<()> {
        self.authorizer
            .check_access(user, info.verb(), info.target(), AccessDetails::of(info))
            .await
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
}

/// Returns whether a request concerns the faults of experiments. Any watch may be hit later.
fn may_be_hit(leases: &FaultLeases, user: &User, info: &RequestInfo) -> bool {
    info.verb().eq_ignore_ascii_case("watch")
        || faults::lease_id(info).is_some()
        || leases.is_target(user)
}

/// Returns an error response in the protocol of the request.
fn reject(protocol: Protocol, status: &Status) -> Response<Body> {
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
