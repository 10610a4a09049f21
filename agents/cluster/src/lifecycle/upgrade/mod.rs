//! Rolling upgrades.
//!
//! `kontiki upgrade apply` stores an upgrade in the cluster and uploads the release to the servers.
//! The leader then gives one machine at a time its turn, so the upgrade needs the command no longer.
//! The machine's part is in `client::updater`.
//!
//! - `plan`: `kontiki upgrade plan`, the steps of an upgrade by hand.
//! - `record`: the upgrade and the machines' binaries in the store.
//! - `order`: which machine is next.
//! - `archives`: a server's copies of the release's archives.
//! - `coordinator`: the leader's part.
//! - `service`: the gRPC service `kontiki.machine.v1.Upgrades`.
//! - `member`: runs those two, and the member's own updater.
//! - `preflight`: finds the machines that would fail, before anything is changed.
//! - `upload`: sends the archives to the servers.
//! - `sickness`: the members on which a quorum must not depend.
//! - `command`: `kontiki upgrade apply`, `status` and `cancel`.

mod archives;
pub mod command;
mod coordinator;
mod member;
mod order;
mod plan;
mod preflight;
mod record;
mod service;
mod sickness;
mod upload;

pub use member::MemberUpgrades;
pub use plan::{INSTALLED, Instructions, STARTED_WITH_FLAGS, list_members, plan, upgrade_order};
pub use sickness::Sicknesses;
pub(crate) use sickness::find_sick_members;
