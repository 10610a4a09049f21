//! The gRPC fast path: serves the most frequent RPCs (`Range`, `Put` and `Txn`) without going
//! through hyper and tonic.
//!
//! A request arrives here complete. It is counted, decoded, passed to the same handler that the
//! tonic service uses, and answered with one message. An unusual request (compressed, undecodable
//! or too large) is passed unchanged to the regular router, so that it gets exactly the same
//! response or error.

use std::sync::Arc;

use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Version};
use http_body::{Body as _, Frame};
use kontiki_base::BoxFuture;
use kontiki_base::env::MonoTime;
use kontiki_proto::convert::error::kv_status;
use kontiki_proto::etcd::etcdserverpb as pb;
use kontiki_proto::memory::{Budget, SMALL_BYTES};
use prometheus_client::metrics::counter::Counter;
use prost::Message;
use tonic::codegen::Service as _;
use tonic::{Code, Status};

pub(crate) use super::memory::MESSAGE_PREFIX_BYTES;
use super::memory::decoded_txn_bytes;
use super::middleware::{client_labels, go_code_name, grpc_type_of};
use super::{Api, max_message_bytes};
use crate::auth::{Caller, Peer};
use crate::metrics::{HandledLabels, RpcLabels};
use crate::service::Service;

/// An RPC that the fast path serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FastRpc {
    Range,
    Put,
    Txn,
}

/// The gRPC path and the metric method name of each fast-path RPC. The handlers of these RPCs check
/// authorization themselves.
const FAST_RPCS: [(FastRpc, &str, &str); 3] = [
    (FastRpc::Range, "/etcdserverpb.KV/Range", "Range"),
    (FastRpc::Put, "/etcdserverpb.KV/Put", "Put"),
    (FastRpc::Txn, "/etcdserverpb.KV/Txn", "Txn"),
];

/// The parsed request headers of a fast-path RPC.
pub(crate) struct RequestHead {
    kind: FastRpc,
    caller: Caller,
    /// The request counter for this client's API version.
    client_requests: Counter,
    peer: Peer,
    path: Bytes,
    headers: HeaderMap,
}

/// The result of a fast-path RPC.
pub(crate) enum RpcResponse {
    Range(pb::RangeResponse),
    Put(pb::PutResponse),
    Txn(pb::TxnResponse),
    /// The RPC failed with this status.
    Error(Status),
    /// The headers, body and trailers that the regular router returned.
    Raw(Box<(HeaderMap, Bytes, Option<HeaderMap>)>),
}

/// The metric counters of one RPC.
struct RpcCounters {
    rpc: RpcLabels,
    started: Counter,
    received: Counter,
    sent: Counter,
    ok: Counter,
}

/// Executes fast-path RPCs for one member.
pub(crate) struct FastPathService {
    api: Api,
    counters: [RpcCounters; 3],
    router: axum::Router,
}

impl FastPathService {
    pub(crate) fn new(service: &Arc<Service>) -> Arc<Self> {
        let metrics = &service.metrics;
        let counters = FAST_RPCS.map(|(_, _, method)| {
            let service_name = "etcdserverpb.KV";
            let rpc = RpcLabels {
                grpc_type: grpc_type_of(service_name, method),
                grpc_service: service_name.into(),
                grpc_method: method.into(),
            };
            let ok = metrics
                .handled
                .get_or_create(&handled_labels(&rpc, Code::Ok))
                .clone();
            let counter = |family: &prometheus_client::metrics::family::Family<
                RpcLabels,
                Counter,
            >| family.get_or_create(&rpc).clone();
            RpcCounters {
                started: counter(&metrics.started),
                received: counter(&metrics.received),
                sent: counter(&metrics.sent),
                ok,
                rpc,
            }
        });
        Arc::new(Self {
            api: Api {
                service: Arc::clone(service),
            },
            counters,
            router: super::router(service),
        })
    }

    pub(crate) fn client_memory(&self) -> &Budget {
        &self.api.service.client_memory
    }

    /// Returns the size limit of a request body. A longer body is rejected whatever follows, so
    /// only one more byte needs to be buffered.
    pub(crate) fn max_body_bytes(&self) -> usize {
        max_message_bytes(self.api.service.request_limits) + MESSAGE_PREFIX_BYTES
    }

