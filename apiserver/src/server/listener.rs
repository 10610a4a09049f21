//! The API listener: TLS, HTTP/1.1 and HTTP/2, REST and gRPC on one port, and graceful shutdown.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use futures::FutureExt as _;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use kontiki_base::env::{Env, MonoTime};
use kontiki_base::{Code, limits};
use kontiki_proto::revocation::{RevokedKeys, client_key_id};
use kontiki_registry::status::Status;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::io::InspectReader;

use super::closed_address::ClosedAddress;
use super::newcomers::Newcomers;
use super::router::Router;
use super::tls;
use crate::authn::credentials;
use crate::filters::chain::{HandlerChain, Peer};
use crate::filters::memory::{Connection, STREAM_WINDOW_BYTES};
use crate::request::user::CertificateUntrusted;
use crate::response::basic::error_response;
use crate::util::shutdown::Shutdown;

/// Maximum number of HTTP/2 streams per connection. Controllers run all their watches over one
/// connection.
pub(super) const MAX_CONCURRENT_STREAMS: u32 = 1_000;

const LIMIT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long shutdown waits for requests in flight.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// HTTP/2 pings detect dead peers.
const PING_INTERVAL: Duration = Duration::from_secs(30);

const PING_TIMEOUT: Duration = Duration::from_secs(15);

/// How often a connection is checked for an expired client certificate. Each new request is checked
/// anyway; this check closes watches and sessions.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The listener's settings that can change at run time.
#[derive(Debug)]
pub(super) struct ListenerState {
    pub(super) tls: tls::ServingTls,
    /// Set while the store has had no leader for longer than an election takes. Explains why.
    pub(super) no_quorum_reason: Option<String>,
    pub(super) revoked_keys: RevokedKeys,
    /// See `ApiHandle::announce_shutdown`.
    pub(super) is_stopping: bool,
}

/// Limits and counts the open connections. Clones share the count.
#[derive(Clone, Debug)]
pub(super) struct ConnectionLimit {
    permits: Arc<Semaphore>,
    max: usize,
}

impl ConnectionLimit {
    pub(super) fn new() -> Self {
        let max = kontiki_proto::files::api_connections(limits::MAX_API_CONNECTIONS);
        let permits = Arc::new(Semaphore::new(max));
        Self { permits, max }
    }

    /// Returns whether new clients have to wait. The listener holds one permit while it waits for a
    /// client.
    pub(super) fn is_reached(&self) -> bool {
        self.permits.available_permits() == 0
    }
}

