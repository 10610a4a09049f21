//! Gets a leader when the only member that reaches a quorum has a log that is behind.
//!
//! Raft lets that member, the hub, win no election, and no other member can ask enough voters. So the
//! hub nominates a voter whose log is good enough, and relays its vote requests. The nominee wins,
//! and replicates its log to the hub. It has no quorum and releases its followers, so the hub wins
//! the next election. Relaying a message cannot affect Raft's safety.

use std::time::Duration;

use bytes::Bytes;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::net::{NetError, PeerRpc};
use openraft::raft::VoteRequest;

use super::pre_vote::{self, Answers};
use super::survey;
use crate::raft::inner::Inner;
use crate::raft::transport::relay::Hub;
use crate::raft::types::{Membership, TypeConfig, is_quorum};
use crate::raft::wire::admin::{AdminRequest, decode_reply};

/// Returns a voter that a quorum would elect, given the `answers` that refused `request`.
pub(super) async fn pick(
    inner: &Inner,
    membership: &Membership,
    request: &VoteRequest<TypeConfig>,
    answers: &Answers,
) -> Option<u64> {
    let is_good_enough = |log| {
        is_quorum(membership, |id| {
            answers.get(&id).is_some_and(|it| it.last_log_id <= log)
        })
    };
    let nominees = Vec::from_iter(answers.iter().filter(|(_, answer)| {
        answer.last_log_id > request.last_log_id && is_good_enough(answer.last_log_id)
    }));
    // A snapshot that is arriving already brings this member's log up to date.
    if nominees.is_empty() || inner.incoming_snapshot.try_lock().is_err() {
        return None;
    }
    // The choice is random, because a nominee may fail for reasons that this member cannot see.
    let index = inner.env.random_u64() % nominees.len() as u64;
    let (nominee, answer) = nominees[usize::try_from(index).ok()?];
    // The first refusals do not tell a better log from a leader's lease.
    let request = VoteRequest::new(request.vote, answer.last_log_id);
    let answers = pre_vote::ask(inner, membership, &request, None, Duration::ZERO).await;
    pre_vote::is_won(membership, &answers).then_some(*nominee)
}

/// Asks `nominee` to campaign in `term`, through this member. Returns whether it has agreed.
pub(super) async fn send(inner: &Inner, nominee: u64, term: u64) -> bool {
    let request = AdminRequest::Nominate {
        hub: inner.id,
        term: Term::new(term),
    };
    let to = MemberId::new(nominee);
    let reply = call(inner, to, PeerRpc::Admin, request.encode()).await;
    let result = reply.and_then(decode_reply);
    match &result {
        Ok(_) => tracing::info!(
            nominee,
            "no member with a recent log reaches a quorum; relaying the votes of one"
        ),
        Err(error) => tracing::debug!(nominee, %error, "the nomination has failed"),
    }
    result.is_ok()
}

/// Checks that this member's campaign in `term` would help `hub`, and moves to the term before it.
pub(crate) async fn prepare(inner: &Inner, hub: MemberId, term: Term) -> Result<Hub, KvError> {
    let refuse = |reason: &str| Err(KvError::Unavailable(reason.into()));
    let own_term = inner.last_vote_term();
    let is_leading = inner.leader().is_some_and(|leader| leader.id == inner.id);
    if own_term >= term || (is_leading && !inner.lease.has_passed(own_term.get())) {
        return refuse("this member leads, or is in a later term");
    }
    if inner.fsync_meter.is_hung() {
        return refuse("this member's disk hangs");
    }
    let address = address_of(inner, hub)?;
    if survey::probe(inner, hub.get(), &address).await.is_none() {
        return refuse("this member cannot replicate to the sender");
    }
    // A leader that has named a successor must first step down, which takes a term.
    let before = Term::new(term.get() - 1 + u64::from(is_leading));
    let raised = inner.raise_term(before).await;
    raised.map_err(|_| KvError::Stopped)?;
    Ok(Hub { id: hub, address })
}

/// Calls a member. Also serves [`AdminRequest::Relay`].
pub(crate) async fn call(
    inner: &Inner,
    to: MemberId,
    rpc: PeerRpc,
    body: Bytes,
) -> Result<Bytes, KvError> {
    let reply = inner.net.call(to, &address_of(inner, to)?, rpc, body).await;
    reply.map_err(|error| match error {
        NetError::Timeout { .. } => KvError::Timeout,
        other => KvError::Unavailable(other.to_string()),
    })
}

fn address_of(inner: &Inner, id: MemberId) -> Result<String, KvError> {
    let address = inner.address_of(id);
    address.ok_or_else(|| KvError::Unavailable(format!("{id} is not a member")))
}
