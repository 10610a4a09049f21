//! Detects a leader that has been silent for longer than its lease, starts an election, and reports
//! that there is no leader.
//!
//! **Campaigning.** By default, openraft waits for the lease to expire (the maximum election
//! timeout) and then for another full election timeout, so a silent leader goes unreplaced for 1.7
//! to 2 times the maximum. The second wait is that long because a candidate needs time to win,
//! especially on slow disks. A few heartbeats of jitter are enough to keep followers from
//! campaigning simultaneously. After that jitter, a follower therefore requests a pre-vote. Every
//! member that still hears from the leader rejects it, in which case nothing changes and the
//! follower tries again. Once a member campaigns, the normal election timeout applies. A witness
//! keeps openraft's longer wait, so that a server wins if it can.
//!
//! **Reporting.** After a rejected pre-vote, a partitioned member still has its old leader. Clients
//! must not rely on that: the member's state goes stale, and watches on it would stall for the
//! whole partition. The same holds for a leader that no longer hears from a quorum. The leader is
//! marked as lost by its term, so that the next leader is reported immediately.

use std::sync::Arc;
use std::time::Duration;

use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;
use openraft::error::Fatal;

use super::transfer::is_witness;
use crate::raft::inner::Inner;
use crate::raft::types;

/// Maximum random delay before a follower campaigns, in heartbeat intervals.
const JITTER_HEARTBEATS: u64 = 3;

/// The last contact between this member and the leader.
#[derive(Clone, Copy, Debug)]
struct LeaderContact {
    /// The leader's term.
    term: u64,
    is_leader: bool,
    /// Time since this member heard from the leader or, if it is the leader, from a quorum.
    elapsed: Duration,
}

pub(crate) async fn run(inner: Arc<Inner>) {
    let timeout = inner.timings.leader_timeout();
    let heartbeat = inner.timings.heartbeat;
    // The loop ends when Raft stops. Raft reports the reason itself.
    while let Ok(contact) = leader_contact(&inner).await {
        let Some(LeaderContact {
            term,
            is_leader,
            elapsed,
        }) = contact
        else {
            inner.env.sleep(timeout).await;
            continue;
        };
        let timed_out = elapsed >= timeout;
        inner.set_lost_leader_term(timed_out.then_some(term));
        let campaigns = timed_out && !is_leader && !is_witness(&inner, inner.id);
        if campaigns && inner.raft.trigger().elect(true).await.is_err() {
            return;
        }
        let jitter = heartbeat
            * u32::try_from(inner.env.random_u64() % (JITTER_HEARTBEATS * 100)).unwrap_or_default()
            / 100;
        inner
            .env
            .sleep(
                if timed_out {
                    heartbeat
                } else {
                    timeout.saturating_sub(elapsed)
                } + jitter,
            )
            .await;
    }
}

/// Returns `None` if there is no established leader, or if this member is the leader and the only
/// voter.
async fn leader_contact(inner: &Inner) -> Result<Option<LeaderContact>, Fatal<types::TypeConfig>> {
    let vote_state = inner.raft.with_raft_state(|state| {
        let vote = state.vote_ref();
        vote.committed.then(|| {
            (
                vote.leader_id,
                state.vote_last_modified().map(|at| at.elapsed()),
            )
        })
    });
    let Some((leader, since_contact)) = vote_state.await? else {
        return Ok(None);
    };
    let contact = |is_leader| {
        move |elapsed| LeaderContact {
            term: leader.term,
            is_leader,
            elapsed,
        }
    };
    if leader.voted_for != inner.id.get() {
        return Ok(since_contact.map(contact(false)));
    }
    let metrics = inner.raft.metrics();
    let metrics = metrics.borrow_watched();
    let has_other_voters = metrics.membership_config.membership().voter_ids().count() > 1;
    Ok(metrics
        .last_quorum_acked
        .filter(|_| has_other_voters)
        .map(|at| contact(true)(at.elapsed())))
}
