//! The nodes' grace periods, and what their heartbeats say about the cluster as a whole.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use super::ClusterState;
use crate::meta;
use crate::node_silence::NodeSilence;

/// The minimum grace period of a kubelet, which renews its Lease only every ten seconds. This is the
/// default of upstream's `--node-monitor-grace-period`.
const KUBELET_GRACE_PERIOD: Duration = Duration::from_secs(50);

impl ClusterState {
    /// Returns how long the node may send no heartbeat.
    pub fn grace_period(&self, node: &Node) -> Duration {
        if meta::runs_kubelet(node) {
            KUBELET_GRACE_PERIOD.max(self.settings.node_grace_period)
        } else {
            self.settings.node_grace_period
        }
    }

    pub fn node_silence(&self, node: &Node) -> Option<NodeSilence> {
        let liveness = self.liveness.get(meta::name(&node.metadata))?;
        Some(NodeSilence {
            duration: Duration::from_millis(liveness.unresponsive_ms()),
            grace_period: self.grace_period(node),
        })
    }

    /// Updates `silence` from `liveness`.
    pub(super) fn update_silence(&mut self) {
        let Some(any_node) = self.liveness.values().next() else {
            return;
        };
        let now = Duration::from_millis(any_node.since_leader_ms);
        let nodes = self.nodes.all().filter_map(|node| self.node_silence(node));
        let nodes: Vec<NodeSilence> = nodes.collect();
        // Agents back off while they reach no server, so they need longer than their grace period.
        let grace_periods = nodes.iter().map(|node| node.grace_period);
        let recovery_period =
            grace_periods.fold(self.settings.node_startup_grace_period, Duration::max);
        self.silence.tick(now, &nodes, recovery_period);
    }
}
