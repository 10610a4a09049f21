//! What controllers, the scheduler, the API client and the node agent all know about Kubernetes
//! objects. This crate has no async code, clock, randomness or I/O.
//!
//! - [`kind`]: the table of built-in kinds, and a registry of all others.
//! - [`decode`]: decoding of API objects into typed structs.
//! - [`store`], [`packed`], [`cluster_state`]: the informer caches.
//! - [`plan`]: API writes, represented as data.
//! - [`meta`], [`conditions`], [`finalizers`], [`selector`], [`taint`], [`quantity`], [`intstr`],
//!   [`name`]: helpers for API types.
//! - [`resources`], [`host_port`], [`node_affinity`], [`pending`]: what a pod requests, where it may
//!   run, and whether it waits for the scheduler.
//! - [`pv_helpers`], [`attachment`]: PVs, PVCs and VolumeAttachments.
//! - [`cloud_provider`]: the taint and the annotation that a cloud controller manager reads.
//! - [`dra`]: dynamic resource allocation.
//! - [`failover`]: the lease on a pod that must never run twice.
//! - [`suspicion`]: the state of a node that has just become silent.
//! - [`node_silence`]: the periods in which the leader hears from no node.
//! - [`feed`]: what each node needs to know besides its own pods.
//! - [`proxy`]: a node's nftables rules for Services and NetworkPolicies.
//! - [`load_balancer`]: the addresses of LoadBalancer Services, and the nodes that hold them.
//! - [`cluster_network`]: the cluster's CIDRs and DNS settings.
//! - [`network_conditions`]: the faults that a node reports about its network.
//! - [`dns`]: answers to cluster DNS queries.
//! - [`plural`]: counts in messages.

pub mod attachment;
pub mod cloud_provider;
pub mod cluster_network;
pub mod cluster_state;
pub mod conditions;
pub mod decode;
pub mod decoded_size;
pub mod dns;
pub mod dra;
pub mod failover;
pub mod feed;
pub mod finalizers;
pub mod host_port;
mod index;
pub mod intstr;
pub mod kind;
mod lazy;
pub mod load_balancer;
pub mod meta;
pub mod name;
pub mod network_conditions;
pub mod node_affinity;
pub mod node_silence;
pub mod packed;
pub mod pending;
pub mod plan;
pub mod plural;
pub mod proxy;
pub mod pv_helpers;
pub mod resources;
pub mod selector;
pub mod store;
pub mod suspicion;
pub mod taint;

pub use cluster_state::ClusterState;
pub use kind::Kind;
pub use kontiki_machinery::quantity;
pub use lazy::SharedJson;
pub use plan::{Action, Plan};
