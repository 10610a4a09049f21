//! Transfers leadership to a full server whenever a witness is the leader, because controllers act
//! only on the leader.
//!
//! A witness must still be electable, since it may be the only member with the latest entries. It
//! replicates them and then hands over.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::backoff::Backoff;
use kontiki_base::mutant;
use kontiki_store::raft::RaftStatus;
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::judge::Verdict;

const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));

/// Waits until this member leads, and has committed the entries that it has now. Before that, a
/// successor would lack entries that others have, and lose the election. `None` if Raft has stopped.
async fn wait_for_first_commit(status: &mut watch::Receiver<RaftStatus>) -> Option<()> {
    loop {
        let leading = status.wait_for(|raft| raft.leader_term().is_some()).await;
        let (term, index) = leading
            .ok()
            .map(|raft| (raft.leader_term(), raft.last_index))?;
        let has_ended = |raft: &RaftStatus| raft.leader_term() != term || raft.committed >= index;
        if status.wait_for(has_ended).await.ok()?.leader_term() == term {
            return Some(());
        }
    }
}

/// Never returns.
pub(crate) async fn run(store: Arc<Service>, verdict: watch::Receiver<Verdict>) {
    let mut status = store.status.clone();
    let mut backoff = RETRY_BACKOFF;
    while wait_for_first_commit(&mut status).await.is_some() {
        let known = verdict.borrow().servers.clone();
        // Mutant M135: a witness keeps leading.
        let servers = mutant!("M135", Vec::from_iter(known), Vec::new());
        // Unlike `MoveLeader`, this is not passed on to a member that has become the leader meanwhile.
        store.membership.resign_as_unfit(servers).await;
        if status.borrow().leader_term().is_none() {
            backoff.reset();
        }
        tokio::time::sleep(backoff.next_delay()).await;
    }
    // Raft has stopped, which the caller learns from the store.
    std::future::pending().await
}
