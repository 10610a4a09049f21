//! Small helpers that several layers use.
//!
//! - `env`: timestamps, UIDs and name suffixes.
//! - `shutdown`: the signal that the server is stopping.
//! - `keyed_mutex`: an async mutex per key.
//! - `blocking`: blocking calls that may never return.
//! - `body_tap`: observes an HTTP body as it streams.
//! - `cache`: a bounded cache.
//! - `conditions`: updates `status.conditions`.
//! - `config_file`: reads Kubernetes-style configuration files.
//! - `go_json`: JSON errors in the words of Go's decoder.
//! - `secret`: compares secrets.
//! - `tls`: PEM parsing.

pub(crate) mod blocking;
pub(crate) mod body_tap;
pub(crate) mod cache;
pub(crate) mod conditions;
pub(crate) mod config_file;
pub(crate) mod env;
pub(crate) mod go_json;
pub(crate) mod keyed_mutex;
pub(crate) mod secret;
pub(crate) mod shutdown;
pub(crate) mod tls;
