//! Topology spread constraints (kube-scheduler's PodTopologySpread plugin).
//!
//! The counts for a pod are computed once, from the affinity classes that its constraints select.

use k8s_openapi::api::core::v1::{Pod, TopologySpreadConstraint};

use super::affinity_class::{AffinityClass, NamespaceLabels, PodSelector};
use super::domain_sums::DomainSums;
use super::snapshot::node_match::NodeMatcher;
use super::snapshot::{NodeInfo, Snapshot, TopologyKey};
use crate::kind::Kind;
use crate::meta;

const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
const ZONE_LABEL: &str = "topology.kubernetes.io/zone";

fn constraints(pod: &Pod) -> &[TopologySpreadConstraint] {
    pod.spec
        .as_ref()
        .and_then(|s| s.topology_spread_constraints.as_deref())
        .unwrap_or_default()
}

/// A pod's constraints with one value of `whenUnsatisfiable`.
struct ConstraintSet<'a> {
    constraints: Vec<&'a TopologySpreadConstraint>,
    /// The topology key of each constraint, or `None` if no node has it.
    keys: Vec<Option<TopologyKey>>,
    matcher: NodeMatcher<'a>,
    snapshot: &'a Snapshot,
}

impl<'a> ConstraintSet<'a> {
    fn new(matcher: NodeMatcher<'a>, action: &str, snapshot: &'a Snapshot) -> Self {
        let constraints: Vec<_> = constraints(matcher.pod)
            .iter()
            .filter(|c| c.when_unsatisfiable == action)
            .collect();
        let keys = constraints.iter();
        Self {
            keys: keys
                .map(|c| snapshot.topology_key(&c.topology_key))
                .collect(),
            constraints,
            matcher,
            snapshot,
        }
    }

    fn has_all_keys(&self, info: &NodeInfo) -> bool {
        let mut keys = self.keys.iter();
        keys.all(|key| key.is_some_and(|key| info.domain(key).is_some()))
    }

    /// Returns a test for whether a node and its pods count for the constraint.
    fn eligibility(&self, constraint: &TopologySpreadConstraint) -> impl Fn(&NodeInfo) -> bool {
        let honor_affinity = constraint.node_affinity_policy.as_deref() != Some("Ignore");
        let honor_taints = constraint.node_taints_policy.as_deref() == Some("Honor");
        move |info| {
            let result = self.matcher.get(info);
            (!honor_affinity || result.matches_affinity)
                && (!honor_taints || result.tolerates_taints)
                && self.has_all_keys(info)
        }
    }

    /// Counts the selected pods in each domain, on the eligible nodes.
    fn count(&self, constraint: &TopologySpreadConstraint, selector: &PodSelector) -> DomainSums {
        let is_eligible = self.eligibility(constraint);
        let mut counts = DomainSums::new(&constraint.topology_key, self.snapshot);
        // As in upstream's `countPodsMatchSelector`, an empty selector counts no pods.
        if !selector.has_label_requirements() {
            return counts;
        }
        self.snapshot
            .classes
            .selected_by(selector, &NamespaceLabels::new())
            .filter(|pods| !pods.class.is_deleting)
            .flat_map(|pods| pods.counts())
            .map(|(node, count)| (self.snapshot.node_by_id(node), count))
            .filter(|(info, _)| is_eligible(info))
            .for_each(|(info, count)| counts.add(info, count));
        counts
    }

    /// Returns the lowest count of any eligible domain, or 0 if there are fewer than `minDomains`.
    fn min_count(&self, constraint: &TopologySpreadConstraint, counts: &DomainSums) -> i64 {
        let occupied = counts.positive_sums().len();
        let min_domains = constraint.min_domains.and_then(|m| usize::try_from(m).ok());
        let is_eligible = self.eligibility(constraint);
        // The search for an empty domain starts where the search for feasible nodes does, which is
        // away from the most recently placed pods.
        let has_empty_domain = || {
            let mut nodes = self.snapshot.nodes_from(self.snapshot.next_start);
            occupied < counts.domain_count()
                && nodes.any(|info| counts.get(info) == Some(0) && is_eligible(info))
        };
        if occupied == 0 || occupied < min_domains.unwrap_or(1) || has_empty_domain() {
            return 0;
        }
        counts.positive_sums().min().unwrap_or(0)
    }
}

/// A `DoNotSchedule` constraint with the pod count of each domain.
#[derive(Debug)]
pub(super) struct SpreadConstraint {
    max_skew: i64,
    /// The number of matching pods in each domain, over the eligible nodes.
    counts: DomainSums,
    /// 1 if the pod itself matches the selector, otherwise 0.
    self_match: i64,
    min_count: i64,
}

impl SpreadConstraint {
    /// Returns the `DoNotSchedule` constraints of the matcher's pod, whose class is `class`.
    pub(super) fn all_of(
        matcher: NodeMatcher<'_>,
        class: &AffinityClass,
        snapshot: &Snapshot,
    ) -> Vec<Self> {
        let set = ConstraintSet::new(matcher, "DoNotSchedule", snapshot);
        let prepare = |constraint: &&TopologySpreadConstraint| {
            let selector = PodSelector::of_constraint(constraint, matcher.pod);
            let counts = set.count(constraint, &selector);
            Self {
                max_skew: i64::from(constraint.max_skew),
                self_match: i64::from(selector.selects(class, &NamespaceLabels::new())),
                min_count: set.min_count(constraint, &counts),
                counts,
            }
        };
        set.constraints.iter().map(prepare).collect()
    }

    pub(super) fn key(&self) -> &str {
        &self.counts.label
    }

