//! Raft's ReadIndex: the index that a member must have applied before it serves a linearizable
//! read.
//!
//! The read index is the leader's commit index, provided that it is still the leader. openraft can
//! report when a quorum last acknowledged a message. However, it treats the response to an old
//! message as a response to a later message without entries, which may have just been sent. After a
//! pause of the leader's process, responses from before the pause would then appear to prove that
//! no other leader has been elected. This module therefore queries the voters directly, once for
//! all waiting reads.

use std::collections::BTreeSet;

use bytes::{Buf, Bytes};
use futures::stream::{FuturesUnordered, StreamExt as _};
use kontiki_base::env::MonoTime;
use kontiki_base::ids::{LogIndex, MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::mutant;
use kontiki_base::net::PeerRpc;
use openraft::LinearizerOption;
use openraft::errors::{LinearizableReadError, RaftError};

use crate::raft::inner::{Inner, RETRY_DELAY};
use crate::raft::task::with_timeout;
use crate::raft::types::is_quorum;

impl Inner {
    /// Obtains a read index, locally or from the leader.
    pub(crate) async fn fetch_read_index(&self, deadline: MonoTime) -> Result<LogIndex, KvError> {
        loop {
            let leader = self.wait_for_leader(deadline).await?;
            let result = if leader.id == self.id {
                self.read_index().await
            } else {
                let reply = self
                    .net
                    .call(leader.id, &leader.addr, PeerRpc::ReadIndex, Bytes::new())
                    .await;
                reply.map_err(|_| KvError::NoLeader).and_then(|mut r| {
                    r.try_get_u64()
                        .map(LogIndex::new)
                        .map_err(|_| KvError::NoLeader)
                })
            };
            match result {
                Err(KvError::NoLeader) if self.time_until(deadline).is_some() => {
                    self.env.sleep(RETRY_DELAY).await
                }
                other => return other,
            }
        }
    }

    /// Returns the read index if this member is the leader. Every write acknowledged so far is at
    /// or before that index.
    pub(crate) async fn read_index(&self) -> Result<LogIndex, KvError> {
        // Mutant M08: the leader serves reads without confirming its leadership.
        mutant!(
            "M08",
            if self.status.borrow().role == crate::raft::Role::Leader {
                return Ok(self.applied.borrow().index);
            }
        );
        // Mutant M10: the leader accepts an old quorum acknowledgement as confirmation.
        mutant!("M10", {
            use openraft::async_runtime::WatchReceiver as _;
            let acknowledged = self.raft.metrics().borrow_watched().last_quorum_acked;
            if acknowledged.is_some_and(|at| {
                openraft::async_runtime::Instant::elapsed(&*at) < std::time::Duration::from_secs(10)
            }) {
                return Ok(self.applied.borrow().index);
            }
        });
        // Read the term before calling openraft, so that its result is for this term or a later
        // one.
        let term = self.last_vote_term();
        // openraft would send heartbeats, which a leader without a quorum must not.
        if self.is_leader_lost(term) {
            return Err(KvError::NoLeader);
        }
        let timeout = self.timings.election.0;
        let option = LinearizerOption::new(None, true).with_wait_timeout(timeout);
        let confirmed = with_timeout(&*self.env, timeout, self.confirm_leadership(term));
        let (committed, confirmed) =
            futures::join!(self.raft.get_read_linearizer(option), confirmed);
        match committed {
            Ok(committed) if confirmed == Some(true) => {
                Ok(LogIndex::new(committed.read_log_id().index() + 1))
            }
            Ok(_) => Err(KvError::NoLeader),
            Err(RaftError::APIError(
                LinearizableReadError::ForwardToLeader(_)
                | LinearizableReadError::QuorumNotEnough(_),
            )) => Err(KvError::NoLeader),
            Err(RaftError::Fatal(_)) => Err(KvError::Stopped),
        }
    }

    /// Returns whether a quorum has not voted in a term after `term`. If so, no leader of a later
    /// term was elected before this call, because an election also needs a quorum and any two
    /// quorums intersect.
    pub(crate) async fn confirm_leadership(&self, term: Term) -> bool {
        let stored = self.current_membership();
        let membership = stored.membership();
        let others = membership.voter_ids().filter(|id| *id != self.id.get());
        let mut confirmed = BTreeSet::from([self.id.get()]);
        let mut calls: FuturesUnordered<_> = others
            .filter_map(|id| Some((id, membership.get_node(&id)?.address())))
            .map(|(id, addr)| self.confirm_voter(id, addr, term))
            .collect();
        while !is_quorum(membership, |id| confirmed.contains(&id)) {
            match calls.next().await {
                Some(voter) => confirmed.extend(voter),
                None => return false,
            }
        }
        true
    }

    /// Returns `voter` if it reports that it has not voted in a term after `term`.
    async fn confirm_voter(&self, voter: u64, addr: &str, term: Term) -> Option<u64> {
        let mut reply = self
            .net
            .call(
                MemberId::new(voter),
                addr,
                PeerRpc::LastVoteTerm,
                Bytes::new(),
            )
            .await
            .ok()?;
        (reply.try_get_u64().ok()? <= term.get()).then_some(voter)
    }
}
