//! Chaos experiments on a user's application. This crate has the types and rules that the API
//! server, the controller, the node agent and the chaos harness share. It does no I/O.
//!
//! An experiment is a schedule of faults and a list of probes. Whoever runs it places each fault as
//! a *lease* on a node or a server, which ends the fault by itself unless the lease is renewed.
//!
//! - [`spec`]: an experiment, and the injections that its schedule expands to.
//! - [`fault`]: every fault, also those that only the chaos harness injects.
//! - [`target`], [`probe`]: the other parts of a spec.
//! - [`validate`]: parses a spec, and checks what it may reach.
//! - [`status`]: the state of a run, the thresholds of probes, and the verdict.
//! - [`lease`]: the requests to nodes and servers.
//! - [`author`]: the user as whom an experiment acts.
//! - [`crd`]: the resources `Experiment` and `ClusterExperiment`.
//! - [`migrate`]: the names that faults had in stored data before version 0.5.0.
//! - [`duration`], [`rng`]: durations and seeded random choices, which chaos plans use too.

pub mod author;
pub mod crd;
pub mod duration;
pub mod fault;
pub mod lease;
pub mod migrate;
pub mod probe;
pub mod rng;
pub mod spec;
pub mod status;
pub mod target;
pub mod validate;
