//! The client listener: accepts plaintext or TLS connections and serves HTTP/1 and HTTP/2 on them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::service::TowerToHyperService;
use kontiki_base::env::{Env, Task};
use kontiki_proto::http2::authority::AuthorityFixStream;
use kontiki_proto::http2::frame::MAX_FRAME_BYTES;
use kontiki_proto::memory::{Account, Refusal};
use kontiki_proto::revocation::{RevokedKeys, client_key_id};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio_rustls::TlsAcceptor;

use super::fast_path::FastPathStream;
use super::memory;
use crate::auth::Peer;
use crate::config::ConnectionOptions;
use crate::error::StoreError;
use crate::grpc::fast_path::FastPathService;
use crate::net::listen_url::ListenUrl;
use crate::net::tls::{self, ServerTls, TlsOptions};

const ALPN_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The HTTP/2 flow-control windows per stream and per connection.
const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;
/// The buffers and the task of a connection.
const CONNECTION_BYTES: usize = 128 << 10;

/// The request handlers of a port.
#[derive(Clone)]
pub(crate) struct PortHandlers {
    router: axum::Router,
    /// Serves the most frequent RPCs without the router. `None` if the port has no fast path.
    fast_path: Option<Arc<FastPathService>>,
}

impl PortHandlers {
    pub(crate) const fn new(router: axum::Router, fast_path: Arc<FastPathService>) -> Self {
        Self {
            router,
            fast_path: Some(fast_path),
        }
    }

    /// Charges a connection to a client port, and from now on its requests, to `peer`.
    fn account_for(&mut self, peer: &Peer) -> Result<Option<Account>, Refusal> {
        let Some(service) = &self.fast_path else {
            return Ok(None);
        };
        let client = memory::Client {
            budget: service.client_memory().clone(),
            holder: peer.holder(),
            max_message_bytes: service.max_body_bytes(),
        };
        let account = client.budget.open(&client.holder, None);
        account.keep(CONNECTION_BYTES)?;
        let layer = axum::middleware::from_fn_with_state(client, memory::account_for);
        let routes = std::mem::take(&mut self.router);
        self.router = axum::Router::new().fallback_service(routes).layer(layer);
        Ok(Some(account))
    }
}

impl From<axum::Router> for PortHandlers {
    fn from(router: axum::Router) -> Self {
        Self {
            router,
            fast_path: None,
        }
    }
}

/// Loads the TLS configuration of a client port.
pub(crate) fn load_client_port_tls(options: &TlsOptions) -> Result<Arc<ServerTls>, StoreError> {
    tls::load_server_tls(options, ALPN_PROTOCOLS)
}

/// A client port that is bound but does not accept connections yet.
pub(crate) struct BoundListener {
    listener: TcpListener,
    tls: Option<Arc<ServerTls>>,
    revoked: RevokedKeys,
    /// The local address, with the actual port number.
    pub(crate) addr: SocketAddr,
}

impl BoundListener {
    /// Binds the address. Port 0 selects a free port.
    ///
    /// # Errors
    /// Fails if the address cannot be bound, and with [`StoreError::Config`] if the URL requires
    /// TLS and there is no certificate.
    pub(crate) async fn bind(
        listen: ListenUrl,
        tls: Option<&Arc<ServerTls>>,
    ) -> Result<Self, StoreError> {
        let listen_error = |error: io::Error| StoreError::Listen {
            addr: listen.to_string(),
            reason: error.to_string(),
        };
        let tls = match (listen.tls, tls) {
            (false, _) => None,
            (true, Some(tls)) => Some(Arc::clone(tls)),
            (true, None) => {
                return Err(StoreError::Config(format!(
                    "{listen} needs a certificate and a key"
                )));
            }
        };
        let listener = TcpListener::bind(listen.addr).await.map_err(listen_error)?;
        let addr = listener.local_addr().map_err(listen_error)?;
        Ok(Self {
            listener,
            tls,
            revoked: RevokedKeys::default(),
            addr,
        })
    }

    /// Makes the port close the connections of clients whose key is, or becomes, revoked.
    pub(crate) fn refusing(self, revoked: RevokedKeys) -> Self {
        Self { revoked, ..self }
    }

    pub(crate) const fn is_tls(&self) -> bool {
        self.tls.is_some()
    }

    /// Returns the local address as a URL.
    pub(crate) fn url(&self) -> String {
        ListenUrl {
            addr: self.addr,
            tls: self.tls.is_some(),
        }
        .to_string()
    }

    /// Starts accepting connections, until the returned handle is closed.
    pub(crate) fn start(
        self,
        handlers: impl Into<PortHandlers>,
        env: &Arc<dyn Env>,
        options: ConnectionOptions,
    ) -> ListenerHandle {
        let Self {
            listener,
            tls,
            revoked,
            addr,
        } = self;
        let (shutdown_tx, shutdown_rx) = watch::channel(false);
        let permits = Arc::new(Semaphore::new(options.max_connections));
        let handlers = handlers.into();
        let accept_loop = AcceptLoop {
            listener,
            tls,
            revoked,
            handlers,
            env: Arc::clone(env),
            options,
            shutdown_rx,
            permits: Arc::clone(&permits),
        };
        let accept_task = env.spawn("client.accept", Box::pin(accept_loop.run()));
        ListenerHandle {
            addr,
            shutdown_tx,
            accept_task,
            permits,
            max_connections: options.max_connections,
        }
    }
}

