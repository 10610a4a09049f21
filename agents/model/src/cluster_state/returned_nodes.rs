//! The nodes that have just replaced the status Unknown with their own.
//!
//! That write can reach the leader's cache before the heartbeat that preceded it is relayed and
//! counted. As upstream, the new status is therefore evidence of its own that the node is alive.

use std::collections::BTreeMap;
use std::time::Duration;

use super::delta::{Delta, OldNew};
use crate::meta;

/// Time for a returned node's first heartbeat to be relayed to the leader, or fetched by it.
const RETURN_PERIOD: Duration = Duration::from_secs(6);

/// Holds the time of each return, counted from the start of the leader's term.
#[derive(Clone, Debug, Default)]
pub struct ReturnedNodes {
    now: Duration,
    nodes: BTreeMap<String, Duration>,
}

impl ReturnedNodes {
    pub(super) fn observe(&mut self, delta: &Delta) {
        let Delta::Node(OldNew {
            old: Some(old),
            new,
        }) = delta
        else {
            return;
        };
        let is_unknown = |node| meta::node_condition_status(node, "Ready") == "Unknown";
        let name = meta::name(&old.metadata);
        if new.as_ref().is_none_or(|new| is_unknown(new)) {
            self.nodes.remove(name);
        } else if is_unknown(old) {
            self.nodes.insert(name.to_owned(), self.now);
        }
    }

    pub(super) fn tick(&mut self, now: Duration) {
        self.now = now;
        self.nodes
            .retain(|_, at| (*at..*at + RETURN_PERIOD).contains(&now));
    }

    pub fn contains(&self, node: &str) -> bool {
        self.nodes.contains_key(node)
    }
}
