//! `kontiki bench cluster`: a whole control plane under the load of upstream's clusterloader2 test.
//!
//! - `command`: the flags, and the control planes to measure.
//! - `workload`: the Deployments of the load, and their manifests.
//! - `load`: registers the nodes, and creates, scales, rolls and deletes the Deployments.
//! - `convergence`: tells from lists whether the controllers have finished.
//! - `probes`: measures latencies and failover with single-pod Deployments.
//! - `phases`: runs those steps in order, and measures each.
//! - `api`: timed API requests.
//! - `node`: the simulated nodes.
//! - `tracker`: what the nodes have observed.
//! - `monitor`: samples resource usage, and shows progress.
//! - `report`: the results as a table, as JSON and as a chart.

mod api;
mod command;
mod convergence;
mod load;
mod monitor;
mod node;
mod phases;
mod probes;
mod report;
mod tracker;
mod workload;

pub(crate) use command::{ClusterArgs, run};
