//! Serves the kubelet API of a node behind NAT through [tunnels](kontiki_proto::tunnel) that the
//! agent opens, one to each server.
//!
//! Each tunnel is a TCP connection of its own, so heartbeats never wait behind its data.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::body::Incoming;
use hyper::server::conn::http2::Builder;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use kontiki_base::backoff::Backoff;
use kontiki_base::{format_error_chain, limits};
use kontiki_client::tunnel::{self, TunnelError, Upgraded};
use kontiki_client::{AbortOnDrop, ApiConfig};
use kontiki_proto::tunnel::{
    CONNECTION_WINDOW_BYTES, MAX_STREAMS, PING_INTERVAL, PING_TIMEOUT, STREAM_WINDOW_BYTES,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::connections::KubeletServer;
use crate::context::{NodeContext, SessionState, TunnelState};

/// How often the list of servers and the node's certificate are checked for changes.
const CONFIG_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));
/// The backoff is reset after a tunnel that lasted this long.
const BACKOFF_RESET_PERIOD: Duration = Duration::from_secs(5);

struct Tunnels {
    server: Arc<KubeletServer>,
    ctx: Arc<NodeContext>,
    /// One permit for each stream. Clients of the agent's port cannot use them up.
    streams: Arc<Semaphore>,
    /// The outcome of the last attempt to open each tunnel, by the server's URL.
    states: Mutex<BTreeMap<String, TunnelState>>,
}

/// Why a tunnel takes no more streams.
enum End {
    Closed(Result<(), hyper::Error>),
    /// It serves its open streams until they end, while a new tunnel takes its place.
    Draining,
}

/// Keeps a tunnel open to each server. Dropping the future closes them.
pub(crate) async fn run(server: Arc<KubeletServer>, ctx: Arc<NodeContext>) {
    // A copy of this machine gets no session, and must not take the node's traffic either.
    let mut session = ctx.session_state.subscribe();
    let established = session.wait_for(|state| *state == SessionState::Established);
    if established.await.is_err() {
        return;
    }
    let env = Arc::clone(&ctx.env);
    let tunnels = Arc::new(Tunnels {
        server,
        ctx,
        streams: Arc::new(Semaphore::new(limits::MAX_NODE_CONNECTIONS)),
        states: Mutex::default(),
    });
    let mut tasks = BTreeMap::new();
    loop {
        let urls = &tunnels.server.current_api().endpoints;
        tunnels.update_states(|states| {
            states.retain(|url, _| urls.contains(url));
            for url in urls {
                states.entry(url.clone()).or_default();
            }
        });
        tasks.retain(|url, _| urls.contains(url));
        for url in urls {
            tasks.entry(url.clone()).or_insert_with(|| {
                let task = Arc::clone(&tunnels).keep_open(url.clone());
                AbortOnDrop::spawn(&env, "node tunnel", task)
            });
        }
        env.sleep(CONFIG_CHECK_INTERVAL).await;
    }
}

impl Tunnels {
    /// Publishes the best state of any tunnel, because servers use each other's tunnels.
    fn update_states(&self, update: impl FnOnce(&mut BTreeMap<String, TunnelState>)) {
        let mut states = self.states.lock();
        update(&mut states);
        let best = states.values().min().cloned().unwrap_or_default();
        self.ctx
            .tunnel_state
            .send_if_modified(|state| std::mem::replace(state, best.clone()) != best);
    }

    fn record_attempt(&self, server: &str, error: Option<&TunnelError>) {
        let new = match error {
            None => TunnelState::Open,
            Some(error) => TunnelState::Failed(describe_failure(server, error)),
        };
        self.update_states(|states| {
            let Some(state) = states.get_mut(server) else {
                return;
            };
            match &new {
                TunnelState::Failed(message) if *state != new => tracing::warn!("{message}"),
                TunnelState::Open => tracing::info!(server, "tunnel opened"),
                _ => {}
            }
            *state = new;
        });
    }

