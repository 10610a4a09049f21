//! The clients in proto/clients: the thin ones for Go, Python and Rust, and the examples for stock
//! gRPC libraries.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod failover;
mod fixture;
mod gate;
pub(crate) mod go;
mod greeter;
mod history;
pub(crate) mod process;
mod python;
mod replicas;
mod rust;
mod rust_election;
