//! The reconcile loop of the API server's built-in controllers. It reconciles once, and again
//! whenever one of the watched caches changes.

use std::time::Duration;

use super::context::ControllerContext;
use super::queue_metrics::QUEUE_METRICS;
use crate::error::Result;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Delay after a change, so that a burst of changes causes one reconcile.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(50);
/// Head start for the leader. Followers then usually find the work done.
const FOLLOWER_DELAY: Duration = Duration::from_secs(3);
/// Some work becomes due without any change.
const RESYNC_INTERVAL: Duration = Duration::from_secs(300);

/// Calls `reconcile` until the server stops. `name` is the controller's queue in metrics. `kinds`
/// lists the group and plural name of each resource to watch.
pub(crate) async fn run_controller<F: Future<Output = Result<()>>>(
    ctx: &ControllerContext,
    name: &'static str,
    kinds: &[(&str, &str)],
    reconcile: impl Fn() -> F,
) {
    let enqueue = || {
        QUEUE_METRICS.record_queued(name);
        ctx.env.now_mono()
    };
    let mut queued = enqueue();
    loop {
        let mut changes = Vec::new();
        for (group, plural) in kinds {
            changes.extend(
                ctx.storage
                    .ensure_cache(&ctx.storage.builtin_type(group, "v1", plural))
                    .await
                    .map(|cache| cache.subscribe()),
            );
        }
        QUEUE_METRICS.record_started(name, ctx.env.now_mono().since(queued));
        let log_failure =
            |status: &_| tracing::debug!(%status, ?kinds, "reconcile failed; retrying");
        if changes.len() < kinds.len() || reconcile().await.inspect_err(log_failure).is_err() {
            ctx.env.sleep(RETRY_DELAY).await;
            queued = enqueue();
            continue;
        }
        let changed: Vec<_> = changes
            .iter_mut()
            .map(|changes| Box::pin(changes.changed()))
            .collect();
        tokio::select! {
            _ = futures::future::select_all(changed) => {
                queued = enqueue();
                ctx.env.sleep(DEBOUNCE_DELAY).await;
            }
            () = ctx.env.sleep(RESYNC_INTERVAL) => queued = enqueue(),
        }
    }
}

/// Delays a follower before a reconcile that writes. Followers reconcile too, because the leader
/// can fail before it has finished, and with an external store no server is the leader.
pub(crate) async fn defer_to_leader(ctx: &ControllerContext) {
    if !ctx.storage.kv.status().is_leader {
        ctx.env.sleep(FOLLOWER_DELAY).await;
    }
}
