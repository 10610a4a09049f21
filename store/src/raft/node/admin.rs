//! Admin RPCs between members: forwards a request to the leader, and serves the requests of others.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::PeerRpc;
use openraft::ChangeMembers;
use prost::Message as _;

use super::peer_reports;
use crate::raft::corruption::scrub;
use crate::raft::inner::Inner;
use crate::raft::leadership::{nomination, survey, transfer};
use crate::raft::membership::change::add_learner;
use crate::raft::membership::{change, discovery, query};
use crate::raft::task::with_timeout;
use crate::raft::wire::admin::{AdminRequest, decode_reply, encode_reply, to_peer};
use crate::raft::wire::decode_membership;
use crate::raft::wire::survey::encode_views;

/// Sends a payload to the leader's `LeaderHandler` and returns the reply.
pub(crate) async fn call_leader_handler(
    inner: &Arc<Inner>,
    payload: Bytes,
) -> Result<Bytes, KvError> {
    send_to_leader(inner, &AdminRequest::Forward(payload)).await
}

/// Executes a request on the leader and discards the reply body.
pub(crate) async fn execute_on_leader(
    inner: &Arc<Inner>,
    request: &AdminRequest,
) -> Result<(), KvError> {
    send_to_leader(inner, request).await.map(drop)
}

/// Removes a voter. A leader that removes itself can lose its leadership before it has replied, so
/// the membership decides if there is no reply.
pub(crate) async fn remove_voter(inner: &Arc<Inner>, id: MemberId) -> Result<(), KvError> {
    let result = execute_on_leader(inner, &AdminRequest::RemoveVoter(id)).await;
    if result != Err(KvError::LeaderChanged) {
        return result;
    }
    let deadline = inner.deadline();
    let is_removed = async {
        let index = inner.fetch_read_index(deadline).await?;
        inner.wait_applied(index, deadline).await?;
        let applied = decode_membership(&inner.engine.applied()).unwrap_or_default();
        Ok::<_, KvError>(change::excludes(&applied, id))
    };
    match is_removed.await {
        Ok(true) => Ok(()),
        Ok(false) | Err(_) => result,
    }
}

async fn send_to_leader(inner: &Arc<Inner>, request: &AdminRequest) -> Result<Bytes, KvError> {
    let deadline = inner.deadline();
    let leader = inner.wait_for_leader(deadline).await?;
    let remaining = inner.time_until(deadline).ok_or(KvError::Timeout)?;
    if leader.id == inner.id {
        return with_timeout(
            &*inner.env,
            remaining,
            handle_request(inner, request.clone()),
        )
        .await
        .unwrap_or(Err(KvError::Timeout));
    }
    let call = inner
        .net
        .call(leader.id, &leader.addr, PeerRpc::Admin, request.encode());
    match with_timeout(&*inner.env, remaining, call).await {
        Some(Ok(reply)) => decode_reply(reply),
        // The leader may have handled the request, so the caller decides whether to retry.
        Some(Err(_)) => Err(KvError::LeaderChanged),
        None => Err(KvError::Timeout),
    }
}

/// Serves an admin request from another member, and returns the encoded reply.
pub(super) async fn serve(inner: &Arc<Inner>, request: AdminRequest) -> Bytes {
    encode_reply(&handle_request(inner, request).await)
}

async fn handle_request(inner: &Arc<Inner>, request: AdminRequest) -> Result<Bytes, KvError> {
    let is_leader = inner.leader().is_some_and(|leader| leader.id == inner.id);
    match request {
        AdminRequest::GetClusterInfo => return Ok(discovery::encode_cluster_info(inner)),
        AdminRequest::Report(request) => {
            return Ok(peer_reports::serve(inner, request).await.encode());
        }
        AdminRequest::HashCheck(payload) => {
            return Ok(scrub::handle_hash_request(inner, payload).await.encode());
        }
        AdminRequest::Observations => {
            return Ok(inner.election_history.report().encode_to_vec().into());
        }
        AdminRequest::GetMembership | AdminRequest::Survey(_) | AdminRequest::Nominate { .. }
            if inner.is_stopping.load(Ordering::Acquire) =>
        {
            return Err(KvError::Stopped);
        }
        AdminRequest::GetMembership => return Ok(query::encode_membership_view(inner)),
        AdminRequest::Survey(others) => {
            return Ok(encode_views(&survey::serve(inner, &others).await));
        }
        AdminRequest::Nominate { hub, term } => accept_nomination(inner, hub, term).await?,
        AdminRequest::Relay { to, rpc, body } => {
            return nomination::call(inner, to, rpc, body).await;
        }
        _ if !is_leader => return Err(KvError::NoLeader),
        AdminRequest::Forward(payload) => match inner.leader_handler.get() {
            Some(handler) => return handler.handle(payload).await,
            None => return Err(KvError::Unavailable("the leader is still starting".into())),
        },
        AdminRequest::AddLearner(member) => add_learner(inner, &member).await?,
        AdminRequest::SetVoters(voters) => {
            let voters: BTreeSet<u64> = voters.iter().map(|id| id.get()).collect();
            change::change(inner, ChangeMembers::ReplaceAllVoters(voters)).await?;
        }
        AdminRequest::RemoveLearner(id) => {
            change::change(inner, ChangeMembers::RemoveNodes([id.get()].into())).await?
        }
        AdminRequest::UpdateMember(member) => {
            change::update(inner, member.id, to_peer(&member, true)).await?
        }
        AdminRequest::TransferLeader(to) => transfer::transfer_on_request(inner, to).await?,
        AdminRequest::Promote(id, require_caught_up) => {
            change::promote(inner, id, require_caught_up).await?
        }
        AdminRequest::Replace { dead, learner } => {
            change::replace_voter(inner, dead, learner).await?
        }
        AdminRequest::RemoveVoter(id) => {
            change::change(inner, ChangeMembers::RemoveVoters([id.get()].into())).await?
        }
    }
    Ok(Bytes::new())
}

/// Lets this member's next campaign go through `hub`.
async fn accept_nomination(inner: &Inner, hub: MemberId, term: Term) -> Result<(), KvError> {
    let hub = nomination::prepare(inner, hub, term).await?;
    peer_reports::ask_through(inner, &hub).await;
    inner.nomination.set(inner.last_vote_term().get() + 1, hub);
    Ok(())
}
