//! A running Raft member: openraft combined with the WAL, engine and peer network, behind
//! [`Consensus`].
//!
//! - `start`: opens the storage, determines the member's identity and creates the components.
//! - `handler`: incoming Raft RPCs and streams.
//! - `admin`: leader-only operations, which any member can forward.
//! - `publish`: records in the membership that this member has started.
//! - `peer_reports`: exchanges reports with the peers, and detects a rollback or a copy.
//! - `disk_space`: measures free space, and raises the NOSPACE alarms when a quorum lacks it.
//! - `maintenance`: status updates, engine flushes and WAL purges.
//! - `reclaim`: frees the disk space of compacted history.

pub(crate) mod admin;
mod disk_space;
pub(crate) mod handler;
pub(crate) mod maintenance;
mod peer_reports;
mod publish;
mod reclaim;
pub(crate) mod start;

use std::sync::Arc;

use bytes::Bytes;
use handler::RaftPeerHandler;
use kontiki_base::BoxFuture;
use kontiki_base::env::Task;
use kontiki_base::ids::MemberId;
use kontiki_base::kv::KvError;
use kontiki_base::net::{NetError, PeerHandler};
use kontiki_base::problem::{Cause, Problem};
use kontiki_mvcc::{Command, Outcome};
use kontiki_proto::store::{HandOver, MemberObservations, Replaced, Silent};
use kontiki_proto::trace::TraceContext;
use tokio::sync::watch;

pub use super::config::{InitialMember, RaftConfig, StartError, Storage, Timings};
use super::consensus::{Consensus, DiskSpace, LeaderHandler, Member, RaftStatus};
use super::corruption::{rebuild, scrub};
use super::inner::Inner;
use super::leadership::{
    campaign, check_quorum, leader_timeout, reachability, slow_leader, sole_voter, survey, transfer,
};
use super::membership::{change, query, removal, vitals};
use super::requests::read_barrier::ReadBarrier;
use super::wire::admin::AdminRequest;
use super::{types, wire};
use crate::engine::Engine;

/// A running member. Implements [`Consensus`].
pub struct RaftNode {
    pub(super) inner: Arc<Inner>,
    handler: Arc<dyn PeerHandler>,
    barrier: ReadBarrier,
    tasks: Arc<Vec<Task>>,
}

impl RaftNode {
    /// Opens the stored member, or creates a new one, and starts it. Returns before a leader is
    /// known.
    ///
    /// The caller must route peer messages to [`RaftNode::handler`]. Must be called inside a tokio
    /// runtime.
    pub async fn start(config: RaftConfig) -> Result<Arc<RaftNode>, StartError> {
        let (inner, network, local_peer) = start::open(config).await?;
        if let Err(error) = peer_reports::check_at_startup(&inner).await {
            inner.engine.begin_shutdown();
            inner.wal.begin_shutdown();
            drop(inner.raft.shutdown().await);
            inner.wal.close().await;
            return Err(StartError::DataDir(error.to_string()));
        }
        let space_limits = network.space_limits.clone();
        disk_space::measure(&inner, &space_limits);
        let barrier = ReadBarrier::start(inner.clone());
        let handler: Arc<dyn PeerHandler> =
            Arc::new(RaftPeerHandler::new(inner.clone(), network.clone()));
        let env = inner.env.clone();
        let tasks = Arc::new(vec![
            env.spawn(
                "raft.status",
                Box::pin(maintenance::publish_status(inner.clone())),
            ),
            env.spawn(
                "raft.maintenance",
                Box::pin(maintenance::flush_and_purge(inner.clone())),
            ),
            env.spawn(
                "raft.membership",
                Box::pin(removal::stop_when_removed(inner.clone())),
            ),
            env.spawn(
                "raft.unfinished",
                Box::pin(change::finish_joint_changes(inner.clone())),
            ),
            env.spawn(
                "raft.announce",
                Box::pin(publish::publish_member(inner.clone(), local_peer)),
            ),
            env.spawn(
                "raft.reclaim",
                Box::pin(reclaim::after_sweeps(inner.clone())),
            ),
            env.spawn(
                "raft.reclaim_under_pressure",
                Box::pin(reclaim::under_pressure(inner.clone())),
            ),
            env.spawn(
                "raft.disk_space",
                Box::pin(disk_space::run_measurements(inner.clone(), space_limits)),
            ),
            env.spawn(
                "raft.disk_alarms",
                Box::pin(disk_space::run_decisions(inner.clone())),
            ),
            env.spawn(
                "raft.peer_reports",
                Box::pin(peer_reports::run(inner.clone())),
            ),
            env.spawn("raft.scrub", Box::pin(scrub::run(inner.clone()))),
            env.spawn(
                "raft.rebuild",
                Box::pin(rebuild::run(inner.clone(), network)),
            ),
            env.spawn(
                "raft.leader_timeout",
                Box::pin(leader_timeout::run(inner.clone())),
            ),
            env.spawn("raft.campaign", Box::pin(campaign::run(inner.clone()))),
            env.spawn(
                "raft.check_quorum",
                Box::pin(check_quorum::run(inner.clone())),
            ),
            env.spawn(
                "raft.slow_leader",
                Box::pin(slow_leader::run(inner.clone())),
            ),
            env.spawn(
                "raft.reachability",
                Box::pin(reachability::run(inner.clone())),
            ),
            env.spawn(
                "raft.election_history",
                Box::pin(inner.election_history.clone().run_persister()),
            ),
        ]);
        Ok(Arc::new(Self {
            inner,
            handler,
            barrier,
            tasks,
        }))
    }

