//! Checks that a machine can be a server or a node, and names the remedy for each problem. Both
//! `kontiki doctor` and `install` run these checks.
//!
//! - `report`: the findings.
//! - `kernel`, `runtime`, `network`, `closed_ports`, `floating`: the checks.
//! - `machine`: which checks apply to which role.
//! - `command`: `kontiki doctor`.

mod closed_ports;
pub mod command;
pub(crate) mod floating;
mod kernel;
pub(crate) mod machine;
pub(crate) mod network;
pub mod report;
pub(crate) mod runtime;
