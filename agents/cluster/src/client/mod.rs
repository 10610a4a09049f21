//! Clients of a running cluster, and the flags and files that tell them where it is.
//!
//! - `select`: decides which cluster a command uses.
//! - `webhook_config`: reads the kubeconfig of a webhook.
//! - `manifests`: reads objects from files.
//! - `etcd`: the endpoint and credential flags for a store.
//! - `members`: the store's membership API.
//! - `elections`: the election history of the store's members.
//! - `network`: the cluster's network settings.
//! - `machines`: the gRPC service `kontiki.machine.v1.Machines`.
//! - `known_epoch`: keeps nodes and logins away from the servers of a superseded cluster.
//! - `cert_manager`: certificate renewal and server discovery for nodes and logins.

pub mod cert_manager;
pub mod elections;
pub mod etcd;
pub(crate) mod known_epoch;
pub mod machines;
pub mod manifests;
pub mod members;
pub mod network;
pub mod select;
pub(crate) mod webhook_config;
