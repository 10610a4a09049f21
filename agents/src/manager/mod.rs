//! The controller manager: starts and stops the controllers, the scheduler and the autoscalers.
//!
//! - `config`: [`ControllersConfig`].
//! - `kubelet_leases`: the heartbeats of nodes that have no session.
//! - `leader`: [`Controllers`] runs only while the local member is the Raft leader, fenced by its
//!   term.
//! - `node_collector`: metrics of the zones, and events for nodes that come and go.

mod config;
mod kubelet_leases;
mod leader;
mod node_collector;

pub use config::ControllersConfig;
pub use leader::Controllers;
