//! Gets a leader when the only member that reaches a quorum has a log that is behind.
//!
//! Raft lets that member, the hub, win no election, and no other member can ask enough voters. So the
//! hub nominates a voter whose log is good enough, and relays its vote requests. The nominee wins,
//! replicates its log to the hub, and transfers leadership to it. Relaying a message cannot affect
//! Raft's safety.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::MonoTime;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::kv::KvError;
use kontiki_base::mutant;
use kontiki_base::net::{NetError, PeerRpc};
use kontiki_proto::store::HandOver;
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::VoteRequest;

use super::pre_vote::{self, Answers};
use super::{survey, transfer};
use crate::raft::inner::Inner;
use crate::raft::transport::relay::Hub;
use crate::raft::types::{self, Membership, TypeConfig, is_quorum};
use crate::raft::wire::admin::{AdminRequest, decode_reply};

/// A nominee that has not campaigned within this time is replaced. It first waits for the last
/// election to end, which takes four fsyncs.
const NOMINEE_TIMEOUT: Duration = Duration::from_secs(20);
/// A nominee that has refused gets another chance after this time, because the others may never win.
const REFUSAL_MEMORY: Duration = Duration::from_secs(6);

#[derive(Clone, Copy)]
struct Nominee {
    id: u64,
    term: u64,
    first_asked: MonoTime,
}

/// The hub's side of a nomination.
#[derive(Default)]
pub(super) struct Nominator {
    /// The last nominee that has not refused.
    last: Option<Nominee>,
    /// The nominees that have recently refused, and when. The others are asked first.
    refused: BTreeMap<u64, MonoTime>,
}

impl Nominator {
    /// Returns the member that may be about to campaign in `term`.
    fn nominee(&self, term: u64, now: MonoTime) -> Option<u64> {
        let last = self.last.filter(|last| last.term == term)?;
        (now.since(last.first_asked) < NOMINEE_TIMEOUT).then_some(last.id)
    }

    /// Returns a voter that a quorum would elect, given the `answers` that refused `request`, and the
    /// answers to its pre-vote. See [`pre_vote::ask`] for `linger`.
    pub(super) async fn pick(
        &mut self,
        inner: &Inner,
        membership: &Membership,
        request: &VoteRequest<TypeConfig>,
        answers: &Answers,
        linger: Duration,
    ) -> Option<(u64, Answers)> {
        let is_good_enough = |log| {
            is_quorum(membership, |id| {
                answers.get(&id).is_some_and(|it| it.last_log_id <= log)
            })
        };
        let mut nominees = Vec::from_iter(answers.iter().filter(|(_, answer)| {
            answer.last_log_id > request.last_log_id && is_good_enough(answer.last_log_id)
        }));
        // A snapshot that is arriving already brings this member's log up to date.
        if nominees.is_empty() || inner.incoming_snapshot.try_lock().is_err() {
            return None;
        }
        self.refused
            .retain(|_, at| inner.now().since(*at) < REFUSAL_MEMORY);
        if nominees.iter().all(|(id, _)| self.refused.contains_key(id)) {
            self.refused.clear();
        }
        // Mutant M158: the hub asks a member whose disk hangs again and again.
        mutant!(
            "M158",
            nominees.retain(|(id, _)| !self.refused.contains_key(id)),
            ()
        );
        let term = request.vote.leader_id.term;
        // Mutant M147: two nominees split the votes of one term.
        let earlier = mutant!("M147", self.nominee(term, inner.now()), None);
        let earlier = nominees.iter().position(|(id, _)| Some(**id) == earlier);
        // The choice is random, because a nominee may fail for reasons that this member cannot see.
        let random = usize::try_from(inner.env.random_u64() % nominees.len() as u64).ok()?;
        let (nominee, answer) = nominees[earlier.unwrap_or(random)];
        // The first refusals do not tell a better log from a leader's lease.
        let request = VoteRequest::new(request.vote, answer.last_log_id);
        let answers = pre_vote::ask(inner, membership, &request, None, linger).await;
        pre_vote::is_won(membership, &answers).then_some((*nominee, answers))
    }

    /// Asks `nominee` to campaign in `term`, through this member. Returns whether it has agreed.
    pub(super) async fn send(&mut self, inner: &Inner, nominee: u64, term: u64) -> bool {
        if self.nominee(term, inner.now()) != Some(nominee) {
            self.last = Some(Nominee {
                id: nominee,
                term,
                first_asked: inner.now(),
            });
        }
        let request = AdminRequest::Nominate {
            hub: inner.id,
            term: Term::new(term),
        };
        let to = MemberId::new(nominee);
        let reply = call(inner, to, PeerRpc::Admin, request.encode()).await;
        let Err(error) = reply.and_then(decode_reply) else {
            tracing::info!(
                nominee,
                "no member with a recent log reaches a quorum; relaying the votes of one"
            );
            return true;
        };
        tracing::debug!(nominee, %error, "the nomination has failed");
        // After a timeout, the nominee may still agree.
        if error != KvError::Timeout {
            self.last = None;
            self.refused.insert(nominee, inner.now());
        }
        false
    }
}

/// If this member has won `term` as a nominee, transfers leadership as soon as the hub has its log,
/// unless it can commit after all.
pub(super) async fn pass_to_hub(inner: &Inner, term: u64) {
    let Some(hub) = inner.nomination.hub(term) else {
        return;
    };
    let is_leading = || {
        let metrics = inner.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let has_term = metrics.vote.leader_id.term == term && !inner.lease.has_passed(term);
        metrics.state.is_leader() && has_term && !inner.is_stopped()
    };
    // A quorum that answers heartbeats is not enough, because members whose disks hang do so too.
    let has_committed = || {
        let applied = inner.raft.metrics().borrow_watched().last_applied;
        types::pos_or_zero(applied).term.get() == term
    };
    let mut is_hub_ready = false;
    while is_leading() {
        // Mutant M150: a nominee keeps leading a quorum that cannot commit.
        if mutant!("M150", has_committed(), {
            let confirming = inner.confirm_leadership(Term::new(term));
            let timeout = inner.timings.heartbeat;
            crate::raft::task::with_timeout(&*inner.env, timeout, confirming).await == Some(true)
        }) {
            return inner.nomination.clear();
        }
        if is_leading() && is_hub_ready {
            inner.nomination.clear();
            return transfer::resign_to(inner, hub.id, HandOver::Unreachable).await;
        }
        // The others get one more heartbeat, because the hub may only be the first to answer.
        is_hub_ready = transfer::matched_in_term(inner, hub.id).is_some();
        inner.env.sleep(inner.timings.heartbeat).await;
    }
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
    let address = inner.peer_address(hub).map_err(to_kv_error)?;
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
    let address = inner.peer_address(to).map_err(to_kv_error)?;
    let reply = inner.net.call(to, &address, rpc, body).await;
    reply.map_err(to_kv_error)
}

fn to_kv_error(error: NetError) -> KvError {
    match error {
        NetError::Timeout { .. } => KvError::Timeout,
        other => KvError::Unavailable(other.to_string()),
    }
}