    /// Parses request headers. Returns `None` if the request is not eligible for the fast path.
    pub(crate) fn parse_head(
        &self,
        fields: &[(Bytes, Bytes)],
        peer: &Peer,
    ) -> Option<Arc<RequestHead>> {
        let field_value = |wanted: &str| {
            fields
                .iter()
                .find(|(name, _)| &**name == wanted.as_bytes())
                .map(|(_, value)| value)
        };
        let path = field_value(":path")?;
        let (kind, ..) = FAST_RPCS
            .into_iter()
            .find(|(_, rpc_path, _)| rpc_path.as_bytes() == &**path)?;
        let is_eligible = field_value(":method").is_some_and(|method| &**method == b"POST")
            && field_value("content-type").is_some_and(|kind| {
                matches!(&**kind, b"application/grpc" | b"application/grpc+proto")
            })
            && field_value("grpc-encoding").is_none_or(|encoding| &**encoding == b"identity")
            && field_value("hasleader").is_none();
        if !is_eligible {
            return None;
        }
        let mut headers = HeaderMap::new();
        for (name, value) in fields.iter().filter(|(name, _)| !name.starts_with(b":")) {
            headers.append(
                HeaderName::from_lowercase(name).ok()?,
                HeaderValue::from_maybe_shared(value.clone()).ok()?,
            );
        }
        let client_requests = client_labels(&self.counters_for(kind).rpc, &headers);
        let client_requests = self
            .api
            .service
            .metrics
            .client_requests
            .get_or_create(&client_requests)
            .clone();
        let caller = Caller::from_headers(&headers, Some(peer));
        Some(Arc::new(RequestHead {
            kind,
            caller,
            client_requests,
            peer: peer.clone(),
            path: path.clone(),
            headers,
        }))
    }

    const fn counters_for(&self, kind: FastRpc) -> &RpcCounters {
        &self.counters[kind as usize]
    }

    /// Executes an RPC.
    pub(crate) fn call(
        self: &Arc<Self>,
        head: Arc<RequestHead>,
        body: Bytes,
    ) -> BoxFuture<'static, RpcResponse> {
        let this = Arc::clone(self);
        Box::pin(async move {
            let Some(message) =
                single_message(&body, max_message_bytes(this.api.service.request_limits))
            else {
                return this.call_router(&head, body).await;
            };
            let api = &this.api;
            let caller = &head.caller;
            match head.kind {
                FastRpc::Range => {
                    let Ok(request) = pb::RangeRequest::decode(message) else {
                        return this.call_router(&head, body).await;
                    };
                    let in_flight = this.start_rpc(&head, body.len());
                    in_flight
                        .run(async {
                            api.handle_range(caller, request)
                                .await
                                .map(RpcResponse::Range)
                        })
                        .await
                }
                FastRpc::Put => {
                    let Ok(request) = pb::PutRequest::decode(message) else {
                        return this.call_router(&head, body).await;
                    };
                    let in_flight = this.start_rpc(&head, body.len());
                    in_flight
                        .run(async { api.handle_put(caller, request).await.map(RpcResponse::Put) })
                        .await
                }
                FastRpc::Txn if decoded_txn_bytes(&message) > SMALL_BYTES => {
                    this.call_router(&head, body).await
                }
                FastRpc::Txn => {
                    let Ok(request) = pb::TxnRequest::decode(message) else {
                        return this.call_router(&head, body).await;
                    };
                    let in_flight = this.start_rpc(&head, body.len());
                    in_flight
                        .run(async { api.handle_txn(caller, request).await.map(RpcResponse::Txn) })
                        .await
                }
            }
        })
    }

    fn start_rpc(&self, head: &RequestHead, bytes: usize) -> InFlightRpc<'_> {
        let counters = self.counters_for(head.kind);
        let service = &self.api.service;
        counters.started.inc();
        counters.received.inc();
        head.client_requests.inc();
        service
            .metrics
            .client_received_bytes
            .inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
        InFlightRpc {
            service,
            counters,
            started_at: service
                .metrics
                .handling
                .is_some()
                .then(|| service.env.now_mono()),
            finished: false,
        }
    }

    /// Serves an RPC through the regular router.
    async fn call_router(&self, head: &RequestHead, body: Bytes) -> RpcResponse {
        let mut request = http::Request::new(Body::from(body));
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = head.headers.clone();
        request.extensions_mut().insert(head.peer.clone());
        match http::Uri::try_from(&*head.path) {
            Ok(uri) => *request.uri_mut() = uri,
            Err(error) => return RpcResponse::Error(Status::internal(error.to_string())),
        }
        let Ok(response) = self.router.clone().call(request).await;
        let (parts, mut body) = response.into_parts();
        let mut data = BytesMut::new();
        let mut trailers = None;
        while let Some(frame) =
            std::future::poll_fn(|cx| std::pin::Pin::new(&mut body).poll_frame(cx)).await
        {
            match frame.map(Frame::into_data) {
                Ok(Ok(chunk)) => data.extend_from_slice(&chunk),
                Ok(Err(frame)) => trailers = frame.into_trailers().ok(),
                Err(error) => return RpcResponse::Error(Status::internal(error.to_string())),
            }
        }
        RpcResponse::Raw(Box::new((parts.headers, data.freeze(), trailers)))
    }
}

