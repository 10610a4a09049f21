//! The state that all tasks of a running member share, and basic queries on it.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::ids::{LogIndex, LogPos, MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::{NetError, PeerNet};
use kontiki_mvcc::Alarm;
use openraft::async_runtime::WatchReceiver as _;
use openraft::error::Fatal;
use openraft::raft::VoteRequest;
use tokio::sync::watch;

use super::config::Timings;
use super::consensus::{LeaderHandler, RaftStatus};
use super::election_history::ElectionHistory;
use super::lease::LeaderLease;
use super::peers::Peers;
use super::storage::apply_handle::ApplyHandle;
use super::storage::pending::PendingProposals;
use super::storage::state_machine::StateMachine;
use super::task::with_timeout;
use super::transport::relay::Nomination;
use super::transport::snapshot_transfers::SnapshotTransfers;
use super::types::{self, Peer, StoredMembership, TypeConfig, Vote};
use crate::engine::Engine;
use crate::engine::space::DiskState;
use crate::wal::{FsyncMeter, Wal};

pub(crate) type Raft = openraft::Raft<TypeConfig, StateMachine>;

/// Delay before retrying a proposal or read index request when there is no event to wait for.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

/// State shared by all tasks of a member.
pub(crate) struct Inner {
    pub(crate) id: MemberId,
    pub(crate) cluster_token: String,
    pub(crate) raft: Raft,
    pub(crate) net: Arc<dyn PeerNet>,
    pub(crate) env: Arc<dyn Env>,
    pub(crate) engine: Arc<dyn Engine>,
    pub(crate) wal: Wal,
    pub(crate) fsync_meter: Arc<FsyncMeter>,
    pub(crate) pending: Arc<PendingProposals>,
    pub(crate) applied: watch::Receiver<LogPos>,
    pub(crate) status: watch::Sender<RaftStatus>,
    pub(crate) leader_handler: OnceLock<Arc<dyn LeaderHandler>>,
    pub(crate) timings: Timings,
    pub(crate) inline: bool,
    pub(crate) closing: watch::Sender<bool>,
    pub(crate) lease: Arc<LeaderLease>,
    pub(crate) nomination: Arc<Nomination>,
    /// When this member last granted a pre-vote to a member with a lower ID.
    pub(crate) rival_pre_vote_at: parking_lot::Mutex<Option<MonoTime>>,
    /// The term whose leader has been silent for too long or, if this member is that leader, has
    /// not heard from a quorum for too long.
    pub(crate) lost_leader_term: watch::Sender<Option<u64>>,
    /// The term whose leader this member hears but cannot connect to, or 0.
    pub(crate) unreachable_leader_term: AtomicU64,
    /// The active alarms as of the last applied entry.
    pub(crate) alarms: watch::Receiver<Arc<[Alarm]>>,
    /// Whether compacted records may be waiting for removal.
    pub(crate) sweeping: watch::Receiver<bool>,
    /// Handle for freezing and replacing the state on the apply thread.
    pub(crate) apply_handle: ApplyHandle,
    pub(crate) election_history: Arc<ElectionHistory>,
    pub(crate) peers: Arc<Peers>,
    /// The latest measurement of this member's disk.
    pub(crate) disk: watch::Sender<DiskState>,
    /// Snapshot transfers in progress.
    pub(crate) transfers: Arc<SnapshotTransfers>,
    /// Held while a snapshot is received, which allows only one at a time.
    pub(crate) incoming_snapshot: tokio::sync::Mutex<()>,
    /// Set once shutdown has been requested. The member then takes on no new role.
    pub(crate) is_stopping: AtomicBool,
    /// Held while a member is added, so that two members cannot get the same peer URLs.
    pub(crate) add_member_lock: tokio::sync::Mutex<()>,
    /// The other members in the configuration. They are the only known peers until the log contains
    /// a membership.
    pub(crate) configured_peers: Vec<(MemberId, Peer)>,
}

/// A leader and its term.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct LeaderInfo {
    pub(crate) term: Term,
    pub(crate) id: MemberId,
    pub(crate) addr: String,
}

impl Inner {
    pub(crate) fn now(&self) -> MonoTime {
        self.env.now_mono()
    }

    pub(crate) fn deadline(&self) -> MonoTime {
        self.now().plus(self.timings.request)
    }

    /// Returns the time until `deadline`, or `None` if it has passed.
    pub(crate) fn time_until(&self, deadline: MonoTime) -> Option<Duration> {
        let remaining = deadline.since(self.now());
        (!remaining.is_zero()).then_some(remaining)
    }

    pub(crate) fn is_stopped(&self) -> bool {
        *self.closing.borrow() || self.status.borrow().fatal.is_some()
    }

    /// Returns whether a write to the WAL or the engine is waiting because the disk is full.
    pub(crate) fn is_waiting_for_space(&self) -> bool {
        self.wal.is_waiting_for_space() || self.engine.is_waiting_for_space()
    }

