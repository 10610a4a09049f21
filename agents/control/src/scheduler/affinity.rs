//! Inter-pod affinity and anti-affinity (kube-scheduler's InterPodAffinity plugin).
//!
//! The state for a pod is computed once, from the affinity classes that its terms select and those whose
//! terms select it. Unrelated pods cost nothing.

use k8s_openapi::api::core::v1::Node;

use super::affinity_class::{AffinityClass, NamespaceLabels, Term, TermKind};
use super::domain_sums::DomainSums;
use super::snapshot::{AssignedPod, ClassPods, NodeInfo, Snapshot};
use crate::meta;

/// Sums per topology domain for several topology keys, sorted by key.
#[derive(Debug, Default)]
pub(super) struct TopologySums(Vec<DomainSums>);

impl TopologySums {
    /// Adds `weight` for each of the pods to its domain under the term's topology key.
    fn add(&mut self, term: &Term, pods: ClassPods<'_>, weight: i64, snapshot: &Snapshot) {
        let key = &term.topology_key;
        let found = self.0.binary_search_by(|sums| sums.label.cmp(key));
        let position = found.unwrap_or_else(|position| {
            self.0.insert(position, DomainSums::new(key, snapshot));
            position
        });
        self.0[position].add_pods(pods, weight, snapshot);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.iter().all(DomainSums::is_empty)
    }

    /// Returns the first topology key under which the node's domain has a sum, and that sum.
    fn first(&self, info: &NodeInfo) -> Option<(&str, i64)> {
        self.0.iter().find_map(|sums| {
            let sum = sums.get(info).filter(|sum| *sum != 0)?;
            Some((sums.label.as_str(), sum))
        })
    }

    /// Returns the total of the node's domains.
    pub(super) fn total(&self, info: &NodeInfo) -> i64 {
        self.0.iter().filter_map(|sums| sums.get(info)).sum()
    }
}

/// How a node violates the required terms. Each variant has the topology key, and the conflicts
/// also have the number of pods in the node's domain.
#[derive(Clone, Copy, Debug)]
pub(super) enum AffinityViolation<'a> {
    Affinity(&'a str),
    AntiAffinity(&'a str, i64),
    ExistingAntiAffinity(&'a str, i64),
}

impl AffinityViolation<'_> {
    /// Returns kube-scheduler's reason.
    pub(super) fn reason(self) -> &'static str {
        match self {
            Self::Affinity(_) => "node(s) didn't match pod affinity rules",
            Self::AntiAffinity(..) => "node(s) didn't match pod anti-affinity rules",
            Self::ExistingAntiAffinity(..) => {
                "node(s) didn't satisfy existing pods anti-affinity rules"
            }
        }
    }

    pub(super) fn detail(self, node: &Node) -> String {
        let (key, count, relation) = match self {
            Self::Affinity(key) => {
                return format!(
                    "no pod that matches the pod's affinity is in the node's {key} domain"
                );
            }
            Self::AntiAffinity(key, count) => (key, count, "that match the pod's anti-affinity"),
            Self::ExistingAntiAffinity(key, count) => {
                (key, count, "whose anti-affinity matches the pod")
            }
        };
        let value = meta::label(&node.metadata, key).unwrap_or_default();
        format!("{key}={value} has {count} pod(s) {relation}")
    }
}

/// The precomputed state of the required affinity and anti-affinity terms for one pod.
#[derive(Debug, Default)]
pub(super) struct AffinityState {
    /// For each affinity term of the pod, the number of pods in each domain that match all terms.
    affinity_counts: Vec<DomainSums>,
    /// Whether no pod in the cluster matches the terms but the pod itself does. It may then be
    /// scheduled as the first of its group.
    is_first_matching_pod: bool,
    /// Domains that the pod's own anti-affinity rules out.
    anti_affinity_counts: TopologySums,
    /// Domains that the anti-affinity of assigned pods rules out for this pod.
    existing_anti_affinity_counts: TopologySums,
}

