//! Decides who leads, and when. openraft only conducts the elections: its own timeouts are fixed, and
//! stop a cluster whose disks are slow.
//!
//! The aim is that the cluster takes writes whenever some member has working links to a quorum whose
//! disks complete writes, and that a leader gives way only to a member that is known to be better.
//!
//! - `campaign`: when a member starts an election.
//! - `pre_vote`: whether the voters would elect it.
//! - `nomination`: the election of a member whose log is good enough, but that reaches no quorum.
//! - `failover`: followers detect a dead leader by its closed port.
//! - `sole_voter`: the start of a cluster with one voter waits for its election.
//! - `check_quorum`: the leader detects that it has lost its quorum, and releases its followers.
//! - `leader_timeout`: a member reports that it has lost its leader.
//! - `slow_leader`: triggers a transfer when another member would commit much sooner.
//! - `reachability`: triggers a transfer when the followers cannot connect to the leader.
//! - `transfer`: the leader hands over to another voter.
//! - `survey`: measures the links and disks, for all of these decisions.

pub(crate) mod campaign;
pub(crate) mod check_quorum;
pub(crate) mod failover;
pub(crate) mod leader_timeout;
pub(crate) mod nomination;
pub(crate) mod pre_vote;
pub(crate) mod reachability;
pub(crate) mod slow_leader;
pub(crate) mod sole_voter;
pub(crate) mod survey;
pub(crate) mod transfer;
