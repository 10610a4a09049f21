//! Finds pods by selector, node or mounted object, and selectors by pod, without scanning either.
//!
//! Pods that differ only in their node and addresses share one [`PodClass`]. A class is indexed
//! under several *terms*, which are hashes of its namespace, labels and mounted objects. A selector
//! has one term, which every class that it matches has too. A lookup by term returns candidates,
//! which are then checked.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_base::check;
use kontiki_base::invariant::Invariant;
use kontiki_base::object::ObjectKey;
use kontiki_machinery::hash::Fnv64;
use serde::Serialize;

use super::pod::{Addresses, PodClass, PodInfo};
use crate::meta::Labels;
use crate::{Kind, selector};

/// The label in which the API server repeats a namespace's name.
const NAMESPACE_NAME_LABEL: &str = "kubernetes.io/metadata.name";
/// Stands for all namespaces in a term.
const ANY_NAMESPACE: &str = "";

fn term(parts: &[&str]) -> u64 {
    let add = |hash: Fnv64, part: &&str| hash.chain(part).chain([0]);
    parts.iter().fold(Fnv64::new(), add).finish()
}

fn mount_term(kind: Kind, namespace: &str, name: &str) -> u64 {
    term(&["mounts", kind.plural(), namespace, name])
}

/// Returns the terms of all selectors that can match the class.
pub(super) fn selector_terms(class: &PodClass) -> impl Iterator<Item = u64> {
    let scopes = [class.namespace.as_str(), ANY_NAMESPACE].into_iter();
    scopes.flat_map(move |scope| {
        let labels = class.labels.iter();
        let label_terms = labels.map(move |(key, value)| term(&[scope, key, value]));
        label_terms.chain([term(&[scope])])
    })
}

fn all_terms(class: &PodClass) -> impl Iterator<Item = u64> {
    let mounts = class.mounts.iter();
    let mount_terms = mounts.map(|(kind, name)| mount_term(*kind, &class.namespace, name));
    selector_terms(class).chain(mount_terms)
}

/// IDs by term. `T::default()` must be the smallest ID.
#[derive(Default)]
pub(super) struct TermIndex<T>(BTreeSet<(u64, T)>);

impl<T: Ord + Default> TermIndex<T> {
    pub(super) fn insert(&mut self, term: u64, id: T) {
        self.0.insert((term, id));
    }

    pub(super) fn remove(&mut self, term: u64, id: T) {
        self.0.remove(&(term, id));
    }

    pub(super) fn get(&self, term: u64) -> impl Iterator<Item = &T> {
        let from_term = self.0.range((term, T::default())..);
        from_term.map_while(move |(found, id)| (*found == term).then_some(id))
    }
}

/// The namespaces in which a [`PodSelector`] selects pods.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) enum Namespaces {
    All,
    Named(String),
    Matching(LabelSelector),
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub(super) struct PodSelector {
    pub(super) namespaces: Namespaces,
    pub(super) labels: LabelSelector,
}

impl PodSelector {
    pub(super) fn term(&self) -> u64 {
        let scope = match &self.namespaces {
            Namespaces::All => ANY_NAMESPACE,
            Namespaces::Named(name) => name,
            Namespaces::Matching(selector) => {
                let required = selector.match_labels.as_ref();
                let name = required.and_then(|labels| labels.get(NAMESPACE_NAME_LABEL));
                name.map_or(ANY_NAMESPACE, String::as_str)
            }
        };
        match self.labels.match_labels.iter().flatten().next() {
            Some((key, value)) => term(&[scope, key, value]),
            None => term(&[scope]),
        }
    }

    /// `namespace_labels` is `None` if the class's namespace is not known.
    pub(super) fn matches(&self, class: &PodClass, namespace_labels: Option<&Labels>) -> bool {
        let namespace_matches = match &self.namespaces {
            Namespaces::All => true,
            Namespaces::Named(name) => *name == class.namespace,
            Namespaces::Matching(selector) => {
                namespace_labels.is_some() && selector::matches(selector, namespace_labels)
            }
        };
        namespace_matches && selector::matches_with(&self.labels, |key| class.label(key))
    }
}

type ClassId = u64;

/// The pods of one class.
pub(super) struct PodGroup {
    pub(super) class: Arc<PodClass>,
    /// The number of pods by node, addresses and ID.
    pods: BTreeMap<(Arc<str>, Addresses, u64), u32>,
}

impl PodGroup {
    /// Returns the node of each pod.
    pub(super) fn nodes(&self) -> impl Iterator<Item = &Arc<str>> {
        self.pods.keys().map(|(node, ..)| node)
    }

    /// Returns the pods' addresses, each with the number of pods that have them.
    pub(super) fn addresses(&self) -> impl Iterator<Item = (Addresses, u32)> {
        self.pods.iter().map(|((_, at, _), count)| (*at, *count))
    }

