//! The inputs of one DaemonSet reconcile: node eligibility, pods grouped by target node, and the
//! update strategy.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::apps::v1::{DaemonSet, DaemonSetSpec, RollingUpdateDaemonSet};
use k8s_openapi::api::core::v1::{
    Node, NodeSelector, NodeSelectorRequirement, NodeSelectorTerm, Pod, PodSpec, Toleration,
};
use kontiki_base::env::WallMs;

use crate::controllers::revisions::REVISION_HASH_LABEL;
use crate::intstr::scaled_value;
use crate::kind::Kind;
use crate::meta;
use crate::node_affinity::matches_node_affinity;
use crate::plan::{Action, EventType};
use crate::taint::untolerated_taint;
use crate::taint::{NOT_READY, UNREACHABLE, UNSCHEDULABLE, tolerates};

/// The node affinity field that ties a pod to a node before it is scheduled.
const NODE_NAME_FIELD: &str = "metadata.name";

/// The taints, as key and effect, that every daemon pod tolerates.
const DEFAULT_TOLERATIONS: [(&str, &str); 6] = [
    (NOT_READY, "NoExecute"),
    (UNREACHABLE, "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    (UNSCHEDULABLE, "NoSchedule"),
];
/// An additional toleration for host-network pods, which may be the ones that set up the pod
/// network.
const HOST_NETWORK_TOLERATION: (&str, &str) =
    ("node.kubernetes.io/network-unavailable", "NoSchedule");

/// Whether a daemon pod should run on a node (upstream's `NodeShouldRunDaemonPod`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Eligibility {
    /// The node should have a pod.
    ShouldRun,
    /// No pod is created, but an existing pod keeps running.
    MayContinue,
    /// Existing pods are deleted.
    MustNotRun,
}

/// A DaemonSet with its pods and the eligibility of every node.
pub(super) struct DaemonSetContext<'a> {
    pub(super) set: &'a DaemonSet,
    pub(super) spec: &'a DaemonSetSpec,
    /// The revision hashes that identify the current template. New pods get the first.
    pub(super) hashes: Vec<&'a str>,
    /// The eligibility of every node in the cluster.
    pub(super) nodes: BTreeMap<&'a str, Eligibility>,
    /// The DaemonSet's pods by target node, oldest first. Pods that have terminated and are being
    /// deleted are omitted.
    pub(super) pods: BTreeMap<&'a str, Vec<&'a Arc<Pod>>>,
    pub(super) now: WallMs,
}

/// Returns the template's pod spec with the default DaemonSet tolerations added.
pub(super) fn prototype_spec(spec: &DaemonSetSpec) -> PodSpec {
    let mut pod = spec.template.spec.clone().unwrap_or_default();
    let host_network_toleration =
        (pod.host_network == Some(true)).then_some(HOST_NETWORK_TOLERATION);
    let tolerations = pod.tolerations.get_or_insert_default();
    for (key, effect) in DEFAULT_TOLERATIONS
        .into_iter()
        .chain(host_network_toleration)
    {
        let toleration = Toleration {
            key: Some(key.into()),
            operator: Some("Exists".into()),
            effect: Some(effect.into()),
            ..Toleration::default()
        };
        // Replace any toleration for the same taint, because it may have a time limit.
        tolerations
            .retain(|t| (t.key.as_deref(), t.effect.as_deref()) != (Some(key), Some(effect)));
        tolerations.push(toleration);
    }
    pod
}

/// Returns whether pods like `prototype` should run on the node.
pub(super) fn node_eligibility(prototype: &Pod, node: &Node) -> Eligibility {
    let template_node = meta::node_name(prototype);
    if !(template_node.is_empty() || template_node == meta::name(&node.metadata))
        || !matches_node_affinity(prototype, node)
    {
        return Eligibility::MustNotRun;
    }
    if untolerated_taint(prototype, node).is_none() {
        return Eligibility::ShouldRun;
    }
    let tolerations: Vec<&Toleration> = prototype
        .spec
        .iter()
        .flat_map(|s| s.tolerations.iter().flatten())
        .collect();
    let mut no_execute_taints = node
        .spec
        .iter()
        .flat_map(|s| s.taints.iter().flatten())
        .filter(|taint| taint.effect == "NoExecute");
    if no_execute_taints.any(|taint| !tolerations.iter().any(|t| tolerates(t, taint))) {
        Eligibility::MustNotRun
    } else {
        Eligibility::MayContinue
    }
}

