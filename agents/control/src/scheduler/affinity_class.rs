//! Affinity classes, and the selectors of affinity terms and spread constraints that select them.
//!
//! A class is everything about a pod that matters to inter-pod affinity and topology spread. The
//! replicas of a ReplicaSet have the same class, so a selector is evaluated once for all of them.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Pod, PodAffinityTerm, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use kontiki_machinery::selector::Op;

use crate::meta::{self, Labels};

/// The labels of each namespace, for terms with a namespace selector.
pub type NamespaceLabels = BTreeMap<String, Labels>;

/// The fields of a pod that selectors read, and its own affinity terms.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AffinityClass {
    /// Comes first because it tells most classes apart, which keeps comparisons short.
    pub(super) controller_uid: Option<Box<str>>,
    pub(super) namespace: Box<str>,
    labels: Box<[(Box<str>, Box<str>)]>,
    pub(super) is_deleting: bool,
    pub(super) terms: Box<[Term]>,
}

impl AffinityClass {
    pub(super) fn of(pod: &Pod) -> Self {
        let labels = pod.metadata.labels.as_ref().map(|labels| {
            labels
                .iter()
                .map(|(key, value)| (key.as_str().into(), value.as_str().into()))
                .collect()
        });
        Self {
            controller_uid: meta::controller_of(&pod.metadata).map(|r| r.uid.as_str().into()),
            namespace: meta::namespace(&pod.metadata).into(),
            labels: labels.unwrap_or_default(),
            is_deleting: meta::is_deleting(&pod.metadata),
            terms: terms(pod),
        }
    }

    pub(super) fn labels(&self) -> impl Iterator<Item = (&str, &str)> {
        self.labels.iter().map(|(key, value)| (&**key, &**value))
    }

    fn label(&self, key: &str) -> Option<&str> {
        let mut labels = self.labels();
        labels.find_map(|(name, value)| (name == key).then_some(value))
    }

    pub(super) fn terms_of_kind(&self, kind: TermKind) -> impl Iterator<Item = &Term> {
        self.terms.iter().filter(move |term| term.kind == kind)
    }
}

/// What an affinity term asks of the pods that it selects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TermKind {
    RequiredAffinity,
    RequiredAntiAffinity,
    /// A preferred term with its weight, which is negative for anti-affinity.
    Preferred(i64),
}

/// An inter-pod affinity or anti-affinity term.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Term {
    pub(super) kind: TermKind,
    pub(super) topology_key: String,
    pub(super) selector: PodSelector,
}

pub(super) fn required_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    affinity
        .and_then(|a| {
            a.pod_affinity
                .as_ref()?
                .required_during_scheduling_ignored_during_execution
                .as_deref()
        })
        .unwrap_or_default()
}

pub(super) fn required_anti_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    affinity
        .and_then(|a| {
            a.pod_anti_affinity
                .as_ref()?
                .required_during_scheduling_ignored_during_execution
                .as_deref()
        })
        .unwrap_or_default()
}

/// Returns the preferred affinity terms and the preferred anti-affinity terms.
fn preferred_terms(pod: &Pod) -> [&[WeightedPodAffinityTerm]; 2] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    let attracting = affinity.and_then(|a| {
        a.pod_affinity
            .as_ref()?
            .preferred_during_scheduling_ignored_during_execution
            .as_deref()
    });
    let repelling = affinity.and_then(|a| {
        a.pod_anti_affinity
            .as_ref()?
            .preferred_during_scheduling_ignored_during_execution
            .as_deref()
    });
    [attracting, repelling].map(Option::unwrap_or_default)
}

