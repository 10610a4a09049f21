//! Chaos testing harness: injects faults into a Kontiki cluster and checks that its guarantees
//! hold.
//!
//! The clients of a run record one **history**, and one set of **checkers** verifies it. The
//! checkers share no code with the state machine under test, because a model that imports the
//! implementation would also reproduce its bugs.
//!
//! The faults are defined in [`kontiki_experiment::fault`].
//!
//! In the order of a run:
//! - [`cli`]: the `kontiki chaos` command line.
//! - [`plan`]: topology, workload, faults and expectations of a run, from a file or built in.
//! - [`sim`]: simulation mode, which runs the real store deterministically from a seed.
//! - [`real`]: real-process mode, which runs the real binary and injects faults into its processes.
//! - [`load`]: workload clients that record their operations.
//! - [`history`]: the record of a run, including every client operation.
//! - [`check`]: the checkers for the store and for the control plane.
//! - [`measure`]: the impact of each fault on the store and on workloads.
//! - [`verdict`]: the result of a run and its exit code.
//! - [`report`]: HTML, JSON and JUnit reports.
//!
//! For users' own software:
//! - [`operator`]: tests an operator with a fault at each of its API calls.
//! - `manifests`: reads and applies their manifests.
//! - `subprocess`: runs tools such as kubectl with a deadline.
//!
//! The harness is itself tested:
//! - [`mutants`]: the catalogue of deliberately injected bugs.
//! - [`score`]: how many of them the simulation catches.

pub mod check;
pub mod cli;
#[cfg(test)]
mod fault_name_tests;
pub mod history;
pub mod load;
mod manifests;
pub mod measure;
pub mod mutants;
pub mod operator;
pub mod plan;
pub mod real;
pub mod report;
pub mod score;
pub mod sim;
mod subprocess;
pub mod verdict;

use std::path::PathBuf;

/// Settings that the `kontiki` binary passes to the harness.
#[derive(Clone, Debug)]
pub struct HarnessConfig {
    /// The running version, with the commit if it is known.
    pub version: &'static str,
    /// The binary that servers and nodes run. `None` means the current executable.
    pub binary: Option<PathBuf>,
    /// An earlier build that servers and nodes run at every second start.
    pub earlier_binary: Option<PathBuf>,
    /// Whether servers and nodes are started with command-line flags instead of being installed.
    pub start_with_flags: bool,
}