/// Returns the message in `body` if there is exactly one, uncompressed and at most `max_bytes`
/// long.
fn single_message(body: &Bytes, max_bytes: usize) -> Option<Bytes> {
    let (compressed, length) = body.get(..MESSAGE_PREFIX_BYTES)?.split_first()?;
    let length = u32::from_be_bytes(length.try_into().ok()?) as usize;
    (*compressed == 0 && body.len() - MESSAGE_PREFIX_BYTES == length && length <= max_bytes)
        .then(|| body.slice(MESSAGE_PREFIX_BYTES..))
}

fn handled_labels(rpc: &RpcLabels, code: Code) -> HandledLabels {
    let RpcLabels {
        grpc_type,
        grpc_service,
        grpc_method,
    } = rpc.clone();
    HandledLabels {
        grpc_code: go_code_name(code),
        grpc_type,
        grpc_service,
        grpc_method,
    }
}

/// Records the metrics of an RPC in flight.
struct InFlightRpc<'a> {
    service: &'a Service,
    counters: &'a RpcCounters,
    started_at: Option<MonoTime>,
    finished: bool,
}

impl InFlightRpc<'_> {
    async fn run(
        mut self,
        handler: impl Future<Output = Result<RpcResponse, Status>>,
    ) -> RpcResponse {
        let result = match self.service.quota.check_serving() {
            Ok(()) => handler.await,
            Err(error) => Err(kv_status(&error)),
        };
        match result {
            Ok(response) => {
                let bytes = response
                    .encoded_len()
                    .map_or(0, |bytes| bytes + MESSAGE_PREFIX_BYTES);
                self.service
                    .metrics
                    .client_sent_bytes
                    .inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
                self.counters.sent.inc();
                self.record_outcome(Code::Ok);
                response
            }
            Err(status) => {
                self.record_outcome(status.code());
                RpcResponse::Error(status)
            }
        }
    }

    fn record_outcome(&mut self, code: Code) {
        self.finished = true;
        let metrics = &self.service.metrics;
        if let Some((handling, started_at)) = metrics.handling.as_ref().zip(self.started_at) {
            handling
                .get_or_create(&self.counters.rpc)
                .observe(self.service.env.now_mono().since(started_at).as_secs_f64());
        }
        if code == Code::Ok {
            self.counters.ok.inc();
        } else {
            metrics
                .handled
                .get_or_create(&handled_labels(&self.counters.rpc, code))
                .inc();
        }
    }
}

impl Drop for InFlightRpc<'_> {
    fn drop(&mut self) {
        if !self.finished {
            // The connection closed before the RPC had a status.
            self.record_outcome(Code::Cancelled);
        }
    }
}

impl RpcResponse {
    /// Returns the encoded size of the response message, if there is one.
    pub(crate) fn encoded_len(&self) -> Option<usize> {
        match self {
            Self::Range(message) => Some(message.encoded_len()),
            Self::Put(message) => Some(message.encoded_len()),
            Self::Txn(message) => Some(message.encoded_len()),
            Self::Error(_) | Self::Raw(_) => None,
        }
    }

    /// Appends the encoded response message, if there is one, to `out`.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        let result = match self {
            Self::Range(message) => message.encode(out),
            Self::Put(message) => message.encode(out),
            Self::Txn(message) => message.encode(out),
            Self::Error(_) | Self::Raw(_) => Ok(()),
        };
        result.expect("encoding into a growable buffer cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::super::authz::{AuthRequirement, RPC_REQUIREMENTS};
    use super::*;

    #[test]
    fn single_message_accepts_only_one_complete_uncompressed_message() {
        let body = |bytes: &[u8]| single_message(&Bytes::copy_from_slice(bytes), 3);
        assert_eq!(body(&[0, 0, 0, 0, 2, 7, 8]).as_deref(), Some(&[7, 8][..]));
        assert_eq!(
            body(&[0, 0, 0, 0, 0]).as_deref(),
            Some(&[][..]),
            "an empty message is valid"
        );
        let rejected = [
            &[][..],
            &[0, 0, 0, 0],
            &[1, 0, 0, 0, 1, 7],
            &[0, 0, 0, 0, 2, 7],
            &[0, 0, 0, 0, 1, 7, 0],
            &[0, 0, 0, 0, 4, 1, 1, 1, 1],
        ];
        for bad in rejected {
            assert_eq!(body(bad), None, "{bad:?}");
        }
    }

    #[test]
    fn fast_path_rpcs_are_authorized_by_their_handlers() {
        for (index, (kind, path, _)) in FAST_RPCS.into_iter().enumerate() {
            assert_eq!(kind as usize, index);
            assert!(
                RPC_REQUIREMENTS.contains(&(path, AuthRequirement::CheckedByHandler)),
                "{path}: the fast path skips the middleware's authorization check"
            );
        }
    }
}
