//! Outgoing Raft RPCs, and snapshot streaming in both directions.
//!
//! - `client`: openraft's network traits for one peer.
//! - `append_stream`: the pipelined stream of entries to one follower.
//! - `heartbeat`: heartbeats whose responses take longer than their interval.
//! - `relay`: vote requests that go through another member.
//! - `snapshot`: sends and receives the files of a snapshot.
//! - `snapshot_transfers`: the state needed to resume an interrupted transfer.
//! - `network`: the state that all clients share.

mod append_stream;
pub(crate) mod client;
mod heartbeat;
pub(crate) mod network;
pub(crate) mod relay;
pub(crate) mod snapshot;
pub(crate) mod snapshot_transfers;
