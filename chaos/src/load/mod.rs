//! Workload clients that record their requests and responses in the history.
//!
//! - [`kv`], [`lease`], [`watch`]: etcd clients.
//! - [`observer`]: records every change of the store.
//! - [`deployment`], [`informer`]: Kubernetes API clients.
//! - [`rollouts`], [`status`]: a user who keeps deploying, and an operator who watches the status.
//! - [`dial`], [`rest`]: connections to the members, and REST requests over them.

pub mod deployment;
pub mod dial;
pub mod informer;
pub mod kv;
pub mod lease;
pub mod observer;
pub mod rest;
pub mod rollouts;
pub mod status;
pub mod watch;
