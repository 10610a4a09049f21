//! Lets the only voter of a cluster wait for its election while it starts.

use openraft::error::Fatal;

use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::TypeConfig;

/// If this member is the only voter, waits until it leads. The wait is bounded, because a member
/// whose disk is full or slow must still start.
pub(crate) async fn elect(inner: &Inner) {
    match with_timeout(
        &*inner.env,
        inner.timings.election.1,
        wait_until_elected(inner),
    )
    .await
    {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::warn!(%error, "raft stopped while the member was starting"),
        None => tracing::info!("no leader has been elected yet; starting without one"),
    }
}

async fn wait_until_elected(inner: &Inner) -> Result<(), Fatal<TypeConfig>> {
    let id = inner.id.get();
    let is_sole_voter = inner
        .raft
        .with_raft_state(move |state| state.membership_state.effective().voter_ids().eq([id]));
    if !is_sole_voter.await? {
        return Ok(());
    }
    let mut status = inner.status.subscribe();
    let decided = status.wait_for(|raft| raft.leader.is_some() || raft.fatal.is_some());
    decided.await.map(drop).map_err(|_| Fatal::Stopped)
}