impl AffinityState {
    pub(super) fn new(
        class: &AffinityClass,
        snapshot: &Snapshot,
        namespaces: &NamespaceLabels,
    ) -> Self {
        let mut state = AffinityState::default();
        let affinity_terms = || class.terms_of_kind(TermKind::RequiredAffinity);
        // A single pod must match all terms. Two pods that each match one term do not count.
        let matches_all_terms = |other: &AffinityClass| {
            affinity_terms().all(|term| term.selector.selects(other, namespaces))
        };
        for term in affinity_terms() {
            let mut counts = DomainSums::new(&term.topology_key, snapshot);
            snapshot
                .classes
                .selected_by(&term.selector, namespaces)
                .filter(|pods| matches_all_terms(pods.class))
                .for_each(|pods| counts.add_pods(pods, 1, snapshot));
            state.affinity_counts.push(counts);
        }
        state.is_first_matching_pod =
            state.affinity_counts.iter().all(DomainSums::is_empty) && matches_all_terms(class);
        for term in class.terms_of_kind(TermKind::RequiredAntiAffinity) {
            for pods in snapshot.classes.selected_by(&term.selector, namespaces) {
                state.anti_affinity_counts.add(term, pods, 1, snapshot);
            }
        }
        for (term, pods) in repelling_terms(class, snapshot, namespaces) {
            state
                .existing_anti_affinity_counts
                .add(term, pods, 1, snapshot);
        }
        state
    }

    pub(super) fn has_affinity_terms(&self) -> bool {
        !self.affinity_counts.is_empty()
    }

    /// Returns whether assigned pods impose no affinity constraint on this pod.
    pub(super) fn is_empty(&self) -> bool {
        self.affinity_counts.is_empty()
            && self.anti_affinity_counts.is_empty()
            && self.existing_anti_affinity_counts.is_empty()
    }

    /// Returns why the node fails the affinity filter, or `None` if it passes.
    pub(super) fn violation(&self, info: &NodeInfo) -> Option<AffinityViolation<'_>> {
        let is_satisfied = |counts: &DomainSums| {
            let count = counts.get(info);
            count.is_some_and(|count| count > 0 || self.is_first_matching_pod)
        };
        if let Some(counts) = self.affinity_counts.iter().find(|c| !is_satisfied(c)) {
            return Some(AffinityViolation::Affinity(&counts.label));
        }
        if let Some((key, count)) = self.anti_affinity_counts.first(info) {
            return Some(AffinityViolation::AntiAffinity(key, count));
        }
        let (key, count) = self.existing_anti_affinity_counts.first(info)?;
        Some(AffinityViolation::ExistingAntiAffinity(key, count))
    }
}

/// Returns the required anti-affinity terms of assigned pods that select a pod of this class.
fn repelling_terms<'a>(
    class: &AffinityClass,
    snapshot: &'a Snapshot,
    namespaces: &NamespaceLabels,
) -> impl Iterator<Item = (&'a Term, ClassPods<'a>)> {
    let terms = snapshot.classes.terms_selecting(class, namespaces);
    terms.filter(|(term, _)| term.kind == TermKind::RequiredAntiAffinity)
}

/// Returns the first assigned pod by key whose anti-affinity keeps a pod of this class off the node.
pub(super) fn conflicting_pod<'a>(
    class: &AffinityClass,
    info: &NodeInfo,
    snapshot: &'a Snapshot,
    namespaces: &NamespaceLabels,
) -> Option<&'a AssignedPod> {
    let mut conflicting = Vec::new();
    for (term, pods) in repelling_terms(class, snapshot, namespaces) {
        let Some(key) = snapshot.topology_key(&term.topology_key) else {
            continue;
        };
        let in_same_domain = pods
            .counts()
            .map(|(node, _)| snapshot.node_by_id(node))
            .filter(|other| info.domain(key).is_some() && other.domain(key) == info.domain(key))
            .flat_map(|other| snapshot.pods_on(other));
        conflicting.extend(in_same_domain.filter(|other| *other.class == *pods.class));
    }
    conflicting
        .into_iter()
        .min_by_key(|other| other.namespace_and_name())
}

/// Returns the weight of each domain from the preferred terms of the pod and of assigned pods. An
/// assigned pod's required affinity term has weight 1.
pub(super) fn preferred_weights(
    class: &AffinityClass,
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
) -> TopologySums {
    let mut weights = TopologySums::default();
    for term in &class.terms {
        if let TermKind::Preferred(weight) = term.kind {
            for pods in snapshot.classes.selected_by(&term.selector, namespaces) {
                weights.add(term, pods, weight, snapshot);
            }
        }
    }
    for (term, pods) in snapshot.classes.terms_selecting(class, namespaces) {
        match term.kind {
            TermKind::Preferred(weight) => weights.add(term, pods, weight, snapshot),
            TermKind::RequiredAffinity => weights.add(term, pods, 1, snapshot),
            TermKind::RequiredAntiAffinity => {}
        }
    }
    weights
}
