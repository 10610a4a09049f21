//! Rolling upgrades.
//!
//! `kontiki upgrade apply` stores an upgrade in the cluster and uploads the release to the servers.
//! The leader then gives one machine at a time its turn, so the upgrade needs the command no longer.
//! In its turn, a machine's updater verifies the release, and a supervisor tries the new binary.
//!
//! [`step`] makes every decision, without I/O. The other modules observe and act for it.
//!
//! - `release`: a release's signature, checksums and archives.
//! - `installation`: the binary and the units of this machine.
//! - `staging`: unpacks and checks a new binary.
//! - `trial`: the state on disk while a new binary has to prove that it works.
//! - `versions`: the oldest version with which this one can share a cluster.
//! - `plan`: `kontiki upgrade plan`, the steps of an upgrade by hand.
//! - `supervisor`, `updater`: a machine's part.
//! - `record`: the upgrade and the machines' binaries in the store.
//! - `archives`: a server's copies of the release's archives.
//! - `service`: the gRPC service `kontiki.machine.v1.Upgrades`.
//! - `member`, `node`: what a server and an agent run for upgrades.
//! - `upload`: sends the archives to the servers.
//! - `command`: `kontiki upgrade apply`, `status` and `cancel`.

mod archives;
pub mod command;
pub mod installation;
mod member;
mod node;
mod plan;
mod record;
pub mod release;
mod service;
pub mod staging;
pub mod step;
pub mod supervisor;
pub mod trial;
mod updater;
mod upload;
pub mod versions;

pub use member::MemberUpgrades;
pub use node::NodeUpgrades;
pub use plan::{INSTALLED, Instructions, STARTED_WITH_FLAGS, list_members, plan, upgrade_order};
