//! The agent as a whole: it starts all components and runs them until shutdown.
//!
//! - `start`: builds the components and spawns their tasks
//! - `housekeeping`: periodic maintenance of logs, volumes, devices and orphaned pods
//! - `error`: startup errors

mod error;
mod housekeeping;
pub(crate) mod start;

use std::future::Future;
use std::sync::Arc;

pub use error::NodeError;

use crate::api::feed_cache::FeedCache;
use crate::config::NodeConfig;

/// Entry point of the node agent.
#[derive(Debug)]
pub struct NodeAgent;

impl NodeAgent {
    /// Runs the agent until `shutdown` completes. Pods keep running, and the next agent on this
    /// node adopts them.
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

    /// Like [`Self::run`], but fills a feed cache that the caller can read too.
    ///
    /// # Errors
    /// As for [`Self::run`].
    pub async fn run_with_feed(
        config: NodeConfig,
        feed: Arc<FeedCache>,
        shutdown: impl Future<Output = ()> + Send,
    ) -> Result<(), NodeError> {
        let (mut sync_loop, mut inputs, tasks) = start::start(config, feed).await?;
        sync_loop.run(&mut inputs, shutdown).await;
        for task in tasks {
            task.abort();
        }
        Ok(())
    }
}
