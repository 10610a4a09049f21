//! Reports that there is no leader once its lease has expired.
//!
//! After a rejected pre-vote, a partitioned member still has its old leader. Clients must not rely on
//! that: the member's state goes stale, and watches on it would stall for the whole partition. The
//! same holds for a leader that no longer hears from a quorum. The leader is marked as lost by its
//! term, so that the next leader is reported immediately.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use kontiki_base::mutant;

use crate::raft::inner::Inner;

pub(crate) async fn run(inner: Arc<Inner>) {
    while !inner.is_stopped() {
        let mut pause = inner.timings.leader_timeout();
        if let Some(leader) = inner.leader() {
            let term = leader.term.get();
            pause = remaining_lease(&inner, leader.id, term);
            inner.set_lost_leader_term(pause.is_zero().then_some(term));
        }
        if pause.is_zero() {
            pause = inner.timings.heartbeat;
        }
        inner.env.sleep(pause).await;
    }
}

fn remaining_lease(inner: &Inner, leader: MemberId, term: u64) -> Duration {
    let timeout = inner.timings.leader_timeout();
    match inner.lease.last_renewal(term) {
        // The only voter cannot lose its quorum, however long its process is paused.
        _ if inner.is_sole_voter() => timeout,
        Some(last) if last.term == term => timeout.saturating_sub(inner.now().since(last.at)),
        // This member has just won.
        None if leader == inner.id => timeout,
        // Raft knows this leader from another member's refusal, or is still saving a later term.
        // Mutant M161: a member keeps reporting a leader from which it does not hear.
        _ => mutant!("M161", Duration::ZERO, timeout),
    }
}
