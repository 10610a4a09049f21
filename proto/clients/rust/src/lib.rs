//! A thin client for Kontiki's gRPC API. It uses all servers of a kubeconfig, retries writes with
//! idempotency keys, and resumes watches. For controllers, it has a cache, a work queue, and leader
//! election with fenced writes.
//!
//! Objects are any type that serde maps to Kubernetes JSON: your own structs, those of
//! `k8s-openapi`, or `serde_json::Value`. `docs/how-to/grpc-clients.md` in Kontiki's repository is the
//! manual.
//!
//! ```no_run
//! # async fn example() -> kontiki_sdk::Result<()> {
//! use kontiki_sdk::{Client, Selection};
//!
//! let client = Client::from_kubeconfig().await?;
//! let pods = client.api::<serde_json::Value>("v1", "pods");
//! for pod in pods.list(&Selection::default()).await?.items {
//!     println!("{}", pod["metadata"]["name"]);
//! }
//! # Ok(())
//! # }
//! ```

mod api;
mod backoff;
mod client;
mod config;
mod controller;
mod election;
mod error;
mod fence;
mod informer;
mod manifest;
mod mask;
mod object;
mod pool;
mod session;
mod unknown_fields;
mod watch;
mod work_queue;

pub mod envtest;

// Kontiki's own commands read kubeconfigs with these modules. They are not part of the stable API.
#[doc(hidden)]
pub mod credentials;
#[doc(hidden)]
pub mod kubeconfig;

pub use api::{Api, ObjectList};
pub use client::Client;
pub use config::Config;
pub use controller::Controller;
pub use election::Election;
pub use error::{Error, Result, Status};
pub use informer::Informer;
pub use manifest::parse_manifests;
pub use object::{Key, Selection};
pub use tonic::Code;
pub use watch::{Event, Watch};
pub use work_queue::WorkQueue;

/// The messages of `kontiki.api.v1.Resources`.
#[allow(clippy::all, reason = "generated code")]
pub mod proto {
    tonic::include_proto!("kontiki.api.v1");
}
