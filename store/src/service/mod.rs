//! The operations that a member offers to all of its front ends.
//!
//! The gRPC services and the in-process [`Kv`](kontiki_base::kv::Kv) are thin layers over
//! [`Service`].
//!
//! - [`local_kv`]: the in-process client that the API server uses.
//! - `authorized`: the operations with permission checks, for etcd clients.

pub(crate) mod authorized;
pub mod local_kv;

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::Env;
use kontiki_base::ids::{MemberId, Revision, Term};
use kontiki_base::kv::{
    Consistency, DeleteReq, DeleteRes, KvError, Op, PutReq, PutRes, RangeReq, RangeRes, Txn, TxnRes,
};
use kontiki_base::net::NetError;
use kontiki_base::problem::Problem;
use kontiki_mvcc::{Alarm, Command, Reply, is_read_only, read_txn, validate};
use kontiki_proto::memory::Budget;
use kontiki_proto::store::{MemberObservations, Replaced, Silent};
use tokio::sync::watch;

use crate::auth::Auth;
use crate::config::{RequestLimits, SnapshotVeto};
use crate::lease::Leases;
use crate::metrics::{Metrics, MetricsSample};
use crate::raft::{Consensus, Member, RaftStatus, Role, VitalsHandler};
use crate::read::meter;
use crate::read::{Reader, ViewSource};
use crate::watch::{ProgressMode, WatchHub, WatchSession};
use crate::write::propose::Proposer;
use crate::write::quota::QuotaEnforcer;