    /// Returns the ID and the addresses of each pod on a node.
    pub(super) fn pods_on(&self, node: &Arc<str>) -> impl Iterator<Item = (u64, Addresses)> {
        let from_node = self.pods.range((node.clone(), Addresses::default(), 0)..);
        from_node.map_while(move |((on, at, id), _)| (on == node).then_some((*id, *at)))
    }
}

#[derive(Default)]
pub(super) struct PodIndex {
    ids: BTreeMap<Arc<PodClass>, ClassId>,
    groups: BTreeMap<ClassId, PodGroup>,
    next_id: ClassId,
    by_term: TermIndex<ClassId>,
    by_node: BTreeMap<Arc<str>, BTreeSet<ClassId>>,
    namespaces: BTreeMap<String, Labels>,
}

impl PodIndex {
    pub(super) fn insert(&mut self, pod: &PodInfo) {
        let id = match self.ids.get(&pod.class) {
            Some(id) => *id,
            None => self.insert_class(&pod.class),
        };
        let node = self.node_name(&pod.node);
        self.by_node.entry(node.clone()).or_default().insert(id);
        if let Some(group) = self.groups.get_mut(&id) {
            *group.pods.entry((node, pod.addresses, pod.id)).or_default() += 1;
        }
    }

    fn insert_class(&mut self, class: &PodClass) -> ClassId {
        let id = self.next_id;
        self.next_id += 1;
        all_terms(class).for_each(|term| self.by_term.insert(term, id));
        let class = Arc::new(class.clone());
        self.ids.insert(class.clone(), id);
        let pods = BTreeMap::new();
        self.groups.insert(id, PodGroup { class, pods });
        id
    }

    /// Returns the copy of a node's name that its pods share.
    fn node_name(&self, name: &str) -> Arc<str> {
        let known = self.by_node.get_key_value(name);
        known.map_or_else(|| name.into(), |(name, _)| name.clone())
    }

    /// Removes a pod that was inserted before.
    pub(super) fn remove(&mut self, pod: &PodInfo) {
        let node = self.node_name(&pod.node);
        let id = self.ids.get(&pod.class);
        check!(
            Invariant::FeedAccounting,
            id.is_some(),
            "an unknown pod is removed from node {node}"
        );
        let Some(&id) = id else {
            return;
        };
        let Some(group) = self.groups.get_mut(&id) else {
            return;
        };
        let key = (node.clone(), pod.addresses, pod.id);
        if let Entry::Occupied(mut count) = group.pods.entry(key) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
        if group.pods_on(&node).next().is_none()
            && let Some(ids) = self.by_node.get_mut(&node)
            && ids.remove(&id)
            && ids.is_empty()
        {
            self.by_node.remove(&node);
        }
        if group.pods.is_empty() {
            self.groups.remove(&id);
            self.ids.remove(&pod.class);
            all_terms(&pod.class).for_each(|term| self.by_term.remove(term, id));
        }
    }

    pub(super) fn namespace_labels(&self, name: &str) -> Option<&Labels> {
        self.namespaces.get(name)
    }

    /// Sets a namespace's labels, or removes the namespace.
    pub(super) fn set_namespace(&mut self, name: &str, labels: Option<Labels>) {
        match labels {
            Some(labels) => drop(self.namespaces.insert(name.to_owned(), labels)),
            None => drop(self.namespaces.remove(name)),
        }
    }

    fn candidates(&self, term: u64) -> impl Iterator<Item = &PodGroup> {
        self.by_term.get(term).filter_map(|id| self.groups.get(id))
    }

    pub(super) fn matches(&self, selector: &PodSelector, class: &PodClass) -> bool {
        selector.matches(class, self.namespace_labels(&class.namespace))
    }

    pub(super) fn select(&self, selector: &PodSelector) -> impl Iterator<Item = &PodGroup> {
        self.candidates(selector.term())
            .filter(move |group| self.matches(selector, &group.class))
    }

    pub(super) fn in_namespace(&self, name: &str) -> impl Iterator<Item = &PodGroup> {
        self.candidates(term(&[name]))
            .filter(move |group| group.class.namespace == name)
    }

    /// Returns the pods that mount an object, and in case of a hash collision some others.
    pub(super) fn mounting(&self, kind: Kind, key: &ObjectKey) -> impl Iterator<Item = &PodGroup> {
        self.candidates(mount_term(kind, &key.namespace, &key.name))
    }

    /// Returns the groups that have pods on a node.
    pub(super) fn on_node(&self, node: &str) -> impl Iterator<Item = &PodGroup> {
        let ids = self.by_node.get(node).into_iter().flatten();
        ids.filter_map(|id| self.groups.get(id))
    }

    #[cfg(test)]
    pub(super) fn has_no_pods(&self) -> bool {
        self.ids.is_empty()
            && self.groups.is_empty()
            && self.by_term.0.is_empty()
            && self.by_node.is_empty()
    }
}
