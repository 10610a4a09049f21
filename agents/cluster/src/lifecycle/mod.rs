//! What servers do to keep a cluster running: membership, joins, certificate renewal, CA rotation
//! and upgrades.
//!
//! - `installed`: an installed server's files and its own certificates.
//! - `records`: the machine records in the store.
//! - `revocation`: revokes the keys of removed machines and logins.
//! - `membership`: adds, promotes, moves and removes Raft members.
//! - `ca_rotation`: replaces the CAs step by step.
//! - `supersession`: stops a server whose cluster was recovered without it.
//! - `data_format`: enables a new data format once every member can read it.
//! - `network`: stores the cluster's network settings, and serves them to agents.
//! - `service`: the gRPC service `kontiki.machine.v1.Machines`.
//! - `diagnosis`: explains why a server cannot serve.
//! - `tasks`: a server's background tasks and graceful shutdown.
//! - `witness`: runs a member that has no API server.
//! - `upgrade`: plans a rolling upgrade.
//! - `uninstall`: `kontiki uninstall`, which removes a server and an agent from their machine.

mod ca_rotation;
pub(crate) mod data_format;
pub(crate) mod diagnosis;
pub(crate) mod installed;
mod membership;
pub(crate) mod network;
pub(crate) mod records;
mod revocation;
mod service;
pub(crate) mod supersession;
pub(crate) mod tasks;
pub mod uninstall;
pub mod upgrade;
pub(crate) mod witness;