/// Sets a node affinity that lets the scheduler choose only this node.
pub(super) fn pin_to_node(pod: &mut PodSpec, node: &str) {
    let requirement = NodeSelectorRequirement {
        key: NODE_NAME_FIELD.into(),
        operator: "In".into(),
        values: Some(vec![node.to_owned()]),
    };
    let term = NodeSelectorTerm {
        match_fields: Some(vec![requirement]),
        match_expressions: None,
    };
    let affinity = pod
        .affinity
        .get_or_insert_default()
        .node_affinity
        .get_or_insert_default();
    // The template's own terms can be replaced, because the node is known to satisfy them.
    affinity.required_during_scheduling_ignored_during_execution = Some(NodeSelector {
        node_selector_terms: vec![term],
    });
}

/// Returns the node that the pod is bound or pinned to.
pub(super) fn target_node(pod: &Pod) -> Option<&str> {
    let bound_node = meta::node_name(pod);
    if !bound_node.is_empty() {
        return Some(bound_node);
    }
    let affinity = pod
        .spec
        .as_ref()?
        .affinity
        .as_ref()?
        .node_affinity
        .as_ref()?;
    let terms = &affinity
        .required_during_scheduling_ignored_during_execution
        .as_ref()?
        .node_selector_terms;
    let mut fields = terms
        .iter()
        .flat_map(|term| term.match_fields.iter().flatten());
    let requirement =
        fields.find(|field| field.key == NODE_NAME_FIELD && field.operator == "In")?;
    requirement.values.as_ref()?.first().map(String::as_str)
}

/// Groups pods by target node. Within a node, scheduled pods come before unscheduled ones, and
/// older before newer.
pub(super) fn group_by_node<'a>(pods: &[&'a Arc<Pod>]) -> BTreeMap<&'a str, Vec<&'a Arc<Pod>>> {
    let mut nodes: BTreeMap<&str, Vec<&Arc<Pod>>> = BTreeMap::new();
    for pod in pods
        .iter()
        .copied()
        .filter(|pod| !(meta::is_terminal(pod) && meta::is_deleting(&pod.metadata)))
    {
        if let Some(node) = target_node(pod) {
            nodes.entry(node).or_default().push(pod);
        }
    }
    let rank = |pod: &Pod| {
        let created = pod.metadata.creation_timestamp.as_ref().map(meta::millis);
        (
            meta::node_name(pod).is_empty(),
            created,
            meta::name(&pod.metadata).to_owned(),
        )
    };
    nodes
        .values_mut()
        .for_each(|pods| pods.sort_by_cached_key(|pod| rank(pod)));
    nodes
}

impl DaemonSetContext<'_> {
    /// Returns the number of nodes that should run a pod.
    pub(super) fn desired_scheduled(&self) -> i32 {
        i32::try_from(
            self.nodes
                .values()
                .filter(|eligibility| **eligibility == Eligibility::ShouldRun)
                .count(),
        )
        .unwrap_or(i32::MAX)
    }

    pub(super) fn should_run_on(&self, node: &str) -> bool {
        self.nodes.get(node) == Some(&Eligibility::ShouldRun)
    }

    /// Returns whether the controller replaces old pods itself, as opposed to the `OnDelete`
    /// strategy.
    pub(super) fn is_rolling_update(&self) -> bool {
        self.spec
            .update_strategy
            .as_ref()
            .is_none_or(|s| s.type_.as_deref() != Some("OnDelete"))
    }

    fn rolling_update(&self) -> Option<&RollingUpdateDaemonSet> {
        self.spec
            .update_strategy
            .as_ref()
            .filter(|_| self.is_rolling_update())?
            .rolling_update
            .as_ref()
    }

    /// Returns how many of `desired` nodes may have a second pod during an update.
    pub(super) fn max_surge(&self, desired: i32) -> i32 {
        self.rolling_update()
            .and_then(|r| r.max_surge.as_ref())
            .map_or(0, |n| scaled_value(n, desired, true))
    }

    /// Returns how many of `desired` nodes may have no available pod during an update.
    pub(super) fn max_unavailable(&self, desired: i32) -> i32 {
        let limit = self
            .rolling_update()
            .and_then(|r| r.max_unavailable.as_ref())
            .map_or(1, |n| scaled_value(n, desired, true));
        if limit == 0 && self.max_surge(desired) == 0 {
            1
        } else {
            limit
        }
    }

    /// Returns whether the pod was created from the current template.
    pub(super) fn is_updated(&self, pod: &Pod) -> bool {
        meta::label(&pod.metadata, REVISION_HASH_LABEL)
            .is_some_and(|hash| self.hashes.contains(&hash))
    }

    /// Returns whether the pod has been ready for `minReadySeconds`.
    pub(super) fn is_available(&self, pod: &Pod) -> bool {
        meta::check_available(pod, self.spec.min_ready_seconds.unwrap_or(0), self.now).is_ok()
    }
}

pub(super) fn event(
    set: &DaemonSet,
    event_type: EventType,
    reason: &'static str,
    message: String,
) -> Action {
    let meta = &set.metadata;
    Action::event(Kind::DaemonSet, meta, event_type, reason, message)
}
