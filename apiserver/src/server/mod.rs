//! Composes the API server from its parts and runs it.
//!
//! - `config`, `security`: what the caller configures.
//! - `handle`: starts the server and controls it at run time.
//! - `parts`: builds every layer and connects them.
//! - `scope`: whether the server is part of a cluster, or replaces kube-apiserver.
//! - `tasks`: spawns the background tasks.
//! - `listener`, `tls`: accept connections and drain them at shutdown.
//! - `closed_address`: drains the connections to an address that moves to another server.
//! - `newcomers`: limits the connections on which nobody has authenticated.
//! - `local`: connections from the controllers in the same process.
//! - `router`: passes a request to the front end or endpoint that serves its path.
//! - `endpoints`: the paths that are not resources.
//! - `health`: the health checks.

pub(crate) mod closed_address;
pub(crate) mod config;
mod endpoints;
pub(crate) mod handle;
mod health;
mod listener;
pub(crate) mod local;
mod newcomers;
mod parts;
mod router;
pub(crate) mod scope;
pub(crate) mod security;
mod tasks;
pub(crate) mod tls;
