//! Runs chaos experiments. The controller uses the [`Runner`] for `Experiment` objects, and the
//! chaos harness uses it for plan files.
//!
//! - `controller`: runs each `Experiment` and `ClusterExperiment`, and writes its status.
//! - `runner`: the phases of one run.
//! - `context`: what the parts of a run share.
//! - `access`: what the author must pass before a node applies a fault or runs a probe.
//! - `injection`: one injection, from choosing its pods to ending its leases.
//! - `probes`: one check of a probe.
//! - `drain`: the fault `node-drain`.
//! - `targets`: finds pods and their addresses.
//! - [`leases`]: the requests to nodes and servers.

mod access;
mod context;
pub(crate) mod controller;
mod drain;
mod injection;
pub mod leases;
mod probes;
mod runner;
mod targets;

pub use context::{RunConfig, RunHost};
pub use runner::Runner;
