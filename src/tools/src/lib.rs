//! The commands with which people inspect and change a running cluster. All are API clients.
//!
//! - `login`: writes a kubeconfig that fails over between servers.
//! - `console`: serves the web console on localhost.
//! - `why`: explains the cluster's decisions.
//! - `history`: `kontiki history`, `diff`, `get` and `undo`.
//! - `apply`, `proto_export`: `kontiki apply` and `kontiki proto export`.
//! - `support_bundle`: collects diagnostics for a bug report.
//! - `discovery`: the resource types that a cluster serves.
//! - `transact`: commits a transaction through failovers.

pub mod apply;
pub mod console;
mod discovery;
pub mod history;
pub mod login;
pub mod proto_export;
pub mod support_bundle;
mod transact;
pub mod why;
