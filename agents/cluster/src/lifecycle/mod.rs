//! What servers do to keep a cluster running: membership, joins, certificate renewal and CA
//! rotation.
//!
//! - `installed`: an installed server's files and its own certificates.
//! - `records`: the machine records in the store.
//! - `caller`: who has called a gRPC method.
//! - `ca_store`: the CAs in the store, whose keys may be encrypted.
//! - `key_store`: the cluster key in the store.
//! - `cluster_key`: passes the cluster key to the servers, and changes it.
//! - `witness_certs`: the certificates of a witness that has no CA keys.
//! - `revocation`: revokes the keys of removed machines and logins.
//! - `tokens`: revokes the join tokens that a removed login may still have.
//! - `removals`: keeps those revocations in force when an earlier state is restored.
//! - `membership`: adds, promotes, moves and removes Raft members.
//! - `ca_rotation`: replaces the CAs step by step.
//! - `supersession`: stops a server whose cluster was recovered without it.
//! - `data_format`: enables a new data format once every member can read it.
//! - `network`: stores the cluster's network settings, and serves them to agents.
//! - `policy_record`: lets a restore notice that it lacks the settings for access and auditing.
//! - `sickness`: the members on which a quorum must not depend.
//! - `service`: the gRPC service `kontiki.machine.v1.Machines`.

pub mod ca_rotation;
mod ca_store;
pub(crate) mod caller;
pub mod cluster_key;
pub mod data_format;
pub mod installed;
mod key_store;
pub mod membership;
pub mod network;
pub mod policy_record;
pub mod records;
pub mod removals;
pub mod revocation;
pub mod service;
pub mod sickness;
pub mod supersession;
mod tokens;
pub mod witness_certs;
