//! Core types and traits shared by all Kontiki crates.
//!
//! This crate does no I/O, reads no clock and depends on no async runtime. Every other crate may
//! depend on it, and it depends on no Kontiki crate but `kontiki-machinery`.
//!
//! - [`ids`]: numeric newtypes such as [`Revision`], [`Term`], [`LogIndex`], [`MemberId`] and
//!   [`LeaseId`].
//! - [`key`]: byte keys and key ranges, with etcd's rules for `range_end`.
//! - [`object`]: Kubernetes object identifiers, and the conversion between `resourceVersion` and
//!   [`Revision`].
//! - [`auth`]: etcd's authentication and authorization errors.
//! - [`backoff`]: exponential back-off between retries.
//! - [`build_info`]: the commit and the profile of the running binary.
//! - [`error_chain`]: formatting of an error together with its sources.
//! - [`code`]: error codes, each with its gRPC code, HTTP status, Kubernetes reason and retry
//!   policy.
//! - [`local_storage`]: labels, annotations and the finalizer of node-local volumes.
//! - [`limits`]: every resource limit, and what happens when it is reached.
//! - [`format`](mod@format): storage format versions.
//! - [`gaps`]: API fields that are accepted but not implemented yet.
//! - [`invariant`]: named invariants, which [`check!`] and [`require!`] assert.
//! - [`metrics`]: content negotiation for metrics endpoints.
//! - [`mod@mutant`]: deliberate bugs for mutation testing of the chaos harness.
//! - [`kv`]: the interface between the API server and the store, [`kv::Kv`], with its requests and
//!   responses.
//! - [`mod@env`]: the interface to clocks, task spawning and randomness.
//! - [`net`]: the transport interface between store members.
//! - [`node_features`]: the features that nodes declare.
//! - [`problem`]: what a component reports to `kontiki status`.
//! - [`etcd_messages`]: error messages that etcd clients match on.
//! - [`trace`]: the distributed tracing context and the names of all spans.
//! - [`yaml`]: limits, YAML 1.1 scalars and a writer for YAML.

pub mod auth;
pub mod backoff;
pub mod build_info;
pub mod code;
pub mod env;
pub mod error_chain;
pub mod etcd_messages;
pub mod format;
pub mod gaps;
pub mod ids;
pub mod invariant;
pub mod key;
pub mod kv;
pub mod limits;
pub mod local_storage;
pub mod metrics;
pub mod mutant;
pub mod net;
pub mod node_features;
pub mod object;
pub mod problem;
pub mod trace;
pub mod yaml;

pub use auth::AuthError;
pub use code::Code;
pub use error_chain::format_error_chain;
pub use ids::{LeaseId, LogIndex, MemberId, Revision, Term, Uid, WatchId};
pub use key::KeyRange;
pub use kv::KvError;

/// A boxed future, as returned by the methods of object-safe traits.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn std::future::Future<Output = T> + Send + 'a>>;
