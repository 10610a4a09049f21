//! The lifecycle of a Kontiki cluster: installing it, running its servers and agents, renewing its
//! certificates, backing it up, upgrading it and explaining its state.
//!
//! Each module imports only modules that are listed before it.
//!
//! - `host`: this machine's name, addresses and files.
//! - `telemetry`: logging and trace export.
//! - `pki`: CAs, certificates and join tokens.
//! - `client`: kubeconfigs, and clients of the Kubernetes API, the store and the Machines service.
//! - `backup`: saves and restores snapshots of the store.
//! - `memory`: the memory budget of a server.
//! - `config`: the flags of a server and an agent, and the file that holds them.
//! - `store`: configures and runs a server's store member.
//! - `fitness`: makes a sick server leave leadership and clients to the others.
//! - `lifecycle`: membership, certificate renewal, CA rotation and upgrades of a running cluster.
//! - `status`: the status report and the web console.
//! - `server`, `agent`: assemble a server and a node agent from their flags.
//! - `doctor`: checks that this machine can be a server or a node.
//! - `migrate`: converts the snapshot of a kubeadm or k3s cluster.
//! - `sandbox`: restores a backup for `kontiki up --from`.
//! - `install`: creates or joins a cluster, and starts the systemd service.
//! - `login`: writes a kubeconfig that fails over between servers.
//! - `why`: explains the cluster's decisions.
//! - `history`: `kontiki history`, `diff`, `get` and `undo`.
//! - `apply`, `proto_export`: `kontiki apply` and `kontiki proto export`.

pub mod agent;
pub mod apply;
pub mod backup;
pub mod client;
pub mod config;
pub mod doctor;
pub mod fitness;
pub mod history;
pub mod host;
pub mod install;
pub mod lifecycle;
pub mod login;
pub mod memory;
mod migrate;
mod moment;
pub mod pki;
pub mod proto_export;
pub mod sandbox;
pub mod server;
pub mod status;
pub mod store;
pub mod telemetry;
pub mod why;
