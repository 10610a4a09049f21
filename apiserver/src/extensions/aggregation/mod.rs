//! The API aggregation layer (kube-aggregator): proxies requests to the extension API server whose
//! Service an `APIService` names.
//!
//! - `aggregator`: the aggregated APIs and their discovery documents.
//! - `availability`: the metrics of their availability.
//! - `proxy`: forwards a request with the identity of its user.
//! - `namespace_deletion`: deletes their objects in a terminating namespace.
//! - `resource_metrics`: serves `metrics.k8s.io`, unless an `APIService` assigns it to another
//!   server.
//! - `front_proxy`: the identity with which this server authenticates to extension API servers.

pub(crate) mod aggregator;
mod availability;
pub(crate) mod front_proxy;
mod namespace_deletion;
pub(crate) mod proxy;
mod resource_metrics;
