//! The `PodTopologyLabels` admission plugin: a pod gets the zone and region labels of its node, and
//! can read them through the downward API.

use kontiki_tree::{Value, json};

use crate::json::{set_at, str_at};

/// The node labels that are copied.
const TOPOLOGY_LABELS: [&str; 2] = [
    "topology.kubernetes.io/zone",
    "topology.kubernetes.io/region",
];

/// Returns the name of the node that a Binding assigns its pod to.
pub fn node_of_binding(binding: &Value) -> &str {
    str_at(binding, &["target", "name"])
}

/// Copies a node's topology labels to a Pod or a Binding. They replace labels with the same key.
pub fn copy_labels<'a>(object: &mut Value, node_label: impl Fn(&str) -> Option<&'a str>) {
    for key in TOPOLOGY_LABELS {
        if let Some(value) = node_label(key) {
            set_at(object, &["metadata", "labels", key], json!(value));
        }
    }
}
