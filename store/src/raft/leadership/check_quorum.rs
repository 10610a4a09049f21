//! The leader's side of the lease: renews it while a quorum responds, and stops the heartbeats when
//! it has expired.
//!
//! A follower acknowledges a heartbeat only after its pending fsyncs. When acknowledgements are late,
//! the leader therefore asks the voters for their terms, which involves no disk. Slow disks thus
//! never cost it the quorum.
//!
//! Heartbeats from a leader without a quorum would keep the followers that hear them from electing
//! another. The silent leader goes on asking for the terms, and resumes without an election if a
//! quorum returns first.

use std::sync::Arc;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kontiki_base::env::MonoTime;
use kontiki_base::ids::{MemberId, Term};
use kontiki_base::mutant;
use openraft::Instant as _;
use openraft::async_runtime::WatchReceiver as _;

use crate::raft::inner::Inner;

/// Acknowledgements are late after this many heartbeat intervals.
const LATE_HEARTBEATS: u32 = 3;

pub(crate) async fn run(inner: Arc<Inner>) {
    let mut changes = inner.raft.server_metrics();
    loop {
        if let Some(term) = leading_term(&inner) {
            lead(&inner, term).await;
            inner.raft.runtime_config().heartbeat(true);
        } else if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Returns this member's term, if it is the leader and has named no successor.
fn leading_term(inner: &Inner) -> Option<Term> {
    let metrics = inner.raft.server_metrics();
    let metrics = metrics.borrow_watched();
    let term = metrics.vote.leader_id.term;
    let is_leading = metrics.state.is_leader() && metrics.vote.committed;
    (is_leading && !inner.lease.has_passed(term) && !inner.is_stopped()).then_some(Term::new(term))
}

async fn lead(inner: &Inner, term: Term) {
    let timings = &inner.timings;
    let mut contact = inner.now();
    // The RPC's timeout bounds their number.
    let mut checks = FuturesUnordered::new();
    let mut unanswered_ticks = 0;
    let mut next_heartbeat = MonoTime::default();
    while leading_term(inner) == Some(term) {
        let now = inner.now();
        let acknowledged = inner.raft.metrics().borrow_watched().last_quorum_acked;
        if let Some(at) = acknowledged {
            contact = contact.max(MonoTime(now.0.saturating_sub(at.elapsed())));
        }
        if inner.is_sole_voter() {
            contact = now;
        }
        inner.lease.renew(term.get(), contact);
        let is_acknowledged =
            acknowledged.is_some_and(|at| at.elapsed() < timings.heartbeat * LATE_HEARTBEATS);
        if !is_acknowledged {
            // Mutant M132: a leader loses its quorum when the followers' disks are slow.
            mutant!(
                "M132",
                checks.push(async move { inner.confirm_leadership(term).await.then_some(now) }),
                ()
            );
        }
        // After a pause of this process, the voters first get the time to respond.
        unanswered_ticks = match now.since(contact) < timings.heartbeat * LATE_HEARTBEATS {
            true => 0,
            false => u32::saturating_add(unanswered_ticks, 1),
        };
        let has_quorum =
            now.since(contact) < timings.leader_timeout() || unanswered_ticks <= LATE_HEARTBEATS;
        // Mutant M128: a leader without a quorum keeps its followers from electing another.
        let sends_heartbeats = mutant!("M128", has_quorum, true);
        inner.raft.runtime_config().heartbeat(sends_heartbeats);
        // The response to this heartbeat deposes the leader. Its followers get time for an election
        // before the next one.
        if !has_quorum && now >= next_heartbeat && has_later_term(inner, term) {
            next_heartbeat = now.plus(timings.leader_timeout() * 3);
            if inner.raft.trigger().heartbeat().await.is_err() {
                return;
            }
        }
        let mut tick = inner.env.sleep(timings.heartbeat);
        loop {
            tokio::select! {
                biased;
                Some(confirmed_at) = checks.next() => {
                    contact = contact.max(confirmed_at.unwrap_or(contact));
                    inner.lease.renew(term.get(), contact);
                }
                () = &mut tick => break,
            }
        }
    }
}

/// Returns whether another member has reported a term after `term`.
fn has_later_term(inner: &Inner, term: Term) -> bool {
    let stored = inner.current_membership();
    let mut members = stored.membership().nodes();
    members.any(|(id, _)| {
        let report = inner.peers.report(MemberId::new(*id), inner.now());
        report.is_some_and(|report| report.term > term)
    })
}
