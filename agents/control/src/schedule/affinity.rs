//! Pods that want to be near other pods, or far from them, or spread evenly (kube-scheduler's plugins InterPodAffinity and
//! PodTopologySpread). What depends on the pod alone is computed once per pod, not once per node.

use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Pod, PodAffinityTerm, TopologySpreadConstraint};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;

use super::filter;
use super::snapshot::{NodeInfo, Placed, Snapshot};
use crate::meta::{self, Labels};
use crate::packed::Brief;
use crate::selector;

/// A node's value of a topology key.
fn domain<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    meta::label(&node.metadata, key)
}

/// Namespaces and their labels, as far as terms with a namespace selector need them.
pub type NamespaceLabels = BTreeMap<String, Labels>;

/// Whether a term of `owner` selects `pod`. `mismatchLabelKeys` demand other values than the owner's.
fn term_selects(term: &PodAffinityTerm, owner: &Pod, pod: &Brief, namespaces: &NamespaceLabels) -> bool {
    let namespace = &*pod.namespace;
    let listed = term.namespaces.as_deref().unwrap_or_default();
    let in_namespace = match &term.namespace_selector {
        None if listed.is_empty() => namespace == meta::namespace(&owner.metadata),
        None => listed.iter().any(|n| n == namespace),
        Some(selector) => listed.iter().any(|n| n == namespace) || selector::matches(selector, namespaces.get(namespace)),
    };
    let differs = |key: &String| match meta::label(&owner.metadata, key) {
        Some(value) => pod.label(key) != Some(value),
        None => true,
    };
    in_namespace
        && selects_labels(term.label_selector.as_ref(), term.match_label_keys.as_deref(), owner, pod)
        && term.mismatch_label_keys.iter().flatten().all(differs)
}

/// A missing selector selects nothing; `matchLabelKeys` demand the owner's own values.
fn selects_labels(label_selector: Option<&LabelSelector>, keys: Option<&[String]>, owner: &Pod, pod: &Brief) -> bool {
    let Some(label_selector) = label_selector else { return false };
    let same = |key: &String| match meta::label(&owner.metadata, key) {
        Some(value) => pod.label(key) == Some(value),
        None => true,
    };
    pod.matches(label_selector) && keys.unwrap_or_default().iter().all(same)
}

pub(super) fn required_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref()).and_then(|a| a.pod_affinity.as_ref());
    affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref()).unwrap_or_default()
}

pub(super) fn required_anti_affinity(pod: &Pod) -> &[PodAffinityTerm] {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref()).and_then(|a| a.pod_anti_affinity.as_ref());
    affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_deref()).unwrap_or_default()
}

fn preferred(pod: &Pod) -> impl Iterator<Item = (i64, &PodAffinityTerm)> {
    let affinity = pod.spec.as_ref().and_then(|s| s.affinity.as_ref());
    let near = affinity.and_then(|a| a.pod_affinity.as_ref()?.preferred_during_scheduling_ignored_during_execution.as_ref());
    let far = affinity.and_then(|a| a.pod_anti_affinity.as_ref()?.preferred_during_scheduling_ignored_during_execution.as_ref());
    let near = near.into_iter().flatten().map(|w| (i64::from(w.weight), &w.pod_affinity_term));
    near.chain(far.into_iter().flatten().map(|w| (-i64::from(w.weight), &w.pod_affinity_term)))
}

/// Something for each of some domains, by topology key and value: there are few keys, and as many values as nodes.
pub type Domains<T> = BTreeMap<String, BTreeMap<String, T>>;

/// The domains that a node is in: key, value, and what is noted for it.
fn around<'a, T>(domains: &'a Domains<T>, node: &'a Node) -> impl Iterator<Item = (&'a str, &'a str, &'a T)> {
    domains.iter().filter_map(|(key, values)| {
        let value = domain(node, key)?;
        Some((key.as_str(), value, values.get(value)?))
    })
}

/// Changes the value under a name. The name is copied only when it is new: this runs for every pod of a cluster.
fn update<T: Default>(map: &mut BTreeMap<String, T>, name: &str, change: impl FnOnce(&mut T)) {
    match map.get_mut(name) {
        Some(value) => change(value),
        None => change(map.entry(name.to_owned()).or_default()),
    }
}

