//! Decides which servers are fit to lead and to serve, and makes an unfit one step aside.
//!
//! A server can be healthy for Raft and useless otherwise: its API port is blocked, its clock is
//! wrong, or everything but its store hangs. Each server therefore reports its own problems, probes
//! the ports of its peers, and exchanges the results with them. All servers draw the same
//! conclusions from those reports. Fitness is relative: a server steps aside only for a fitter one,
//! so a problem that all share changes nothing.
//!
//! - `problem`: how the causes of problems explain each other, and how to build one.
//! - `assess`: finds each member's problems in the reports. Pure.
//! - `judge`: decides who steps aside, and when. Pure.
//! - `endpoints`: decides which servers belong in the `kubernetes` Service. Pure.
//! - `slow_disks`: lengthens the delays of problems while most disks are slow. Pure.
//! - `reports`: the latest report of each member.
//! - `platform`: what the monitor needs from the operating system.
//! - `probe`: probes the ports of the other members.
//! - `watchdog`: ends a process that hangs.
//! - `overruns`: handles a reconcile that never returns.
//! - `self_check`: the checks that must work while the rest of the server hangs.
//! - `monitor`: the thread that runs all of the above.
//! - `local`: collects what the rest of the server knows about itself.
//! - `simulated`: the monitor for simulations.
//! - `witness_transfer`: makes a witness pass leadership on.
//! - `write_guard`: rejects the writes of a server whose encryption keys do not match.

mod assess;
mod endpoints;
mod judge;
pub(crate) mod local;
mod monitor;
mod overruns;
mod platform;
mod probe;
mod problem;
mod reports;
mod self_check;
pub mod simulated;
mod slow_disks;
#[cfg(test)]
mod tests;
mod watchdog;
pub(crate) mod witness_transfer;
pub(crate) mod write_guard;

pub use judge::Verdict;
pub(crate) use monitor::Monitor;
pub(crate) use overruns::OverrunWatch;
