//! Kubernetes audit logging: records who made each request, and its outcome, as `audit.k8s.io/v1`
//! events. `filters::audit` builds the events.
//!
//! - `context`: audit annotations and other data that are collected while a request is handled.
//! - `cluster_calls`: the resources as which calls for machines, tokens and upgrades are logged.
//! - `backend`: holds the audit policy and passes events to the log file and the webhook.
//! - `log_file`: writes JSON lines and rotates the file.
//! - `webhook`: sends batches of events to a remote server.

pub(crate) mod backend;
pub(crate) mod cluster_calls;
pub(crate) mod context;
pub(crate) mod log_file;
pub(crate) mod webhook;