/// The domain that a pod is in.
fn domain_of<'a>(placed: &Placed, key: &str, snapshot: &'a Snapshot) -> Option<&'a str> {
    domain(snapshot.node(&placed.node)?.node.as_ref()?, key)
}

/// Adds to the number of the domain that a pod is in.
fn add(domains: &mut Domains<i64>, placed: &Placed, key: &str, amount: i64, snapshot: &Snapshot) {
    if let Some(value) = domain_of(placed, key, snapshot) {
        update(domains, key, |values| update(values, value, |sum| *sum += amount));
    }
}

/// A refusal: kube-scheduler's words, and the numbers behind them.
type Why = (&'static str, String);

/// What the required terms come to for one pod.
#[derive(Debug, Default)]
pub struct Required {
    /// For each affinity term of the pod: the domains that have a pod that all terms select.
    near: Vec<(String, BTreeSet<String>)>,
    /// No pod anywhere satisfies the terms, but the pod satisfies them itself: it may be the first.
    first_of_its_kind: bool,
    /// Domains that the pod's own anti-affinity forbids.
    far: Domains<i64>,
    /// Domains that placed pods forbid to this pod.
    forbidden: Domains<i64>,
}

impl Required {
    /// Computes them.
    pub fn of(pod: &Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Self {
        let (mut out, brief) = (Required::default(), Brief::of(pod));
        let near = required_affinity(pod);
        // One pod must satisfy all terms: two that satisfy one each are no company.
        let is_company = |other: &Brief| near.iter().all(|term| term_selects(term, pod, other, namespaces));
        let company: Vec<&Placed> =
            if near.is_empty() { Vec::new() } else { snapshot.all_placed().filter(|p| is_company(&p.pod.brief)).collect() };
        for term in near {
            let domains: BTreeSet<&str> = company.iter().filter_map(|p| domain_of(p, &term.topology_key, snapshot)).collect();
            out.near.push((term.topology_key.clone(), domains.into_iter().map(str::to_owned).collect()));
        }
        let nobody = out.near.iter().all(|(_, domains)| domains.is_empty());
        out.first_of_its_kind = nobody && is_company(&brief);
        for term in required_anti_affinity(pod) {
            for placed in snapshot.all_placed().filter(|p| term_selects(term, pod, &p.pod.brief, namespaces)) {
                add(&mut out.far, placed, &term.topology_key, 1, snapshot);
            }
        }
        for (one, alike) in snapshot.with_affinity() {
            for term in required_anti_affinity(one).iter().filter(|t| term_selects(t, one, &brief, namespaces)) {
                alike.clone().for_each(|placed| add(&mut out.forbidden, placed, &term.topology_key, 1, snapshot));
            }
        }
        out
    }

    /// Whether the pod wants to be near others.
    pub fn wants_company(&self) -> bool {
        !self.near.is_empty()
    }

    /// Whether no placed pod has a say in where this one goes.
    pub(super) fn is_empty(&self) -> bool {
        self.near.is_empty() && self.far.is_empty() && self.forbidden.is_empty()
    }

    /// The topology key under which the node has none of the company that the pod wants.
    pub(super) fn lonely(&self, node: &Node) -> Option<&str> {
        let near = |key: &str, domains: &BTreeSet<String>| domain(node, key).is_some_and(|d| self.first_of_its_kind || domains.contains(d));
        self.near.iter().find(|(key, domains)| !near(key, domains)).map(|(key, _)| key.as_str())
    }

    /// A domain of the node that has pods which this one avoids, and how many.
    pub(super) fn avoided<'a>(&'a self, node: &'a Node) -> Option<(&'a str, &'a str, &'a i64)> {
        around(&self.far, node).next()
    }

    /// Why the pod cannot go to a node.
    pub fn refuses(&self, node: &Node) -> Option<Why> {
        if let Some(key) = self.lonely(node) {
            return Some(("node(s) didn't match pod affinity rules", format!("no pod that it wants to be near has the node's {key}")));
        }
        if let Some((key, value, count)) = self.avoided(node) {
            return Some(("node(s) didn't match pod anti-affinity rules", format!("{key}={value} has {count} pod(s) that it avoids")));
        }
        let (key, value, count) = around(&self.forbidden, node).next()?;
        Some(("node(s) didn't satisfy existing pods anti-affinity rules", format!("{key}={value} has {count} pod(s) that avoid it")))
    }
}

/// A placed pod whose anti-affinity keeps this one from a node.
pub(super) fn repellent<'a>(pod: &Pod, node: &Node, snapshot: &'a Snapshot, namespaces: &NamespaceLabels) -> Option<&'a Pod> {
    let brief = Brief::of(pod);
    let repels = |placed: &Placed, term: &PodAffinityTerm| {
        let together = domain(node, &term.topology_key).is_some_and(|d| domain_of(placed, &term.topology_key, snapshot) == Some(d));
        together && term_selects(term, &placed.pod, &brief, namespaces)
    };
    let mut all = snapshot.with_affinity().flat_map(|(_, alike)| alike);
    all.find(|p| required_anti_affinity(&p.pod).iter().any(|term| repels(p, term))).map(|placed| &*placed.pod)
}

