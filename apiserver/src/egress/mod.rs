//! Connections from the API server to nodes, pods, Services and external servers. The server may
//! have no route to pod IPs, so it connects to pods through their node's agent.
//!
//! - `state`: [`Egress`], with the credentials and the limit on open connections.
//! - `node_agent`, `pod`, `service`: connect to a node's agent, a port of a pod and a ready
//!   endpoint of a Service.
//! - `tunnels`: the connections that nodes behind NAT open, through which their agents are reached.
//! - `webhook_client`, `pool`: call webhooks and aggregated API servers over pooled connections.
//! - `webhook_request`: the URL of a webhook call, and its redirects.
//! - `webhook_health`: which webhooks this server cannot reach or call.
//! - `staggered`: connects to the first of several addresses that responds.
//! - `resolver`: DNS lookups.
//! - `remote`: calls the servers that the administrator configures, such as identity providers.
//! - `stream`, `http_connection`: byte streams, and one HTTP request over such a stream.
//! - `tls`, `insecure_tls`: TLS with and without verification of the peer.
//! - `error`: why a call failed.

pub(crate) mod error;
mod http_connection;
mod insecure_tls;
mod node_agent;
mod pod;
mod pool;
pub(crate) mod remote;
mod resolver;
mod service;
mod staggered;
mod state;
mod stream;
pub(crate) mod tls;
pub(crate) mod tunnels;
mod webhook_client;
pub(crate) mod webhook_health;
mod webhook_request;

pub(crate) use http_connection::HttpConnection;
pub(crate) use insecure_tls::connect_insecure_tls;
pub(crate) use node_agent::{AgentConnection, agent_error_status};
pub(crate) use pool::is_same_server;
pub(crate) use service::{Endpoint, MAX_DIAL_ATTEMPTS, ServicePort};
pub(crate) use state::Egress;
pub(crate) use stream::BoxedStream;