fn terms(pod: &Pod) -> Box<[Term]> {
    let resolve = |kind, term: &PodAffinityTerm| Term {
        kind,
        topology_key: term.topology_key.clone(),
        selector: PodSelector::of_term(term, pod),
    };
    let mut terms = Vec::new();
    for (kind, required) in [
        (TermKind::RequiredAffinity, required_affinity(pod)),
        (TermKind::RequiredAntiAffinity, required_anti_affinity(pod)),
    ] {
        terms.extend(required.iter().map(|term| resolve(kind, term)));
    }
    for (sign, preferred) in [1, -1].into_iter().zip(preferred_terms(pod)) {
        terms.extend(preferred.iter().map(|weighted| {
            let kind = TermKind::Preferred(sign * i64::from(weighted.weight));
            resolve(kind, &weighted.pod_affinity_term)
        }));
    }
    terms.into()
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Requirement {
    key: String,
    op: Op,
    values: Vec<String>,
}

impl Requirement {
    /// No label has one of no values.
    const UNSATISFIABLE: Self = Self {
        key: String::new(),
        op: Op::In,
        values: Vec::new(),
    };

    fn single(key: &str, op: Op, value: &str) -> Self {
        Self {
            key: key.to_owned(),
            op,
            values: vec![value.to_owned()],
        }
    }

    /// Converts a label selector. One that is missing or has an unknown operator selects nothing.
    fn all_of(selector: Option<&LabelSelector>) -> Vec<Self> {
        let Some(selector) = selector else {
            return vec![Self::UNSATISFIABLE];
        };
        let labels = selector.match_labels.iter().flatten();
        let expressions = selector.match_expressions.iter().flatten().map(|r| {
            Op::from_label_operator(&r.operator).map_or(Self::UNSATISFIABLE, |op| Self {
                key: r.key.clone(),
                op,
                values: r.values.clone().unwrap_or_default(),
            })
        });
        labels
            .map(|(key, value)| Self::single(key, Op::In, value))
            .chain(expressions)
            .collect()
    }

    /// Converts `matchLabelKeys` or `mismatchLabelKeys`. Keys that the owner lacks are ignored.
    fn from_owner(owner: &Pod, keys: Option<&[String]>, op: Op) -> impl Iterator<Item = Self> {
        let keys = keys.unwrap_or_default().iter();
        keys.filter_map(move |key| Some(Self::single(key, op, meta::label(&owner.metadata, key)?)))
    }

    fn matches(&self, value: Option<&str>) -> bool {
        self.op.matches(value, self.values.as_slice())
    }
}

/// Selects pods by namespace and labels. It no longer depends on the pod that it came from: the
/// default namespace, `matchLabelKeys` and `mismatchLabelKeys` are resolved.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct PodSelector {
    namespaces: Vec<String>,
    /// Selects namespaces in addition to the listed ones.
    namespace_selector: Option<Vec<Requirement>>,
    labels: Vec<Requirement>,
}

impl PodSelector {
    fn of_term(term: &PodAffinityTerm, owner: &Pod) -> Self {
        let mut namespaces = term.namespaces.clone().unwrap_or_default();
        if namespaces.is_empty() && term.namespace_selector.is_none() {
            namespaces = vec![meta::namespace(&owner.metadata).to_owned()];
        }
        let mut labels = Requirement::all_of(term.label_selector.as_ref());
        for (keys, op) in [
            (&term.match_label_keys, Op::In),
            (&term.mismatch_label_keys, Op::NotIn),
        ] {
            // The API server merges the keys when it creates a pod, and later label changes have
            // no effect. Only the first release stored pods without merging them.
            for merged in Requirement::from_owner(owner, keys.as_deref(), op) {
                if !labels.iter().any(|r| r.key == merged.key && r.op == op) {
                    labels.push(merged);
                }
            }
        }
        labels.shrink_to_fit();
        let namespace_selector = term.namespace_selector.as_ref();
        Self {
            namespaces,
            namespace_selector: namespace_selector.map(|s| Requirement::all_of(Some(s))),
            labels,
        }
    }

    pub(super) fn of_constraint(constraint: &TopologySpreadConstraint, owner: &Pod) -> Self {
        let mut labels = Requirement::all_of(constraint.label_selector.as_ref());
        let keys = constraint.match_label_keys.as_deref();
        labels.extend(Requirement::from_owner(owner, keys, Op::In));
        Self {
            namespaces: vec![meta::namespace(&owner.metadata).to_owned()],
            namespace_selector: None,
            labels,
        }
    }

    pub(super) fn of_labels(namespace: &str, labels: &Labels) -> Self {
        let requirements = labels
            .iter()
            .map(|(key, value)| Requirement::single(key, Op::In, value));
        Self {
            namespaces: vec![namespace.to_owned()],
            namespace_selector: None,
            labels: requirements.collect(),
        }
    }

    pub(super) fn selects(&self, class: &AffinityClass, namespaces: &NamespaceLabels) -> bool {
        let selects_namespace = |requirements: &Vec<Requirement>| {
            let labels = namespaces.get(&*class.namespace);
            let value = |key| Some(labels?.get(key)?.as_str());
            requirements.iter().all(|r| r.matches(value(&r.key)))
        };
        self.labels.iter().all(|r| r.matches(class.label(&r.key)))
            && (self.namespaces.iter().any(|n| **n == *class.namespace)
                || self.namespace_selector.iter().any(selects_namespace))
    }

    pub(super) fn has_label_requirements(&self) -> bool {
        !self.labels.is_empty()
    }

    /// Returns the selected namespaces, or `None` if they depend on the labels of namespaces.
    pub(super) fn fixed_namespaces(&self) -> Option<&[String]> {
        self.namespace_selector
            .is_none()
            .then_some(&self.namespaces)
    }

    /// Returns labels that every selected pod has, each with its possible values.
    pub(super) fn required_labels(&self) -> impl Iterator<Item = (&str, &[String])> {
        let required = self.labels.iter().filter(|r| r.op == Op::In);
        required.map(|r| (r.key.as_str(), r.values.as_slice()))
    }
}
