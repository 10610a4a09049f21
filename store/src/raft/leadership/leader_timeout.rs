//! Reports that there is no leader once its lease has expired.
//!
//! After a rejected pre-vote, a partitioned member still has its old leader. Clients must not rely on
//! that: the member's state goes stale, and watches on it would stall for the whole partition. The
//! same holds for a leader that no longer hears from a quorum. The leader is marked as lost by its
//! term, so that the next leader is reported immediately.

use std::sync::Arc;

use crate::raft::inner::Inner;

pub(crate) async fn run(inner: Arc<Inner>) {
    let timeout = inner.timings.leader_timeout();
    while !inner.is_stopped() {
        let term = inner.leader().map(|leader| leader.term.get());
        let renewal = term.and_then(|term| inner.lease.last_renewal(term));
        // The only voter cannot lose its quorum, however long its process is paused.
        let renewal = renewal.filter(|_| !inner.is_sole_voter());
        let silence = renewal.map(|renewal| inner.now().since(renewal.at));
        let remaining = timeout.saturating_sub(silence.unwrap_or_default());
        if term.is_some() {
            inner.set_lost_leader_term(term.filter(|_| remaining.is_zero()));
        }
        let pause = match remaining.is_zero() {
            true => inner.timings.heartbeat,
            false => remaining,
        };
        inner.env.sleep(pause).await;
    }
}
