//! The listener: TLS, HTTP/1.1 and HTTP/2, both doors on one port, an end in good order.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use hyper_util::server::graceful::GracefulShutdown;
use kontiki_base::env::{Env, Task};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, limits};
use kontiki_registry::status::Status;
use rustls::pki_types::CertificateDer;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio_rustls::TlsAcceptor;

use crate::aggregate::identity::Front;
use crate::budget::{Allowance, Held};
use crate::certificates::authority::SigningSettings;
use crate::config::{ApiConfig, TlsConfig};
use crate::core::{Core, Parts};
use crate::encryption::store::Sealed;
use crate::error::StartError;
use crate::inflight::InFlight;
use crate::offload::Offload;
use crate::rest::respond::failure;
use crate::stack::{Peer, Stack};
use crate::tokens::{Issuer, secrets};
use crate::{
    access, addresses, aggregate, audit, auth, bootstrap, certificates, crd, encryption, fairness, grpc, health, hooks, tls, upkeep,
};

/// HTTP/2 streams per connection: controllers keep all their watches on one.
const STREAMS: u32 = 1_000;
/// HTTP/2 window per stream and largest frame.
const WINDOW: u32 = 256 << 10;
/// A client that does not finish its TLS handshake within this time is dropped.
const HANDSHAKE: Duration = Duration::from_secs(10);
/// How long a stop waits for answers under way.
const DRAIN: Duration = Duration::from_secs(5);
/// HTTP/2 pings find connections whose other end is gone.
const PING_EVERY: Duration = Duration::from_secs(30);
const PING_PATIENCE: Duration = Duration::from_secs(15);
/// How often a connection is checked for an expired client certificate. Requests are checked one by one; this ends watches and sessions.
const CERTIFICATE_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// An API server. Start one with [`ApiServer::start`].
#[derive(Debug)]
pub struct ApiServer;

/// What can change about the port while it serves.
#[derive(Debug)]
struct Port {
    tls: tls::Serving,
    /// Why the store has had no leader for longer than an election takes.
    cut_off: Option<String>,
}

/// A running API server. Dropping this leaves it running; [`ApiHandle::shutdown`] stops it.
#[derive(Debug)]
pub struct ApiHandle {
    addr: SocketAddr,
    core: Arc<Core>,
    port: watch::Sender<Port>,
    done: tokio::sync::watch::Receiver<bool>,
    tasks: Vec<Task>,
}

impl ApiHandle {
    /// Where it listens.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Whether it can answer everything: caches loaded, a leader in the store.
    pub fn is_ready(&self) -> bool {
        health::is_ready(&self.core)
    }

    /// New connections go by these certificates: those of clients, and those to nodes and other APIs. Clients that would not be let in any
    /// more lose the connections that they have.
    ///
    /// # Errors
    /// They cannot be used; the ones before stay.
    pub fn renew(&self, certificates: &TlsConfig, node_ca_pem: &[u8], signer: Option<SigningSettings>) -> Result<(), StartError> {
        let guards = &self.core.guards;
        signer.map(|signer| guards.sign_with(signer)).transpose()?;
        let tls = tls::server(&guards.port(certificates))?;
        if let Some(front) = self.core.apis.front() {
            let node_ca_pem = guards.and_signer(node_ca_pem);
            let nodes = tls::client(&node_ca_pem, &front.identity)?;
            front.identity.renew(&certificates.cert_pem, &certificates.key_pem)?;
            front.set_cas(&certificates.client_ca_pem, &node_ca_pem);
            self.core.node_tls.send_replace(Some(nodes));
        }
        self.port.send_modify(|port| port.tls = tls);
        Ok(())
    }

    /// The Service `kubernetes` stands for these servers from now on.
    pub fn advertise(&self, servers: Vec<SocketAddr>) {
        self.core.advertise.set(servers);
    }

    /// While there is a reason, requests that find no leader are told it, and are not told to try again: kubectl would, ten times, in silence.
    pub fn cut_off(&self, why: Option<String>) {
        self.port.send_modify(|port| port.cut_off = why);
    }

    /// Its share of the memory from now on.
    pub fn allow(&self, allowance: Allowance) {
        self.core.hub.allow(allowance.changes);
        self.core.budget.allow(allowance);
    }

