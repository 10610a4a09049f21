//! A witness: a Raft voter with a full copy of the store, but no API server or controllers.

use std::cmp::Reverse;
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_base::kv::KvError;
use kontiki_cluster::lifecycle::records::{Records, SERVERS_PREFIX, ServerRecord, server_key};
use kontiki_store::server::StoreHandle;
use tokio::sync::watch;

use crate::fitness::Verdict;
use crate::fitness::local::Collector;
use crate::store_runtime::{reload_on_hangup, wait_for_failure};
use crate::tasks::ServerLifecycle;

const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_millis(100);
const REFUSED_TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Runs the witness until the process is terminated or the store fails.
pub(crate) async fn run(
    lifecycle: ServerLifecycle<'_>,
    store: StoreHandle,
    collector: Collector<'_>,
    termination: impl Future<Output = ()>,
) -> Result<()> {
    let monitor = lifecycle.monitor;
    tokio::select! {
        () = termination => {}
        () = reload_on_hangup(&store) => {}
        () = lifecycle.run(None) => {}
        () = collector.run(monitor, None) => {}
        () = transfer_leadership_away(Records(store.service().clone()), monitor.verdict()) => {}
        reason = wait_for_failure(&store) => bail!("the store stopped: {reason}"),
    }
    drop(lifecycle);
    monitor.shut_down_with(store).await;
    Ok(())
}

/// Transfers leadership to a full server whenever this witness is the leader, because controllers
/// act only on the leader.
///
/// A witness must still be electable, since it may be the only member with the latest entries. It
/// replicates them and then hands over.
async fn transfer_leadership_away(records: Records, verdict: watch::Receiver<Verdict>) {
    let mut status = records.0.status.clone();
    while status
        .wait_for(|raft| raft.leader_term().is_some())
        .await
        .is_ok()
    {
        let servers = records
            .list::<ServerRecord>(SERVERS_PREFIX)
            .await
            .unwrap_or_default();
        let has_api = |id| {
            servers.iter().any(|record| {
                record.key == server_key(id) && record.value.api.is_some() && !record.value.stopped
            })
        };
        let reachable = records.0.membership.reachable_members().await;
        let raft = records.0.raft_status();
        let is_voter = |id| {
            raft.members
                .iter()
                .any(|member| member.id == id && !member.learner)
        };
        let candidates = raft
            .matched
            .iter()
            .filter(|(id, _)| has_api(*id) && is_voter(*id) && reachable.contains(id));
        let is_fit = |id| !verdict.borrow().unfit.contains(&id);
        let mut candidates = Vec::from_iter(candidates);
        candidates.sort_by_key(|(id, matched)| Reverse((is_fit(*id), *matched)));
        let mut pause = TRANSFER_RETRY_INTERVAL;
        for (successor, _) in candidates {
            let Err(error) = records.0.consensus.transfer_leader(*successor).await else {
                break;
            };
            tracing::info!(%error, "the witness could not transfer leadership; retrying");
            // The store refuses a successor that reaches no quorum. Another server may.
            if !matches!(error, KvError::Unavailable(_)) {
                break;
            }
            pause = REFUSED_TRANSFER_RETRY_INTERVAL;
        }
        tokio::time::sleep(pause).await;
    }
    // Raft has stopped. Another branch in `run` reports the reason.
    std::future::pending().await
}
