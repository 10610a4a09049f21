//! Simulates rolling upgrades under faults: `kontiki chaos sim --upgrades`.
//!
//! The command, the servers, the updaters and the supervisors run the product's own step functions
//! from [`kontiki_cluster::upgrade::step`]. Everything around them is a small model: the store is a
//! set of registers that needs a quorum, and a binary is a version with a behavior. A process
//! performs at most one action in each tick, so a fault can fall between any two.
//!
//! - `check`: the rules. It sees only what really runs where, and imports nothing of the product.
//! - `releases`: the signed releases, of which some do not work.
//! - `faults`: the random choices of a run, and its trace.
//! - `machine`: the binaries, files and processes of one machine.
//! - `cluster`: the store, the network and the servers' side of each request.
//! - `processes`: performs the actions of the updaters and the supervisors.
//! - `operator`: runs `upgrade apply`, `upgrade cancel` and `key enable`.
//! - `run`: one run from a seed to its verdict.
//! - [`cli`]: runs many seeds.

mod check;
pub mod cli;
mod cluster;
mod faults;
mod machine;
mod operator;
mod processes;
mod releases;
mod run;

pub use releases::Releases;
pub use run::run;