    /// What it holds.
    pub fn held(&self) -> Held {
        let (objects, changes) = self.core.hub.weights();
        Held { objects, changes, bodies: self.core.budget.bodies() }
    }

    /// The bytes that it holds of a pod, for others in this process who would hold the same.
    pub fn pods(&self) -> impl Fn(&ObjectKey) -> Option<bytes::Bytes> + Send + Sync + use<> {
        // Weak: whoever holds the caches holds the store.
        let (hub, row) = (Arc::downgrade(&self.core.hub), self.core.builtin("", "v1", "pods"));
        move |key| Some(hub.upgrade()?.ready(&row)?.get(row.storage_key(&key.namespace, &key.name).as_bytes())?.bytes.clone())
    }

    /// Stops: not ready first, then watches end, answers under way are finished, connections are closed.
    pub async fn shutdown(mut self) {
        self.core.stopping.send_replace(true);
        // An error means that the listener is gone already.
        let _ = self.done.wait_for(|done| *done).await;
        if let Some(webhook) = self.core.guards.audit.as_ref().and_then(|audit| audit.webhook.as_ref()) {
            webhook.finish(&*self.core.env).await;
        }
        for task in self.tasks.drain(..) {
            task.abort();
        }
    }
}

/// An API server without a port of its own: in a simulation, which has a network of its own.
pub struct ApiInside {
    stack: Arc<Stack>,
    tasks: Vec<Task>,
}

impl std::fmt::Debug for ApiInside {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiInside").finish_non_exhaustive()
    }
}

impl ApiInside {
    /// What answers requests from `addr`. Callers are known by their tokens only.
    pub fn router(&self, addr: SocketAddr) -> axum::Router {
        let (stack, peer) = (Arc::clone(&self.stack), Arc::new(Peer { addr, user: None, expires: None }));
        axum::Router::new().fallback(move |request: axum::extract::Request| Arc::clone(&stack).serve(Arc::clone(&peer), request))
    }

    /// Whether it can answer everything: caches loaded, a leader in the store.
    pub fn is_ready(&self) -> bool {
        health::is_ready(&self.stack.core)
    }

    /// Stops: watches end, and its tasks.
    pub fn shutdown(mut self) {
        self.stack.core.stopping.send_replace(true);
        self.tasks.drain(..).for_each(|task| task.abort());
    }
}

/// All of a server but its port.
fn compose(config: ApiConfig, advertise: Vec<SocketAddr>) -> Result<(Arc<Stack>, Vec<Task>), StartError> {
    let own = config.node_client.as_ref().map(tls::OwnCertificate::new).transpose()?;
    let shown = config.node_client.as_ref().zip(own.as_ref());
    let node_tls = shown.map(|(identity, own)| tls::client(&identity.ca_pem, own)).transpose()?;
    let front = shown.and_then(|(identity, own)| Front::of(identity, own, &config.tls.client_ca_pem));
    let sealed = Arc::new(Sealed { store: config.kv, keyring: config.guards.keyring.clone() });
    let core = Arc::new(Core::new(Parts {
        kv: sealed.clone(),
        guards: config.guards,
        env: config.env,
        tokens: auth::Tokens::new(config.tokens),
        issuer: Issuer::new(config.issuers),
        service_cidr: config.service_cidr,
        advertise,
        server_name: config.server_name,
        extra_metrics: config.extra_metrics,
        extra_checks: config.extra_checks,
        node_tls,
    }));
    core.apis.introduce(front);
    if let Some(sessions) = &config.extra_routes {
        core.apis.sessions.get_or_init(|| sessions.clone());
    }
    let stack = Arc::new(Stack {
        core: core.clone(),
        in_flight: InFlight::new(limits::REQUESTS_IN_FLIGHT),
        offload: Offload::new(),
        grpc: grpc::router(&core, config.extra_routes),
    });
    let tasks = vec![
        core.env.spawn("watch-cache", Box::pin(core.hub.clone().run())),
        core.env.spawn("warm-caches", Box::pin(warm(core.clone()))),
        core.env.spawn("custom-resources", Box::pin(crd::run(core.clone()))),
        core.env.spawn("access", Box::pin(access::run(core.clone()))),
        core.env.spawn("cluster-roles", Box::pin(access::assemble(core.clone()))),
        core.env.spawn("certificates", Box::pin(certificates::desk::run(core.clone()))),
        core.env.spawn("fairness", Box::pin(fairness::keep::run(core.clone()))),
        core.env.spawn("flow-objects", Box::pin(bootstrap::keep_flows(core.clone()))),
        core.env.spawn("audit", Box::pin(audit::sink::deliver(core.guards.audit.clone(), core.env.clone()))),
        core.env.spawn("encryption", Box::pin(encryption::rotate::run(sealed, core.env.clone()))),
        core.env.spawn("logins", Box::pin(core.guards.logins.clone().follow(core.env.clone()))),
        core.env.spawn("policy-types", Box::pin(hooks::types::run(core.clone()))),
        core.env.spawn("webhooks", Box::pin(hooks::keep::run(core.clone()))),
        core.env.spawn("other-apis", Box::pin(aggregate::keep::run(core.clone()))),
        core.env.spawn("identity", Box::pin(aggregate::identity::publish(core.clone()))),
        core.env.spawn("bootstrap", Box::pin(bootstrap::run(core.clone()))),
        core.env.spawn("service-addresses", Box::pin(addresses::run(core.clone()))),
        core.env.spawn("tokens-of-secrets", Box::pin(secrets::run(core.clone()))),
        core.env.spawn("upkeep", Box::pin(upkeep::run(core.clone()))),
    ];
    Ok((stack, tasks))
}

