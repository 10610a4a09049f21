//! An etcd v3 gRPC client that implements [`Kv`]. Works with etcd and with Kontiki store members.
//!
//! The etcd API has no fenced transactions, so this client rejects them instead of emulating them.
//! etcd's "compacted" error does not include the compact revision; only a watch cancellation does.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::Env;
use kontiki_base::ids::{LeaseId, Revision, Term};
use kontiki_base::kv::{
    Event, Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchMsg, WatchReq, WatchStream,
};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::{mpsc, watch};
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, ClientTlsConfig, Endpoint, Identity};
use tonic::{Status, Streaming};

use crate::convert::error::kv_error;
use crate::convert::{event_from_wire, request, response};
use crate::etcd::etcdserverpb as pb;
use crate::trace;
use crate::trust::Trusted;

/// How long a watch waits before it requests a progress notification, once the store is known to be
/// ahead of it.
const PROGRESS_REQUEST_DELAY: Duration = Duration::from_millis(100);

/// The capacity of a watch's outgoing request queue.
const MAX_QUEUED_WATCH_REQUESTS: usize = 4;

/// The interval between HTTP/2 keep-alive pings on a silent connection. The connection closes if a
/// ping gets no reply within [`PING_TIMEOUT`].
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(10);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// TLS settings for connections to the store, in PEM format.
#[derive(Clone)]
pub struct ClientTls {
    /// The CA bundle that verifies the store's certificates.
    pub ca_pem: Vec<u8>,
    /// The client certificate and private key, if the store requires them.
    pub identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl std::fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientTls")
            .field("identity", &self.identity.is_some())
            .finish_non_exhaustive()
    }
}

/// A channel that adds the current trace context to each request.
type TracedChannel = InterceptedService<Channel, trace::Inject>;

/// A [`Kv`] backed by a remote etcd v3 endpoint.
#[derive(Clone)]
pub struct EtcdKv {
    kv: KvClient<TracedChannel>,
    watch: WatchClient<TracedChannel>,
    lease: LeaseClient<TracedChannel>,
    env: Arc<dyn Env>,
    timeout: Duration,
    last_status: watch::Sender<KvStatus>,
}

impl EtcdKv {
    /// Creates a client that balances requests across these endpoints (`http(s)://host:port`).
    /// Connects lazily. Every request completes within `timeout`. Must be called inside a tokio
    /// runtime.
    ///
    /// # Errors
    /// Returns [`KvError::Unavailable`] if an endpoint or a certificate cannot be parsed.
    pub fn new(
        endpoints: &[String],
        tls: Option<&ClientTls>,
        env: Arc<dyn Env>,
        timeout: Duration,
    ) -> Result<Self, KvError> {
        let endpoints = endpoints
            .iter()
            .map(|url| endpoint(url, tls))
            .collect::<Result<Vec<_>, _>>()?;
        if endpoints.is_empty() {
            return Err(KvError::Unavailable(
                "no store endpoint is configured".into(),
            ));
        }
        let channel = Channel::balance_list(endpoints.into_iter());
        let channel = TracedChannel::new(channel, trace::inject);
        let kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        let watch = WatchClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(Self {
            kv,
            watch,
            lease: LeaseClient::new(channel),
            env,
            timeout,
            last_status: watch::Sender::default(),
        })
    }

    /// Awaits a call until the timeout expires. If the store reports that it has no leader, records
    /// that in the status.
    async fn call_with_timeout<T>(
        &self,
        call: impl Future<Output = Result<tonic::Response<T>, Status>>,
    ) -> Result<T, KvError> {
        let result = tokio::select! {
            biased;
            result = call => result
                .map(tonic::Response::into_inner)
                .map_err(|status| kv_error(&status)),
            () = self.env.sleep(self.timeout) => Err(KvError::Timeout),
        };
        if matches!(result, Err(KvError::NoLeader)) {
            self.last_status.send_if_modified(|last_status| {
                std::mem::replace(&mut last_status.has_leader, false)
            });
        }
        result
    }

    fn observe_header(&self, header: Option<&pb::ResponseHeader>) {
        update_status(&self.last_status, header);
    }

    async fn send_range(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        let res = self
            .call_with_timeout(self.kv.clone().range(request::range_to_wire(req)))
            .await?;
        self.observe_header(res.header.as_ref());
        Ok(response::range_from_wire(res))
    }

    async fn send_txn(&self, txn: Txn, fence: Option<Term>) -> Result<TxnRes, KvError> {
        if fence.is_some() {
            return Err(KvError::Unimplemented(
                "the etcd API does not support transactions fenced by a Raft term".into(),
            ));
        }
        let res = self
            .call_with_timeout(self.kv.clone().txn(request::txn_to_wire(txn)))
            .await?;
        self.observe_header(res.header.as_ref());
        Ok(response::txn_from_wire(res))
    }

