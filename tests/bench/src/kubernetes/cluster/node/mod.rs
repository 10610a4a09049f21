//! Simulated nodes. Each has its own connections, and causes the traffic of a real node whose pods
//! start and stop at once.
//!
//! - `objects`: the identity of a node, its Node object and its pod statuses.
//! - `pods`: the pods of a node, and what it has to report about them.
//! - `agent`: the traffic of a Kontiki agent.
//! - `kubelet`: the traffic of a kubelet and kube-proxy, for any other server.

mod agent;
mod kubelet;
mod objects;
mod pods;

use std::sync::Arc;

use anyhow::Result;
use kontiki_client::kube::KubeClient;
pub(super) use objects::POD_CIDR;
use objects::SimulatedNode;

use super::tracker::Tracker;

/// Runs one node until the future is dropped. Fails only if the node cannot register.
pub(super) async fn run(
    kube: KubeClient,
    is_kontiki: bool,
    run: String,
    number: u32,
    pods_only: bool,
    tracker: Arc<Tracker>,
) -> Result<()> {
    let node = SimulatedNode::new(kube, run, number, tracker);
    if is_kontiki {
        agent::run(&node, pods_only).await
    } else {
        Box::pin(kubelet::run(&node, pods_only)).await
    }
}
