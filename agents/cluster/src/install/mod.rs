//! `kontiki server install` and `kontiki agent install`. Both are idempotent and can be run again
//! after an interruption.
//!
//! - `args`: their flags.
//! - `installer`: the shared steps, such as merging settings, checking ports and waiting for
//!   readiness.
//! - `systemd`: the systemd unit.
//! - `recover`: prepares the last surviving server to become a cluster of its own.
//! - `server`: creates, joins or restores a cluster.
//! - `agent`: finds a container runtime and obtains the node's certificate.

pub mod agent;
pub mod args;
mod installer;
mod recover;
pub mod server;
mod systemd;