    async fn start_watch(&self, req: WatchReq) -> Result<Box<dyn WatchStream>, KvError> {
        let (key, range_end) = req.range.to_wire();
        let create = pb::WatchCreateRequest {
            key,
            range_end,
            start_revision: req.from.get(),
            progress_notify: true,
            prev_kv: req.prev_kv,
            ..Default::default()
        };
        let (requests, outbound) = mpsc::channel(MAX_QUEUED_WATCH_REQUESTS);
        let create_request = pb::WatchRequest {
            request_union: Some(RequestUnion::CreateRequest(create)),
        };
        requests.try_send(create_request).map_err(|error| {
            KvError::Internal(format!("cannot queue the watch create request: {error}"))
        })?;
        let outbound = ReceiverStream(outbound);
        let inbound = self
            .call_with_timeout(self.watch.clone().watch(outbound))
            .await?;
        let last_status = self.last_status.clone();
        let env = Arc::clone(&self.env);
        Ok(Box::new(RemoteWatch {
            requests,
            inbound,
            last_status,
            env,
            delivered: Revision::ZERO,
            progress_timer: None,
            ended: false,
        }))
    }
}

/// Updates the known store status from a response header. The term and the revision never decrease.
fn update_status(last_status: &watch::Sender<KvStatus>, header: Option<&pb::ResponseHeader>) {
    let Some(header) = header else { return };
    last_status.send_if_modified(|last_status| {
        let updated = KvStatus {
            term: last_status.term.max(Term::new(header.raft_term)),
            is_leader: false,
            has_leader: true,
            revision: last_status.revision.max(Revision::new(header.revision)),
        };
        std::mem::replace(last_status, updated.clone()) != updated
    });
}

/// Creates an endpoint (`http(s)://host:port`) with timeouts and keep-alives that detect a dead
/// server.
///
/// # Errors
/// Returns [`KvError::Unavailable`] if the URL or a certificate cannot be parsed.
pub fn endpoint(url: &str, tls: Option<&ClientTls>) -> Result<Endpoint, KvError> {
    let invalid_endpoint =
        |error: tonic::transport::Error| KvError::Unavailable(format!("endpoint {url}: {error}"));
    let mut endpoint = Endpoint::try_from(url.to_owned())
        .map_err(invalid_endpoint)?
        .connect_timeout(CONNECT_TIMEOUT)
        .tcp_nodelay(true)
        .tcp_keepalive(Some(crate::socket::KEEPALIVE))
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .initial_stream_window_size(4 << 20)
        .initial_connection_window_size(16 << 20);
    if let Some(tls) = tls {
        endpoint = secured(endpoint, tls)
            .map_err(|reason| KvError::Unavailable(format!("endpoint {url}: {reason}")))?;
    }
    Ok(endpoint)
}

/// Configures an endpoint with these TLS settings. They take effect if the URL scheme is `https`.
///
/// # Errors
/// Returns a description of the problem if a certificate is invalid.
pub fn secured(endpoint: Endpoint, tls: &ClientTls) -> Result<Endpoint, String> {
    let mut config = ClientTlsConfig::new();
    if let Some((cert, key)) = &tls.identity {
        config = config.identity(Identity::from_pem(cert, key));
    }
    let trusted = Trusted::from_pem(
        &tls.ca_pem,
        Arc::new(rustls::crypto::ring::default_provider()),
    );
    let verifier = trusted
        .and_then(|trusted| trusted.servers())
        .map_err(|error| format!("invalid CA bundle: {error}"))?;
    endpoint
        .tls_config_with_verifier(config, verifier)
        .map_err(|error| kontiki_base::format_error_chain(&error))
}

impl Kv for EtcdKv {
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(self.send_range(req))
    }

    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        Box::pin(self.send_txn(txn, fence))
    }

    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        Box::pin(async move {
            let request = pb::LeaseGrantRequest {
                ttl: seconds,
                id: 0,
            };
            let res = self
                .call_with_timeout(self.lease.clone().lease_grant(request))
                .await?;
            self.observe_header(res.header.as_ref());
            Ok(LeaseId::new(res.id))
        })
    }

    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        Box::pin(self.start_watch(req))
    }

    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        let compact = pb::CompactionRequest {
            revision: revision.get(),
            physical: false,
        };
        Box::pin(async move {
            let res = self
                .call_with_timeout(self.kv.clone().compact(compact))
                .await?;
            self.observe_header(res.header.as_ref());
            Ok(())
        })
    }

    fn status(&self) -> KvStatus {
        self.last_status.borrow().clone()
    }

    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        let mut receiver = self.last_status.subscribe();
        Box::pin(async move {
            // `wait_for` cannot fail: `self` owns the sender, which therefore outlives this future.
            let _ = receiver
                .wait_for(|receiver| {
                    (receiver.term, receiver.has_leader) != (seen.term, seen.has_leader)
                })
                .await;
        })
    }
}

