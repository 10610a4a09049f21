//! A witness: a member with a vote and a copy of the store, and nothing on top.

use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_proto::env::terminated;
use kontiki_store::server::StoreHandle;

use super::records::{Records, SERVERS, ServerRecord, server_key};
use super::upkeep::Upkeep;
use crate::store::{failed, reload_on_hangup};

const RETRY: Duration = Duration::from_millis(100);

/// Runs until it is told to end.
pub(crate) async fn run(upkeep: Upkeep<'_>, store: StoreHandle) -> Result<()> {
    tokio::select! {
        () = terminated() => {}
        () = reload_on_hangup(&store) => {}
        () = upkeep.run(None) => {}
        () = never_lead(Records(store.service().clone())) => {}
        why = failed(&store) => bail!("the store stopped: {why}"),
    }
    drop(upkeep);
    store.shutdown().await;
    Ok(())
}

/// Controllers act where the leader is. A witness must be electable, since it alone may have the last entries; it passes them on, and then the lead.
async fn never_lead(records: Records) {
    let mut status = records.0.status.clone();
    while status.wait_for(|raft| raft.led().is_some()).await.is_ok() {
        let servers = records.list::<ServerRecord>(SERVERS).await.unwrap_or_default();
        let serves = |id| servers.iter().any(|found| found.key == server_key(id) && found.value.api.is_some() && !found.value.stopped);
        let (answering, raft) = (records.0.roster.reachable().await, records.0.raft());
        let votes = |id| raft.members.iter().any(|member| member.id == id && !member.learner);
        let able = raft.matched.iter().filter(|(id, _)| serves(*id) && votes(*id) && answering.contains(id));
        if let Some((next, _)) = able.max_by_key(|(_, matched)| *matched)
            && let Err(error) = records.0.consensus.transfer_leader(*next).await
        {
            tracing::info!(%error, "the witness still leads");
        }
        tokio::time::sleep(RETRY).await;
    }
    // Consensus has ended, and says why.
    std::future::pending().await
}