    /// Returns the skew that would result from placing the pod on the node, or `None` if the node
    /// lacks the topology label.
    pub(super) fn skew(&self, info: &NodeInfo) -> Option<i64> {
        Some(self.counts.get(info)? + self.self_match - self.min_count)
    }

    /// Returns kube-scheduler's reason if the node violates the constraint.
    pub(super) fn violation(&self, info: &NodeInfo) -> Option<&'static str> {
        match self.skew(info) {
            None => Some(
                "node(s) didn't match pod topology spread constraints (missing required label)",
            ),
            Some(skew) => (skew > self.max_skew)
                .then_some("node(s) didn't match pod topology spread constraints"),
        }
    }

    /// Explains how a node violates the constraint.
    pub(super) fn detail(&self, info: &NodeInfo) -> String {
        let key = self.key();
        match self.skew(info) {
            None => format!("the node lacks the topology label {key}"),
            Some(skew) => format!(
                "skew over {key} would be {skew}, maxSkew is {}",
                self.max_skew
            ),
        }
    }
}

/// A `ScheduleAnyway` constraint with the pod count of each domain.
struct SoftConstraint {
    counts: DomainSums,
    /// The cost of one pod. It grows with the number of domains that have feasible nodes.
    weight: f64,
    max_skew: i32,
}

#[allow(
    clippy::cast_precision_loss,
    reason = "counts of pods and domains are far below 2^52"
)]
impl SoftConstraint {
    fn new(counts: DomainSums, feasible_domains: usize, max_skew: i32) -> Self {
        Self {
            counts,
            weight: ((feasible_domains + 2) as f64).ln(),
            max_skew,
        }
    }

    /// Returns `None` if the node lacks the topology label.
    fn cost(&self, info: &NodeInfo) -> Option<f64> {
        Some(self.counts.get(info)? as f64 * self.weight + (f64::from(self.max_skew) - 1.0))
    }
}

/// Returns `None` if the node has none of the topology labels.
fn total_cost(constraints: &[SoftConstraint], info: &NodeInfo) -> Option<i64> {
    let costs = constraints.iter().filter_map(|c| c.cost(info));
    #[allow(clippy::cast_possible_truncation, reason = "a sum of pod counts")]
    costs.reduce(|a, b| a + b).map(|sum| sum.round() as i64)
}

/// Returns for each feasible node how crowded its domains are, or `None` for a node that lacks the
/// topology labels. The result is empty if no constraint applies to the pod.
pub(super) fn costs(
    matcher: NodeMatcher<'_>,
    class: &AffinityClass,
    feasible: &[&NodeInfo],
    snapshot: &Snapshot,
) -> Vec<Option<i64>> {
    if constraints(matcher.pod).is_empty() {
        return default_costs(matcher.pod, class, feasible, snapshot);
    }
    let set = ConstraintSet::new(matcher, "ScheduleAnyway", snapshot);
    if set.constraints.is_empty() {
        return Vec::new();
    }
    let prepare = |constraint: &&TopologySpreadConstraint| {
        let selector = PodSelector::of_constraint(constraint, matcher.pod);
        let counts = set.count(constraint, &selector);
        let scored = feasible.iter().copied().filter(|n| set.has_all_keys(n));
        let domains = counts.count_domains_of(scored);
        SoftConstraint::new(counts, domains, constraint.max_skew)
    };
    let soft: Vec<_> = set.constraints.iter().map(prepare).collect();
    feasible
        .iter()
        .map(|info| total_cost(&soft, info).filter(|_| set.has_all_keys(info)))
        .collect()
}

/// Returns whether the pod's controller is of a kind whose selector kube-scheduler knows.
fn is_replica(pod: &Pod) -> bool {
    let kinds = [
        Kind::ReplicaSet,
        Kind::ReplicationController,
        Kind::StatefulSet,
    ];
    meta::controller_of(&pod.metadata)
        .and_then(|owner| Kind::from_gvk(&owner.api_version, &owner.kind))
        .is_some_and(|kind| kinds.contains(&kind))
}

/// Applies the default constraints to a pod that has none of its own: `maxSkew` 3 over hosts and 5
/// over zones. They count the pods that are in all of its Services. For a replica, and for a pod
/// without a Service, they count only pods of the same controller.
fn default_costs(
    pod: &Pod,
    class: &AffinityClass,
    feasible: &[&NodeInfo],
    snapshot: &Snapshot,
) -> Vec<Option<i64>> {
    let labels = snapshot
        .services
        .selected_labels(&class.namespace, pod.metadata.labels.as_ref());
    let selector = PodSelector::of_labels(&class.namespace, &labels);
    let namespaces = NamespaceLabels::new();
    let mut siblings: Vec<_> = if labels.is_empty() || is_replica(pod) {
        class
            .controller_uid
            .iter()
            .flat_map(|uid| snapshot.classes.controlled_by(uid))
            .filter(|pods| selector.selects(pods.class, &namespaces))
            .collect()
    } else {
        snapshot
            .classes
            .selected_by(&selector, &namespaces)
            .collect()
    };
    siblings.retain(|pods| !pods.class.is_deleting);
    if siblings.is_empty() {
        return Vec::new();
    }
    let soft = [(HOSTNAME_LABEL, 3), (ZONE_LABEL, 5)].map(|(label, max_skew)| {
        let mut counts = DomainSums::new(label, snapshot);
        let domains = counts.count_domains_of(feasible.iter().copied());
        // The count of a single zone would add the same cost to every node, and so flatten the
        // differences between hosts.
        if label == HOSTNAME_LABEL || domains > 1 {
            for pods in &siblings {
                counts.add_pods(*pods, 1, snapshot);
            }
        }
        SoftConstraint::new(counts, domains, max_skew)
    });
    let costs = feasible.iter().map(|info| total_cost(&soft, info));
    costs.collect()
}
