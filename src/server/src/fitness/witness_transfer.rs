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

/// Never returns.
pub(crate) async fn run(store: Arc<Service>, verdict: watch::Receiver<Verdict>) {
    let mut status = store.status.clone();
    let mut backoff = RETRY_BACKOFF;
    let is_leader = |raft: &RaftStatus| raft.leader_term().is_some();
    while status.wait_for(is_leader).await.is_ok() {
        if backoff.failures() == 0 {
            tracing::info!("a witness runs no controllers; transferring leadership to a server");
        }
        let known = verdict.borrow().servers.clone();
        // Mutant M135: a witness keeps leading.
        let servers = mutant!("M135", Vec::from_iter(known), Vec::new());
        // Unlike `MoveLeader`, this is not passed on to a member that has become the leader meanwhile.
        store.membership.resign_as_unfit(servers).await;
        tokio::time::sleep(backoff.next_delay()).await;
        if !is_leader(&status.borrow()) {
            backoff.reset();
        }
    }
    // Raft has stopped, which the caller learns from the store.
    std::future::pending().await
}
