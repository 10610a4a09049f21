//! Keeps servers and nodes in their cluster: their settings, certificates, membership, backups and
//! upgrades.
//!
//! Each module imports only modules that are listed before it.
//!
//! - `host`: this machine's name, addresses and files.
//! - `migrations`: converts what earlier releases have stored.
//! - `pki`: CAs, certificates and join tokens.
//! - `client`: kubeconfigs, and clients of the Kubernetes API, the store and the Machines service.
//! - `backup`: saves and restores snapshots of the store.
//! - `config`: the flags of a server and an agent, and the file that holds them.
//! - `store`: configures a server's store member.
//! - `lifecycle`: membership, certificate renewal and CA rotation of a running cluster.
//! - `upgrade`: rolling upgrades, and their rollback.
//! - `sandbox`: restores a backup for `kontiki up --from`.

pub mod backup;
pub mod client;
pub mod config;
pub mod host;
pub mod lifecycle;
pub mod migrations;
pub mod pki;
pub mod sandbox;
pub mod store;
pub mod upgrade;
