//! Serves the connections of the kubelet API, whether they arrive on the agent's port or through a
//! tunnel.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_base::limits;
use kontiki_client::ApiConfig;
use kontiki_client::error::ConfigError;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio_rustls::server::TlsStream;

use super::authz::Caller;
use super::csi_proxy;
use super::pod_registry::PodRegistry;
use super::routes::route_request;
use super::shared::ServerState;
use super::tls::{Acceptor, Stream};
use crate::context::NodeContext;

const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection of a client that is not a server is closed if it sends no request for this long.
const CLIENT_IDLE_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct KubeletServer {
    api: Arc<ApiConfig>,
    initial_acceptor: Acceptor,
    state: Arc<ServerState>,
}

impl KubeletServer {
    /// # Errors
    /// Fails if the CA bundle, certificate or key in `api` is invalid.
    pub(crate) fn new(
        api: &ApiConfig,
        ctx: Arc<NodeContext>,
        pod_registry: Arc<PodRegistry>,
    ) -> Result<Arc<Self>, ConfigError> {
        Ok(Arc::new(Self {
            initial_acceptor: Acceptor::new(api)?,
            api: Arc::new(api.clone()),
            state: Arc::new(ServerState::new(ctx, pod_registry)),
        }))
    }

    /// Returns the servers and the node's credentials as they are now.
    pub(super) fn current_api(&self) -> Arc<ApiConfig> {
        self.api.latest().unwrap_or_else(|| Arc::clone(&self.api))
    }

    /// Accepts connections until the future is dropped.
    pub(crate) async fn listen(self: Arc<Self>, listener: TcpListener) {
        let env = &self.state.ctx.env;
        let connections = Arc::new(Semaphore::new(limits::MAX_NODE_CONNECTIONS));
        // The semaphore is never closed.
        while let Ok(permit) = Arc::clone(&connections).acquire_owned().await {
            let stream = match listener.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Most likely out of file descriptors. Sleep to avoid a busy loop.
                    tracing::warn!(%error, "cannot accept a connection on the agent's port");
                    env.sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };
            if let Err(error) = kontiki_proto::socket::tune_accepted(&stream) {
                tracing::debug!(%error, "cannot set the options of a client's socket");
            }
            let server = Arc::clone(&self);
            let task = async move {
                let _permit = permit;
                server.serve(Box::new(stream)).await;
            };
            env.spawn("node connection", Box::pin(task));
        }
    }

    /// Performs the TLS handshake, and serves the connection until it is closed.
    pub(super) async fn serve(&self, stream: Stream) {
        let latest = self.api.latest();
        let renewed = latest.and_then(|latest| Acceptor::new(&latest).ok());
        let acceptor = renewed.as_ref().unwrap_or(&self.initial_acceptor);
        let tls = tokio::select! {
            tls = acceptor.accept(stream) => tls,
            () = self.state.ctx.env.sleep(TLS_HANDSHAKE_TIMEOUT) => return,
        };
        if let Ok((tls, caller)) = tls {
            serve_connection(Arc::clone(&self.state), Arc::new(caller), tls).await;
        }
    }
}

/// Serves one connection: CSI calls over HTTP/2, and everything else over HTTP/1.1.
async fn serve_connection(server: Arc<ServerState>, caller: Arc<Caller>, tls: TlsStream<Stream>) {
    let idle_timeout = (!caller.is_server()).then_some(CLIENT_IDLE_TIMEOUT);
    let Ok(_permit) = idle_timeout
        .map(|_| server.client_permits.try_acquire())
        .transpose()
    else {
        tracing::debug!("too many clients on the agent's port; closing a new connection");
        return;
    };
    let is_http2 = tls.get_ref().1.alpn_protocol() == Some(b"h2");
    let key_id = kontiki_proto::revocation::client_key_id(tls.get_ref().1.peer_certificates());
    let tls = server.ctx.policy.revoked_keys.guard(key_id, tls);
    if is_http2 {
        return tokio::select! {
            () = csi_proxy::serve_connection(Arc::clone(&server), caller, tls) => {}
            () = server.ctx.env.sleep(CLIENT_IDLE_TIMEOUT), if idle_timeout.is_some() => {}
        };
    }
    let service = hyper::service::service_fn(|request| {
        let server = Arc::clone(&server);
        let caller = Arc::clone(&caller);
        async move { Ok::<_, Infallible>(route_request(&server, &caller, request).await) }
    });
    // A client that disconnects midway is not an error.
    let _ = hyper::server::conn::http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(idle_timeout)
        .serve_connection(TokioIo::new(tls), service)
        .with_upgrades()
        .await;
}
