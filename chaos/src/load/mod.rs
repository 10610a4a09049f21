//! Workload clients that record their requests and responses in the history.
//!
//! - [`kv`], [`lease`], [`watch`]: the store workload of real runs.
//! - [`etcd`]: their etcd client, which the simulator uses too.
//! - [`observer`]: records every change of the store.
//! - [`deployment`], [`informer`]: Kubernetes API clients.
//! - [`rollouts`], [`status`]: a user who keeps deploying, and an operator who watches the status.
//! - [`dial`], [`rest`]: connections to the members, and REST requests over them.

pub mod deployment;
pub mod dial;
pub mod etcd;
pub mod informer;
pub mod kv;
pub mod lease;
pub mod observer;
pub mod rest;
pub mod rollouts;
pub mod status;
pub mod watch;