    async fn keep_open(self: Arc<Self>, url: String) {
        let env = &self.ctx.env;
        let mut session = self.ctx.session_state.subscribe();
        let mut id = env.random_u64();
        let mut backoff = BACKOFF;
        loop {
            let api = self.server.current_api();
            session.mark_unchanged();
            let opened = tunnel::open(&api, &url, id).await;
            self.record_attempt(&url, opened.as_ref().err());
            if let Ok(io) = opened {
                let since = env.now_mono();
                match self.serve(io, &api, &mut session).await {
                    End::Draining => {
                        id = env.random_u64();
                        continue;
                    }
                    End::Closed(Ok(())) => tracing::info!(server = url, "tunnel closed"),
                    End::Closed(Err(error)) => {
                        let error = format_error_chain(&error);
                        tracing::info!(server = url, error, "tunnel failed");
                    }
                }
                if env.now_mono().since(since) >= BACKOFF_RESET_PERIOD {
                    backoff.reset();
                }
            }
            // A new session is a sign that a server or the network is back.
            tokio::select! {
                () = backoff.wait(&**env) => {}
                () = wait_for_new_session(&mut session) => {}
            }
        }
    }

    /// Serves a tunnel that was opened with the credentials in `api`.
    async fn serve(
        self: &Arc<Self>,
        io: Upgraded,
        api: &ApiConfig,
        session: &mut watch::Receiver<SessionState>,
    ) -> End {
        let tunnels = Arc::clone(self);
        let service = hyper::service::service_fn(move |request| {
            let mut response = Response::new(Empty::<Bytes>::new());
            *response.status_mut() = tunnels.accept_stream(request);
            std::future::ready(Ok::<_, Infallible>(response))
        });
        let connection = Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(MAX_STREAMS)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
            .max_send_buf_size(STREAM_WINDOW_BYTES as usize)
            // After an outage, many streams arrive whose dials have timed out. The defaults would
            // take them for a flood of resets, and close the tunnel.
            .max_pending_accept_reset_streams(MAX_STREAMS as usize)
            .max_local_error_reset_streams(None)
            .keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .serve_connection(io, service);
        let mut connection = Box::pin(connection);
        tokio::select! {
            outcome = &mut connection => return End::Closed(outcome),
            // The server closes the tunnel when its certificate expires.
            () = self.wait_for_other_credentials(api) => {}
            // The session notices sooner than the pings that the NAT has lost its mappings.
            () = wait_for_new_session(session) => {}
        }
        connection.as_mut().graceful_shutdown();
        let drain = async move {
            if let Err(error) = connection.await {
                tracing::debug!(%error, "a tunnel failed while it was draining");
            }
        };
        self.ctx.env.spawn("node tunnel drain", Box::pin(drain));
        End::Draining
    }

    async fn wait_for_other_credentials(&self, api: &ApiConfig) {
        while self.server.current_api().cert_pem == api.cert_pem {
            self.ctx.env.sleep(CONFIG_CHECK_INTERVAL).await;
        }
    }

    /// A stream leads only to the kubelet API, whatever address the request names.
    fn accept_stream(&self, request: Request<Incoming>) -> StatusCode {
        if request.method() != Method::CONNECT {
            return StatusCode::METHOD_NOT_ALLOWED;
        }
        let Ok(permit) = Arc::clone(&self.streams).try_acquire_owned() else {
            return StatusCode::TOO_MANY_REQUESTS;
        };
        let server = Arc::clone(&self.server);
        let task = async move {
            let _permit = permit;
            // An error means that the server has cancelled the stream.
            if let Ok(stream) = hyper::upgrade::on(request).await {
                server.serve(Box::new(TokioIo::new(stream))).await;
            }
        };
        self.ctx.env.spawn("node connection", Box::pin(task));
        StatusCode::OK
    }
}

async fn wait_for_new_session(session: &mut watch::Receiver<SessionState>) {
    while session.changed().await.is_ok() {
        if *session.borrow_and_update() == SessionState::Established {
            return;
        }
    }
    std::future::pending().await
}

fn describe_failure(server: &str, error: &TunnelError) -> String {
    let remedy = match error {
        TunnelError::Refused { status, .. } if matches!(status.as_u16(), 403 | 404) => {
            "; --behind-nat needs a node's certificate, and servers that are as new as this agent"
        }
        _ => "",
    };
    format!("cannot open a tunnel to {server}: {error}{remedy}")
}
