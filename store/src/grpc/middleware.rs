//! Middleware for every gRPC call: a tracing span, go-grpc-prometheus metrics, the `hasleader`
//! check, learner restrictions and authorization.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use http::{HeaderMap, HeaderValue};
use http_body::{Body as HttpBody, Frame, SizeHint};
use kontiki_base::env::MonoTime;
use kontiki_proto::convert::error::{EtcdError, kv_status, message_too_large};
use kontiki_proto::trace::{self, names};
use tonic::Code;
use tracing::Instrument as _;

use super::message_counter::{CountedRequestBody, TrafficCounter};
use super::{authz, max_message_bytes};
use crate::auth::{Caller, Peer};
use crate::metrics::{ClientLabels, HandledLabels, RpcLabels};
use crate::raft::Role;
use crate::service::Service;

/// The services whose RPCs are counted. The fixed list keeps clients from creating new values of
/// the service label.
pub(crate) const SERVICES: &[&str] = &[
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "kontiki.store.v1.Leadership",
    "grpc.health.v1.Health",
];

/// Runs one RPC through the middleware.
pub(super) async fn handle_rpc(
    State(service): State<Arc<Service>>,
    mut request: Request,
    next: Next,
) -> Response {
    let (rpc, span, needs_leader) = inspect_request(&request);
    let Some(rpc) = rpc else {
        return next.run(request).instrument(span).await;
    };
    let metrics = &service.metrics;
    metrics.started.get_or_create(&rpc).inc();
    metrics
        .client_requests
        .get_or_create(&client_labels(&rpc, request.headers()))
        .inc();
    let limit = max_message_bytes(service.request_limits);
    let started_at = service.env.now_mono();
    let recorder = RpcRecorder {
        rpc: rpc.clone(),
        service: Arc::clone(&service),
        started_at,
        finished: false,
    };
    let traffic = TrafficCounter::sent(metrics, &rpc);
    if let Err(rejection) = check_can_serve(&service, &rpc, needs_leader) {
        return instrument_response(rejection.into_http(), recorder, traffic, limit);
    }
    let authorized = match authz::precheck_for(&service, request.uri().path()) {
        Ok(None) => Ok(()),
        Ok(Some(precheck)) => {
            let caller =
                Caller::from_headers(request.headers(), request.extensions().get::<Peer>());
            authz::authorize(&service, precheck, &caller).await
        }
        Err(status) => Err(status),
    };
    let admitted = match authorized {
        Ok(()) if rpc.grpc_method == "Txn" => {
            super::memory::admit_txn(&service, &mut request).await
        }
        other => other.map(|()| None),
    };
    let _memory = match admitted {
        Ok(memory) => memory,
        Err(status) => return instrument_response(status.into_http(), recorder, traffic, limit),
    };
    let received = TrafficCounter::received(metrics, &rpc);
    let request = request.map(|inner| {
        Body::new(CountedRequestBody {
            inner,
            traffic: received,
        })
    });
    let response = next.run(request).instrument(span.clone()).await;
    if let Some(code) = grpc_status_code(response.headers()) {
        span.record("code", go_code_name(code));
    }
    instrument_response(response, recorder, traffic, limit)
}

/// Fails if this member cannot serve the RPC now: its data is corrupt, a required leader is
/// missing, or it is a learner.
fn check_can_serve(
    service: &Service,
    rpc: &RpcLabels,
    needs_leader: bool,
) -> Result<(), tonic::Status> {
    if is_data_rpc(rpc) {
        service
            .quota
            .check_serving()
            .map_err(|error| kv_status(&error))?;
    }
    let raft = service.status.borrow();
    if needs_leader && raft.leader.is_none() {
        return Err(EtcdError::NoLeader.status());
    }
    if raft.role == Role::Learner && !is_served_by_learners(rpc) {
        Err(EtcdError::NotForLearner.status())
    } else {
        Ok(())
    }
}

/// Returns whether a learner serves the RPC. Learners serve only serializable ranges, which the
/// `Range` handler checks.
fn is_served_by_learners(rpc: &RpcLabels) -> bool {
    matches!(
        (rpc.grpc_service.as_str(), rpc.grpc_method.as_str()),
        ("etcdserverpb.Maintenance", "Status" | "Snapshot")
            | ("etcdserverpb.KV", "Range")
            | ("grpc.health.v1.Health" | "kontiki.store.v1.Leadership", _)
    )
}

