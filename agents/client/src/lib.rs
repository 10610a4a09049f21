//! The API client of controllers, node agents and commands.
//!
//! - [`api`]: the gRPC client, with failover between servers, retries by error code, and fenced
//!   writes.
//! - [`reflector`]: the list-and-watch loop.
//! - [`rest`]: REST requests over the gRPC client's connections.
//! - [`kube`]: the HTTP client of commands and benchmarks, which works with any Kubernetes server.
//! - [`json`]: the fields of its responses.
//! - [`kubeconfig`]: reads and edits kubeconfig files.
//! - [`connector`]: connects to a kubeconfig's servers, and renews its credentials.
//! - [`transport`]: connections to the servers, over TLS or a simulated network.
//! - [`tunnel`]: opens the tunnels through which servers reach nodes behind NAT.
//! - [`headers`]: impersonation and the trace context.
//! - `server_probe`: tells a slow request from a server that has stopped responding.
//! - [`events`]: the Kubernetes event recorder, which aggregates events and writes them in the
//!   background.
//! - [`feed`]: the wire format of the node feed.
//! - [`csi`]: CSI request helpers that servers and nodes share.
//! - [`metrics`]: client-go's request metrics.
//! - [`error`]: request and configuration errors.

pub mod api;
pub mod connector;
pub mod csi;
pub mod error;
pub mod events;
pub mod feed;
pub mod headers;
pub mod json;
pub mod kube;
pub mod kubeconfig;
pub mod metrics;
pub mod reflector;
pub mod rest;
mod server_probe;
mod task;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod tunnel;

pub use api::Client;
pub use error::{ApiError, ConfigError};
pub use task::AbortOnDrop;
pub use transport::ApiConfig;
