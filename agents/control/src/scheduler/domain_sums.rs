//! A sum for each topology domain of one key, such as the number of matching pods in each zone.

use super::snapshot::{ClassPods, NodeInfo, Snapshot, TopologyKey};

/// Valid until a node of the snapshot changes.
#[derive(Debug)]
pub(super) struct DomainSums {
    /// The topology key.
    pub(super) label: String,
    /// `None` if no node has the label.
    key: Option<TopologyKey>,
    /// By domain number. Empty until something is added.
    sums: Vec<i64>,
    /// The domains that were added to. If all amounts are positive, each is listed once.
    touched: Vec<usize>,
}

impl DomainSums {
    pub(super) fn new(label: &str, snapshot: &Snapshot) -> Self {
        Self {
            label: label.to_owned(),
            key: snapshot.topology_key(label),
            sums: Vec::new(),
            touched: Vec::new(),
        }
    }

    /// Returns the number of the node's domain, or `None` if the node lacks the label.
    pub(super) fn domain(&self, info: &NodeInfo) -> Option<usize> {
        info.domain(self.key?)
    }

    /// Adds to the sum of the node's domain, if it has one.
    pub(super) fn add(&mut self, info: &NodeInfo, amount: i64) {
        let Some((key, domain)) = self.key.zip(self.domain(info)) else {
            return;
        };
        if self.sums.is_empty() {
            self.sums = vec![0; key.domain_bound];
        }
        if self.sums[domain] == 0 {
            self.touched.push(domain);
        }
        self.sums[domain] += amount;
    }

    /// Adds `weight` for each of the pods.
    pub(super) fn add_pods(&mut self, pods: ClassPods<'_>, weight: i64, snapshot: &Snapshot) {
        for (node, count) in pods.counts() {
            self.add(snapshot.node_by_id(node), weight * count);
        }
    }

    /// Returns the sum of the node's domain, or `None` if the node lacks the label.
    pub(super) fn get(&self, info: &NodeInfo) -> Option<i64> {
        Some(self.sums.get(self.domain(info)?).copied().unwrap_or(0))
    }

    /// Returns whether nothing was added.
    pub(super) fn is_empty(&self) -> bool {
        self.touched.is_empty()
    }

    /// Returns the sums that are not 0. All added amounts must have been positive.
    pub(super) fn positive_sums(&self) -> impl ExactSizeIterator<Item = i64> {
        self.touched.iter().map(|domain| self.sums[*domain])
    }

    /// Returns the number of domains in the whole cluster.
    pub(super) fn domain_count(&self) -> usize {
        self.key.map_or(0, |key| key.domain_count)
    }

    /// Returns the number of distinct domains of some nodes.
    pub(super) fn count_domains_of<'a>(&self, nodes: impl Iterator<Item = &'a NodeInfo>) -> usize {
        let mut seen = vec![false; self.key.map_or(0, |key| key.domain_bound)];
        nodes
            .filter_map(|info| self.domain(info))
            .filter(|domain| !std::mem::replace(&mut seen[*domain], true))
            .take(self.domain_count())
            .count()
    }
}