/// A client port that is accepting connections.
pub(crate) struct ListenerHandle {
    /// The local address, with the actual port number.
    pub(crate) addr: SocketAddr,
    shutdown_tx: watch::Sender<bool>,
    accept_task: Task,
    permits: Arc<Semaphore>,
    max_connections: usize,
}

impl ListenerHandle {
    /// Stops accepting, shuts the connections down gracefully, and waits up to `timeout` for them
    /// to close.
    pub(crate) async fn close(&self, env: &dyn Env, timeout: Duration) {
        self.shutdown_tx.send_replace(true);
        self.accept_task.abort();
        let all_permits = u32::try_from(self.max_connections).unwrap_or(u32::MAX);
        tokio::select! {
            biased;
            _ = self.permits.acquire_many(all_permits) => {}
            () = env.sleep(timeout) => {}
        }
    }
}

struct AcceptLoop {
    listener: TcpListener,
    tls: Option<Arc<ServerTls>>,
    revoked: RevokedKeys,
    handlers: PortHandlers,
    env: Arc<dyn Env>,
    options: ConnectionOptions,
    shutdown_rx: watch::Receiver<bool>,
    permits: Arc<Semaphore>,
}

impl AcceptLoop {
    async fn run(self) {
        loop {
            // Connections above the limit wait in the kernel's accept queue.
            let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await else {
                return;
            };
            let (stream, addr) = match self.listener.accept().await {
                Ok(accepted) => accepted,
                Err(error) => {
                    // Most likely the system is temporarily out of file descriptors or memory.
                    tracing::warn!(%error, "cannot accept a client connection; retrying");
                    self.env.sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            // Fetched for each connection, so that reloaded certificates take effect.
            let acceptor = self
                .tls
                .as_ref()
                .map(|tls| (TlsAcceptor::from(tls.current()), self.revoked.clone()));
            let handlers = self.handlers.clone();
            let env = Arc::clone(&self.env);
            let options = self.options;
            let shutdown_rx = self.shutdown_rx.clone();
            let connection = async move {
                let _permit = permit;
                if let Err(error) =
                    handle_connection(stream, addr, acceptor, handlers, &env, options, shutdown_rx)
                        .await
                {
                    tracing::debug!(peer = %addr, %error, "client connection ended");
                }
            };
            self.env.spawn("client.connection", Box::pin(connection));
        }
    }
}

type ConnectionResult = Result<(), Box<dyn std::error::Error + Send + Sync>>;

async fn handle_connection(
    stream: TcpStream,
    addr: SocketAddr,
    acceptor: Option<(TlsAcceptor, RevokedKeys)>,
    handlers: PortHandlers,
    env: &Arc<dyn Env>,
    options: ConnectionOptions,
    shutdown_rx: watch::Receiver<bool>,
) -> ConnectionResult {
    kontiki_proto::socket::tune_accepted(&stream)?;
    let peer = Peer {
        addr,
        common_name: None,
    };
    let Some((acceptor, revoked)) = acceptor else {
        return serve_with_fast_path(stream, peer, handlers, env, options, shutdown_rx).await;
    };
    let tls_stream = tokio::select! {
        biased;
        tls_stream = acceptor.accept(stream) => tls_stream?,
        () = env.sleep(TLS_HANDSHAKE_TIMEOUT) => return Err("TLS handshake timed out".into()),
    };
    let chain = tls_stream.get_ref().1.peer_certificates();
    let key_id = client_key_id(chain);
    let common_name = chain
        .and_then(<[_]>::first)
        .and_then(|cert| tls::common_name(cert))
        .map(Into::into);
    serve_with_fast_path(
        revoked.guard(key_id, tls_stream),
        Peer { addr, common_name },
        handlers,
        env,
        options,
        shutdown_rx,
    )
    .await
}

/// Serves a connection through the fast path if the port has one. While RPC tracing is enabled,
/// every RPC goes through the router so that it gets its spans.
async fn serve_with_fast_path(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Peer,
    mut handlers: PortHandlers,
    env: &Arc<dyn Env>,
    options: ConnectionOptions,
    shutdown_rx: watch::Receiver<bool>,
) -> ConnectionResult {
    let _account = handlers.account_for(&peer)?;
    match handlers
        .fast_path
        .filter(|_| !crate::grpc::is_rpc_tracing_enabled())
    {
        Some(fast_path) => {
            let stream = FastPathStream::new(
                stream,
                fast_path,
                peer.clone(),
                options.max_streams,
                Arc::clone(env),
            );
            serve_http(stream, peer, handlers.router, options, shutdown_rx).await
        }
        None => {
            serve_http(
                AuthorityFixStream::new(stream),
                peer,
                handlers.router,
                options,
                shutdown_rx,
            )
            .await
        }
    }
}

async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: Peer,
    router: axum::Router,
    options: ConnectionOptions,
    mut shutdown_rx: watch::Receiver<bool>,
) -> ConnectionResult {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new());
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(
            Some(options.keepalive_interval)
                .filter(|interval| !interval.is_zero() && !options.keepalive_timeout.is_zero()),
        )
        .keep_alive_timeout(options.keepalive_timeout)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(MAX_FRAME_BYTES)
        .max_concurrent_streams(options.max_streams);
    let service = TowerToHyperService::new(router.layer(axum::Extension(peer)));
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    tokio::select! {
        biased;
        result = connection.as_mut() => return result,
        _ = shutdown_rx.wait_for(|stop| *stop) => connection.as_mut().graceful_shutdown(),
    }
    connection.await
}