/// Weights by domain from preferred terms, in both directions; a placed pod's required affinity counts 1.
pub fn preferences(pod: &Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Domains<i64> {
    let (mut weights, brief) = (Domains::new(), Brief::of(pod));
    let own: Vec<_> = preferred(pod).collect();
    if !own.is_empty() {
        for placed in snapshot.all_placed() {
            for (weight, term) in own.iter().filter(|(_, t)| term_selects(t, pod, &placed.pod.brief, namespaces)) {
                add(&mut weights, placed, &term.topology_key, *weight, snapshot);
            }
        }
    }
    for (one, alike) in snapshot.with_affinity() {
        let theirs = preferred(one).chain(required_affinity(one).iter().map(|t| (1, t)));
        for (weight, term) in theirs.filter(|(_, t)| term_selects(t, one, &brief, namespaces)) {
            alike.clone().for_each(|placed| add(&mut weights, placed, &term.topology_key, weight, snapshot));
        }
    }
    weights
}

/// The sum of the weights of a node's domains.
pub fn preference(weights: &Domains<i64>, node: &Node) -> i64 {
    around(weights, node).map(|(_, _, weight)| weight).sum()
}

/// A spread constraint with the counts of its domains.
#[derive(Debug)]
pub struct Spread {
    pub(super) key: String,
    max_skew: i64,
    /// Matching pods by domain, over the nodes that take part.
    counts: BTreeMap<String, i64>,
    /// Whether the pod itself matches.
    own: i64,
    /// The fewest pods in any domain; none while there are too few domains.
    minimum: i64,
}

impl Spread {
    /// The skew that the pod would make on a node; `None`: the node has no such domain.
    pub(super) fn skew(&self, node: &Node) -> Option<i64> {
        Some(self.counts.get(domain(node, &self.key)?).copied().unwrap_or(0) + self.own - self.minimum)
    }

    /// Why the pod cannot go to a node.
    pub fn refuses(&self, node: &Node) -> Option<Why> {
        let Self { key, max_skew, .. } = self;
        let Some(skew) = self.skew(node) else {
            let reason = "node(s) didn't match pod topology spread constraints (missing required label)";
            return Some((reason, format!("no label {key} to spread over")));
        };
        let reason = "node(s) didn't match pod topology spread constraints";
        (skew > *max_skew).then(|| (reason, format!("skew over {key} would be {skew}, maxSkew is {max_skew}")))
    }

    /// How full the node's domain is, weighted as kube-scheduler does; `None`: the node has no such domain.
    pub fn fullness(&self, node: &Node) -> Option<f64> {
        let count = self.counts.get(domain(node, &self.key)?).copied().unwrap_or(0);
        #[allow(clippy::cast_precision_loss, reason = "counts of pods and domains are far below 2^52")]
        Some(count as f64 * ((self.counts.len() + 2) as f64).ln() + (self.max_skew - 1) as f64)
    }
}

/// The pod's spread constraints: the hard ones, or the soft ones.
pub fn spreads(pod: &Pod, snapshot: &Snapshot, hard: bool) -> Vec<Spread> {
    let constraints = pod.spec.as_ref().and_then(|s| s.topology_spread_constraints.as_deref()).unwrap_or_default();
    let wanted = if hard { "DoNotSchedule" } else { "ScheduleAnyway" };
    let chosen: Vec<_> = constraints.iter().filter(|c| c.when_unsatisfiable == wanted).collect();
    let has_all_keys = |node: &Node| chosen.iter().all(|c| domain(node, &c.topology_key).is_some());
    chosen.iter().map(|c| spread(c, pod, snapshot, has_all_keys)).collect()
}

fn spread(c: &TopologySpreadConstraint, pod: &Pod, snapshot: &Snapshot, takes_part: impl Fn(&Node) -> bool) -> Spread {
    let by_affinity = c.node_affinity_policy.as_deref() != Some("Ignore");
    let by_taints = c.node_taints_policy.as_deref() == Some("Honor");
    let selects = |p: &Brief| selects_labels(c.label_selector.as_ref(), c.match_label_keys.as_deref(), pod, p);
    let mut counts: BTreeMap<String, i64> = BTreeMap::new();
    let same = |p: &Brief| *p.namespace == *meta::namespace(&pod.metadata) && !p.deleting && selects(p);
    let mut by_node: BTreeMap<&str, i64> = BTreeMap::new();
    snapshot.all_placed().filter(|placed| same(&placed.pod.brief)).for_each(|placed| *by_node.entry(&placed.node).or_default() += 1);
    for (name, _, node) in snapshot.nodes() {
        let excluded = (by_affinity && !filter::matches_affinity(pod, node)) || (by_taints && filter::untolerated(pod, node).is_some());
        let Some(value) = domain(node, &c.topology_key).filter(|_| !excluded && takes_part(node)) else { continue };
        update(&mut counts, value, |count| *count += by_node.get(name).unwrap_or(&0));
    }
    let min_domains = c.min_domains.and_then(|m| usize::try_from(m).ok()).unwrap_or(1);
    let minimum = if counts.len() < min_domains { 0 } else { counts.values().copied().min().unwrap_or(0) };
    Spread { key: c.topology_key.clone(), max_skew: i64::from(c.max_skew), counts, own: i64::from(selects(&Brief::of(pod))), minimum }
}

/// The spreading that a pod of a controller gets without asking: over hosts (skew 3) and zones (skew 5), counted by controller. Only
/// the domains of feasible nodes are counted.
pub fn default_spreads(pod: &Pod, snapshot: &Snapshot, feasible: &[(&str, &NodeInfo, &Node)]) -> Vec<Spread> {
    let constraints = pod.spec.as_ref().and_then(|s| s.topology_spread_constraints.as_deref()).unwrap_or_default();
    let Some(siblings) = meta::controller_uid(&pod.metadata).and_then(|owner| snapshot.siblings(&owner)) else { return Vec::new() };
    if !constraints.is_empty() {
        return Vec::new();
    }
    let (host, zone) = ("kubernetes.io/hostname", "topology.kubernetes.io/zone");
    let number = |count: &usize| i64::try_from(*count).unwrap_or(i64::MAX);
    let (mut hosts, mut zones) = (BTreeMap::new(), BTreeMap::<String, i64>::new());
    for (name, _, node) in feasible {
        hosts.extend(domain(node, host).map(|value| (value.to_owned(), siblings.get(*name).map_or(0, number))));
        domain(node, zone).into_iter().for_each(|value| update(&mut zones, value, |_| ()));
    }
    if zones.len() > 1 {
        for (name, here) in siblings {
            if let Some(count) = snapshot.node(name).and_then(|info| zones.get_mut(domain(info.node.as_ref()?, zone)?)) {
                *count += number(here);
            }
        }
    }
    let both = [(host, 3, hosts), (zone, 5, zones)].into_iter().filter(|(_, _, counts)| !counts.is_empty());
    both.map(|(key, max_skew, counts)| Spread { key: key.to_owned(), max_skew, counts, own: 1, minimum: 0 }).collect()
}
