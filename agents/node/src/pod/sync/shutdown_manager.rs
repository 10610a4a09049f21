//! Graceful node shutdown, like the kubelet's shutdown manager. An inhibitor lock delays the host's
//! shutdown while first the regular and then the critical pods terminate.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_model::plan::EventType;
use tokio::sync::{mpsc, oneshot};

use super::SyncInput;
use super::shutdown::{ShutdownProgress, ShutdownRequest};
use crate::config::ShutdownPolicy;
use crate::context::NodeContext;
use crate::host::logind::{self, InhibitorLock, ShutdownSignals};
use crate::load_balancer::wait_for_handover;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Time after the last pod has stopped for its status to reach a server.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// logind is also asked at this interval, in case a signal was missed.
const RECHECK_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(10);

/// Handles shutdowns of the host. Never returns.
pub(crate) async fn run(
    ctx: Arc<NodeContext>,
    policy: ShutdownPolicy,
    inputs: mpsc::Sender<SyncInput>,
) {
    let mut last_error = String::new();
    loop {
        let Err(error) = watch_logind(&ctx, policy, &inputs).await;
        let error = format!("graceful node shutdown is unavailable: {error:#}");
        if error != last_error && !*ctx.is_shutting_down.borrow() {
            warn(&ctx, &error);
            last_error = error;
        }
        ctx.env.sleep(RETRY_DELAY).await;
    }
}

fn warn(ctx: &NodeContext, message: &str) {
    tracing::warn!("{message}");
    ctx.events
        .warn_node(&ctx.node.node_name, "ShutdownManagerFailed", message);
}

fn record_event(ctx: &NodeContext, message: &str) {
    ctx.events
        .record_node_event(&ctx.node.node_name, EventType::Normal, "Shutdown", message);
}

async fn watch_logind(
    ctx: &NodeContext,
    policy: ShutdownPolicy,
    inputs: &mpsc::Sender<SyncInput>,
) -> anyhow::Result<std::convert::Infallible> {
    let mut signals = ShutdownSignals::subscribe()?;
    let mut lock = None;
    loop {
        let is_shutting_down = logind::is_shutting_down().await?;
        let was_shutting_down = ctx.is_shutting_down.send_replace(is_shutting_down);
        if is_shutting_down && !was_shutting_down {
            tracing::info!("the host is shutting down; terminating all pods");
            record_event(ctx, "Shutdown manager detected shutdown event");
            tokio::join!(
                terminate_pods(policy, inputs, ctx.env.as_ref()),
                wait_for_handover(&ctx.held_addresses, ctx.env.as_ref())
            );
            lock = None;
        } else if !is_shutting_down && lock.is_none() {
            if was_shutting_down {
                record_event(ctx, "Shutdown manager detected shutdown cancellation");
            }
            lock = Some(InhibitorLock::acquire().await?);
            let delay = policy.grace_period + REPORT_TIMEOUT;
            if let Err(error) = logind::raise_max_delay(delay, ctx.env.as_ref()).await {
                warn(
                    ctx,
                    &format!("a shutdown may not wait for all pods: {error:#}"),
                );
            }
        }
        tokio::select! {
            signal = signals.next() => signal?,
            () = ctx.env.sleep(RECHECK_INTERVAL) => {}
        }
    }
}

/// Returns when all pods have terminated, or the grace period is over.
pub(super) async fn terminate_pods(
    policy: ShutdownPolicy,
    inputs: &mpsc::Sender<SyncInput>,
    env: &dyn Env,
) {
    let wait =
        async |critical, grace: Duration, timeout, remaining: fn(ShutdownProgress) -> usize| {
            let deadline = env.now_mono().plus(timeout);
            loop {
                let (reply, progress) = oneshot::channel();
                let request = ShutdownRequest {
                    critical,
                    grace: i64::try_from(grace.as_secs()).unwrap_or(i64::from(i32::MAX)),
                    reply,
                };
                // If the loop has ended, the reply channel closes.
                let _ = inputs.send(SyncInput::Shutdown(request)).await;
                if progress.await.map_or(0, remaining) == 0 || env.now_mono() >= deadline {
                    return;
                }
                env.sleep(POLL_INTERVAL).await;
            }
        };
    let critical = policy.critical_pods_grace_period;
    let regular = policy.grace_period.saturating_sub(critical);
    wait(false, regular, regular, |progress| progress.stopping).await;
    wait(true, critical, critical, |progress| progress.stopping).await;
    wait(true, critical, REPORT_TIMEOUT, |progress| {
        progress.stopping + progress.unreported
    })
    .await;
}
