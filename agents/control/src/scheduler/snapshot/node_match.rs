//! Matches a pod's tolerations, node selector and node affinity against nodes, and reuses the
//! results for other pods.
//!
//! Most pods of a cluster have the same values in these fields, even in different workloads. A
//! result stays valid until the node's labels or taints change: binding a pod invalidates nothing.

use std::cell::Cell;
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, NodeAffinity, NodeSelectorTerm, Pod, Toleration};

use super::nodes::NodeInfo;
use crate::meta::Labels;
use crate::node_affinity::matches_node_affinity;
use crate::selector;
use crate::taint::{tolerates, tolerations, untolerated_taint};

/// The number of signatures whose results are cached. Each takes 16 bytes per node.
const MAX_SIGNATURES: usize = 32;

/// How a pod matches the labels and taints of one node.
#[derive(Clone, Copy, Debug, Default)]
pub(in crate::scheduler) struct NodeMatch {
    /// The generation of the node that was evaluated, or 0 if none was.
    generation: u64,
    /// Whether the pod tolerates all `NoSchedule` and `NoExecute` taints.
    pub(in crate::scheduler) tolerates_taints: bool,
    /// Whether the node satisfies the node selector and the required node affinity.
    pub(in crate::scheduler) matches_affinity: bool,
    /// The number of `PreferNoSchedule` taints that the pod does not tolerate.
    pub(in crate::scheduler) soft_taints: u16,
    /// The sum of the weights of the preferred node affinity terms that the node satisfies.
    pub(in crate::scheduler) affinity_weight: i32,
}

impl NodeMatch {
    /// Must read no field of the pod that is not in [`Signature`].
    fn evaluate(pod: &Pod, node: &Node, generation: u64) -> Self {
        let taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
        let soft_taints = taints
            .filter(|taint| taint.effect == "PreferNoSchedule")
            .filter(|taint| !tolerations(pod).iter().any(|t| tolerates(t, taint)));
        let preferred = node_affinity(pod)
            .and_then(|a| {
                a.preferred_during_scheduling_ignored_during_execution
                    .as_deref()
            })
            .unwrap_or_default();
        Self {
            generation,
            tolerates_taints: untolerated_taint(pod, node).is_none(),
            matches_affinity: matches_node_affinity(pod, node),
            soft_taints: u16::try_from(soft_taints.count()).unwrap_or(u16::MAX),
            affinity_weight: preferred
                .iter()
                .filter(|term| selector::matches_node_term(&term.preference, node))
                .fold(0, |sum, term| sum.saturating_add(term.weight)),
        }
    }
}

fn node_selector(pod: &Pod) -> Option<&Labels> {
    pod.spec.as_ref()?.node_selector.as_ref()
}

fn node_affinity(pod: &Pod) -> Option<&NodeAffinity> {
    pod.spec.as_ref()?.affinity.as_ref()?.node_affinity.as_ref()
}

/// Returns the names of the only nodes that can match, if every required term names its nodes. The
/// pods of DaemonSets have such a term.
pub(in crate::scheduler) fn named_nodes(pod: &Pod) -> Option<BTreeSet<&str>> {
    fn names(term: &NodeSelectorTerm) -> Option<&[String]> {
        let mut fields = term.match_fields.iter().flatten();
        let field = fields.find(|r| r.key == "metadata.name" && r.operator == "In")?;
        field.values.as_deref()
    }
    let required = node_affinity(pod)?
        .required_during_scheduling_ignored_during_execution
        .as_ref()?;
    let mut all = BTreeSet::new();
    for term in &required.node_selector_terms {
        all.extend(names(term)?.iter().map(String::as_str));
    }
    Some(all)
}

/// The fields of a pod that determine its [`NodeMatch`] on every node.
#[derive(Debug)]
struct Signature {
    tolerations: Vec<Toleration>,
    node_selector: Option<Labels>,
    node_affinity: Option<NodeAffinity>,
}

impl Signature {
    fn of(pod: &Pod) -> Self {
        Self {
            tolerations: tolerations(pod).to_vec(),
            node_selector: node_selector(pod).cloned(),
            node_affinity: node_affinity(pod).cloned(),
        }
    }

    fn describes(&self, pod: &Pod) -> bool {
        self.node_selector.as_ref() == node_selector(pod)
            && self.node_affinity.as_ref() == node_affinity(pod)
            && self.tolerations == tolerations(pod)
    }
}

/// The results by node ID for the most recently used signatures, the most recent one first.
#[derive(Debug, Default)]
pub(in crate::scheduler) struct NodeMatchCache(Vec<(Signature, Vec<NodeMatch>)>);

impl Clone for NodeMatchCache {
    /// Returns an empty cache. Copies of the snapshot serve simulations, which do not use it.
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl NodeMatchCache {
    /// Returns a matcher that reads and fills the cache, for node IDs below `node_id_bound`.
    pub(in crate::scheduler) fn matcher<'a>(
        &'a mut self,
        pod: &'a Pod,
        node_id_bound: usize,
    ) -> NodeMatcher<'a> {
        // Each pod of a DaemonSet has a signature of its own, and would evict the useful ones.
        if named_nodes(pod).is_some() {
            return NodeMatcher::uncached(pod);
        }
        match self.0.iter().position(|(known, _)| known.describes(pod)) {
            Some(position) => self.0[..=position].rotate_right(1),
            None => {
                self.0.truncate(MAX_SIGNATURES - 1);
                self.0.insert(0, (Signature::of(pod), Vec::new()));
            }
        }
        let results = &mut self.0[0].1;
        results.resize(node_id_bound, NodeMatch::default());
        NodeMatcher {
            pod,
            cached: Cell::from_mut(results.as_mut_slice()).as_slice_of_cells(),
        }
    }
}

/// Matches one pod against nodes.
#[derive(Clone, Copy, Debug)]
pub(in crate::scheduler) struct NodeMatcher<'a> {
    pub(in crate::scheduler) pod: &'a Pod,
    /// By node ID. Empty if results are not cached.
    cached: &'a [Cell<NodeMatch>],
}

impl<'a> NodeMatcher<'a> {
    pub(in crate::scheduler) fn uncached(pod: &'a Pod) -> Self {
        Self { pod, cached: &[] }
    }

    /// A node that does not exist matches no pod.
    #[inline]
    pub(in crate::scheduler) fn get(&self, info: &NodeInfo) -> NodeMatch {
        let Some(node) = &info.node else {
            return NodeMatch::default();
        };
        let cell = self.cached.get(info.id as usize);
        let cached = cell.map(Cell::get);
        cached
            .filter(|result| result.generation == info.generation)
            .unwrap_or_else(|| {
                let result = NodeMatch::evaluate(self.pod, node, info.generation);
                cell.inspect(|cell| cell.set(result));
                result
            })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn cache_evicts_the_least_recently_used_signature() {
        let pod = |pool: usize| -> Pod {
            let spec = json!({ "containers": [], "nodeSelector": { "pool": pool.to_string() } });
            from_value(json!({ "metadata": {}, "spec": spec })).unwrap()
        };
        let mut cache = NodeMatchCache::default();
        for pool in (0..MAX_SIGNATURES).chain([0, MAX_SIGNATURES]) {
            cache.matcher(&pod(pool), 1);
        }
        let is_cached = |pool| cache.0.iter().any(|(known, _)| known.describes(&pod(pool)));
        assert_eq!(cache.0.len(), MAX_SIGNATURES);
        assert_eq!([0, 1, 2].map(is_cached), [true, false, true]);
    }
}
