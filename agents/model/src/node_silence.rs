//! Tracks the periods in which the leader hears from no node at all.
//!
//! The likely cause is then the leader itself or the network, and not every node at once. So no
//! traffic moves, and no pod fails over or is evicted, during such a period. If it outlasts the
//! nodes' suspicion periods, it is a full disruption. The nodes then reconnect one by one, so those
//! that are still missing get more time, as upstream's do.

use std::time::Duration;

use kontiki_base::mutant;

/// What the leader has heard from one node.
#[derive(Clone, Copy, Debug)]
pub struct NodeSilence {
    /// How long the node has sent no heartbeat.
    pub(crate) duration: Duration,
    /// How long the node may be silent before it is suspected.
    pub(crate) grace_period: Duration,
}

/// Whether all nodes are silent, or have been until recently. Times count from the start of the
/// leader's term.
#[derive(Clone, Copy, Debug, Default)]
pub struct ClusterSilence {
    now: Duration,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    Normal,
    Silent {
        /// Whether the grace periods of all nodes have ended. A shorter silence is normal when the
        /// server with all sessions dies.
        is_full_disruption: bool,
    },
    /// Some nodes have returned, and others have not been heard since the silence.
    Recovering {
        /// The last tick at which all nodes were silent.
        silent_at: Duration,
        missing_nodes: usize,
        /// When a node last returned. Each one restarts the grace period of the others.
        last_return: Duration,
    },
}

impl ClusterSilence {
    /// Records the state of all nodes at `now`. The recovery ends when no node has returned for
    /// `recovery_period`.
    pub(crate) fn tick(&mut self, now: Duration, nodes: &[NodeSilence], recovery_period: Duration) {
        let previous_tick = std::mem::replace(&mut self.now, now);
        // Nodes that lose contact together reach the end of their grace periods at slightly
        // different times. Only a much later heartbeat shows that the leader can still hear.
        let is_heard = |node: &NodeSilence| node.duration <= node.grace_period / 2;
        if !nodes.is_empty() && !nodes.iter().any(is_heard) {
            let is_full_disruption = nodes.iter().all(|node| node.duration > node.grace_period);
            self.phase = Phase::Silent { is_full_disruption };
            return;
        }
        let (silent_at, were_missing, last_return) = match self.phase {
            // A new term gives every node a full grace period anyway.
            _ if now < previous_tick => return self.phase = Phase::Normal,
            // Mutant M115: after a full disruption, missing nodes get no new grace period.
            Phase::Silent { is_full_disruption } if mutant!("M115", is_full_disruption, false) => {
                (previous_tick, usize::MAX, now)
            }
            Phase::Normal | Phase::Silent { .. } => return self.phase = Phase::Normal,
            Phase::Recovering {
                silent_at,
                missing_nodes,
                last_return,
            } => (silent_at, missing_nodes, last_return),
        };
        let is_missing = |node: &&NodeSilence| node.is_silent_since(now - silent_at);
        let missing_nodes = nodes.iter().filter(is_missing).count();
        let last_return = if missing_nodes < were_missing {
            now
        } else {
            last_return
        };
        self.phase = if missing_nodes == 0 || now - last_return > recovery_period {
            Phase::Normal
        } else {
            Phase::Recovering {
                silent_at,
                missing_nodes,
                last_return,
            }
        };
    }

    /// Returns whether the leader hears from no node.
    pub fn is_total(&self) -> bool {
        matches!(self.phase, Phase::Silent { .. })
    }

    /// Returns whether the node has not returned from a total silence, and still has time to.
    pub fn may_still_return(&self, node: NodeSilence) -> bool {
        match self.phase {
            Phase::Recovering { silent_at, .. } => node.is_silent_since(self.now - silent_at),
            Phase::Normal | Phase::Silent { .. } => false,
        }
    }
}

impl NodeSilence {
    /// Returns whether the node has not been heard since a total silence `ago`. Its last heartbeat
    /// was then a grace period old; the margin is for heartbeats that are relayed late.
    fn is_silent_since(self, ago: Duration) -> bool {
        self.duration > ago + self.grace_period / 4
    }
}
