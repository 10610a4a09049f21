//! The agent as a whole: it starts all components and runs them until shutdown.
//!
//! - `start`: builds the components and spawns their tasks
//! - `migrations`: brings the state that earlier releases have left into today's form
//! - `housekeeping`: periodic maintenance of logs, volumes, devices and orphaned pods
//! - `refused`: keeps pods stopped while another machine runs this node, or after its removal
//! - `error`: startup errors

#[cfg(test)]
mod device_tests;
mod error;
mod housekeeping;
mod migrations;
pub(crate) mod refused;
pub(crate) mod start;

use std::future::Future;
use std::sync::Arc;

pub use error::NodeError;
use kontiki_base::env::Task;

use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;
use crate::context::{NodeContext, SessionState};
use crate::host::systemd;
use crate::load_balancer::wait_for_handover;

/// Entry point of the node agent.
#[derive(Debug)]
pub struct NodeAgent;

impl NodeAgent {
    /// Runs the agent until `shutdown` completes. Pods keep running, and the next agent on this
    /// node adopts them. While the servers refuse the agent because another machine runs its node,
    /// it runs no pods.
    ///
    /// # Errors
    /// Fails only at startup: if the credentials are unusable, the data directory cannot be
    /// created, or the port is in use. After that the agent never exits by itself, even while the
    /// servers or the runtime are unavailable.
    pub async fn run(
        config: NodeConfig,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), NodeError> {
        Self::run_with_feed(config, Arc::default(), shutdown).await
    }

    /// Like [`Self::run`], but once `removed` completes, it keeps all pods stopped, because the
    /// cluster will run them elsewhere.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub async fn run_until_removed(
        config: NodeConfig,
        removed: impl Future<Output = ()> + Send,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), NodeError> {
        let mut shutdown = std::pin::pin!(shutdown);
        let mut is_removed = false;
        let stop = async {
            tokio::select! {
                biased;
                () = &mut shutdown => {}
                () = removed => is_removed = true,
            }
        };
        Box::pin(Self::run(config.clone(), stop)).await?;
        if is_removed {
            tracing::error!(
                "this node was removed from the cluster, so it stops its pods. Run `kontiki \
                 uninstall`, or join again with `kontiki agent install --token TOKEN`"
            );
            tokio::select! {
                biased;
                () = shutdown => {}
                never = refused::keep_pods_stopped(&config) => match never {},
            }
        }
        Ok(())
    }

    /// Like [`Self::run`], but fills a feed cache that the caller can read too.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub async fn run_with_feed(
        config: NodeConfig,
        feed: Arc<FeedCache>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), NodeError> {
        let mut shutdown = std::pin::pin!(shutdown);
        loop {
            let start::Started {
                mut sync_loop,
                mut inputs,
                session,
                mut session_state,
                other_tasks,
                ctx,
                dns_handover,
            } = start::start(config.clone(), Arc::clone(&feed)).await?;
            let is_refused = |state: &SessionState| *state == SessionState::Refused;
            let mut is_shut_down = tokio::select! {
                biased;
                () = sync_loop.run(&mut inputs, &mut shutdown) => true,
                true = async { session_state.wait_for(is_refused).await.is_ok() } => false,
            };
            if is_shut_down {
                hand_over_if_host_stops(&ctx).await;
                dns_handover.save_services(config.env.as_ref()).await;
            }
            // A refused agent must not renew leases, or write the objects of the node.
            other_tasks.iter().for_each(Task::abort);
            drop((sync_loop, ctx));
            if !is_shut_down {
                is_shut_down = tokio::select! {
                    biased;
                    () = &mut shutdown => true,
                    _ = session_state.wait_for(|state| !is_refused(state)) => false,
                    never = refused::keep_pods_stopped(&config) => match never {},
                };
            }
            session.abort();
            if is_shut_down {
                dns_handover.open_queries.drain(config.env.as_ref()).await;
                return Ok(());
            }
        }
    }
}

/// Moves the node's load balancer addresses to other nodes if the agent stops with its host. If only
/// the agent stops, they stay: its standby keeps them.
async fn hand_over_if_host_stops(ctx: &NodeContext) {
    let has_addresses = !ctx.held_addresses.borrow().is_empty();
    if has_addresses && systemd::is_stopping(ctx.env.as_ref()).await {
        tracing::info!("the host is shutting down; handing over the load balancer addresses");
        ctx.is_shutting_down.send_replace(true);
        wait_for_handover(&ctx.held_addresses, ctx.env.as_ref()).await;
    }
}