impl ApiServer {
    /// Starts an API server: binds its port, spawns its tasks. It answers at once; it is ready when its caches are loaded.
    pub async fn start(mut config: ApiConfig) -> Result<ApiHandle, StartError> {
        let (port, latest) = watch::channel(Port { tls: tls::server(&config.guards.port(&config.tls))?, cut_off: None });
        if let Some(nodes) = &mut config.node_client {
            nodes.ca_pem = config.guards.and_signer(&nodes.ca_pem);
        }
        let listen = config.listen;
        let bound = |source| StartError::Listen { addr: listen, source };
        let listener = TcpListener::bind(listen).await.map_err(bound)?;
        let addr = listener.local_addr().map_err(bound)?;
        let advertise = if config.advertise.is_empty() { vec![addr] } else { config.advertise.clone() };
        let (stack, mut tasks) = compose(config, advertise)?;
        let core = stack.core.clone();
        let (done, finished) = tokio::sync::watch::channel(false);
        let serving = core.clone();
        tasks.push(core.env.spawn(
            "api-listener",
            Box::pin(async move {
                accept(listener, latest, stack, serving).await;
                done.send_replace(true);
            }),
        ));
        tracing::info!(%addr, "API server listens");
        Ok(ApiHandle { addr, core, port, done: finished, tasks })
    }

    /// Starts one without a port: neither `listen` nor `tls` of the configuration is used.
    ///
    /// # Errors
    /// The identity towards node agents cannot be used.
    pub fn inside(config: ApiConfig) -> Result<ApiInside, StartError> {
        let advertise = if config.advertise.is_empty() { vec![config.listen] } else { config.advertise.clone() };
        let (stack, tasks) = compose(config, advertise)?;
        Ok(ApiInside { stack, tasks })
    }
}

/// Loads the caches that readiness depends on, and again after the store's history has broken off.
async fn warm(core: Arc<Core>) {
    loop {
        for row in health::warm(&core) {
            while core.cache(&row).await.is_none() {
                core.env.sleep(Duration::from_millis(200)).await;
            }
        }
        core.env.sleep(Duration::from_secs(1)).await;
    }
}

async fn accept(listener: TcpListener, port: watch::Receiver<Port>, stack: Arc<Stack>, core: Arc<Core>) {
    let graceful = Arc::new(GracefulShutdown::new());
    let places = Arc::new(Semaphore::new(kontiki_proto::files::connections(limits::API_CONNECTIONS)));
    let stopped = core.stopped();
    tokio::pin!(stopped);
    loop {
        let accepted = tokio::select! {
            accepted = next(&listener, &places) => accepted,
            () = &mut stopped => break,
        };
        match accepted {
            Ok((place, socket, addr)) => {
                let connection = serve_connection(socket, addr, port.clone(), stack.clone(), graceful.watcher());
                let connection = async move {
                    connection.await;
                    drop(place);
                };
                core.env.spawn("api-connection", Box::pin(connection));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection");
                core.env.sleep(Duration::from_millis(50)).await;
            }
        }
    }
    drop(listener);
    let Some(graceful) = Arc::into_inner(graceful) else { return };
    tokio::select! {
        () = graceful.shutdown() => {}
        () = core.env.sleep(DRAIN) => tracing::warn!("connections were still busy when the server stopped"),
    }
}

