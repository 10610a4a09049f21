//! A witness: a Raft voter with a full copy of the store, but no API server or controllers.

use anyhow::{Result, bail};
use kontiki_store::server::StoreHandle;

use crate::fitness::local::Collector;
use crate::fitness::witness_transfer;
use crate::store_runtime::{reload_on_hangup, wait_for_failure};
use crate::tasks::ServerLifecycle;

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
        () = witness_transfer::run(store.service().clone(), monitor.verdict()) => {}
        reason = wait_for_failure(&store) => bail!("the store stopped: {reason}"),
    }
    drop(lifecycle);
    monitor.shut_down_with(store).await;
    Ok(())
}
