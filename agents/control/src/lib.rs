//! The logic of kube-controller-manager, kube-scheduler, kube-proxy and cluster DNS, written as
//! pure functions.
//!
//! A reconcile has the form `(key, state, now) -> plan`. This crate has no async code, clock,
//! randomness or I/O. The controller runtime (`kontiki-agents`) fills the [`ClusterState`] from
//! watches, calls the [`controllers`], and executes the plans that they return.
//!
//! - [`kind`]: the table of built-in kinds, and a registry of all others.
//! - [`store`], [`packed`], [`cluster_state`]: the informer caches that controllers read.
//! - [`decode`]: decoding of API objects into typed structs.
//! - [`plan`]: the actions that a controller can request.
//! - [`meta`], [`conditions`], [`selector`], [`taint`], [`quantity`], [`intstr`], [`name`]: helpers
//!   for API types.
//! - [`resources`], [`node_affinity`], `pending`: what a pod requests, where it may run, and
//!   whether it waits for the scheduler. Caches, controllers and the scheduler share them.
//! - [`dra`]: the rules of dynamic resource allocation that they and the node agent share.
//! - [`controllers`]: one file per controller, grouped by subject, and the list of all controllers.
//! - [`autoscale`]: pod and node autoscaling.
//! - [`failover`]: the lease on a pod that must never run twice.
//! - [`node_silence`]: the periods in which the leader hears from no node.
//! - [`feed`]: what each node needs to know besides its own pods.
//! - [`proxy`]: a node's nftables rules for Services and NetworkPolicies.
//! - [`scheduler`]: the scheduler's snapshot, filters, scores and diagnosis.
//! - [`cluster_network`]: the cluster's CIDRs and DNS settings.
//! - [`dns`]: answers to cluster DNS queries.

pub mod autoscale;
pub mod cluster_network;
pub mod cluster_state;
pub mod conditions;
pub mod controllers;
pub mod decode;
mod decoded_size;
pub mod dns;
pub mod dra;
pub mod failover;
pub mod feed;
mod index;
pub mod intstr;
pub mod kind;
mod lazy;
pub mod meta;
pub mod name;
pub mod node_affinity;
pub mod node_silence;
pub mod packed;
mod pending;
pub mod plan;
pub mod proxy;
pub mod resources;
pub mod scheduler;
pub mod selector;
pub mod store;
pub mod taint;

pub use cluster_state::ClusterState;
pub use kind::Kind;
pub use kontiki_machinery::quantity;
pub use plan::{Action, Plan};
