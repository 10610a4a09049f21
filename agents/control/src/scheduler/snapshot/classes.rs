//! Counts the assigned pods of each [`AffinityClass`] on each node, and finds the classes that a selector
//! concerns without visiting the others.
//!
//! The indexes hold hashes. A lookup can therefore return too many candidates, and each candidate
//! is checked against the selector.

use std::collections::BTreeSet;
use std::sync::Arc;

use kontiki_base::check;
use kontiki_base::invariant::Invariant;
use kontiki_machinery::hash::{Fnv64, fnv32};

use super::slab::{Id, Interner};
use crate::scheduler::affinity_class::{AffinityClass, NamespaceLabels, PodSelector, Term};

/// `(label hash, namespace hash, class ID)`.
type Row = (u64, u32, Id);

/// Stands for any label. Every class has a row with it, as does a term that requires no label.
const ANY_LABEL: u64 = 0;
/// The namespace in the rows of a term that has a namespace selector.
const ANY_NAMESPACE: u32 = 0;

fn label_hash(key: &str, value: &str) -> u64 {
    Fnv64::new().chain(key).chain("=").chain(value).finish()
}

/// A controller's UID is indexed like a label with an empty key.
fn controller_hash(uid: &str) -> u64 {
    label_hash("", uid)
}

fn namespace_hash(namespace: &str) -> u32 {
    fnv32(namespace.as_bytes())
}

fn label_hashes(class: &AffinityClass) -> impl Iterator<Item = u64> {
    let labels = class.labels().map(|(key, value)| label_hash(key, value));
    labels.chain([ANY_LABEL])
}

/// Returns lists of label hashes. A pod that the selector selects has a hash from every list. The
/// last list is `[ANY_LABEL]`.
fn required_hashes(selector: &PodSelector) -> impl Iterator<Item = Vec<u64>> {
    selector
        .required_labels()
        .map(|(key, values)| values.iter().map(|value| label_hash(key, value)).collect())
        .chain([vec![ANY_LABEL]])
}

fn label_rows(class: &AffinityClass, id: Id) -> impl Iterator<Item = Row> {
    let namespace = namespace_hash(&class.namespace);
    label_hashes(class)
        .chain(class.controller_uid.as_deref().map(controller_hash))
        .map(move |label| (label, namespace, id))
}

fn term_rows(class: &AffinityClass, id: Id) -> Vec<Row> {
    let mut rows = Vec::new();
    for Term { selector, .. } in &class.terms {
        let namespaces = match selector.fixed_namespaces() {
            Some(names) => names.iter().map(|name| namespace_hash(name)).collect(),
            None => vec![ANY_NAMESPACE],
        };
        let mut labels = required_hashes(selector).next().unwrap_or_default();
        // Two long lists must not take quadratic space.
        if labels.len() > 1 && namespaces.len() > 1 {
            labels = vec![ANY_LABEL];
        }
        for label in labels {
            rows.extend(namespaces.iter().map(|namespace| (label, *namespace, id)));
        }
    }
    rows
}

/// Returns the classes with a label, in one namespace or in all.
fn lookup(
    rows: &BTreeSet<Row>,
    label: u64,
    namespace: Option<u32>,
) -> impl Iterator<Item = Id> + Clone {
    let first = (label, namespace.unwrap_or(u32::MIN), Id::MIN);
    let last = (label, namespace.unwrap_or(u32::MAX), Id::MAX);
    rows.range(first..=last).map(|(_, _, id)| *id)
}

/// The assigned pods of one class.
#[derive(Clone, Copy, Debug)]
pub(in crate::scheduler) struct ClassPods<'a> {
    pub(in crate::scheduler) class: &'a AffinityClass,
    counts: &'a [(Id, u32)],
}

impl ClassPods<'_> {
    /// Returns `(node ID, number of pods)` for each node that has pods of the class.
    pub(in crate::scheduler) fn counts(self) -> impl Iterator<Item = (Id, i64)> {
        let counts = self.counts.iter();
        counts.map(|(node, count)| (*node, i64::from(*count)))
    }
}

/// The classes of the assigned pods.
#[derive(Clone, Debug, Default)]
pub(in crate::scheduler) struct ClassIndex {
    /// Each class has `(node ID, number of pods)`, sorted by node ID.
    classes: Interner<AffinityClass, Vec<(Id, u32)>>,
    /// The classes by their own labels and controller.
    by_label: BTreeSet<Row>,
    /// The classes by a label that one of their affinity terms requires of other pods.
    by_term: BTreeSet<Row>,
}

