//! The node session: one gRPC stream to any server, which delivers pods to the agent, and
//! heartbeats and pod statuses to the server.
//!
//! - `client`: maintains the stream and sends heartbeats
//! - `retry`: decides when the next server is tried
//! - `outbox`: queues pod statuses until the server has stored them
//! - [`node_status`]: the Node object that the agent registers, and its conditions
//! - `usage`: the node's CPU and memory usage for heartbeats

mod client;
pub mod node_status;
mod outbox;
mod retry;
pub(crate) mod usage;

pub use client::{HeartbeatData, Session, SessionEvent};
pub use outbox::StatusOutbox;
