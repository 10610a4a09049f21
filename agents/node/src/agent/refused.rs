//! Keeps pods stopped while another machine runs this node, or after the node was removed.
//!
//! The pods are killed without a grace period, because they already run elsewhere. Their volumes and
//! logs are kept, in case this machine gets the node back.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::join_all;

use crate::config::NodeConfig;
use crate::runtime::{PodRuntime, RuntimeError, label, wire};

/// The check is repeated, because a pod may still have been starting.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

async fn stop_pods(runtime: &dyn PodRuntime) -> Result<(), RuntimeError> {
    let sandboxes = runtime.list_sandboxes(None).await?;
    let running = sandboxes.iter().filter(|sandbox| {
        sandbox.state() == wire::PodSandboxState::SandboxReady
            && sandbox.labels.contains_key(label::POD_UID)
    });
    let stopped = join_all(running.map(|sandbox| runtime.stop_sandbox(&sandbox.id))).await;
    stopped.into_iter().collect()
}

pub(super) async fn keep_pods_stopped(config: &NodeConfig) -> Infallible {
    loop {
        if let Err(error) = stop_pods(config.runtime.as_ref()).await {
            tracing::warn!(%error, "cannot stop the pods; retrying");
        }
        config.env.sleep(CHECK_INTERVAL).await;
    }
}
