//! Connections from clients to API servers. A simulation replaces this layer.
//!
//! The generated gRPC clients run on a [`Channel`], which is normally HTTP/2 over TLS. A simulation
//! supplies a channel that sends requests over its own network, and all code above it runs
//! unchanged.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use hyper::upgrade::Upgraded;
use kontiki_base::BoxFuture;
use kontiki_proto::client::{ClientTls, secured};
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tower::ServiceExt as _;
use tower::util::BoxCloneSyncService;

use crate::error::ConfigError;

/// The time for opening a stream through a node's tunnel, and for the TLS handshake in it.
const TUNNEL_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The API endpoints and the credentials for them.
#[derive(Clone, Default)]
pub struct ApiConfig {
    /// `https://host:port` of every server. Plain `http://` is for tests.
    pub endpoints: Vec<String>,
    /// The CA that signed the servers' certificates.
    pub ca_pem: Vec<u8>,
    /// The client certificate.
    pub cert_pem: Vec<u8>,
    /// The private key of the client certificate.
    pub key_pem: Vec<u8>,
    /// Replaces the default TLS transport. If set, the certificates above are not used.
    pub transport: Option<SharedTransport>,
}

impl ApiConfig {
    /// Creates a config whose endpoints and certificates can change while it is in use. Clients use
    /// the most recent value of `latest`.
    ///
    /// `node_ca` is the CA of the nodes, if they have a separate one and this client connects to
    /// them.
    pub fn reloadable(
        latest: watch::Receiver<Arc<Self>>,
        node_ca: Option<watch::Receiver<Vec<u8>>>,
    ) -> Self {
        let initial = Self::clone(&latest.borrow());
        Self {
            transport: Some(Arc::new(ReloadableTransport { latest, node_ca })),
            ..initial
        }
    }

    /// Creates a config for existing channels, each with the URL of its server.
    pub fn with_channels(channels: Vec<(String, Channel)>) -> Self {
        Self {
            endpoints: channels.iter().map(|(url, _)| url.clone()).collect(),
            transport: Some(Arc::new(BTreeMap::from_iter(channels))),
            ..Self::default()
        }
    }

    /// Returns a config with the current credentials for connecting to node agents at `endpoints`.
    #[must_use]
    pub fn for_node_endpoints(&self, endpoints: Vec<String>) -> Self {
        let current = self.latest().as_deref().unwrap_or(self).clone();
        let node_ca = self
            .transport
            .as_ref()
            .and_then(|transport| transport.node_ca());
        Self {
            endpoints,
            ca_pem: node_ca.unwrap_or(current.ca_pem),
            ..current
        }
    }

    /// Returns a channel to the agent of a node behind NAT, through its tunnel. The agent's
    /// certificate must be valid for `url`.
    pub fn channel_through_tunnel(&self, node: &str, url: &str) -> Result<Channel, ConfigError> {
        let transport = self.transport.clone();
        let node = node.to_owned();
        let dial = move |_: http::Uri| {
            let dialing = transport.as_ref().and_then(|t| t.dial_tunnel(&node));
            let unsupported = || std::io::Error::other("this process has no tunnels to nodes");
            async move { dialing.ok_or_else(unsupported)?.await }
        };
        // The tunnel has its own pings.
        let endpoint = build_endpoint(&self.for_node_endpoints(Vec::new()), url)?
            .connect_timeout(TUNNEL_CONNECT_TIMEOUT);
        Ok(boxed(
            endpoint.connect_with_connector_lazy(tower::service_fn(dial)),
        ))
    }

    /// Returns the most recent value of a reloadable config, or `None` for a static one.
    pub fn latest(&self) -> Option<Arc<Self>> {
        self.transport.as_ref()?.latest()
    }
}

impl std::fmt::Debug for ApiConfig {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiConfig")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

/// A transport failure. If the cause is a [`tonic::Status`], the caller receives that status.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct ChannelError(#[source] Cause);

type Cause = Box<dyn std::error::Error + Send + Sync>;

impl ChannelError {
    /// Wraps an error of the underlying transport.
    pub fn new(cause: impl Into<Cause>) -> Self {
        Self(cause.into())
    }
}

/// A connection to one server. Cheap to clone.
pub type Channel = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, ChannelError>;

pub fn boxed(channel: tonic::transport::Channel) -> Channel {
    Channel::new(channel.map_err(ChannelError::new))
}

/// A custom source of channels, such as a simulated network.
pub trait ApiTransport: Send + Sync + 'static {
    /// Returns a channel to the server at `url`, or `None` if there is no such server.
    fn channel(&self, url: &str) -> Option<Channel>;

    /// Returns the channel to use for the first endpoint of `config`, in place of `network`.
    fn first_channel(&self, _config: &ApiConfig, network: Channel) -> Channel {
        network
    }

    /// Returns the current endpoints and certificates, if they can change.
    fn latest(&self) -> Option<Arc<ApiConfig>> {
        None
    }

    /// Returns the CA of the nodes, if it differs from that of the servers.
    fn node_ca(&self) -> Option<Vec<u8>> {
        None
    }

    /// Opens a stream to the kubelet API of a node behind NAT. Only a server can.
    fn dial_tunnel(&self, _node: &str) -> Option<BoxFuture<'static, std::io::Result<Upgraded>>> {
        None
    }
}

impl ApiTransport for BTreeMap<String, Channel> {
    fn channel(&self, url: &str) -> Option<Channel> {
        self.get(url).cloned()
    }
}

struct ReloadableTransport {
    latest: watch::Receiver<Arc<ApiConfig>>,
    node_ca: Option<watch::Receiver<Vec<u8>>>,
}

