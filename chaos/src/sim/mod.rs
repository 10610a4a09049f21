//! Deterministic simulation testing: real store members and real etcd clients on a simulated
//! network, disk and clock, all in one thread.
//!
//! The same schedule produces the same run, event by event, because the simulation uses one thread
//! and a virtual clock, and derives every random choice from the seed.
//!
//! From the bottom up:
//! - [`runtime`]: simulated processes, random streams and the trace.
//! - [`transport`]: the network, and the Raft and HTTP transports on top of it.
//! - [`schedule`]: the parameters and faults of a run as data, from a seed or a plan.
//! - [`oracle`]: checks Raft invariants on the members' internal state at every step.
//! - [`etcd`]: the etcd clients, which record a history.
//! - [`kube`]: the Kubernetes control plane, nodes and API clients.
//! - [`refusals`]: decides whether a restore was right to refuse a second.
//! - [`backups`]: ships the members' changes, and checks restores from them.
//! - [`cluster`]: the members and their machines.
//! - [`nemesis`]: injects and heals the faults.
//! - [`step_aside`]: checks that a sick server gives up leadership.
//! - [`run`]: one run from start to verdict.
//! - [`cli`]: `kontiki chaos sim` and `kontiki chaos replay`.
//! - [`seed_runs`]: runs many seeds of the two simulations that follow.
//! - [`liveness`]: searches for conditions under which the store stops although it could go on.
//! - [`upgrade`]: a separate, much smaller simulation of rolling upgrades.

#[cfg(test)]
mod backup_tests;
pub mod backups;
pub mod cli;
pub mod cluster;
pub mod etcd;
pub mod kube;
pub mod liveness;
pub mod nemesis;
pub mod oracle;
pub mod refusals;
pub mod run;
pub mod runtime;
pub mod schedule;
pub mod seed_runs;
pub mod step_aside;
#[cfg(test)]
mod tests;
pub mod transport;
pub mod upgrade;
