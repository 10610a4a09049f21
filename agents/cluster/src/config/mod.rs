//! The settings of `kontiki server` and `kontiki agent`. Each is both a flag and a key in
//! `config.yaml`.
//!
//! - `server`: the server's flags, which include the next six.
//! - `machine`: installed servers, graceful shutdown and scheduled backups.
//! - `security`: authentication, CSR signing, flow control, auditing and encryption at rest.
//! - `authorization`: the authorizers; part of `security`.
//! - `node_groups`: the cluster autoscaler.
//! - `node_monitor`: heartbeats, and the detection of failed nodes.
//! - `history`: the retention of the object history.
//! - `agent`: the agent's flags, which include `node_policy`.
//! - `node_policy`: static pods, reserved resources, eviction and image garbage collection.
//! - `kubelet`: the agent's other flags that the kubelet also has; part of `node_policy`.
//! - `network`: the cluster's CIDRs and domain, and a node's pod network and DNS.
//! - `floating`: the API's floating address, and the addresses of LoadBalancer Services.
//! - `tls`: the certificate flags that both have.
//! - `kube_apiserver`: the flags of the API server for envtest, which has no configuration file.
//! - `heading`: the headings in `--help`.
//! - `file`: reads and writes `config.yaml`.
//! - `check`: checks the files that a server's flags name.
//! - `memory`: the value of `--memory`.
//! - `node_address`: a node's addresses, and what is derived from them.
//! - `settings`: the settings on which servers must agree.
//! - `policy`: those of them that control access and auditing, with their files.

pub mod agent;
mod authorization;
pub mod check;
pub mod file;
pub mod floating;
mod hardening;
pub mod heading;
mod history;
pub mod kube_apiserver;
mod kubelet;
pub mod machine;
mod memory;
pub mod network;
pub mod node_address;
pub mod node_groups;
mod node_monitor;
pub mod node_policy;
pub mod policy;
pub mod security;
pub mod server;
pub mod settings;
pub mod tls;