impl ApiTransport for ReloadableTransport {
    fn channel(&self, url: &str) -> Option<Channel> {
        build_channel(&self.latest.borrow(), url).ok()
    }

    fn latest(&self) -> Option<Arc<ApiConfig>> {
        Some(self.latest.borrow().clone())
    }

    fn node_ca(&self) -> Option<Vec<u8>> {
        Some(self.node_ca.as_ref()?.borrow().clone())
    }
}

/// The URL and channel of each server.
pub type Channels = Arc<[(String, Channel)]>;

/// Channels to the configured servers, rebuilt when the config changes. Open streams stay on their
/// existing connections.
pub struct ServerPool {
    config: ApiConfig,
    /// The channels, and the config from which they were last rebuilt.
    cached: Mutex<(Channels, Option<Arc<ApiConfig>>)>,
}

impl ServerPool {
    /// Creates the pool. The channels connect on first use.
    pub fn new(config: &ApiConfig) -> Result<Self, ConfigError> {
        let latest = config.latest();
        let initial = build_pool(config, latest.as_deref().unwrap_or(config))?;
        Ok(Self {
            config: config.clone(),
            cached: Mutex::new((initial.into(), latest)),
        })
    }

    /// Returns the channels for the current config. There is always at least one.
    pub fn current(&self) -> Channels {
        let mut cached = self.cached.lock();
        if let Some(latest) = self.config.latest()
            && !cached
                .1
                .as_ref()
                .is_some_and(|seen| Arc::ptr_eq(seen, &latest))
        {
            match build_pool(&self.config, &latest) {
                Ok(rebuilt) => cached.0 = rebuilt.into(),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot use the updated API endpoints or certificates; keeping the \
                         previous ones"
                    )
                }
            }
            cached.1 = Some(latest);
        }
        Arc::clone(&cached.0)
    }

    /// Returns the server at `index`, modulo the number of servers.
    pub fn nth(&self, index: usize) -> (String, Channel) {
        let servers = self.current();
        servers[index % servers.len()].clone()
    }
}

/// Builds the channels for `current`, which is the most recent value of `config`.
fn build_pool(
    config: &ApiConfig,
    current: &ApiConfig,
) -> Result<Vec<(String, Channel)>, ConfigError> {
    let mut channels = build_channels(current)?;
    if let (Some(transport), Some((_, first))) = (&config.transport, channels.first_mut()) {
        *first = transport.first_channel(current, first.clone());
    }
    Ok(channels)
}

/// Returns the URL and a channel for each endpoint. The channels connect on first use.
pub fn build_channels(config: &ApiConfig) -> Result<Vec<(String, Channel)>, ConfigError> {
    if config.endpoints.is_empty() {
        return Err(ConfigError::NoEndpoints);
    }
    config
        .endpoints
        .iter()
        .map(|url| Ok((url.clone(), build_channel(config, url)?)))
        .collect()
}

fn build_channel(config: &ApiConfig, url: &str) -> Result<Channel, ConfigError> {
    if let Some(transport) = &config.transport {
        return transport
            .channel(url)
            .ok_or_else(|| bad_endpoint(url, "there is no such server"));
    }
    let endpoint = build_endpoint(config, url)?
        .http2_keep_alive_interval(Duration::from_secs(2))
        .keep_alive_timeout(Duration::from_secs(3))
        .keep_alive_while_idle(true);
    let tcp = kontiki_proto::socket::connector(Duration::from_secs(2));
    Ok(boxed(endpoint.connect_with_connector_lazy(tcp)))
}

fn build_endpoint(config: &ApiConfig, url: &str) -> Result<Endpoint, ConfigError> {
    let endpoint = Endpoint::from_shared(url.to_owned()).map_err(|e| bad_endpoint(url, e))?;
    if url.starts_with("https://") {
        let tls = ClientTls {
            ca_pem: config.ca_pem.clone(),
            identity: Some((config.cert_pem.clone(), config.key_pem.clone())),
        };
        secured(endpoint, &tls).map_err(ConfigError::BadCredentials)
    } else if url.starts_with("http://") {
        Ok(endpoint)
    } else {
        Err(bad_endpoint(url, "must start with https://"))
    }
}

fn bad_endpoint(url: &str, reason: impl ToString) -> ConfigError {
    ConfigError::BadEndpoint {
        url: url.to_owned(),
        reason: reason.to_string(),
    }
}

pub type SharedTransport = Arc<dyn ApiTransport>;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn server_pool_reloads_config_and_ignores_invalid_updates() {
        let config_for = |urls: &[&str]| {
            Arc::new(ApiConfig {
                endpoints: urls.iter().map(|url| (*url).into()).collect(),
                ..ApiConfig::default()
            })
        };
        let (sender, latest) = watch::channel(config_for(&["http://127.0.0.1:1"]));
        let config = ApiConfig::reloadable(latest, Some(watch::channel(vec![7]).1));
        let servers = ServerPool::new(&config).unwrap();
        let node_config = config.for_node_endpoints(Vec::new());
        assert!(
            node_config.ca_pem == [7]
                && node_config.transport.is_none()
                && config.ca_pem.is_empty()
        );
        assert!(
            Arc::ptr_eq(&servers.current(), &servers.current()),
            "channels are reused"
        );
        for next in [
            &["http://127.0.0.1:1", "http://127.0.0.1:2"][..],
            &[],
            &["nonsense"],
        ] {
            sender.send_replace(config_for(next));
            assert_eq!(servers.nth(3).0, "http://127.0.0.1:2", "{next:?}");
        }
    }
}