/// Queries and changes the cluster membership, one member at a time.
pub trait MembershipApi: Send + Sync + 'static {
    /// Returns the members as of the last locally applied entry. [`RaftStatus`] can briefly lag
    /// behind this.
    fn members(&self) -> Vec<Member>;

    /// Promotes a learner to a voter. With `require_caught_up`, fails unless the learner has nearly
    /// all of the log.
    fn promote(
        &self,
        id: MemberId,
        require_caught_up: bool,
    ) -> BoxFuture<'static, Result<(), KvError>>;

    /// Promotes `learner` and removes `dead` in one membership change. Fails unless the learner has
    /// nearly all of the log.
    fn replace_voter(
        &self,
        dead: MemberId,
        learner: MemberId,
    ) -> BoxFuture<'static, Result<(), KvError>>;

    /// Records a replacement in the election history, for `kontiki why leader`.
    fn record_replacement(&self, replacement: Replaced);

    fn remove_voter(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>>;

    /// Returns the members that currently respond, including this one.
    fn reachable_members(&self) -> BoxFuture<'static, Vec<MemberId>>;

    /// Returns this member's election observations, or those of every member if `all_members` is
    /// set, and the members that could not be queried.
    fn observations(
        &self,
        all_members: bool,
    ) -> BoxFuture<'static, (Vec<MemberObservations>, Vec<Silent>)>;

    /// Sets the handler of the vitals that this member reports and receives. Only the first call has
    /// an effect.
    fn set_vitals_handler(&self, handler: Arc<dyn VitalsHandler>);

    /// Sends this member's vitals to another member, and gives that one's vitals to the handler.
    fn exchange_vitals(&self, with: MemberId) -> BoxFuture<'static, Result<(), NetError>>;

    /// Checks that a member's peer port accepts a new connection.
    fn probe_peer_port(&self, of: MemberId) -> BoxFuture<'static, Result<(), NetError>>;

    /// If this member is the leader, transfers leadership to the most up-to-date of the voters `to`
    /// that responds.
    fn resign_as_unfit(&self, to: Vec<MemberId>) -> BoxFuture<'static, ()>;

    fn remove_learner(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>>;

    /// Updates a member's name and URLs.
    fn update_member(&self, member: Member) -> BoxFuture<'static, Result<(), KvError>>;
}

/// The components of a member that its front ends use.
pub struct Service {
    /// The write path.
    pub proposer: Proposer,
    /// The read path.
    pub reader: Reader,
    pub hub: Arc<WatchHub>,
    pub leases: Arc<Leases>,
    /// Client authentication.
    pub auth: Arc<Auth>,
    pub consensus: Arc<dyn Consensus>,
    pub membership: Arc<dyn MembershipApi>,
    /// Consistent read views of the state machine.
    pub views: Arc<dyn ViewSource>,
    /// Source of time, timers, tasks and randomness.
    pub env: Arc<dyn Env>,
    pub metrics: Arc<Metrics>,
    /// The upper end of the election timeout range.
    pub election_timeout: Duration,
    /// See
    /// [`StoreConfig::progress_notify_interval`](crate::config::StoreConfig::progress_notify_interval).
    pub progress_notify_interval: Duration,
    pub quota: Arc<QuotaEnforcer>,
    pub request_limits: RequestLimits,
    pub client_memory: Budget,
    pub(crate) snapshot_veto: Option<SnapshotVeto>,
    /// A receiver obtained from `consensus.status()`.
    pub status: watch::Receiver<RaftStatus>,
}

/// Returns whether a read-only transaction can skip the read barrier because all of its operations
/// are serializable reads.
///
/// A transaction with only comparisons is linearizable here, whereas etcd serves it from local
/// state.
fn is_serializable(txn: &Txn) -> bool {
    let is_serializable_range =
        |op: &Op| matches!(op, Op::Range(range) if range.consistency == Consistency::Serializable);
    let mut ops = txn.success.iter().chain(&txn.failure).peekable();
    ops.peek().is_some() && ops.all(is_serializable_range)
}

pub(crate) fn unexpected_reply<T>(reply: &Reply) -> Result<T, KvError> {
    Err(KvError::Internal(format!(
        "unexpected reply from the state machine: {reply:?}"
    )))
}

impl Service {
    /// Returns the current Raft status.
    pub fn raft_status(&self) -> RaftStatus {
        self.status.borrow().clone()
    }

    /// Returns whether this member is below its disk reserve, or has fallen behind for lack of
    /// space. It reads the last measurement, which is about a second old.
    pub fn is_short_of_space(&self) -> bool {
        self.consensus.disk_space().is_short
    }

    /// Returns the current problems of this member's disk and data, without any I/O.
    pub fn problems(&self) -> Vec<Problem> {
        self.consensus.problems()
    }

    /// Returns the latest revision that is readable on this member.
    pub fn revision(&self) -> Revision {
        self.hub.revisions().revision
    }

    /// Reads a range.
    ///
    /// # Errors
    /// The same as [`Reader::range`].
    pub async fn range(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        self.quota.check_serving()?;
        self.reader.range(req).await
    }

    /// Like [`Self::range`], but does not count the keys beyond the limit, unless the request sorts
    /// or filters them.
    ///
    /// # Errors
    /// The same as [`Reader::range`].
    pub async fn range_page(&self, req: RangeReq) -> Result<RangeRes, KvError> {
        let in_key_order = RangeReq {
            at: req.at,
            limit: req.limit,
            consistency: req.consistency,
            keys_only: req.keys_only,
            ..RangeReq::new(req.range.clone())
        };
        if req.limit == 0 || req.range.is_single() || req != in_key_order {
            return self.range(req).await;
        }
        self.quota.check_serving()?;
        if req.consistency == Consistency::Linearizable {
            self.reader.read_barrier().await?;
        }
        self.reader.page_local(&req, req.limit, false).await
    }

    /// Writes a key.
    ///
    /// # Errors
    /// Any error of [`Proposer::propose`], including errors from `apply`.
    pub async fn put(&self, req: PutReq) -> Result<PutRes, KvError> {
        self.metrics.puts.inc();
        match self.proposer.propose(Command::Put(req), 0).await? {
            Reply::Put(res) => Ok(res),
            other => unexpected_reply(&other),
        }
    }

    /// Deletes a range.
    ///
    /// # Errors
    /// Any error of [`Proposer::propose`], including errors from `apply`.
    pub async fn delete(&self, req: DeleteReq) -> Result<DeleteRes, KvError> {
        self.metrics.deletes.inc();
        match self.proposer.propose(Command::Delete(req), 0).await? {
            Reply::Delete(res) => Ok(res),
            other => unexpected_reply(&other),
        }
    }

    /// Executes a transaction. A read-only transaction bypasses the Raft log unless it is fenced.
    ///
    /// # Errors
    /// Any error of [`Proposer::propose`] or [`Reader::range`], including errors from `apply`.
    pub async fn txn(
        &self,
        txn: Txn,
        fence: Option<Term>,
        max_ops: usize,
    ) -> Result<TxnRes, KvError> {
        self.metrics.txns.inc();
        if fence.is_none() && is_read_only(&txn) {
            return self.read_txn(txn, max_ops).await;
        }
        match self
            .proposer
            .propose(Command::Txn { txn, fence }, max_ops)
            .await?
        {
            Reply::Txn(res) => Ok(res),
            other => unexpected_reply(&other),
        }
    }

    async fn read_txn(&self, txn: Txn, max_ops: usize) -> Result<TxnRes, KvError> {
        self.quota.check_serving()?;
        let command = Command::Txn { txn, fence: None };
        validate(&command, max_ops)?;
        let Command::Txn { txn, .. } = command else {
            return Err(KvError::Internal("expected a transaction command".into()));
        };
        if !is_serializable(&txn) {
            self.reader.read_barrier().await?;
        }
        let view = meter::wrap(self.reader.view());
        self.reader
            .workers()
            .run(move || Ok(read_txn(&*view, &txn)?))
            .await
    }

    /// Compacts the history before `revision`. With `physical`, also waits until this member has
    /// deleted the records.
    ///
    /// # Errors
    /// Returns [`KvError::Compacted`] if `revision` is already compacted,
    /// [`KvError::FutureRevision`], or any error of [`Proposer::propose`].
    pub async fn compact(&self, revision: Revision, physical: bool) -> Result<(), KvError> {
        match self
            .proposer
            .propose(Command::Compact { revision }, 0)
            .await?
        {
            Reply::Compact if physical => self.quota.apply_status().wait_for_gc(revision).await,
            Reply::Compact => Ok(()),
            other => unexpected_reply(&other),
        }
    }

    /// Raises or disarms an alarm. Returns the alarm if it is now active, or was active before.
    ///
    /// # Errors
    /// Any error of [`Proposer::propose`].
    pub async fn update_alarm(&self, raise: bool, alarm: Alarm) -> Result<Option<Alarm>, KvError> {
        match self
            .proposer
            .propose(Command::Alarm { raise, alarm }, 0)
            .await?
        {
            Reply::Alarm(alarm) => Ok(alarm),
            other => unexpected_reply(&other),
        }
    }

    /// Opens a watch stream, which can carry many watches.
    pub fn watch(&self, pace: ProgressMode) -> WatchSession {
        let views = Arc::clone(&self.views);
        let workers = self.reader.workers().clone();
        WatchSession::new(
            Arc::clone(&self.hub),
            views,
            workers,
            Arc::clone(&self.env),
            Arc::clone(&self.metrics),
            pace,
        )
    }

    /// Samples the gauges that are computed at scrape time.
    pub fn metrics_sample(&self) -> MetricsSample {
        let raft = self.status.borrow();
        let tip = self.hub.revisions();
        MetricsSample {
            has_leader: raft.leader.is_some(),
            is_leader: raft.role == Role::Leader,
            is_learner: raft.role == Role::Learner,
            member_id: raft.id.get(),
            committed: raft.committed.get(),
            applied: raft.applied.get(),
            size: self.views.size(),
            in_use: self.views.size_in_use(),
            quota: self.quota.effective_quota(),
            revision: tip.revision.get(),
            compact: tip.compact.get(),
            gc_revision: self.quota.apply_status().gc_revision().get(),
        }
    }
}