    /// If this member is the only voter, waits until it leads, for at most one election timeout.
    pub(crate) fn elect_if_sole_voter(&self) -> BoxFuture<'static, ()> {
        let inner = self.inner.clone();
        Box::pin(async move { sole_voter::elect(&inner).await })
    }

    /// Returns the handler for incoming peer messages.
    pub fn handler(&self) -> Arc<dyn PeerHandler> {
        self.handler.clone()
    }

    /// Sets the handler for [`Consensus::call_leader`] requests while this member is the leader.
    /// Requests fail until it is set. Only the first call has an effect.
    pub fn set_leader_handler(&self, handler: Arc<dyn LeaderHandler>) {
        if self.inner.leader_handler.set(handler).is_err() {
            tracing::warn!("leader handler is already set; ignoring the new one");
        }
    }

    /// Returns the engine that holds the state machine's records, for reading.
    pub fn engine(&self) -> Arc<dyn Engine> {
        self.inner.engine.clone()
    }

    pub fn id(&self) -> MemberId {
        self.inner.id
    }

    /// Returns the members as of the last entry that this member has applied.
    pub fn members(&self) -> Vec<Member> {
        // Decoding cannot fail: the membership was decoded at startup, and only this member has
        // written it since.
        let stored = wire::decode_membership(&self.inner.engine.applied()).unwrap_or_default();
        types::members(stored.membership())
    }

    /// Removes a learner from the cluster.
    pub fn remove_learner(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(
            async move { admin::execute_on_leader(&inner, &AdminRequest::RemoveLearner(id)).await },
        )
    }

    /// Removes a voter from the cluster.
    pub fn remove_voter(&self, id: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move { admin::remove_voter(&inner, id).await })
    }

    /// Promotes a learner to voter. With `require_caught_up`, fails unless the learner has nearly
    /// all of the log.
    pub fn promote(
        &self,
        id: MemberId,
        require_caught_up: bool,
    ) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            admin::execute_on_leader(&inner, &AdminRequest::Promote(id, require_caught_up)).await
        })
    }

    /// Promotes `learner`, which must have nearly all of the log, and removes the voter `dead`, in
    /// a single change.
    pub fn replace_voter(
        &self,
        dead: MemberId,
        learner: MemberId,
    ) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            admin::execute_on_leader(&inner, &AdminRequest::Replace { dead, learner }).await
        })
    }

    /// Records a member replacement in the election history.
    pub fn record_replacement(&self, replacement: Replaced) {
        self.inner.election_history.record_replacement(replacement);
    }

    /// Returns the members that currently respond to this member, including itself.
    pub fn reachable_members(&self) -> BoxFuture<'static, Vec<MemberId>> {
        let inner = self.inner.clone();
        Box::pin(async move { query::reachable_members(&inner).await })
    }

    /// Sets the handler of the vitals that this member reports and receives. Only the first call has
    /// an effect.
    pub fn set_vitals_handler(&self, handler: Arc<dyn super::VitalsHandler>) {
        let _ = self.inner.election_history.vitals.set(handler);
    }

    /// Exchanges vitals with a member.
    pub fn exchange_vitals(&self, with: MemberId) -> BoxFuture<'static, Result<(), NetError>> {
        let inner = self.inner.clone();
        Box::pin(async move { vitals::exchange(&inner, with).await })
    }

    /// Checks that a member's peer port accepts a new connection, and a large message.
    pub fn probe_peer_port(&self, of: MemberId) -> BoxFuture<'static, Result<(), NetError>> {
        let inner = self.inner.clone();
        Box::pin(async move { survey::test_link(&inner, of).await })
    }

    /// If this member is the leader, transfers leadership to the most up-to-date of the voters `to`
    /// that responds.
    pub fn resign_as_unfit(&self, to: Vec<MemberId>) -> BoxFuture<'static, ()> {
        let inner = self.inner.clone();
        Box::pin(async move {
            transfer::resign_leadership_to(&inner, HandOver::Unfit, |id| to.contains(&id)).await;
        })
    }

    /// Returns this member's election history and, with `all_members`, that of the others. The
    /// second value lists the members that did not respond.
    pub fn observations(
        &self,
        all_members: bool,
    ) -> BoxFuture<'static, (Vec<MemberObservations>, Vec<Silent>)> {
        let inner = self.inner.clone();
        Box::pin(async move { query::observations(&inner, all_members).await })
    }

    /// Updates the name and URLs of a member.
    pub fn update_member(&self, member: Member) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            admin::execute_on_leader(&inner, &AdminRequest::UpdateMember(member)).await
        })
    }

    /// Stops the member immediately, like a crash: it flushes nothing and notifies no peer.
    pub async fn kill(&self) {
        self.inner.closing.send_replace(true);
        self.inner.engine.begin_shutdown();
        self.inner.wal.begin_shutdown();
        self.tasks.iter().for_each(Task::abort);
        self.barrier.stop();
        drop(self.inner.raft.shutdown().await);
        self.inner.wal.close().await;
    }
}

