//! Raft consensus behind the [`Consensus`] trait, so that the rest of the store does not depend on
//! openraft.
//!
//! The modules are listed from the top down. Each imports only those that follow it.
//!
//! - [`probe`]: point-in-time Raft state for invariant checkers.
//! - [`node`]: the running member: startup, incoming RPCs and background maintenance.
//! - `corruption`: corruption checks across members, and the repair of a corrupt member.
//! - `leadership`: when a member campaigns, and when a leader gives way.
//! - [`membership`]: member IDs, and how members bootstrap, join and leave.
//! - `requests`: proposals and linearizable reads.
//! - `inner`: the state that all of the above share.
//! - `storage`: openraft's log storage and state machine, and the apply thread.
//! - `transport`: outgoing RPCs and snapshot streaming.
//! - `peers`: the peers' latest reports, and whether they show that this member was rolled back.
//! - `lease`: when the leader was last known to be at work.
//! - `election_history`: the elections that this member observed, and why it campaigned.
//! - `wire`: the encoding of messages between members.
//! - [`types`], [`runtime`], `task`: openraft's type configuration and async runtime, and helpers
//!   for timeouts and blocking calls.
//! - `config`, `consensus`: the configuration, and the interface to the rest of the store.
//!
//! # Invariants
//!
//! - No write is acknowledged before a quorum has fsynced it.
//! - A proposal is bound to the term of the leader that received it, so it is applied at most once,
//!   however often it is retried.
//! - An idle cluster appends no entries.
//! - The WAL is purged only up to the entry that the engine has flushed.
//! - A member that has lost its stored vote is refused. One that has lost its latest entries votes
//!   with restrictions until it has caught up.

mod config;
mod consensus;
mod corruption;
mod election_history;
mod inner;
mod leadership;
mod lease;
pub mod membership;
pub mod node;
mod peers;
pub mod probe;
mod requests;
pub mod runtime;
mod storage;
pub(crate) mod task;
#[cfg(test)]
mod tests;
mod transport;
pub mod types;
mod wire;

pub use config::{InitialMember, RaftConfig, StartError, Storage, Timings};
pub use consensus::{
    AppliedBatch, ApplySink, Consensus, DiskSpace, LeaderHandler, Member, RaftStatus, Role,
};
pub use election_history::VitalsHandler;
pub use membership::identity::{
    DEFAULT_SERVER_TOKEN, DEFAULT_STORE_TOKEN, cluster_id, default_token_for, member_id,
};
pub(crate) use membership::removal::is_removal_check;
pub use node::RaftNode;
pub(crate) use storage::salvage::read_stopped_member;
