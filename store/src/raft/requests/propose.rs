//! Proposals: submits commands to the leader and waits until this member has applied them. A
//! proposal is retried only if it is certain that it was not applied.

use bytes::{Buf, BufMut, BytesMut};
use kontiki_base::ids::Term;
use kontiki_base::kv::KvError;
use kontiki_base::mutant;
use kontiki_base::net::PeerRpc;
use kontiki_mvcc::{Command, Outcome};
use kontiki_proto::trace::TraceContext;
use openraft::errors::ClientWriteError;
use openraft::impls::ProgressResponder;
use tokio::sync::oneshot;

use crate::raft::inner::{Inner, LeaderInfo, RETRY_DELAY};
use crate::raft::storage::pending::{PendingProposals, ProposalError};
use crate::raft::task::with_timeout;
use crate::raft::types::{self, Proposal};

/// The result of submitting a proposal to a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SubmitResult {
    /// The proposal is in the leader's log and may be applied.
    Accepted,
    /// The proposal is not in any log and never will be.
    Refused,
    /// The proposal may or may not have been appended.
    Unknown,
}

/// The result of one attempt to propose.
enum ProposeStep {
    Completed(Result<Result<Vec<Outcome>, ProposalError>, oneshot::error::RecvError>),
    Retry,
    Failed(KvError),
}

/// Unregisters a pending proposal when dropped.
struct PendingGuard<'a> {
    pending: &'a PendingProposals,
    origin: types::Origin,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.unregister(self.origin);
    }
}

impl Inner {
    /// Appends a proposal locally if this member is the leader in `term`, and waits until it is
    /// applied or lost.
    pub(crate) async fn append(
        &self,
        term: Term,
        proposal: Proposal,
    ) -> Result<SubmitResult, KvError> {
        // The client can retry a refused write elsewhere, but not one whose outcome is unknown.
        if self.is_leader_lost(term) {
            return Ok(SubmitResult::Refused);
        }
        let (responder, result) = ProgressResponder::complete_only();
        let written = self
            .raft
            .write(proposal)
            .with_leader(term.get())
            .responder(responder)
            .await;
        written.map_err(|_| KvError::Stopped)?;
        match result.await {
            Ok(Ok(_)) => Ok(SubmitResult::Accepted),
            Ok(Err(ClientWriteError::ForwardToLeader(_))) => Ok(SubmitResult::Refused),
            Ok(Err(_)) => Ok(SubmitResult::Unknown),
            Err(_) => Err(KvError::Stopped),
        }
    }

    async fn submit_to_leader(
        &self,
        leader: &LeaderInfo,
        proposal: Proposal,
    ) -> Result<SubmitResult, KvError> {
        if leader.id == self.id {
            return self.append(leader.term, proposal).await;
        }
        let mut body = BytesMut::with_capacity(8 + proposal.0.len());
        body.put_u64(leader.term.get());
        body.put_slice(&proposal.0);
        match self
            .net
            .call(leader.id, &leader.addr, PeerRpc::Propose, body.freeze())
            .await
        {
            Ok(mut reply) => Ok(match reply.try_get_u8() {
                Ok(0) => SubmitResult::Accepted,
                Ok(1) => SubmitResult::Refused,
                _ => SubmitResult::Unknown,
            }),
            // The proposal may have arrived. If it has not, applying an entry of a later term will
            // show that.
            Err(_) => Ok(SubmitResult::Unknown),
        }
    }

    pub(crate) async fn propose(
        &self,
        commands: Vec<Command>,
        trace: Option<TraceContext>,
    ) -> Result<Vec<Outcome>, KvError> {
        let body = Command::encode_batch(&commands);
        if !self.wal.fits(types::MAX_HEADER_BYTES + body.len()) {
            return Err(KvError::TooLarge);
        }
        let deadline = self.deadline();
        loop {
            let leader = self.wait_for_leader(deadline).await?;
            let (origin, mut outcome) = self.pending.register(leader.term);
            let _guard = PendingGuard {
                pending: &self.pending,
                origin,
            };
            let submission = self.submit_to_leader(&leader, Proposal::new(origin, trace, &body));
            let attempt = async {
                tokio::select! {
                    biased;
                    result = &mut outcome => return ProposeStep::Completed(result),
                    submission = submission => match submission {
                        Ok(SubmitResult::Refused) => return ProposeStep::Retry,
                        Err(error) => return ProposeStep::Failed(error),
                        Ok(SubmitResult::Accepted | SubmitResult::Unknown) => {}
                    }
                }
                ProposeStep::Completed((&mut outcome).await)
            };
            let Some(remaining) = self.time_until(deadline) else {
                return Err(KvError::Timeout);
            };
            match with_timeout(&*self.env, remaining, attempt).await {
                Some(ProposeStep::Completed(Ok(Ok(outcomes)))) => return Ok(outcomes),
                // The proposal was definitely not applied, so a retry is safe.
                Some(
                    ProposeStep::Retry
                    | ProposeStep::Completed(Ok(Err(ProposalError::NeverApplied))),
                ) => {}
                // Mutant M20: a proposal with an unknown outcome is proposed again.
                Some(ProposeStep::Completed(Ok(Err(ProposalError::Unknown)))) => {
                    mutant!("M20", return Err(KvError::LeaderChanged), ())
                }
                Some(ProposeStep::Completed(Err(_))) => return Err(KvError::Stopped),
                Some(ProposeStep::Failed(error)) => return Err(error),
                None => return Err(KvError::Timeout),
            }
            if self.time_until(deadline).is_none() {
                // Every attempt until the deadline was refused: no leader had a quorum.
                return Err(KvError::NoLeader);
            }
            self.env.sleep(RETRY_DELAY).await;
        }
    }
}
