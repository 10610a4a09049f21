//! Replaces the leader sooner than Raft's election timeout would.
//!
//! - `transfer`: the leader hands over to another voter.
//! - `disk_stall`: triggers a transfer when the leader's disk is slow.
//! - `failover`: followers detect a dead leader by its closed port.
//! - `leader_timeout`: followers detect a silent leader.
//! - `reachability`: triggers a transfer when the followers cannot connect to the leader.
//! - `sole_voter`: the only voter of a cluster elects itself while it starts.

pub(crate) mod disk_stall;
pub(crate) mod failover;
pub(crate) mod leader_timeout;
pub(crate) mod reachability;
pub(crate) mod sole_voter;
pub(crate) mod transfer;
