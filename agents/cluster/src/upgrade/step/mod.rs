//! The decisions of an upgrade, as one step function for each process that takes part. A step takes
//! what was observed and the time, and returns what to do. It does no I/O and reads no clock, so
//! `kontiki chaos sim --upgrades` runs the same code as the real processes.
//!
//! Two versions run side by side in every upgrade. The records, the requests and the files that
//! these steps exchange must therefore keep their meaning.
//!
//! - `order`: which machine is next.
//! - `preflight`: finds the machines that would fail, before anything is changed.
//! - [`server`]: how a request changes the stored upgrade.
//! - [`coordinator`]: the leader hands out the turns.
//! - [`updater`]: a server or an agent takes its turn.
//! - [`supervisor`]: a machine switches to the new binary, and back if that fails.
//! - [`apply`]: `kontiki upgrade apply` starts an upgrade, and follows it.

pub mod apply;
pub mod coordinator;
mod order;
mod preflight;
pub mod server;
pub mod supervisor;
pub mod updater;