pub(super) async fn accept_loop(
    listener: TcpListener,
    state: watch::Receiver<ListenerState>,
    chain: Arc<HandlerChain<Router>>,
    connections: ConnectionLimit,
    closed_address: ClosedAddress,
    shutdown: Shutdown,
) {
    // Each open connection has a receiver.
    let open = watch::Sender::new(());
    let filtering = closed_address
        .clone()
        .ignore_handshakes(&listener, &*chain.env);
    let mut filtering = Box::pin(filtering);
    let stopped = shutdown.wait();
    tokio::pin!(stopped);
    let mut next_warning = MonoTime::default();
    let mut newcomers = Newcomers::default();
    loop {
        if connections.permits.available_permits() == 0 && chain.env.now_mono() >= next_warning {
            next_warning = chain.env.now_mono().plus(LIMIT_WARNING_INTERVAL);
            tracing::warn!(
                limit = connections.max,
                "the API server has reached its limit of connections, and new clients wait: raise \
                 the hard limit on open files, three eighths of which API clients can use"
            );
        }
        let accepting = async {
            newcomers.make_space(&*chain.env, &chain.budget).await;
            accept_with_permit(&listener, &connections.permits).await
        };
        let accepted = tokio::select! {
            accepted = accepting => accepted,
            () = &mut filtering => break,
            () = &mut stopped => break,
        };
        match accepted {
            Ok((permit, socket, addr)) => {
                let connection = Arc::new(Connection::new(&chain.budget, addr.ip()));
                newcomers.add(&connection, chain.env.now_mono());
                let close = connection.close.clone();
                let local = socket.local_addr().ok();
                let closed_address = closed_address.clone();
                let env = chain.env.clone();
                let is_open = open.subscribe();
                let serving = serve_connection(
                    socket,
                    addr,
                    connection,
                    state.clone(),
                    chain.clone(),
                    closed_address.clone(),
                    shutdown.clone(),
                );
                let serving = close.run_until_cancelled_owned(Box::pin(serving));
                let task = async move {
                    tokio::select! {
                        () = closed_address.closing_time(local, &*env) => {}
                        served = serving => if served.is_none() {
                            tracing::debug!(%addr, "closed a connection to free memory");
                        },
                    }
                    drop((permit, is_open));
                };
                chain.env.spawn("api-connection", Box::pin(task));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                chain.env.sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(filtering);
    drop(listener);
    tokio::select! {
        () = open.closed() => {}
        () = chain.env.sleep(DRAIN_TIMEOUT) => tracing::warn!(
            "graceful shutdown timed out with requests still in flight"
        ),
    }
}

/// Accepts the next connection once a permit is free. Connections above the limit wait in the
/// kernel's backlog.
async fn accept_with_permit(
    listener: &TcpListener,
    permits: &Arc<Semaphore>,
) -> std::io::Result<(OwnedSemaphorePermit, TcpStream, SocketAddr)> {
    let permit = Arc::clone(permits)
        .acquire_owned()
        .await
        .map_err(std::io::Error::other)?;
    let (socket, addr) = listener.accept().await?;
    Ok((permit, socket, addr))
}

/// See `ApiHandle::set_no_quorum_reason`. A timeout remains a timeout, because its write may have
/// been applied.
pub(super) fn explain_no_quorum(
    response: http::Response<Body>,
    state: &watch::Receiver<ListenerState>,
) -> http::Response<Body> {
    let code = match response.status().as_u16() {
        503 => Code::NoLeader,
        504 => Code::Timeout,
        _ => return response,
    };
    match &state.borrow().no_quorum_reason {
        Some(reason) if response.headers().contains_key(http::header::RETRY_AFTER) => {
            error_response(&Status::new(code, reason.clone()))
        }
        _ => response,
    }
}

async fn serve_connection(
    socket: TcpStream,
    addr: SocketAddr,
    connection: Arc<Connection>,
    state: watch::Receiver<ListenerState>,
    chain: Arc<HandlerChain<Router>>,
    closed_address: ClosedAddress,
    shutdown: Shutdown,
) {
    if let Err(error) = kontiki_proto::socket::tune_accepted(&socket) {
        tracing::debug!(%error, "cannot set the options of a client's socket");
    }
    let env = chain.env.clone();
    let local = socket.local_addr().ok();
    let acceptor = TlsAcceptor::from(state.borrow().tls.config.clone());
    let handshake = tokio::select! {
        handshake = Box::pin(acceptor.accept(socket)) => handshake,
        () = env.sleep(TLS_HANDSHAKE_TIMEOUT) => return,
        () = shutdown.wait() => return,
    };
    let stream = match handshake {
        // Boxed, because the stream is large and each layer below would hold a copy.
        Ok(stream) => Box::new(stream),
        Err(error) => return tracing::debug!(%addr, %error, "TLS handshake failed"),
    };
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first);
    let user = certificate.and_then(|der| credentials::user_from_certificate(der));
    let expires = certificate.and_then(|der| credentials::certificate_expiry(der));
    // A revocation closes open connections. A new one is served, so that the client gets a 401.
    let revoked_keys = state.borrow().revoked_keys.clone();
    let key_id = client_key_id(stream.get_ref().1.peer_certificates());
    let is_revoked = key_id.as_ref().is_some_and(|id| revoked_keys.contains(id));
    let peer = Arc::new(Peer {
        addr,
        user,
        expires,
        is_revoked,
        connection: Some(connection.clone()),
    });
    let untrusted = wait_until_untrusted(
        stream
            .get_ref()
            .1
            .peer_certificates()
            .unwrap_or_default()
            .to_vec(),
        state.clone(),
        env.clone(),
    );
    let untrusted = untrusted.boxed().shared();
    let for_upgrades = CertificateUntrusted(untrusted.clone());
    let stream = revoked_keys.guard(key_id.filter(|_| !is_revoked), stream);
    // The stream owns the charge, because an upgraded one outlives this function.
    let stream = InspectReader::new(stream, move |_| {
        let _owned = &connection;
    });
    let closed = closed_address.clone();
    let service = service_fn(move |mut request: hyper::Request<hyper::body::Incoming>| {
        if request.headers().contains_key(http::header::UPGRADE) {
            request.extensions_mut().insert(for_upgrades.clone());
        }
        let chain = chain.clone();
        let peer = peer.clone();
        let state = state.clone();
        let closed = (request.version() == http::Version::HTTP_11).then(|| closed.clone());
        async move {
            let response = chain.serve(peer, request.map(Body::new)).await;
            let mut response = explain_no_quorum(response, &state);
            // HTTP/1.1 has no GOAWAY: a request can cross the closing of an idle connection.
            if closed.is_some_and(|closed| state.borrow().is_stopping || closed.is(local)) {
                let connection = response.headers_mut().entry(http::header::CONNECTION);
                connection.or_insert(http::HeaderValue::from_static("close"));
            }
            Ok::<_, std::convert::Infallible>(response)
        }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(Duration::from_secs(32))
        .title_case_headers(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(MAX_CONCURRENT_STREAMS)
        // When a busy server misses their deadline, a client cancels all of its calls at once. The
        // default of 20 would take that for a flood of resets, and close the connection.
        .max_pending_accept_reset_streams(MAX_CONCURRENT_STREAMS as usize)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        // Bodies that wait for memory must not exhaust the connection window: the body that holds
        // the memory needs it to finish.
        .initial_connection_window_size(MAX_CONCURRENT_STREAMS * STREAM_WINDOW_BYTES)
        .max_frame_size(STREAM_WINDOW_BYTES)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let connection = builder
        .serve_connection_with_upgrades(TokioIo::new(stream), service)
        .into_owned();
    let serving = async {
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            result = &mut connection => return result,
            () = shutdown.wait() => {}
            () = closed_address.shutdown_time(local, &*env) => {}
        }
        connection.as_mut().graceful_shutdown();
        connection.await
    };
    tokio::select! {
        result = serving => if let Err(error) = result {
            tracing::debug!(%addr, %error, "connection ended");
        },
        () = untrusted => tracing::info!(
            %addr,
            "closing the connection: its client certificate is expired or no longer trusted"
        ),
    }
}

/// Completes when a client with this certificate chain would no longer be accepted: the chain has
/// expired, or the CAs have changed.
async fn wait_until_untrusted(
    chain: Vec<CertificateDer<'static>>,
    mut state: watch::Receiver<ListenerState>,
    env: Arc<dyn Env>,
) {
    let Some(first_expiry) = chain
        .iter()
        .filter_map(|der| credentials::certificate_expiry(der))
        .min()
    else {
        return std::future::pending().await;
    };
    loop {
        let must_verify = tokio::select! {
            Ok(()) = state.changed() => true,
            () = env.sleep(CERTIFICATE_CHECK_INTERVAL) => env.now_wall().0 / 1_000 > first_expiry,
        };
        if must_verify && !state.borrow().tls.trusts(&chain, env.now_wall()) {
            return;
        }
    }
}
