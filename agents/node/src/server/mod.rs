//! The agent's TLS server, equivalent to the kubelet API. It serves logs, `exec`, `attach` and port
//! forwarding to the API server, as well as health, pod lists, stats and metrics.
//!
//! HTTP/2 connections only carry gRPC calls to CSI drivers. `sampler` reports usage over the node's
//! session, for `kubectl top` and the autoscaler.
//!
//! - `connections`, `routes`: accept connections, and choose the handler of a request
//! - `tunnel`: opens the connections through which servers reach a node behind NAT
//! - `tls`, `authz`, `reviews`: identify a client by its certificate or token, and authorize it
//! - `container_logs`, `node_logs`: the logs of containers and of the node
//! - `streaming`, `connect`, `csi_proxy`: connections to containers, pods and CSI drivers
//! - `metrics`, `probe_metrics`, `terminations`, `summary`: Prometheus metrics and the Summary API
//! - `pod_resources`: the devices of containers, on a Unix socket
//! - `configz`: the agent's settings
//! - `experiments`: the faults and probes of chaos experiments
//! - `usage`, `container_usage`: resource usage, for those and for `sampler`
//! - `pod_registry`, `shared`: the node's pods, and the state that the handlers share

mod authz;
mod configz;
mod connect;
mod connections;
mod container_logs;
mod container_usage;
mod csi_proxy;
mod experiments;
mod metrics;
mod node_logs;
mod pod_registry;
pub(crate) mod pod_resources;
mod probe_metrics;
mod reviews;
mod routes;
pub(crate) mod sampler;
mod shared;
mod streaming;
mod summary;
mod terminations;
#[cfg(test)]
mod tests;
mod tls;
pub(crate) mod tunnel;
mod usage;

pub(crate) use connections::KubeletServer;
pub use pod_registry::PodRegistry;
