//! The nodes' grace periods, and what their heartbeats say about the cluster as a whole.

use std::time::Duration;

use k8s_openapi::api::core::v1::Node;

use super::ClusterState;
use crate::meta;
use crate::node_silence::NodeSilence;

/// The minimum grace period of a kubelet, which renews its Lease only every ten seconds. This is the
/// default of upstream's `--node-monitor-grace-period`.
const KUBELET_GRACE_PERIOD: Duration = Duration::from_secs(50);
/// Agents back off while they reach no server, so after a total silence they need this long.
const MIN_RECOVERY_PERIOD: Duration = Duration::from_secs(20);

impl ClusterState {
    /// Returns how long the node may send no heartbeat before it is marked unreachable.
    pub fn grace_period(&self, node: &Node) -> Duration {
        if meta::runs_kubelet(node) {
            KUBELET_GRACE_PERIOD.max(self.settings.node_grace_period)
        } else {
            self.settings.node_grace_period
        }
    }

    /// Returns how long the node may send no heartbeat before it is suspected.
    pub fn suspicion_period(&self, node: &Node) -> Duration {
        let period = self.settings.node_suspicion_period;
        if meta::runs_kubelet(node) {
            self.grace_period(node)
        } else {
            period.min(self.settings.node_grace_period)
        }
    }

    /// Returns whether the node's last heartbeat is known, and at most `period` old.
    pub fn has_heartbeat_within(&self, node: &Node, period: Duration) -> bool {
        let liveness = self.liveness.get(meta::name(&node.metadata));
        let age_ms = liveness.and_then(|liveness| liveness.heartbeat_age_ms);
        age_ms.is_some_and(|age| u128::from(age) <= period.as_millis())
    }

    pub fn node_silence(&self, node: &Node) -> Option<NodeSilence> {
        let liveness = self.liveness.get(meta::name(&node.metadata))?;
        Some(NodeSilence {
            duration: Duration::from_millis(liveness.unresponsive_ms()),
            grace_period: self.suspicion_period(node),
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
        let grace_periods = nodes.iter().map(|node| node.grace_period);
        let recovery_period = grace_periods.fold(MIN_RECOVERY_PERIOD, Duration::max);
        self.silence.tick(now, &nodes, recovery_period);
    }
}
