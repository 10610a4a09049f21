//! Numbers the labels of nodes, so that topology domains are counted in vectors and compared
//! without reading strings.

use k8s_openapi::api::core::v1::Node;

use super::slab::{Id, Interner};

/// A label key that at least one node has. It is valid until a node changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::scheduler) struct TopologyKey {
    id: Id,
    /// The number of distinct values of the label.
    pub(in crate::scheduler) domain_count: usize,
    /// Every domain number of this key is below this bound.
    pub(in crate::scheduler) domain_bound: usize,
}

/// The labels of one node as `(key ID, value ID)`, sorted.
#[derive(Clone, Debug, Default)]
pub(super) struct NodeDomains(Box<[(Id, Id)]>);

impl NodeDomains {
    /// Returns the number of the node's domain, or `None` if the node lacks the label.
    pub(super) fn get(&self, key: TopologyKey) -> Option<usize> {
        let position = self.0.binary_search_by_key(&key.id, |(id, _)| *id).ok()?;
        Some(self.0[position].1 as usize)
    }
}

/// The label keys of all nodes, and the values of each key.
#[derive(Clone, Debug, Default)]
pub(super) struct TopologyIndex(Interner<str, Interner<str>>);

impl TopologyIndex {
    pub(super) fn add(&mut self, node: &Node) -> NodeDomains {
        let labels = node.metadata.labels.iter().flatten();
        let mut domains: Box<[(Id, Id)]> = labels
            .map(|(key, value)| {
                let key = self.0.acquire(key.as_str());
                (key, self.0.entries[key].data.acquire(value.as_str()))
            })
            .collect();
        domains.sort_unstable();
        NodeDomains(domains)
    }

    pub(super) fn remove(&mut self, domains: NodeDomains) {
        for (key, value) in domains.0 {
            self.0.entries[key].data.release(value);
            self.0.release(key);
        }
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.0.len() == 0
    }

    /// Returns `None` if no node has the label.
    pub(super) fn key(&self, name: &str) -> Option<TopologyKey> {
        let id = self.0.id(name)?;
        let values = &self.0.entries[id].data;
        Some(TopologyKey {
            id,
            domain_count: values.len(),
            domain_bound: values.entries.id_bound(),
        })
    }
}
