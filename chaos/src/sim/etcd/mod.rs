//! The etcd workload of a simulation.
//!
//! - [`load`]: the clients, which record their requests and responses.
//! - [`watcher`]: the watch clients.
//! - [`generator`]: random operations.
//!
//! The clients send their requests through [`crate::load::etcd`], as those of real runs do. They
//! choose them differently: here, some requests are meant to fail and some watchers to lag, whereas
//! a real run follows its plan's mix and rate, and measures failures and lag as a fault's impact.

pub mod generator;
pub mod load;
pub mod watcher;