impl Drop for RaftNode {
    fn drop(&mut self) {
        self.tasks.iter().for_each(Task::abort);
        self.barrier.stop();
    }
}

impl Consensus for RaftNode {
    fn propose(
        &self,
        commands: Vec<Command>,
        trace: Option<TraceContext>,
    ) -> BoxFuture<'static, Result<Vec<Outcome>, KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move { inner.propose(commands, trace).await })
    }

    fn read_barrier(&self) -> BoxFuture<'static, Result<(), KvError>> {
        self.barrier.wait()
    }

    fn status(&self) -> watch::Receiver<RaftStatus> {
        self.inner.status.subscribe()
    }

    fn disk_space(&self) -> DiskSpace {
        disk_space::summary(&self.inner)
    }

    fn problems(&self) -> Vec<Problem> {
        let mut problems = self.inner.peers.problems(self.inner.now());
        problems.extend(disk_space::problem(&self.inner));
        let is_hung = self.inner.fsync_meter.is_hung() && !self.inner.is_waiting_for_space();
        problems.extend(is_hung.then(|| {
            let remedy = "check its disk, and the kernel's log";
            Problem::new(Cause::SlowDisk, "has a disk that hangs", remedy)
        }));
        problems
    }

    fn call_leader(&self, request: Bytes) -> BoxFuture<'static, Result<Bytes, KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move { admin::call_leader_handler(&inner, request).await })
    }

    fn transfer_leader(&self, to: MemberId) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            admin::execute_on_leader(&inner, &AdminRequest::TransferLeader(to)).await
        })
    }

    fn hand_over_leadership(&self) -> BoxFuture<'static, ()> {
        let inner = self.inner.clone();
        Box::pin(async move { transfer::prepare_shutdown(&inner).await })
    }

    fn add_learner(&self, member: Member) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(async move {
            admin::execute_on_leader(&inner, &AdminRequest::AddLearner(member)).await
        })
    }

    fn set_voters(&self, voters: Vec<MemberId>) -> BoxFuture<'static, Result<(), KvError>> {
        let inner = self.inner.clone();
        Box::pin(
            async move { admin::execute_on_leader(&inner, &AdminRequest::SetVoters(voters)).await },
        )
    }

    fn shutdown(&self) -> BoxFuture<'static, ()> {
        let inner = self.inner.clone();
        let barrier = self.barrier.clone();
        let tasks = self.tasks.clone();
        Box::pin(async move {
            transfer::prepare_shutdown(&inner).await;
            inner.closing.send_replace(true);
            inner.engine.begin_shutdown();
            inner.wal.begin_shutdown();
            barrier.stop();
            tasks.iter().for_each(Task::abort);
            inner.election_history.record_stop();
            inner.election_history.persist().await;
            if let Err(error) = inner.raft.shutdown().await {
                tracing::warn!(%error, "raft did not shut down cleanly");
            }
            if let Err(error) =
                super::storage::state_machine::flush(inner.engine.clone(), inner.inline).await
            {
                tracing::warn!(
                    %error,
                    "final engine flush failed; the next start will replay the WAL"
                );
            }
            inner.wal.close().await;
        })
    }
}
