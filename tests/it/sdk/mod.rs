//! The clients in proto/clients: the thin ones for Python and Rust, and the examples for stock gRPC
//! libraries.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod failover;
mod fixture;
pub(crate) mod process;
mod python;
mod rust;
