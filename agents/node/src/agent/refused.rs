//! Keeps pods stopped while another machine runs this node, or after the node was removed.
//!
//! The pods are killed without a grace period, because they already run elsewhere. Their files and
//! logs are kept, in case this machine gets the node back. Their CSI volumes are unmounted at once:
//! a later unmount would write outdated state over what another machine has written.

use std::convert::Infallible;
use std::time::Duration;

use futures::future::{join_all, join3};

use crate::config::NodeConfig;
use crate::runtime::{PodRuntime, RuntimeError, label, wire};
use crate::{dns, volumes};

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

pub(crate) async fn keep_pods_stopped(config: &NodeConfig) -> Infallible {
    let stop = async {
        loop {
            if let Err(error) = stop_pods(config.runtime.as_ref()).await {
                tracing::warn!(%error, "cannot stop the pods; retrying");
            }
            config.env.sleep(CHECK_INTERVAL).await;
        }
    };
    // Storage that hangs must not delay the other loop. The order does not matter: a container has
    // its own mount, which keeps the file system until the container stops.
    let unmount = async {
        while !config.runtime.is_simulated() {
            if let Err(error) = volumes::unmount_csi_volumes(&config.root_dir()).await {
                tracing::warn!(%error, "cannot unmount the CSI volumes; retrying");
            }
            config.env.sleep(CHECK_INTERVAL).await;
        }
    };
    // The standby must not keep addresses that the other machine holds.
    join3(stop, unmount, dns::withdraw(config)).await.0
}