impl ClassIndex {
    /// Counts a pod on a node, and returns the shared copy of its class.
    pub(super) fn add_pod(&mut self, class: Arc<AffinityClass>, node: Id) -> Arc<AffinityClass> {
        let id = self.classes.acquire(class);
        let entry = &mut self.classes.entries[id];
        if entry.users == 1 {
            self.by_label.extend(label_rows(&entry.key, id));
            self.by_term.extend(term_rows(&entry.key, id));
        }
        match entry.data.binary_search_by_key(&node, |(node, _)| *node) {
            Ok(position) => entry.data[position].1 += 1,
            Err(position) => entry.data.insert(position, (node, 1)),
        }
        entry.key.clone()
    }

    pub(super) fn remove_pod(&mut self, class: &AffinityClass, node: Id) {
        let Some(id) = self.classes.id(class) else {
            return;
        };
        let counts = &mut self.classes.entries[id].data;
        let position = counts.binary_search_by_key(&node, |(node, _)| *node);
        check!(
            Invariant::NodeAccounting,
            position.is_ok(),
            "a pod of {class:?} was not counted on its node"
        );
        if let Ok(position) = position {
            counts[position].1 -= 1;
            if counts[position].1 == 0 {
                counts.remove(position);
            }
        }
        if self.classes.release(id) {
            for row in label_rows(class, id) {
                self.by_label.remove(&row);
            }
            for row in term_rows(class, id) {
                self.by_term.remove(&row);
            }
        }
    }

    /// Returns the classes that a selector selects, in no particular order.
    pub(in crate::scheduler) fn selected_by(
        &self,
        selector: &PodSelector,
        namespaces: &NamespaceLabels,
    ) -> impl Iterator<Item = ClassPods<'_>> {
        let scopes: Vec<Option<u32>> = match selector.fixed_namespaces() {
            Some(names) => names.iter().map(|n| Some(namespace_hash(n))).collect(),
            None => vec![None],
        };
        let with_label = |label| {
            let scopes = scopes.iter();
            scopes.flat_map(move |scope| lookup(&self.by_label, label, *scope))
        };
        let lists: Vec<_> = required_hashes(selector)
            .map(|labels| labels.into_iter().flat_map(with_label))
            .collect();
        // Each list contains all selected classes. Advancing the lists in turn finds the shortest
        // one without reading the long ones to their ends.
        let mut probes = lists.clone();
        let shortest = loop {
            if let Some(ended) = probes.iter_mut().position(|ids| ids.next().is_none()) {
                break lists[ended].clone();
            }
        };
        self.distinct(shortest.collect())
            .filter(move |pods| selector.selects(pods.class, namespaces))
    }

    /// Returns the affinity terms of assigned pods that select a pod of class `target`, each with
    /// the pods that have it, in no particular order.
    pub(in crate::scheduler) fn terms_selecting(
        &self,
        target: &AffinityClass,
        namespaces: &NamespaceLabels,
    ) -> impl Iterator<Item = (&Term, ClassPods<'_>)> {
        let scopes = [namespace_hash(&target.namespace), ANY_NAMESPACE];
        let candidates = label_hashes(target)
            .flat_map(|label| scopes.map(|scope| lookup(&self.by_term, label, Some(scope))))
            .flatten();
        self.distinct(candidates.collect())
            .flat_map(|pods| pods.class.terms.iter().map(move |term| (term, pods)))
            .filter(move |(term, _)| term.selector.selects(target, namespaces))
    }

    /// Returns the classes of a controller's pods, in no particular order.
    pub(in crate::scheduler) fn controlled_by(
        &self,
        uid: &str,
    ) -> impl Iterator<Item = ClassPods<'_>> {
        self.distinct(lookup(&self.by_label, controller_hash(uid), None).collect())
            .filter(move |pods| pods.class.controller_uid.as_deref() == Some(uid))
    }

    fn distinct(&self, mut ids: Vec<Id>) -> impl Iterator<Item = ClassPods<'_>> {
        ids.sort_unstable();
        ids.dedup();
        ids.into_iter().map(|id| {
            let entry = &self.classes.entries[id];
            ClassPods {
                class: &entry.key,
                counts: &entry.data,
            }
        })
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.classes.len() == 0 && self.by_label.is_empty() && self.by_term.is_empty()
    }
}
