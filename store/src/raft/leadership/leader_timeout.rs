//! Reports that there is no leader once its lease has expired.
//!
//! After a rejected pre-vote, a partitioned member still has its old leader. Clients must not rely on
//! that: the member's state goes stale, and watches on it would stall for the whole partition. The
//! same holds for a leader that no longer hears from a quorum. The leader is marked as lost by its
//! term, so that the next leader is reported immediately.

use std::sync::Arc;

use kontiki_base::mutant;

use crate::raft::inner::Inner;

pub(crate) async fn run(inner: Arc<Inner>) {
    let timeout = inner.timings.leader_timeout();
    let mut known_since = (None, inner.now());
    while !inner.is_stopped() {
        let term = inner.leader().map(|leader| leader.term.get());
        if term != known_since.0 {
            known_since = (term, inner.now());
        }
        // The only voter cannot lose its quorum, however long its process is paused.
        let heard_at = term.filter(|_| !inner.is_sole_voter()).and_then(|term| {
            let renewed_at = inner.lease.last_renewal(term).map(|renewal| renewal.at);
            // A member can also learn of a leader from another member's refusal.
            // Mutant M161: a member keeps reporting a leader from which it has never heard.
            mutant!("M161", renewed_at.or(Some(known_since.1)), renewed_at)
        });
        let silence = heard_at.map(|at| inner.now().since(at));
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
