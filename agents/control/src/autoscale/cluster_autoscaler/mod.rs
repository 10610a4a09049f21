//! The cluster autoscaler: decides which node groups to scale up and which nodes to remove.
//!
//! It simulates scheduling with the scheduler's own filters on a copy of the scheduler's snapshot.
//! [`Planner`] is the entry point.

mod backoff;
mod node_group;
mod planner;
mod readiness;
mod scale_down;
mod scale_up;
mod simulator;

pub use k8s_openapi::api::core::v1::Node;
pub use node_group::{Instance, NodeGroup, Settings};
pub use planner::{Iteration, Planner, Step};
pub use simulator::{ClusterSimulator, needs_scale_up};