    /// Marks the leader of `term` as lost. `None` clears the mark after contact with the leader,
    /// unless that leader is unreachable.
    pub(crate) fn set_lost_leader_term(&self, term: Option<u64>) {
        let unreachable = self.unreachable_leader_term.load(Ordering::Relaxed);
        let term = term.or((unreachable != 0).then_some(unreachable));
        self.lost_leader_term
            .send_if_modified(|current| std::mem::replace(current, term) != term);
    }

    /// Returns whether the leader of `term`, which may be this member, is marked as lost.
    pub(crate) fn is_leader_lost(&self, term: Term) -> bool {
        *self.lost_leader_term.borrow() == Some(term.get())
    }

    /// Marks the leader of `term` as unreachable. Takes effect with its next heartbeat.
    pub(crate) fn set_unreachable_leader_term(&self, term: Option<u64>) {
        self.unreachable_leader_term
            .store(term.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the effective membership, which may not be committed yet.
    pub(crate) fn current_membership(&self) -> Arc<StoredMembership> {
        self.raft
            .metrics()
            .borrow_watched()
            .membership_config
            .clone()
    }

    pub(crate) fn is_sole_voter(&self) -> bool {
        self.current_membership().voter_ids().eq([self.id.get()])
    }

    /// Returns the peer address of a member in the effective membership.
    pub(crate) fn address_of(&self, id: MemberId) -> Option<String> {
        let stored = self.current_membership();
        let peer = stored.membership().get_node(&id.get())?;
        Some(peer.address().to_owned())
    }

    /// Returns the latest term in which this member has voted.
    pub(crate) fn last_vote_term(&self) -> Term {
        self.wal.status().vote.map_or(Term::ZERO, |vote| vote.term)
    }

    /// Votes for nobody in `term`, unless this member has reached that term. Raft then rejects
    /// leaders of earlier terms, and all candidates of this one.
    pub(crate) async fn raise_term(&self, term: Term) -> Result<(), Fatal<TypeConfig>> {
        if term <= self.last_vote_term() {
            return Ok(());
        }
        let beyond_every_entry = LogPos {
            term,
            index: LogIndex::new(u64::MAX),
        };
        let vote = Vote::new(term.get(), MemberId::ZERO.get());
        let mut request = VoteRequest::new(vote, types::log_id(beyond_every_entry));
        // The lease of a leader of an earlier term must not prevent this.
        request.leadership_transfer = true;
        let voted = self.raft.vote(request).await;
        voted.map(drop).map_err(|_| Fatal::Stopped)
    }

    /// Returns the current leader as far as this member knows.
    pub(crate) fn leader(&self) -> Option<LeaderInfo> {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let id = metrics.current_leader?;
        let vote = &metrics.vote;
        if !vote.committed || vote.leader_id.voted_for != id {
            return None;
        }
        let addr = metrics
            .membership_config
            .membership()
            .get_node(&id)
            .map(|peer| peer.address().to_owned());
        Some(LeaderInfo {
            term: Term::new(vote.leader_id.term),
            id: MemberId::new(id),
            addr: addr.unwrap_or_default(),
        })
    }

    /// Like [`Self::address_of`], with the error of a call that cannot be made.
    pub(crate) fn peer_address(&self, to: MemberId) -> Result<String, NetError> {
        self.address_of(to).ok_or_else(|| NetError::Unreachable {
            to,
            reason: "it is not a member".into(),
        })
    }

    /// Waits for a leader, but no longer than an election should take.
    pub(crate) async fn wait_for_leader(&self, deadline: MonoTime) -> Result<LeaderInfo, KvError> {
        let election_deadline = self.now().plus(self.timings.election.1 * 4);
        let mut metrics = self.raft.metrics();
        loop {
            if self.is_stopped() {
                return Err(KvError::Stopped);
            }
            if let Some(leader) = self.leader() {
                return Ok(leader);
            }
            let Some(remaining) = self.time_until(deadline.min(election_deadline)) else {
                return Err(KvError::NoLeader);
            };
            if let Some(Err(_)) = with_timeout(&*self.env, remaining, metrics.changed()).await {
                return Err(KvError::Stopped);
            }
        }
    }

    /// Waits until this member has applied `index`.
    pub(crate) async fn wait_applied(
        &self,
        index: LogIndex,
        deadline: MonoTime,
    ) -> Result<(), KvError> {
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|pos| pos.index >= index);
        let Some(remaining) = self.time_until(deadline) else {
            return Err(KvError::Timeout);
        };
        match with_timeout(&*self.env, remaining, reached).await {
            Some(Ok(_)) => Ok(()),
            Some(Err(_)) => Err(KvError::Stopped),
            None => Err(KvError::Timeout),
        }
    }
}
