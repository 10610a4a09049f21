//! Fast failover: detects a dead leader within milliseconds instead of waiting for its lease to
//! expire.
//!
//! When a process dies, its operating system closes its connections and refuses new ones. A slow or
//! partitioned host refuses nothing. A follower whose append stream closes therefore probes the
//! leader, and accepts only two results as proof of death: the port is closed, or the leader
//! reports that it has stopped, which it does after a disk failure.
//!
//! The surviving voters then query each other's last log ID and vote, and each derives the same
//! successor ([`pick_successor`]). Safety is unaffected, because votes follow the usual rules, and
//! a false positive only causes an unnecessary election. All other failures, such as a silent host
//! or a partition, are left to the election timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::kv::KvError;
use kontiki_base::net::{NetError, PeerRpc};
use openraft::async_runtime::WatchReceiver as _;
use openraft::raft::{TransferLeaderRequest, VoteRequest};

use super::transfer::is_witness;
use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::{TypeConfig, Vote};
use crate::raft::wire;

/// A leader that has not responded within this time is not considered dead.
const LEADER_PROBE_TIMEOUT: Duration = Duration::from_millis(500);

/// A voter that has not responded within this time cannot be the successor.
const SURVIVOR_QUERY_TIMEOUT: Duration = Duration::from_millis(500);

/// Delay between attempts to connect to the leader.
const RECONNECT_DELAY: Duration = Duration::from_millis(5);

/// Interval between rounds of querying the survivors.
const ROUND_INTERVAL: Duration = Duration::from_millis(150);

/// After this many rounds without a new leader, the election timeout takes over.
const MAX_ROUNDS: usize = 6;

/// Checks whether the leader has died after its append stream closed and, if so, starts electing a
/// successor.
pub(crate) async fn on_append_stream_closed(inner: Arc<Inner>) {
    let closed_at = inner.now();
    let metrics = inner.raft.metrics().borrow_watched().clone();
    let me = inner.id.get();
    let Some(leader) = metrics.current_leader.filter(|leader| *leader != me) else {
        return;
    };
    let membership = metrics.membership_config.membership();
    let Some(peer) = membership.get_node(&leader) else {
        return;
    };
    let Some(Some(death)) = with_timeout(
        &*inner.env,
        LEADER_PROBE_TIMEOUT,
        probe_leader(&inner, leader, peer.address()),
    )
    .await
    else {
        return;
    };
    inner.election_history.record_leader_death(
        leader,
        inner.now().since(closed_at),
        death == LeaderDeath::ReportedStopped,
    );
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    if !voters.contains(&me) {
        return;
    }
    tracing::info!(
        leader,
        term = metrics.current_term,
        "the leader is down; starting fast failover"
    );
    for _ in 0..MAX_ROUNDS {
        let current = inner.raft.metrics().borrow_watched().clone();
        let has_new_leader =
            current.current_leader.is_some() && current.current_term > metrics.current_term;
        if inner.is_stopped() || has_new_leader {
            return;
        }
        let request = VoteRequest::new(Vote::new(metrics.current_term + 1, me), None);
        let queries = membership
            .nodes()
            .filter(|(id, _)| **id != leader && voters.contains(id))
            .map(|(id, peer)| query_survivor(&inner, *id, peer.address(), request.clone()));
        let survivors: Vec<Survivor> = futures::future::join_all(queries)
            .await
            .into_iter()
            .flatten()
            .collect();
        // Without a quorum, the survivors can neither elect a leader nor know enough to agree on a
        // candidate.
        let has_quorum = survivors.len() > voters.len() / 2;
        if let Some(local) = survivors
            .iter()
            .find(|survivor| survivor.id == me && has_quorum)
            && pick_successor(metrics.current_term, &survivors) == Some(me)
        {
            campaign_at_once(&inner, local.vote).await;
        }
        inner.env.sleep(ROUND_INTERVAL).await;
    }
}

/// The evidence that a leader has died.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaderDeath {
    /// The leader's port refuses connections.
    PortClosed,
    /// The leader replied that it has stopped.
    ReportedStopped,
}

/// Returns evidence of the leader's death, or `None` if it is alive or does not respond. A missing
/// response does not prove death.
async fn probe_leader(inner: &Inner, leader: u64, addr: &str) -> Option<LeaderDeath> {
    loop {
        match inner
            .net
            .call(
                MemberId::new(leader),
                addr,
                PeerRpc::ReadIndex,
                Bytes::new(),
            )
            .await
        {
            Err(NetError::Closed { .. }) => return Some(LeaderDeath::PortClosed),
            Err(NetError::Refused { reason, .. }) => {
                return (reason == KvError::Stopped.to_string())
                    .then_some(LeaderDeath::ReportedStopped);
            }
            // This is the connection that broke with the stream. The next attempt opens a new one.
            Err(NetError::Unreachable { .. } | NetError::CertificateTime { .. }) => {
                inner.env.sleep(RECONNECT_DELAY).await;
            }
            Ok(_) | Err(NetError::Timeout { .. }) => return None,
        }
    }
}

/// The state that a voter reports after the leader has died.
#[derive(Clone, Copy, Debug)]
struct Survivor {
    id: u64,
    /// Term and index of the voter's last log entry, by which Raft compares logs.
    last_log: Option<(u64, u64)>,
    vote: Vote,
    is_witness: bool,
}

