//! Pre-votes: asks the voters whether they would vote for this member, which changes nothing.
//!
//! A voter answers from the state of its WAL, so the answer never waits for a disk.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kontiki_base::env::MonoTime;
use kontiki_base::ids::MemberId;
use kontiki_base::net::PeerRpc;
use openraft::raft::{VoteRequest, VoteResponse};

use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::{self, Membership, TypeConfig, Vote, is_quorum};
use crate::raft::wire;

/// The answers to a pre-vote, by voter.
pub(super) type Answers = BTreeMap<u64, VoteResponse<TypeConfig>>;

/// Returns this member's answer to a pre-vote request.
pub(crate) fn answer(inner: &Inner, request: &VoteRequest<TypeConfig>) -> VoteResponse<TypeConfig> {
    let mut response = refusal(inner);
    // A vote that never reaches the disk would hide from the candidate that it cannot win.
    response.vote_granted = !is_excluded_by_lease(inner, request)
        && !inner.fsync_meter.is_hung()
        && request.last_log_id >= response.last_log_id
        && request.vote >= response.vote;
    if response.vote_granted && request.vote.leader_id.voted_for < inner.id.get() {
        *inner.rival_pre_vote_at.lock() = Some(inner.now());
    }
    response
}

/// Returns whether the lease of a leader forbids this member to support the candidate.
pub(crate) fn is_excluded_by_lease(inner: &Inner, request: &VoteRequest<TypeConfig>) -> bool {
    let term = inner.last_vote_term().get();
    let candidate = request.vote.leader_id.voted_for;
    !request.leadership_transfer && inner.lease.excludes(term, candidate, inner.now())
}

/// Returns a refusal, which shows this member's vote and the end of its log.
pub(crate) fn refusal(inner: &Inner) -> VoteResponse<TypeConfig> {
    let wal = inner.wal.status();
    VoteResponse {
        vote: wal.vote.map_or(Vote::new(0, 0), types::from_wal_vote),
        vote_granted: false,
        last_log_id: types::log_id(wal.last),
    }
}

/// Returns whether a member with a lower ID has asked for pre-votes at about the same time as this
/// member, which began at `asked_at`. If both campaigned, they could split the vote.
pub(super) fn has_rival(inner: &Inner, asked_at: MonoTime) -> bool {
    let granted_at = *inner.rival_pre_vote_at.lock();
    granted_at.is_some_and(|at| asked_at.since(at) < inner.timings.heartbeat / 2)
}

pub(super) fn is_won(membership: &Membership, answers: &Answers) -> bool {
    is_quorum(membership, |id| {
        answers.get(&id).is_some_and(|it| it.vote_granted)
    })
}

/// Sends `request` to the voters, and collects answers until a quorum has granted it. Does not wait
/// for `silent`, a voter that is unlikely to answer. After a win, waits `linger` for more answers.
pub(super) async fn ask(
    inner: &Inner,
    membership: &Membership,
    request: &VoteRequest<TypeConfig>,
    silent: Option<u64>,
    linger: Duration,
) -> Answers {
    let me = inner.id.get();
    let mut pending = Vec::from_iter(membership.voter_ids().filter(|id| *id != me));
    let mut calls: FuturesUnordered<_> = Vec::clone(&pending)
        .into_iter()
        .map(async |id| (id, ask_voter(inner, membership, request, id).await))
        .collect();
    let own = VoteResponse {
        vote_granted: true,
        ..refusal(inner)
    };
    let mut answers = Answers::from([(me, own)]);
    while !is_won(membership, &answers)
        && let Some((id, answer)) = calls.next().await
    {
        answers.extend(answer.map(|answer| (id, answer)));
        pending.retain(|other| *other != id);
        if pending.iter().all(|id| Some(*id) == silent) {
            break;
        }
    }
    if is_won(membership, &answers) && !linger.is_zero() {
        let rest = async {
            while let Some((id, answer)) = calls.next().await {
                answers.extend(answer.map(|answer| (id, answer)));
            }
        };
        with_timeout(&*inner.env, linger, rest).await;
    }
    answers
}

async fn ask_voter(
    inner: &Inner,
    membership: &Membership,
    request: &VoteRequest<TypeConfig>,
    voter: u64,
) -> Option<VoteResponse<TypeConfig>> {
    let to = MemberId::new(voter);
    inner.peers.check_candidacy(to, request).ok()?;
    let address = membership.get_node(&voter)?.address();
    let body = wire::encode_vote_request(request);
    let reply = inner.net.call(to, address, PeerRpc::PreVote, body).await;
    wire::decode(reply.ok()?, wire::get_vote_response).ok()
}
