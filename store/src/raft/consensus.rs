//! The interface between Raft and the rest of the store. No openraft type appears here.

use kontiki_base::BoxFuture;
use kontiki_base::ids::{LogIndex, MemberId, Revision, Term};
use kontiki_base::kv::{Event, KvError};
use kontiki_base::problem::Problem;
use kontiki_mvcc::{Alarm, Command, Outcome};
use kontiki_proto::trace::TraceContext;
use tokio::sync::watch;

/// A member's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    /// Follows a leader, or waits for one to be elected.
    #[default]
    Follower,
    /// Campaigns for leadership.
    Candidate,
    Leader,
    /// Replicates the log but does not vote.
    Learner,
}

/// A member as listed in the cluster membership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub id: MemberId,
    pub name: String,
    /// URLs for peer traffic, as `http(s)://host:port`.
    pub peer_urls: Vec<String>,
    /// URLs for client traffic.
    pub client_urls: Vec<String>,
    /// Whether the member is a non-voting learner.
    pub learner: bool,
}

/// This member's view of the Raft state. Subscribers see only the latest value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// ID of this member.
    pub id: MemberId,
    pub cluster_id: u64,
    pub term: Term,
    pub role: Role,
    /// The leader, if known. `None` if this member has not heard from its leader for longer than an
    /// election timeout or cannot connect to it, or if it is the leader and no quorum has responded
    /// for that long.
    pub leader: Option<MemberId>,
    /// Index of the last entry in this member's log.
    pub last_index: LogIndex,
    /// Index of the last entry that a quorum has stored.
    pub committed: LogIndex,
    /// Index of the last entry that this member has applied.
    pub applied: LogIndex,
    pub members: Vec<Member>,
    /// On the leader, the match index of each follower.
    pub matched: Vec<(MemberId, LogIndex)>,
    /// The reason why this member has stopped, or `None` while it runs.
    pub fatal: Option<String>,
}

impl RaftStatus {
    /// Returns the current term if this member is the leader.
    pub fn leader_term(&self) -> Option<Term> {
        (self.role == Role::Leader).then_some(self.term)
    }
}

/// The disk space of the members, as last measured. A member that is down counts as having space.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskSpace {
    /// Whether this member is below its disk reserve, or cannot store the leader's entries.
    pub is_short: bool,
    /// The free bytes above the reserve that a quorum of the voters has.
    pub quorum_spare_bytes: u64,
    /// The free bytes above the reserve that every member has.
    pub least_spare_bytes: u64,
}

impl Default for DiskSpace {
    fn default() -> Self {
        Self {
            is_short: false,
            quorum_spare_bytes: u64::MAX,
            least_spare_bytes: u64::MAX,
        }
    }
}

/// The effects of one applied write batch. The watch hub receives each batch exactly once, in
/// order.
#[derive(Clone, Debug)]
pub struct AppliedBatch {
    /// Index of the last entry in the batch.
    pub index: LogIndex,
    /// Store revision after the batch.
    pub revision: Revision,
    /// Compact revision after the batch.
    pub compact: Revision,
    /// All events, in order. `events[i].kv.mod_revision` is the revision of each event.
    pub events: Vec<Event>,
    /// Leases that the batch granted (with their TTL in seconds) or revoked (`None`).
    pub leases: Vec<(kontiki_base::LeaseId, Option<i64>)>,
    /// The batch's changes to users and tokens.
    pub auth: Vec<kontiki_mvcc::auth::AuthReply>,
}

/// Receives every applied batch. Its methods run on the apply thread and must not block.
pub trait ApplySink: Send + Sync + 'static {
    /// Called before a change to users or permissions may become readable, and therefore before
    /// [`on_applied`](Self::on_applied) or [`on_state_replaced`](Self::on_state_replaced) reports
    /// that change.
    fn on_auth_changing(&self) {}

    /// Called after the batch is readable and before its proposers get their replies.
    fn on_applied(&self, batch: AppliedBatch);

    /// Called after a snapshot has replaced the whole state, with the new revision and compact
    /// revision.
    fn on_state_replaced(&self, revision: Revision, compact: Revision);

    /// Called before [`Self::on_state_replaced`] if the old state had diverged from the cluster's.
    fn on_rebuilt(&self) {}

    /// Called with all active alarms, before the request that raised or cleared one gets its reply.
    fn on_alarms_changed(&self, _alarms: &[Alarm]) {}

    /// Called when this member has removed the records that a compaction at this revision frees.
    fn on_sweep_finished(&self, _compact: Revision) {}
}

/// The consensus operations that the rest of the store uses. Every future completes within the
/// request timeout.
pub trait Consensus: Send + Sync + 'static {
    /// Appends the commands as one entry, locally or through the leader, and returns their outcomes
    /// once this member has applied them. If the leader is lost, the result is
    /// [`KvError::LeaderChanged`] or [`KvError::Timeout`], and the commands may still have been
    /// applied. After [`KvError::NoLeader`] or [`KvError::TooLarge`], they are never applied.
    ///
    /// The entry carries `trace` to all members, whose spans for the entry become children of that
    /// span.
    fn propose(
        &self,
        commands: Vec<Command>,
        trace: Option<TraceContext>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, KvError>>;

    /// Completes when this member has applied everything that was acknowledged before the call
    /// (read index).
    fn read_barrier(&self) -> BoxFuture<'static, Result<(), KvError>>;

    /// Subscribes to the Raft status.
    fn status(&self) -> watch::Receiver<RaftStatus>;

    /// Returns the latest measurements, without any I/O.
    fn disk_space(&self) -> DiskSpace {
        DiskSpace::default()
    }

    /// Returns the current problems of this member's disk and data, without any I/O.
    fn problems(&self) -> Vec<Problem> {
        Vec::new()
    }

    /// Sends a request to the leader's [`LeaderHandler`]. On the leader itself this is a local
    /// call.
    fn call_leader(
        &self,
        request: bytes::Bytes,
    ) -> BoxFuture<'static, Result<bytes::Bytes, KvError>>;

    /// Transfers leadership to the voter `to`.
    fn transfer_leader(&self, to: MemberId) -> BoxFuture<'static, Result<(), KvError>>;

    /// If this member is the leader, transfers leadership to the most up-to-date voter and waits
    /// briefly for the transfer to complete.
    fn hand_over_leadership(&self) -> BoxFuture<'static, ()> {
        Box::pin(async {})
    }

    /// Adds a member as a learner. If its ID is 0, the leader assigns a new one, which the member
    /// looks up by its peer URLs when it starts.
    fn add_learner(&self, member: Member) -> BoxFuture<'static, Result<(), KvError>>;

    /// Replaces the set of voters.
    fn set_voters(&self, voters: Vec<MemberId>) -> BoxFuture<'static, Result<(), KvError>>;

    /// Stops the member: waits for operations in progress, then flushes and closes its storage.
    fn shutdown(&self) -> BoxFuture<'static, ()>;
}

/// Handles requests that only the leader can serve, such as lease keep-alives.
pub trait LeaderHandler: Send + Sync + 'static {
    /// Handles one request. Called only while this member is the leader.
    fn handle(&self, request: bytes::Bytes) -> BoxFuture<'static, Result<bytes::Bytes, KvError>>;
}
