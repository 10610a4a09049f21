//! The reconcile loop of the API server's built-in controllers. It reconciles once, and again
//! whenever one of the watched caches changes.

use std::time::Duration;

use kontiki_base::Code;
use kontiki_registry::status::Status;

use super::context::ControllerContext;
use super::queue_metrics::QUEUE_METRICS;
use crate::error::Result;

const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A write that admission has refused is likely to be refused again.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(10);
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
                    .ensure_changes(&ctx.storage.builtin_type(group, "v1", plural))
                    .await
                    .map(|cache| cache.subscribe()),
            );
        }
        QUEUE_METRICS.record_started(name, ctx.env.now_mono().since(queued));
        let delay = if changes.len() < kinds.len() {
            RETRY_DELAY
        } else if let Err(status) = reconcile().await {
            report_failure(name, &status)
        } else {
            RESYNC_INTERVAL
        };
        if delay == RETRY_DELAY {
            ctx.env.sleep(delay).await;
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
            () = ctx.env.sleep(delay) => queued = enqueue(),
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

/// Logs the failure of a controller, and returns when to retry unless something changes sooner.
pub(crate) fn report_failure(controller: &str, failure: &Status) -> Duration {
    if is_from_admission(failure) {
        tracing::warn!(controller, %failure, "a write of a controller was refused; retrying");
        REFUSAL_RETRY_DELAY
    } else {
        tracing::debug!(controller, %failure, "reconcile failed; retrying");
        RETRY_DELAY
    }
}

pub(crate) fn is_from_admission(failure: &Status) -> bool {
    matches!(
        failure.code,
        Code::Forbidden | Code::Invalid | Code::BadRequest
    ) || failure.is_failed_webhook_call
}
