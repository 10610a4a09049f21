//! The metrics and events of upstream's node lifecycle controller that need a memory of the nodes,
//! which a reconcile does not have.

use std::collections::BTreeMap;

use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;
use kontiki_client::events::Recorder;
use kontiki_control::cluster_state::ClusterState;
use kontiki_control::controllers::node::lifecycle;
use kontiki_control::plan::{EventType, Regarding};
use kontiki_control::{Kind, meta};

use crate::component_metrics::NodeMetrics;

/// The source of the events, as in Kubernetes.
const EVENT_SOURCE: &str = "node-controller";

struct KnownNode {
    name: String,
    is_evicting: bool,
}

/// A node that has appeared or disappeared.
pub(super) struct NodeEvent {
    regarding: Regarding,
    reason: &'static str,
    message: String,
}

impl NodeEvent {
    pub(super) fn record(self, recorder: &Recorder) {
        recorder.record(
            EVENT_SOURCE,
            self.regarding,
            EventType::Normal,
            self.reason,
            self.message,
        );
    }

    fn new(uid: &Uid, name: &str, reason: &'static str, message: String) -> Self {
        let regarding = Regarding {
            kind: Kind::Node,
            key: ObjectKey::new("", name),
            uid: uid.clone(),
        };
        Self {
            regarding,
            reason,
            message,
        }
    }
}

/// Observes the nodes during one term. Only a leader exports the gauges.
pub(super) struct NodeCollector<'a> {
    metrics: &'a NodeMetrics,
    known: BTreeMap<Uid, KnownNode>,
}

impl<'a> NodeCollector<'a> {
    /// The nodes that exist already get no event: otherwise every election would write one for each.
    pub(super) fn new(metrics: &'a NodeMetrics, state: &ClusterState) -> Self {
        let mut known = BTreeMap::new();
        for node in state.nodes.all() {
            let name = meta::name(&node.metadata).to_owned();
            let is_evicting = lifecycle::is_evicting(node);
            known.insert(meta::uid(&node.metadata), KnownNode { name, is_evicting });
        }
        Self { metrics, known }
    }

    /// Updates the metrics, and returns the events since the last call.
    pub(super) fn collect(&mut self, state: &ClusterState) -> Vec<NodeEvent> {
        self.metrics.set_zones(&lifecycle::summarize_zones(state));
        let mut events = Vec::new();
        let mut earlier = std::mem::take(&mut self.known);
        for node in state.nodes.all() {
            let uid = meta::uid(&node.metadata);
            let mut known = earlier.remove(&uid).unwrap_or_else(|| {
                let name = meta::name(&node.metadata);
                let message = format!("Node {name} event: Registered Node {name} in Controller");
                events.push(NodeEvent::new(&uid, name, "RegisteredNode", message));
                KnownNode {
                    name: name.to_owned(),
                    is_evicting: false,
                }
            });
            let is_evicting = lifecycle::is_evicting(node);
            if is_evicting && !known.is_evicting {
                self.metrics.count_eviction(lifecycle::zone_of(node));
            }
            known.is_evicting = is_evicting;
            self.known.insert(uid, known);
        }
        for (uid, KnownNode { name, .. }) in earlier {
            let message = format!("Node {name} event: Removing Node {name} from Controller");
            events.push(NodeEvent::new(&uid, &name, "RemovingNode", message));
        }
        events
    }
}

impl Drop for NodeCollector<'_> {
    fn drop(&mut self) {
        self.metrics.set_zones(&BTreeMap::new());
    }
}

#[cfg(test)]
mod tests {
    use kontiki_control::cluster_state::Change;
    use prometheus_client::registry::Registry;
    use serde_json::{Value, json};

    use super::*;

    fn state_with(nodes: &[(&str, &str, Value)]) -> ClusterState {
        let mut state = ClusterState::default();
        for (name, ready, taints) in nodes {
            let node = json!({
                "metadata": {"name": name, "uid": name, "resourceVersion": "1"},
                "spec": {"taints": taints},
                "status": {"conditions": [{"type": "Ready", "status": ready}]},
            });
            let node = node.to_string();
            state
                .apply(Kind::Node, Change::Upsert(node.as_bytes()))
                .unwrap();
        }
        state
    }

    fn exported(metrics: &NodeMetrics) -> Vec<String> {
        let mut registry = Registry::default();
        metrics.register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        let series = text
            .lines()
            .filter_map(|line| line.strip_prefix("node_collector_"));
        series.map(|line| line.replace("{zone=\"\"}", "")).collect()
    }

    #[test]
    fn changes_of_nodes_are_counted_and_announced_once() {
        let ready = |name| (name, "True", json!([]));
        let taint = json!([{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]);
        let metrics = NodeMetrics::default();
        let mut collector = NodeCollector::new(&metrics, &state_with(&[ready("a"), ready("b")]));
        let later = state_with(&[("a", "Unknown", taint), ready("c")]);
        let events = collector.collect(&later).into_iter();
        let events =
            Vec::from_iter(events.map(|e| format!("{} {}", e.reason, e.regarding.key.name)));
        assert_eq!(events, ["RegisteredNode c", "RemovingNode b"]);
        assert!(collector.collect(&later).is_empty());
        let expected = [
            "zone_health 50.0",
            "zone_size 2",
            "unhealthy_nodes_in_zone 1",
            "evictions_total 1",
        ];
        assert_eq!(exported(&metrics), expected);
        drop(collector);
        assert_eq!(exported(&metrics), ["evictions_total 1"]);
    }
}