/// Returns the metric labels of the client, from its `client-api-version` header. Only the form
/// that etcd's clients send, such as `3.5`, is accepted, to limit label cardinality.
pub(super) fn client_labels(rpc: &RpcLabels, headers: &HeaderMap) -> ClientLabels {
    let version = headers
        .get("client-api-version")
        .and_then(|value| value.to_str().ok());
    let is_valid = |text: &&str| {
        text.strip_prefix("3.").is_some_and(|minor| {
            (1..=2).contains(&minor.len()) && minor.bytes().all(|b| b.is_ascii_digit())
        })
    };
    let kind = if rpc.grpc_type == "unary" {
        "unary"
    } else {
        "stream"
    };
    ClientLabels {
        r#type: kind,
        client_api_version: version.filter(is_valid).unwrap_or("unknown").to_owned(),
    }
}

/// Returns whether the RPC reads or writes keys or leases. A corrupt member rejects such RPCs.
fn is_data_rpc(rpc: &RpcLabels) -> bool {
    [
        "etcdserverpb.KV",
        "etcdserverpb.Watch",
        "etcdserverpb.Lease",
        "v3lockpb.Lock",
        "v3electionpb.Election",
    ]
    .contains(&&*rpc.grpc_service)
}

/// Returns whether a tracing subscriber records RPC spans.
pub(crate) fn is_rpc_tracing_enabled() -> bool {
    !tracing::debug_span!(parent: None, names::RPC).is_disabled()
}

/// Returns the RPC's metric labels (`None` for an unknown service), its span, and whether the
/// client requires a leader.
fn inspect_request(request: &Request) -> (Option<RpcLabels>, tracing::Span, bool) {
    let path = request.uri().path();
    let peer = request.extensions().get::<Peer>();
    let common_name = peer.and_then(|peer| peer.common_name.as_deref());
    let peer = peer.map(|peer| tracing::field::display(peer.addr));
    let header_value = |name| {
        request
            .headers()
            .get(name)
            .and_then(|value: &HeaderValue| value.to_str().ok())
    };
    let span = tracing::debug_span!(
        parent: None,
        names::RPC,
        otel.kind = "server",
        method = path,
        peer,
        common_name,
        code = tracing::field::Empty
    );
    trace::adopt_headers(&span, request.headers());
    (
        rpc_labels(path),
        span,
        header_value("hasleader") == Some("true"),
    )
}

/// Records the RPC's outcome once its status is known: now if the status is in the headers,
/// otherwise with the trailers.
fn instrument_response(
    mut response: Response,
    mut recorder: RpcRecorder,
    traffic: TrafficCounter,
    limit: usize,
) -> Response {
    rewrite_too_large_error(response.headers_mut(), limit);
    if let Some(code) = grpc_status_code(response.headers()) {
        recorder.finish(code);
        return response;
    }
    response.map(|inner| {
        Body::new(CountedResponseBody {
            inner,
            recorder,
            traffic,
        })
    })
}

/// Returns the value of go-grpc-prometheus' `grpc_type` label for a method.
pub(super) fn grpc_type_of(service: &str, method: &str) -> &'static str {
    match method {
        "LeaseKeepAlive" => "bidi_stream",
        "Watch" if service == "etcdserverpb.Watch" => "bidi_stream",
        "Watch" | "Snapshot" | "Observe" | "RangeStream" => "server_stream",
        _ => "unary",
    }
}

/// Returns the labels for a path of a known service. All methods that do not exist share one label
/// value, so that clients cannot create new series.
fn rpc_labels(path: &str) -> Option<RpcLabels> {
    let (service, method) = path.strip_prefix('/')?.split_once('/')?;
    let method = if authz::is_known_rpc(path) {
        method
    } else {
        "unknown"
    };
    let grpc_type = grpc_type_of(service, method);
    SERVICES.contains(&service).then(|| RpcLabels {
        grpc_type,
        grpc_service: service.into(),
        grpc_method: method.into(),
    })
}

fn grpc_status_code(headers: &HeaderMap) -> Option<Code> {
    headers
        .get("grpc-status")
        .map(|value| Code::from_bytes(value.as_bytes()))
}

/// Replaces tonic's error for an oversized message with that of grpc-go, which etcd clients
/// recognize.
fn rewrite_too_large_error(headers: &mut HeaderMap, limit: usize) {
    const TONIC_PREFIX: &str = "Error, decoded message length too large: found ";
    if grpc_status_code(headers) != Some(Code::OutOfRange) {
        return;
    }
    let Some(text) = headers
        .get("grpc-message")
        .and_then(|value| value.to_str().ok())
    else {
        return;
    };
    let decoded = text
        .replace("%20", " ")
        .replace("%2C", ",")
        .replace("%3A", ":");
    let Some(size) = decoded
        .strip_prefix(TONIC_PREFIX)
        .and_then(|rest| rest.split(' ').next())
        .and_then(|n| n.parse::<u64>().ok())
    else {
        return;
    };
    let message = message_too_large(size, limit).replace(' ', "%20");
    if let Ok(message) = HeaderValue::try_from(message) {
        headers.insert(
            "grpc-status",
            HeaderValue::from(Code::ResourceExhausted as i32),
        );
        headers.insert("grpc-message", message);
    }
}