/// Queries a voter with a pre-vote, which has no side effects. Returns `None` if there is no
/// response.
async fn query_survivor(
    inner: &Inner,
    voter: u64,
    addr: &str,
    request: VoteRequest<TypeConfig>,
) -> Option<Survivor> {
    let response = if voter == inner.id.get() {
        inner.raft.pre_vote(request).await.ok()?
    } else {
        let call = inner.net.call(
            MemberId::new(voter),
            addr,
            PeerRpc::PreVote,
            wire::encode_vote_request(&request),
        );
        wire::decode(
            with_timeout(&*inner.env, SURVIVOR_QUERY_TIMEOUT, call)
                .await?
                .ok()?,
            wire::get_vote_response,
        )
        .ok()?
    };
    let last_log = response.last_log_id.map(|id| (id.leader_id.term, id.index));
    Some(Survivor {
        id: voter,
        last_log,
        vote: response.vote,
        is_witness: is_witness(inner, MemberId::new(voter)),
    })
}

/// Returns the member that must campaign after the leader of `dead_term` has died: the lowest ID
/// among those with the most up-to-date log, which no voter can reject. A witness comes last. All
/// survivors pick the same member, because no log grows while there is no leader.
///
/// Returns `None` while a member with the most up-to-date log is the only candidate. Each vote must
/// be on disk before it counts, and a second candidate would restart the election. On slow disks
/// the two could keep interrupting each other.
fn pick_successor(dead_term: u64, survivors: &[Survivor]) -> Option<u64> {
    let best_log = survivors.iter().map(|survivor| survivor.last_log).max()?;
    let eligible: BTreeSet<u64> = survivors
        .iter()
        .filter(|survivor| survivor.last_log == best_log)
        .map(|survivor| survivor.id)
        .collect();
    let votes = survivors.iter().map(|survivor| survivor.vote.leader_id);
    let term = votes.clone().map(|vote| vote.term).max()?;
    let candidates: BTreeSet<u64> = votes
        .filter(|vote| vote.term == term)
        .map(|vote| vote.voted_for)
        .collect();
    let is_electing = term > dead_term && candidates.len() == 1 && candidates.is_subset(&eligible);
    if is_electing {
        None
    } else {
        let eligible = survivors.iter().filter(|s| eligible.contains(&s.id));
        eligible.min_by_key(|s| (s.is_witness, s.id)).map(|s| s.id)
    }
}

/// Campaigns as in a leadership transfer, so that the voters ignore the dead leader's lease. Does
/// nothing unless `local_vote` is still this member's vote.
async fn campaign_at_once(inner: &Inner, local_vote: Vote) {
    let request = TransferLeaderRequest::new(local_vote, inner.id.get(), None);
    match inner.raft.handle_transfer_leader(request).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "not campaigning"),
        // The member has stopped, and its status reports the reason.
        Err(_) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A survivor's ID, its last log entry, and its vote as (term, candidate).
    type SurvivorSpec = (u64, Option<(u64, u64)>, (u64, u64));

    /// Picks the successor of member 9, the leader of term 4.
    fn successor_after_term_4(survivors: &[SurvivorSpec]) -> Option<u64> {
        let survivor = |&(id, last_log, (term, voted_for)): &SurvivorSpec| Survivor {
            id,
            last_log,
            vote: Vote::new(term, voted_for),
            is_witness: false,
        };
        pick_successor(4, &survivors.iter().map(survivor).collect::<Vec<_>>())
    }

    #[test]
    fn successor_has_the_most_up_to_date_log() {
        let voted = (4, 9);
        assert_eq!(
            successor_after_term_4(&[
                (3, Some((4, 7)), voted),
                (1, Some((4, 6)), voted),
                (2, Some((4, 7)), voted)
            ]),
            Some(2)
        );
        assert_eq!(
            successor_after_term_4(&[(1, Some((3, 8)), voted), (2, Some((4, 7)), voted)]),
            Some(2),
            "a later term beats more entries"
        );
        assert_eq!(
            successor_after_term_4(&[(1, None, voted), (2, Some((0, 0)), voted)]),
            Some(2)
        );
        assert_eq!(successor_after_term_4(&[]), None);
    }

    #[test]
    fn election_in_progress_is_not_disturbed() {
        let last_log = Some((4, 7));
        assert_eq!(
            successor_after_term_4(&[(1, last_log, (5, 1)), (2, last_log, (5, 1))]),
            None
        );
        assert_eq!(
            successor_after_term_4(&[(1, last_log, (4, 9)), (2, last_log, (5, 2))]),
            None,
            "member 2's vote request is in flight"
        );
        assert_eq!(
            successor_after_term_4(&[(1, last_log, (5, 1)), (2, last_log, (5, 2))]),
            Some(1),
            "split vote: neither candidate can win"
        );
        assert_eq!(
            successor_after_term_4(&[(1, Some((4, 6)), (5, 1)), (2, last_log, (4, 9))]),
            Some(2),
            "member 2 would reject the candidate"
        );
        assert_eq!(
            successor_after_term_4(&[(2, last_log, (5, 1))]),
            Some(2),
            "the candidate has also died"
        );
    }
}
