//! Transfers leadership to a full server whenever a witness is the leader, because controllers act
//! only on the leader.
//!
//! A witness must still be electable, since it may be the only member with the latest entries. It
//! replicates them and then hands over.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::kv::KvError;
use kontiki_base::mutant;
use kontiki_store::raft::RaftStatus;
use kontiki_store::service::Service;
use tokio::sync::watch;

use super::judge::Verdict;

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
const REFUSED_RETRY_INTERVAL: Duration = Duration::from_secs(1);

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
    while wait_for_first_commit(&mut status).await.is_some() {
        let reachable = store.membership.reachable_members().await;
        let raft = store.raft_status();
        let is_voter = |id| {
            raft.members
                .iter()
                .any(|member| member.id == id && !member.learner)
        };
        let is_server = |id| verdict.borrow().servers.contains(&id);
        let candidates = raft
            .matched
            .iter()
            .filter(|(id, _)| is_server(*id) && is_voter(*id) && reachable.contains(id));
        let is_fit = |id| !verdict.borrow().unfit.contains(&id);
        // Mutant M135: a witness keeps leading.
        let mut candidates = mutant!("M135", Vec::from_iter(candidates), Vec::new());
        candidates.sort_by_key(|(id, matched)| Reverse((is_fit(*id), *matched)));
        let mut pause = RETRY_INTERVAL;
        for (successor, _) in candidates {
            let Err(error) = store.consensus.transfer_leader(*successor).await else {
                break;
            };
            tracing::info!(%error, "the witness could not transfer leadership; retrying");
            // The store refuses a successor that reaches no quorum. Another server may.
            if !matches!(error, KvError::Unavailable(_)) {
                break;
            }
            pause = REFUSED_RETRY_INTERVAL;
        }
        tokio::time::sleep(pause).await;
    }
    // Raft has stopped, which the caller learns from the store.
    std::future::pending().await
}
