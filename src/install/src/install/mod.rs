//! `kontiki server install` and `kontiki agent install`. Both are idempotent and can be run again
//! after an interruption.
//!
//! - `args`: their flags.
//! - `installer`: the shared steps, such as merging settings and waiting for readiness.
//! - `preflight`, `floating`: the checks of the host, and of the floating address.
//! - `systemd`: the systemd unit.
//! - `keys`: the cluster key and the recovery key of a new or restored cluster.
//! - `restore`: reads a snapshot of Kontiki, kubeadm or k3s.
//! - `later_backups`: finds a later state of the cluster that is restored.
//! - `recover`: prepares the last surviving server to become a cluster of its own.
//! - `server`, `server_host`: creates, joins or restores a cluster.
//! - `agent`: finds a container runtime and obtains the node's certificate.
//! - `uninstall`: `kontiki uninstall`, which removes a server and an agent from their machine.

pub mod agent;
pub mod args;
mod floating;
mod installer;
mod keys;
mod later_backups;
mod preflight;
mod recover;
mod restore;
pub mod server;
mod server_host;
mod systemd;
pub mod uninstall;
