//! Node groups as reported by the cloud provider, and their autoscaling settings.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kontiki_base::env::WallMs;

use super::readiness::{is_ready, is_starting, is_transient_taint};
use crate::meta;
use crate::scheduler::Snapshot;
use crate::taint::TO_BE_DELETED_TAINT;

/// Autoscaling options. They correspond to the upstream cluster autoscaler's flags and have the
/// same defaults.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Settings {
    /// A node is kept while its pods request at least this fraction of a resource.
    pub utilization_threshold: f64,
    /// How long a node must be unneeded before it is removed.
    pub unneeded_time: Duration,
    /// How long a node that is not ready must be unneeded before it is removed.
    pub unready_time: Duration,
    /// How long after a scale-up no node is removed.
    pub delay_after_add: Duration,
    /// How long an instance may take to register as a node before it is abandoned.
    pub max_provision_time: Duration,
    /// Scale-ups never make the cluster larger than this. Nodes outside any group count too.
    pub max_nodes_total: Option<usize>,
    /// Whether a scale-up is split among groups with equivalent nodes, to even out their sizes.
    pub balance_similar_groups: bool,
}

impl Default for Settings {
    fn default() -> Self {
        let [
            unneeded_time,
            unready_time,
            delay_after_add,
            max_provision_time,
        ] = [10, 20, 10, 15].map(Duration::from_mins);
        Self {
            utilization_threshold: 0.5,
            unneeded_time,
            unready_time,
            delay_after_add,
            max_provision_time,
            max_nodes_total: None,
            balance_similar_groups: false,
        }
    }
}

/// A cloud provider instance (a machine).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Instance {
    /// The `providerID` of the instance's node. If the node has none, this ID ends in the node's
    /// name.
    pub id: String,
    /// Whether the instance is being terminated.
    pub deleting: bool,
    /// Why the instance could not be created.
    pub error: Option<String>,
}

/// A set of instances of the same type that is scaled as a unit.
#[derive(Clone, Debug, Default)]
pub struct NodeGroup {
    /// The group's name.
    pub id: String,
    /// The minimum size.
    pub min: usize,
    /// The maximum size.
    pub max: usize,
    /// The target size: the number of instances requested, including those that already exist.
    pub target: usize,
    pub instances: Vec<Instance>,
    /// The template for a new node, used if the group has no ready node.
    pub template: Option<Node>,
    /// The price of one node per hour.
    pub price: Option<f64>,
    pub settings: Settings,
}

/// A group's instances, matched with the cluster's nodes.
pub(super) struct GroupMembers<'a> {
    pub(super) group: &'a NodeGroup,
    pub(super) nodes: Vec<(&'a Instance, Arc<Node>)>,
    pub(super) unregistered: Vec<&'a Instance>,
    now: WallMs,
}

pub(super) fn provider_id(node: &Node) -> Option<&str> {
    node.spec
        .as_ref()?
        .provider_id
        .as_deref()
        .filter(|id| !id.is_empty())
}

pub(super) fn has_taint(node: &Node, key: &str) -> bool {
    node.spec
        .iter()
        .flat_map(|spec| spec.taints.iter().flatten())
        .any(|taint| taint.key == key)
}

/// Returns the members of each group, and the nodes that belong to no group.
pub(super) fn match_nodes_to_groups<'a>(
    groups: &'a [NodeGroup],
    snapshot: &Snapshot,
    now: WallMs,
) -> (Vec<GroupMembers<'a>>, Vec<Arc<Node>>) {
    let mut ungrouped: BTreeMap<&str, &Arc<Node>> = snapshot
        .nodes()
        .map(|(name, _, node)| (provider_id(node).unwrap_or(name), node))
        .collect();
    let mut all_members = Vec::new();
    for group in groups {
        let mut members = GroupMembers {
            group,
            nodes: Vec::new(),
            unregistered: Vec::new(),
            now,
        };
        for instance in &group.instances {
            match ungrouped
                .remove(instance.id.as_str())
                .or_else(|| ungrouped.remove(instance.id.rsplit('/').next()?))
            {
                _ if instance.deleting => {}
                Some(node) => members.nodes.push((instance, node.clone())),
                None => members.unregistered.push(instance),
            }
        }
        all_members.push(members);
    }
    (all_members, ungrouped.into_values().cloned().collect())
}

impl GroupMembers<'_> {
    pub(super) fn is_starting(&self, node: &Node) -> bool {
        is_starting(node, self.group.settings.max_provision_time, self.now)
    }

    /// Returns the number of nodes that are neither ready, nor starting, nor being removed.
    pub(super) fn broken_count(&self) -> usize {
        let unready = self.nodes.iter().filter(|(_, node)| !is_ready(node));
        unready
            .filter(|(_, node)| !self.is_starting(node) && !has_taint(node, TO_BE_DELETED_TAINT))
            .count()
    }

    /// Returns the number of instances that exist or are requested. Taking the larger number keeps
    /// a scale-up within bounds if the provider reports a target size below what it runs.
    pub(super) fn size(&self) -> usize {
        self.group
            .target
            .max(self.nodes.len() + self.unregistered.len())
    }

    /// Returns the template for a new node, without transient taints and not cordoned. Prefers a
    /// ready node of the group, then the provider's template, then any node of the group.
    pub(super) fn template(&self) -> Option<Node> {
        let nodes = || self.nodes.iter().map(|(_, node)| node.as_ref());
        let mut node = nodes()
            .find(|node| is_ready(node))
            .or(self.group.template.as_ref())
            .or(nodes().next())?
            .clone();
        let spec = node.spec.get_or_insert_default();
        let is_transient = |key: &str| key == TO_BE_DELETED_TAINT || is_transient_taint(key);
        spec.taints
            .get_or_insert_default()
            .retain(|taint| !is_transient(&taint.key));
        spec.unschedulable = None;
        if !meta::is_node_ready(&node) {
            // A provider's template does not know the agent's features. Assume that new machines
            // run this version.
            node.status.get_or_insert_default().declared_features = Some(
                kontiki_base::node_features::DECLARED
                    .map(String::from)
                    .into(),
            );
        }
        Some(node)
    }
}
