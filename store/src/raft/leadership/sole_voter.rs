//! Elects the only voter of a cluster while it starts.

use openraft::ServerState;
use openraft::error::Fatal;

use crate::raft::inner::Inner;
use crate::raft::task::with_timeout;
use crate::raft::types::TypeConfig;

/// If this member is the only voter, waits until it leads. The wait is bounded, because a member
/// whose disk is full or slow must still start.
pub(crate) async fn elect(inner: &Inner) {
    match with_timeout(&*inner.env, inner.timings.election.1, campaign(inner)).await {
        Some(Ok(())) => {}
        Some(Err(error)) => tracing::warn!(%error, "raft stopped while the member was starting"),
        None => tracing::info!("no leader has been elected yet; starting without one"),
    }
}

async fn campaign(inner: &Inner) -> Result<(), Fatal<TypeConfig>> {
    let id = inner.id.get();
    let role_if_sole_voter = inner.raft.with_raft_state(move |state| {
        let is_sole_voter = state.membership_state.effective().voter_ids().eq([id]);
        is_sole_voter.then_some(state.server_state)
    });
    let Some(role) = role_if_sole_voter.await? else {
        return Ok(());
    };
    // A new member is already campaigning. A restarted one would wait for openraft's first tick.
    if role == ServerState::Follower {
        inner.raft.trigger().elect(false).await?;
    }
    let mut status = inner.status.subscribe();
    let decided = status.wait_for(|raft| raft.leader.is_some() || raft.fatal.is_some());
    decided.await.map(drop).map_err(|_| Fatal::Stopped)
}