/// Adapts a channel receiver to a `Stream`.
struct ReceiverStream(mpsc::Receiver<pb::WatchRequest>);

impl futures::Stream for ReceiverStream {
    type Item = pb::WatchRequest;

    fn poll_next(
        mut self: std::pin::Pin<&mut Self>,
        cx: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Self::Item>> {
        self.0.poll_recv(cx)
    }
}

/// A watch with its own gRPC stream.
struct RemoteWatch {
    requests: mpsc::Sender<pb::WatchRequest>,
    inbound: Streaming<pb::WatchResponse>,
    last_status: watch::Sender<KvStatus>,
    env: Arc<dyn Env>,
    /// The highest revision that has been reported to the consumer of this watch.
    delivered: Revision,
    /// Fires when the next progress request is due. `None` until the store is seen to be ahead of
    /// the watch.
    progress_timer: Option<BoxFuture<'static, ()>>,
    ended: bool,
}

enum Wakeup {
    Message(Result<Option<pb::WatchResponse>, Status>),
    StoreAdvanced,
    ProgressDue,
}

impl RemoteWatch {
    async fn next_message(&mut self) -> Option<Result<WatchMsg, KvError>> {
        while !self.ended {
            let mut last_status = self.last_status.subscribe();
            let delivered = self.delivered;
            let wakeup = tokio::select! {
                biased;
                message = self.inbound.message() => Wakeup::Message(message),
                () = wait_if_some(&mut self.progress_timer) => Wakeup::ProgressDue,
                _ = last_status.wait_for(|last_status| last_status.revision > delivered),
                    if self.progress_timer.is_none() => Wakeup::StoreAdvanced,
            };
            match wakeup {
                Wakeup::Message(Ok(Some(message))) => {
                    if let Some(result) = self.handle_response(message) {
                        return Some(result);
                    }
                }
                Wakeup::Message(Ok(None)) => {
                    self.ended = true;
                    return Some(Err(KvError::Unavailable(
                        "the store closed the watch stream".into(),
                    )));
                }
                Wakeup::Message(Err(status)) => {
                    self.ended = true;
                    return Some(Err(kv_error(&status)));
                }
                Wakeup::StoreAdvanced => {
                    self.progress_timer = Some(self.env.sleep(PROGRESS_REQUEST_DELAY))
                }
                Wakeup::ProgressDue => {
                    self.progress_timer = Some(self.env.sleep(PROGRESS_REQUEST_DELAY));
                    // If the queue is full, it already contains a progress request.
                    let _ = self.requests.try_send(pb::WatchRequest {
                        request_union: Some(RequestUnion::ProgressRequest(
                            pb::WatchProgressRequest {},
                        )),
                    });
                }
            }
        }
        None
    }

    fn handle_response(&mut self, message: pb::WatchResponse) -> Option<Result<WatchMsg, KvError>> {
        update_status(&self.last_status, message.header.as_ref());
        let revision = Revision::new(message.header.map_or(0, |header| header.revision));
        if message.canceled {
            self.ended = true;
            let compacted = message.compact_revision > 0
                || message.cancel_reason.contains("has been compacted");
            return Some(Err(match compacted {
                true => KvError::Compacted {
                    compact: Revision::new(message.compact_revision),
                },
                false if message.cancel_reason.contains("watcher range is empty") => {
                    KvError::EmptyKey
                }
                false => kv_error(&Status::unknown(message.cancel_reason)),
            }));
        }
        if message.created {
            self.mark_delivered(revision);
            return Some(Ok(WatchMsg::Created { revision }));
        }
        let events: Arc<[Event]> = message.events.into_iter().map(event_from_wire).collect();
        let Some(last) = events.last() else {
            self.mark_delivered(revision);
            return Some(Ok(WatchMsg::Progress { revision }));
        };
        // The header's revision can be ahead of the events sent so far, because etcd catches up in
        // batches.
        let revision = last.kv.mod_revision;
        self.mark_delivered(revision);
        Some(Ok(WatchMsg::Events { revision, events }))
    }

    fn mark_delivered(&mut self, revision: Revision) {
        self.delivered = self.delivered.max(revision);
        self.progress_timer = None;
    }
}

async fn wait_if_some(future: &mut Option<BoxFuture<'static, ()>>) {
    match future {
        Some(future) => future.await,
        None => std::future::pending().await,
    }
}

impl WatchStream for RemoteWatch {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        Box::pin(self.next_message())
    }
}
