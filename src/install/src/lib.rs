//! Sets up a machine as a server or a node, and removes it again. Only the `kontiki` command uses
//! this crate: a running server or agent needs none of it.
//!
//! - `doctor`: checks that this machine can be a server or a node.
//! - `migrate`: converts the snapshot of a kubeadm or k3s cluster.
//! - `install`: creates, joins or restores a cluster, and starts the systemd service.

pub mod doctor;
pub mod install;
mod migrate;
