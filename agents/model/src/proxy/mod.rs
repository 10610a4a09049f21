//! Generates a node's nftables rules for Services (the job of kube-proxy) and NetworkPolicies, as
//! pure functions.
//!
//! Services and their endpoints determine where connections are routed, and NetworkPolicies
//! determine which connections are allowed.
//!
//! - [`state`]: tracks Services and EndpointSlices, and computes incremental updates.
//! - `service_info`: the fields of Services and EndpointSlices that the proxy needs.
//! - [`assignment`]: the addresses that Services have from the built-in load balancer's ranges.
//! - `routing`: selects the endpoints of each Service address by traffic policy, readiness and
//!   topology hints.
//! - [`reserved`]: ports that the cluster needs and that no Service may take.
//! - [`rules`]: the Service table, its chains and its elements in `nft` syntax.
//! - [`policies`]: tracks NetworkPolicies and address sets, and computes incremental updates.
//! - [`resolved`]: NetworkPolicies with address sets in place of selectors.
//! - `policy`: translates one NetworkPolicy into rules.
//! - [`elements`]: incremental changes to nftables maps and sets.
//! - [`service_addr`], [`cidr`], [`syntax`]: shared types.
//!
//! A dual-stack node has separate state and separate tables for each IP family.

pub mod assignment;
pub mod cidr;
pub mod elements;
pub mod policies;
mod policy;
pub mod reserved;
pub mod resolved;
mod routing;
pub mod rules;
pub mod service_addr;
mod service_info;
pub mod state;
pub mod syntax;

pub use cidr::Cidr;
pub use policies::Policies;
pub use service_addr::{NodeNetwork, Protocol, ServiceAddr};
pub(crate) use service_info::SOURCE_RANGES_ANNOTATION;
pub use state::{HealthCheck, Proxy, ServiceRef, Update};