/// Records the duration and status code of an RPC in flight, exactly once.
struct RpcRecorder {
    rpc: RpcLabels,
    service: Arc<Service>,
    started_at: MonoTime,
    finished: bool,
}

impl RpcRecorder {
    fn finish(&mut self, code: Code) {
        if std::mem::replace(&mut self.finished, true) {
            return;
        }
        let metrics = &self.service.metrics;
        if let Some(handling) = &metrics.handling {
            let elapsed = self.service.env.now_mono().since(self.started_at);
            handling
                .get_or_create(&self.rpc)
                .observe(elapsed.as_secs_f64());
        }
        let RpcLabels {
            grpc_type,
            grpc_service,
            grpc_method,
        } = self.rpc.clone();
        metrics
            .handled
            .get_or_create(&HandledLabels {
                grpc_code: go_code_name(code),
                grpc_type,
                grpc_service,
                grpc_method,
            })
            .inc();
    }
}

impl Drop for RpcRecorder {
    fn drop(&mut self) {
        // The client disconnected before the RPC had a status.
        self.finish(Code::Cancelled);
    }
}

/// Returns grpc-go's name for a status code.
pub(super) const fn go_code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "Canceled",
        Code::Unknown => "Unknown",
        Code::InvalidArgument => "InvalidArgument",
        Code::DeadlineExceeded => "DeadlineExceeded",
        Code::NotFound => "NotFound",
        Code::AlreadyExists => "AlreadyExists",
        Code::PermissionDenied => "PermissionDenied",
        Code::ResourceExhausted => "ResourceExhausted",
        Code::FailedPrecondition => "FailedPrecondition",
        Code::Aborted => "Aborted",
        Code::OutOfRange => "OutOfRange",
        Code::Unimplemented => "Unimplemented",
        Code::Internal => "Internal",
        Code::Unavailable => "Unavailable",
        Code::DataLoss => "DataLoss",
        Code::Unauthenticated => "Unauthenticated",
    }
}

/// A response body that updates the traffic metrics and records the status in its trailers.
struct CountedResponseBody {
    inner: Body,
    recorder: RpcRecorder,
    traffic: TrafficCounter,
}

impl HttpBody for CountedResponseBody {
    type Data = bytes::Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let polled = Pin::new(&mut self.inner).poll_frame(cx);
        if let Poll::Ready(Some(Ok(frame))) = &polled {
            if let Some(data) = frame.data_ref() {
                self.traffic.record(data);
            }
            if let Some(code) = frame.trailers_ref().and_then(grpc_status_code) {
                self.recorder.finish(code);
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rpc_labels_exist_only_for_known_services() {
        assert_eq!(
            rpc_labels("/etcdserverpb.Watch/Watch").map(|r| r.grpc_type),
            Some("bidi_stream")
        );
        assert_eq!(
            rpc_labels("/etcdserverpb.KV/Put").map(|r| r.grpc_type),
            Some("unary")
        );
        assert_eq!(rpc_labels("/made.Up/Name"), None);
        assert_eq!(rpc_labels("/health"), None);
    }

    #[test]
    fn made_up_methods_share_one_label() {
        for method in ["Nope", "Put2", "Snapshot", "a b"] {
            let rpc = rpc_labels(&format!("/etcdserverpb.KV/{method}")).unwrap();
            assert_eq!((rpc.grpc_type, &*rpc.grpc_method), ("unary", "unknown"));
        }
        assert_eq!(
            rpc_labels("/etcdserverpb.KV/Put").unwrap().grpc_method,
            "Put"
        );
    }

    #[test]
    fn made_up_client_versions_share_one_label() {
        let rpc = rpc_labels("/etcdserverpb.KV/Put").unwrap();
        for (sent, label) in [("3.5", "3.5"), ("12.34.56", "unknown"), ("3.+5", "unknown")] {
            let mut headers = HeaderMap::new();
            headers.insert("client-api-version", HeaderValue::from_static(sent));
            assert_eq!(client_labels(&rpc, &headers).client_api_version, label);
        }
    }
}
