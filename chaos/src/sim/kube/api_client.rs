//! Connects the real API client to API servers over the simulated network.
//!
//! Clients authenticate with bearer tokens, whereas real deployments use client certificates.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use ::http as http_types;
use futures::TryFutureExt as _;
use kontiki_apiserver::StaticToken;
use kontiki_client::transport::{ApiTransport, Channel};
use kontiki_client::{ApiConfig, transport};
use tonic::body::Body;
use tower::ServiceExt as _;

use super::lag::LaggingBody;
use crate::sim::runtime::rt::SimProcess;
use crate::sim::runtime::trace::NodeId;
use crate::sim::transport::http;
use crate::sim::transport::http::Listener;
use crate::sim::transport::net::Net;

/// A request to an unresponsive server fails after this time, unless the caller times out first.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The gRPC methods that stream changes.
const WATCH_METHODS: [&str; 2] = ["/Watch", "/Survey"];

/// The token that servers and administrators use.
const SERVER_TOKEN: &str = "server";

/// Returns the URL of the API server on a simulated machine.
pub fn server_url(node: NodeId) -> String {
    format!("http://m{node}:6443")
}

/// Returns the address that the API server on a simulated machine advertises.
pub fn server_address(node: NodeId) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, u8::try_from(node + 1).unwrap_or(u8::MAX)], 6443))
}

pub fn parse_server_url(url: &str) -> Option<NodeId> {
    url.strip_prefix("http://m")?
        .strip_suffix(":6443")?
        .parse()
        .ok()
}

/// Returns the tokens that API servers accept: one for servers, and one for each named node.
pub fn static_tokens(nodes: &[String]) -> Vec<StaticToken> {
    let token = |token: &str, user: String, group: &str| {
        let token = token.into();
        let uid = String::new();
        let groups = vec![group.into()];
        StaticToken {
            token,
            user,
            uid,
            groups,
        }
    };
    let server = token(SERVER_TOKEN, "kontiki-server".into(), "system:masters");
    nodes
        .iter()
        .map(|name| token(name, format!("system:node:{name}"), "system:nodes"))
        .chain([server])
        .collect()
}

struct Transport {
    process: Arc<SimProcess>,
    net: Arc<Net>,
    token: http_types::HeaderValue,
    watch_lag: Duration,
}

impl ApiTransport for Transport {
    fn channel(&self, url: &str) -> Option<Channel> {
        let channel = http::Channel::new(
            Arc::clone(&self.process),
            Arc::clone(&self.net),
            parse_server_url(url)?,
            REQUEST_TIMEOUT,
        )
        .with_listener(Listener::Api);
        let token = self.token.clone();
        let with_token = move |mut request: http_types::Request<Body>| {
            request
                .headers_mut()
                .insert(http_types::header::AUTHORIZATION, token.clone());
            request
        };
        let watch_lag = self.watch_lag;
        let exchange = move |request: http_types::Request<Body>| {
            let lags = !watch_lag.is_zero()
                && WATCH_METHODS
                    .iter()
                    .any(|method| request.uri().path().ends_with(method));
            let wrap = move |body| {
                if lags {
                    Body::new(LaggingBody::new(body, watch_lag))
                } else {
                    Body::new(body)
                }
            };
            channel
                .clone()
                .oneshot(with_token(request))
                .map_ok(move |response| response.map(wrap))
                .map_err(transport::ChannelError::new)
        };
        Some(Channel::new(tower::service_fn(exchange)))
    }
}

/// Returns the client configuration of a process, which tries server `first` before the others. It
/// authenticates as `node` if given, and otherwise as a server.
pub fn config(
    process: &Arc<SimProcess>,
    net: &Arc<Net>,
    members: u8,
    first: usize,
    node: Option<&str>,
) -> ApiConfig {
    lagging_config(process, net, members, first, node, Duration::ZERO)
}

/// Like [`config`], with gRPC watches that deliver their events up to `watch_lag` late.
pub fn lagging_config(
    process: &Arc<SimProcess>,
    net: &Arc<Net>,
    members: u8,
    first: usize,
    node: Option<&str>,
    watch_lag: Duration,
) -> ApiConfig {
    let members = usize::from(members);
    let order = (0..members)
        .map(|n| (first + n) % members)
        .filter_map(|n| NodeId::try_from(n).ok());
    let bearer = format!("Bearer {}", node.unwrap_or(SERVER_TOKEN));
    let token = http_types::HeaderValue::from_str(&bearer).expect("node names are alphanumeric");
    let transport = Transport {
        process: Arc::clone(process),
        net: Arc::clone(net),
        token,
        watch_lag,
    };
    ApiConfig {
        endpoints: order.map(server_url).collect(),
        transport: Some(Arc::new(transport)),
        ..ApiConfig::default()
    }
}
