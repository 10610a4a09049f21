//! Measurements that are computed from the history of a run.
//!
//! - [`floating`]: how soon the API answered at its floating address after each fault.
//! - [`impact`]: how each fault affected the store and its clients.
//! - [`recovery`]: how long workloads took to recover from a node failure.
//! - [`service`]: for how long each fault stopped new Deployments, and how fast status followed it.

pub mod floating;
pub mod impact;
pub mod recovery;
pub mod service;