/// The next client. One beyond the limit waits in the system's own queue.
async fn next(listener: &TcpListener, places: &Arc<Semaphore>) -> std::io::Result<(OwnedSemaphorePermit, TcpStream, SocketAddr)> {
    let place = Arc::clone(places).acquire_owned().await.map_err(std::io::Error::other)?;
    let (socket, addr) = listener.accept().await?;
    Ok((place, socket, addr))
}

/// See [`ApiHandle::cut_off`]. A timeout stays one: its write may have happened.
fn explained(response: http::Response<Body>, port: &watch::Receiver<Port>) -> http::Response<Body> {
    let code = match response.status().as_u16() {
        503 => Code::NoLeader,
        504 => Code::Timeout,
        _ => return response,
    };
    match &port.borrow().cut_off {
        Some(why) if response.headers().contains_key(http::header::RETRY_AFTER) => failure(&Status::new(code, why.clone())),
        _ => response,
    }
}

async fn serve_connection(
    socket: TcpStream,
    addr: SocketAddr,
    port: watch::Receiver<Port>,
    stack: Arc<Stack>,
    watcher: hyper_util::server::graceful::Watcher,
) {
    if let Err(error) = kontiki_proto::socket::tune(&socket) {
        tracing::debug!(%error, "a connection could not be set up to notice a dead end");
    }
    let env = stack.core.env.clone();
    let acceptor = TlsAcceptor::from(port.borrow().tls.config.clone());
    let secured = tokio::select! {
        secured = acceptor.accept(socket) => secured,
        () = env.sleep(HANDSHAKE) => return,
    };
    let stream = match secured {
        Ok(stream) => stream,
        Err(error) => return tracing::debug!(%addr, %error, "TLS handshake failed"),
    };
    let certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    let (user, expires) = (certificate.and_then(|der| auth::from_certificate(der)), certificate.and_then(|der| auth::expiry(der)));
    let peer = Arc::new(Peer { addr, user, expires });
    let disowned = disowned(stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec(), port.clone(), env);
    let service = service_fn(move |request: hyper::Request<hyper::body::Incoming>| {
        let (stack, peer, port) = (stack.clone(), peer.clone(), port.clone());
        async move { Ok::<_, std::convert::Infallible>(explained(stack.serve(peer, request.map(Body::new)).await, &port)) }
    });
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().timer(TokioTimer::new()).header_read_timeout(Duration::from_secs(32)).title_case_headers(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(STREAMS)
        .initial_stream_window_size(WINDOW)
        // Bodies that wait for memory must not use up the window of the one that they wait for.
        .initial_connection_window_size(STREAMS * WINDOW)
        .max_frame_size(WINDOW)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_PATIENCE);
    let connection = builder.serve_connection_with_upgrades(TokioIo::new(stream), service).into_owned();
    tokio::select! {
        ended = watcher.watch(connection) => if let Err(error) = ended {
            tracing::debug!(%addr, %error, "connection ended");
        },
        () = disowned => tracing::info!(%addr, "a connection is closed: its certificate does not count any more"),
    }
}

/// Completes when a client with this certificate chain would no longer be accepted: the chain has expired, or the CAs have changed.
async fn disowned(chain: Vec<CertificateDer<'static>>, mut port: watch::Receiver<Port>, env: Arc<dyn Env>) {
    let Some(first_expiry) = chain.iter().filter_map(|der| auth::expiry(der)).min() else { return std::future::pending().await };
    loop {
        let must_verify = tokio::select! {
            Ok(()) = port.changed() => true,
            () = env.sleep(CERTIFICATE_CHECK_INTERVAL) => env.now_wall().0 / 1_000 > first_expiry,
        };
        if must_verify && !port.borrow().tls.believes(&chain, env.now_wall()) {
            return;
        }
    }
}
