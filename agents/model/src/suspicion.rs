//! The state of a node that has been silent for a few seconds, which is too short to call it lost.
//!
//! Suspicion may be wrong, so it causes only what can be taken back: traffic and new pods go to
//! other nodes, stateless pods get spares, and failover leases are revoked. The `Ready` conditions
//! and upstream's taints, on which other software acts, wait for upstream's grace period.

use k8s_openapi::api::core::v1::{Node, NodeCondition, Pod};
use kontiki_base::env::WallMs;

use crate::meta;

/// The Node condition that holds the [`Suspicion`]. Its `lastHeartbeatTime` is the time at which
/// the current state began.
pub const CONDITION: &str = "kontiki.dev/Suspected";

/// The annotation of a spare pod. Its value is the name of the pod that it stands in for. It is
/// removed when that pod is deleted.
pub const SPARE_ANNOTATION: &str = "kontiki.dev/spare-for";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Suspicion {
    /// The node sends heartbeats.
    Cleared,
    /// Most nodes are silent, so the fault may be the leader's. Traffic stays where it is.
    MostSilent,
    /// The node is silent. Its pods do not fail over yet, because other nodes are silent too.
    Waiting,
    /// The node is silent, and its pods fail over.
    FailingOver,
    /// The node sends heartbeats again, but the status of its pods may still be stale.
    Returning,
}

impl Suspicion {
    pub fn of(node: &Node) -> Self {
        let reason = condition(node).and_then(|c| c.reason.as_deref());
        [
            Self::MostSilent,
            Self::Waiting,
            Self::FailingOver,
            Self::Returning,
        ]
        .into_iter()
        .find(|state| reason == Some(state.fields().1))
        .unwrap_or(Self::Cleared)
    }

    /// Returns the status, reason and message of the condition.
    fn fields(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Cleared => ("False", "HeartbeatsResumed", "The node sends heartbeats."),
            Self::MostSilent => (
                "Unknown",
                "MostNodesSilent",
                "The leader does not hear most nodes, and may itself be at fault.",
            ),
            Self::Waiting => (
                "True",
                "FailoverDelayed",
                "The node sends no heartbeats. Failover waits, because other nodes are silent too.",
            ),
            Self::FailingOver => ("True", "NoHeartbeats", "The node sends no heartbeats."),
            Self::Returning => (
                "True",
                "Returning",
                "The node sends heartbeats again, and is updating the status of its pods.",
            ),
        }
    }

    /// Returns the condition that puts the node into this state.
    pub fn to_condition(self, node: &Node, now: WallMs) -> NodeCondition {
        let (status, reason, message) = self.fields();
        let since = condition(node)
            .filter(|old| old.status == status)
            .and_then(|old| old.last_transition_time.clone());
        NodeCondition {
            type_: CONDITION.into(),
            status: status.into(),
            reason: Some(reason.into()),
            message: Some(message.into()),
            last_heartbeat_time: Some(meta::time(now)),
            last_transition_time: since.or(Some(meta::time(now))),
        }
    }
}

/// Returns the node's condition, which it has only if it was ever suspected.
pub fn condition(node: &Node) -> Option<&NodeCondition> {
    let mut conditions = node.status.as_ref()?.conditions.iter().flatten();
    conditions.find(|c| c.type_ == CONDITION)
}

/// Returns when the node entered its current state, in milliseconds since the Unix epoch.
pub fn changed_at_ms(node: &Node) -> Option<i64> {
    let time = condition(node)?.last_heartbeat_time.as_ref();
    time.map(meta::millis)
}

/// Returns whether traffic and new pods should go to other nodes.
pub fn is_suspected(node: &Node) -> bool {
    meta::node_condition_status(node, CONDITION) == "True"
}

/// Returns the name of the pod for which this one is a spare.
pub fn spare_for(pod: &Pod) -> Option<&str> {
    meta::annotation(&pod.metadata, SPARE_ANNOTATION)
}

/// Returns a name that a pod shares with its spares, and with no other pod of its namespace.
pub fn replica_name(pod: &Pod) -> &str {
    spare_for(pod).unwrap_or(meta::name(&pod.metadata))
}
