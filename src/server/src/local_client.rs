//! Lets a server's controllers reach its API server within the process.
//!
//! A channel uses the network until the first endpoint has answered a request, which proves that
//! the cluster trusts this server's certificate. That endpoint is this server, unless
//! `--api-servers` names only a load balancer or other servers.

use std::sync::{Arc, OnceLock};

use kontiki_apiserver::{LocalConnection, LocalConnector, TunnelRelay};
use kontiki_base::BoxFuture;
use kontiki_client::ApiConfig;
use kontiki_client::transport::{ApiTransport, Channel, ChannelError, SharedTransport};
use kontiki_client::tunnel::{self, Upgraded};
use tonic::body::Body;
use tower::ServiceExt as _;

/// Holds the connector of this process's API server, once that has started.
pub(crate) type LocalServer = Arc<OnceLock<LocalConnector>>;

/// Returns a reloadable `config` whose first endpoint is served by `server`.
pub(crate) fn with_local_server(config: ApiConfig, server: LocalServer) -> ApiConfig {
    let transport = config
        .transport
        .clone()
        .map(|network| Arc::new(LocalTransport { network, server }) as SharedTransport);
    ApiConfig {
        transport,
        ..config
    }
}

/// Returns a config that never uses the network, and acts as the API server's own user.
/// Its requests fail until the server has started.
pub(crate) fn as_server(server: LocalServer) -> ApiConfig {
    let connection = Arc::new(OnceLock::<LocalConnection>::new());
    let channel = Channel::new(tower::service_fn(move |request| {
        let connection = connection.clone();
        let server = server.clone();
        async move {
            let Some(server) = server.get() else {
                let status = tonic::Status::unavailable("the API server is starting");
                return Err(ChannelError::new(status));
            };
            let connection = connection.get_or_init(|| server.connect_as_server());
            send_locally(connection, request).await
        }
    }));
    ApiConfig::with_channels(vec![("https://localhost".into(), channel)])
}

/// Returns the function with which an API server uses the tunnels of the servers in `config`.
pub(crate) fn tunnel_relay(config: ApiConfig) -> TunnelRelay {
    Arc::new(move |node| {
        let config = config.clone();
        Box::pin(async move { tunnel::dial_through_servers(&config, &node).await })
    })
}

struct LocalTransport {
    network: SharedTransport,
    server: LocalServer,
}

impl ApiTransport for LocalTransport {
    fn channel(&self, url: &str) -> Option<Channel> {
        self.network.channel(url)
    }

    fn first_channel(&self, config: &ApiConfig, network: Channel) -> Channel {
        let channel = Arc::new(LocalChannel {
            network,
            server: self.server.clone(),
            cert_pem: config.cert_pem.clone(),
            connection: OnceLock::new(),
        });
        Channel::new(tower::service_fn(move |request| {
            Arc::clone(&channel).send(request)
        }))
    }

    fn latest(&self) -> Option<Arc<ApiConfig>> {
        self.network.latest()
    }

    fn node_ca(&self) -> Option<Vec<u8>> {
        self.network.node_ca()
    }

    fn dial_tunnel(&self, node: &str) -> Option<BoxFuture<'static, std::io::Result<Upgraded>>> {
        let server = self.server.get()?.clone();
        let node = node.to_owned();
        Some(Box::pin(async move { server.dial_tunnel(&node).await }))
    }
}

struct LocalChannel {
    network: Channel,
    server: LocalServer,
    cert_pem: Vec<u8>,
    connection: OnceLock<LocalConnection>,
}

impl LocalChannel {
    async fn send(
        self: Arc<Self>,
        request: http::Request<Body>,
    ) -> Result<http::Response<Body>, ChannelError> {
        if let Some(connection) = self.connection.get() {
            return send_locally(connection, request).await;
        }
        let response = self.network.clone().oneshot(request).await?;
        if let Some(server) = self.server.get() {
            let connection = server.connect(&self.cert_pem).map_err(ChannelError::new)?;
            // Another request may have connected first.
            let _ = self.connection.set(connection);
        }
        Ok(response)
    }
}

async fn send_locally(
    connection: &LocalConnection,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, ChannelError> {
    let response = connection.send(request.map(axum::body::Body::new)).await;
    let unavailable = |e| ChannelError::new(tonic::Status::unavailable(format!("{e}")));
    Ok(response.map_err(unavailable)?.map(Body::new))
}
