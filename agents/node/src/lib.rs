//! The node agent: Kontiki's kubelet, together with kube-proxy and node-local cluster DNS. It
//! receives the node's pods over a session with a server, runs them through the container runtime,
//! and reports their status.
//!
//! Pods outlive the agent. The agent can be killed and restarted at any time; it then inspects the
//! runtime and continues from that state. Pods also outlive the servers: without a session the
//! agent leaves its pods running, except for those that use fenced failover.
//!
//! The kubelet:
//! - `agent`: startup and housekeeping; [`NodeAgent::run`] is the entry point
//! - [`pod`]: the sync loop, the pod lifecycle and container configuration
//! - [`session`]: the gRPC stream to a server, which carries pods, statuses and heartbeats
//! - [`server`]: the kubelet API
//! - [`uninstall`]: removes what a stopped agent has left on its host
//! - [`context`], `config`: the state that these share, and the agent's configuration
//!
//! What pods use on the node:
//! - [`runtime`]: the container runtime interface, with a CRI and a simulated implementation
//! - `images`: image pulls, pull secrets and image garbage collection
//! - [`volumes`]: volume plugins and CSI
//! - `devices`: device plugins and dynamic resource allocation
//! - [`cgroups`], [`eviction`]: resource limits, and eviction when memory, disk or PIDs run low
//! - [`logs`]: container logs
//! - [`probes`]: probes and lifecycle hooks
//! - [`faults`]: the faults of chaos experiments
//!
//! Networking:
//! - [`network`]: CNI configuration, routes to other nodes, and probes of the pod network
//! - `proxy`: nftables rules for Services and NetworkPolicies
//! - `load_balancer`: holds and announces the addresses of LoadBalancer Services
//! - `dns`: cluster DNS for the node's pods
//! - [`standby`]: the process that serves DNS and keeps those addresses while the agent cannot
//!
//! Foundations:
//! - [`api`]: the node feed, cached API objects, reflectors and events
//! - [`pod_spec`]: pure functions that read a pod's spec
//! - [`host`]: blocking calls, commands, the mount table and checkpoints
//! - `metrics`: counters and histograms of the agent's own work
//! - [`time`]: timestamp conversions

mod agent;
pub mod api;
pub mod cgroups;
mod config;
pub mod context;
mod devices;
mod dns;
pub mod eviction;
pub mod faults;
pub mod host;
mod images;
mod load_balancer;
pub mod logs;
mod metrics;
pub mod network;
pub mod pod;
pub mod pod_spec;
pub mod probes;
mod proxy;
pub mod runtime;
pub mod server;
pub mod session;
pub mod standby;
#[cfg(test)]
mod testing;
pub mod time;
pub mod uninstall;
pub mod volumes;

pub use agent::{NodeAgent, NodeError};
pub use config::{
    Capacity, NetworkConfig, NodeConfig, NodePolicy, NodePortSelector, Registration, ShutdownPolicy,
};
pub use dns::LISTEN_PORT as DNS_PORT;
pub use dns::listen_address as dns_listen_address;
pub use images::credential_provider::CredentialProviderConfig;
pub use images::provider_token::TokenAttributes;
pub use images::registries::Registries;
pub use kontiki_model::network_conditions::{PACKET_RULES_REFUSED, POD_NETWORK_PROBLEM};
pub use session::node_status::TUNNEL_OPEN;
