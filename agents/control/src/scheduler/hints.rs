//! Queueing hints: which cluster events can make an unschedulable pod schedulable.
//!
//! A false positive costs one scheduling attempt. A false negative leaves the pod waiting for the
//! periodic flush of the queue.

use std::collections::BTreeSet;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, PodAffinityTerm, PodSpec, PodStatus};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, ObjectMeta};
use kontiki_base::object::ObjectKey;

use super::affinity_class::{required_affinity, required_anti_affinity};
use super::filter::{self, Filter};
use super::preempt::nominated_node;
use super::snapshot::{NodeInfo, Snapshot};
use crate::cluster_state::{Delta, OldNew};
use crate::controllers::storage::pod_pvcs;
use crate::controllers::storage::provision::local_storage_dir;
use crate::dra::extended_resources::explicit_name;
use crate::node_affinity::matches_node_affinity;
use crate::pending::priority;
use crate::pv_helpers::{claim_ref, claim_ref_key};
use crate::resources::{Resources, allocatable, requests, reserved_requests};
use crate::taint::untolerated_taint;
use crate::{meta, selector};

/// A change of the cluster that can make a pod schedulable.
#[derive(Clone, Debug, PartialEq)]
pub enum ClusterEvent {
    /// The named node was added or removed, or something that a filter reads has changed on it.
    Node(String),
    /// A pod no longer holds the resources, host ports and volumes that it held on a node.
    Released {
        /// The name of the node.
        node: String,
        /// Whether the pod has PVCs.
        volumes: bool,
    },
    /// A pod in this state started or stopped counting for pod affinity and topology spread.
    Topology(Arc<Pod>),
    /// A PVC, or the PV that it has claimed, has changed.
    Pvc(ObjectKey),
    /// An unclaimed PV, a StorageClass or a CSI object has changed, or a volume was detached.
    Storage,
    /// A DeviceClass, DeviceTaintRule, ResourceSlice or ResourceClaim has changed.
    Devices,
    /// A DeviceClass has started to provide an extended resource.
    ExtendedResource,
    /// The labels of a namespace have changed.
    NamespaceLabels,
    /// Events were dropped, so anything may have changed.
    Overflow,
}

impl ClusterEvent {
    /// Returns the events caused by an update of a node, pod, PV, namespace or DeviceClass. Most
    /// updates, such as status reports, cause none.
    pub fn from_delta(delta: &Delta) -> Vec<Self> {
        match delta {
            Delta::Node(pair) => node_event(pair).into_iter().collect(),
            Delta::Pod(pair) => pod_events(pair),
            Delta::PersistentVolume(pair)
                if pair.changed(|pv| (pv.spec.clone(), pv.metadata.labels.clone())) =>
            {
                let pvs = pair.old.iter().chain(&pair.new);
                pvs.filter_map(|pv| Some(Self::Pvc(claim_ref_key(claim_ref(pv)?))))
                    .collect()
            }
            Delta::Namespace(pair)
                if pair.new.is_some() && pair.changed(|ns| ns.metadata.labels.clone()) =>
            {
                vec![Self::NamespaceLabels]
            }
            Delta::DeviceClass(pair)
                if pair.new.is_some()
                    && pair.changed(|class| explicit_name(class).map(str::to_owned)) =>
            {
                vec![Self::ExtendedResource]
            }
            _ => Vec::new(),
        }
    }

    /// Returns the filters whose rejections this event can resolve, or `None` if it can help any
    /// pod.
    pub(super) fn filters(&self) -> Option<&'static [Filter]> {
        match self {
            Self::Node(_) | Self::Overflow => None,
            Self::Released { volumes: false, .. } => Some(&[Filter::Resources, Filter::Ports]),
            Self::Released { volumes: true, .. } => {
                Some(&[Filter::Resources, Filter::Ports, Filter::Volumes])
            }
            Self::Topology(_) => Some(&[Filter::PodAffinity, Filter::TopologySpread]),
            Self::Pvc(_) | Self::Storage => Some(&[Filter::Volumes]),
            Self::Devices => Some(&[Filter::Devices]),
            Self::ExtendedResource => Some(&[Filter::Resources]),
            Self::NamespaceLabels => Some(&[Filter::PodAffinity]),
        }
    }
}

fn node_event(pair: &OldNew<Node>) -> Option<ClusterEvent> {
    let filtered = |node: &Node| {
        let spec = node
            .spec
            .as_ref()
            .map(|spec| (spec.unschedulable, spec.taints.clone()));
        (
            node.metadata.labels.clone(),
            spec,
            crate::suspicion::is_suspected(node),
            crate::suspicion::is_suspected(node) && meta::is_node_ready(node),
            allocatable(node),
            local_storage_dir(node).is_some(),
            filter::declared_features(node).to_vec(),
        )
    };
    let node = pair.latest().filter(|_| pair.changed(filtered))?;
    Some(ClusterEvent::Node(meta::name(&node.metadata).to_owned()))
}

/// The node on which a pod holds resources: the one that it is bound to, or else the one that it is
/// nominated for.
fn occupied_node(pod: &Pod) -> Option<&str> {
    match meta::node_name(pod) {
        "" => nominated_node(pod).filter(|_| meta::is_active(pod)),
        node => (!meta::is_terminal(pod)).then_some(node),
    }
}

fn pod_events(pair: &OldNew<Pod>) -> Vec<ClusterEvent> {
    let old = pair.old.as_ref().filter(|pod| occupied_node(pod).is_some());
    let new = pair.new.as_ref().filter(|pod| occupied_node(pod).is_some());
    let mut events = Vec::new();
    if let Some(old) = old
        && let Some(node) = occupied_node(old)
        && new.is_none_or(|new| occupied_node(new) != Some(node) || scaled_down(old, new))
    {
        events.push(ClusterEvent::Released {
            node: node.to_owned(),
            volumes: pod_pvcs::of_pod(old).next().is_some(),
        });
    }
    if old
        .zip(new)
        .is_none_or(|(old, new)| !same_topology(old, new))
    {
        events.extend(
            old.into_iter()
                .chain(new)
                .cloned()
                .map(ClusterEvent::Topology),
        );
    }
    events
}

fn scaled_down(old: &Pod, new: &Pod) -> bool {
    let now = reserved_requests(new);
    reserved_requests(old)
        .iter()
        .any(|(name, before)| now.get(name) < before)
}

fn same_topology(old: &Pod, new: &Pod) -> bool {
    meta::node_name(old) == meta::node_name(new)
        && occupied_node(old) == occupied_node(new)
        && old.metadata.labels == new.metadata.labels
        && meta::is_deleting(&old.metadata) == meta::is_deleting(&new.metadata)
}

/// The result of a pod's last scheduling attempt, as far as the hints need it.
#[derive(Debug)]
pub(super) struct Rejection {
    /// The filters that rejected a node. Empty if the cluster had no nodes.
    filters: BTreeSet<Filter>,
    requests: Resources,
    /// A copy of the pod with only the fields that the hints read.
    pod: Pod,
}

impl Rejection {
    pub(super) fn new(pod: &Pod, filters: BTreeSet<Filter>) -> Self {
        let labels = pod.metadata.labels.as_ref();
        let metadata = ObjectMeta {
            namespace: pod.metadata.namespace.clone(),
            labels: labels
                .filter(|_| filters.contains(&Filter::PodAffinity))
                .cloned(),
            ..ObjectMeta::default()
        };
        let spec = pod.spec.as_ref().map(|spec| PodSpec {
            affinity: spec.affinity.clone(),
            node_selector: spec.node_selector.clone(),
            priority: spec.priority,
            tolerations: spec.tolerations.clone(),
            topology_spread_constraints: spec.topology_spread_constraints.clone(),
            ..PodSpec::default()
        });
        let status = nominated_node(pod).map(|node| PodStatus {
            nominated_node_name: Some(node.to_owned()),
            ..PodStatus::default()
        });
        Self {
            filters,
            requests: requests(pod),
            pod: Pod {
                metadata,
                spec,
                status,
            },
        }
    }

    /// Returns a string that is equal for rejections that the same events resolve.
    pub(super) fn signature(&self) -> String {
        let pod = meta::to_json(&self.pod);
        format!("{:?} {:?} {pod}", self.filters, self.requests)
    }

    /// Whether the pod should be tried again after `event`. The snapshot already contains the event.
    pub(super) fn may_be_resolved_by(&self, event: &ClusterEvent, snapshot: &Snapshot) -> bool {
        let pod = &self.pod;
        let rejected_by = |filter| self.filters.contains(&filter);
        let may_preempt = || {
            let lowest = snapshot.lowest_priority();
            lowest.is_some_and(|lowest| lowest < priority(pod))
        };
        match event {
            // The nomination of a pod that has just been given a node may not be observed yet.
            ClusterEvent::Node(name) if rejected_by(Filter::PreBind) => {
                nominated_node(pod).is_none_or(|node| node == name)
            }
            // Any node can add or remove a topology domain. A nominated pod must give up a node
            // that it can no longer use.
            ClusterEvent::Node(name) => {
                // A pod that a taint no longer excludes is retried even if it is too large, so that
                // its condition shows the real reason.
                let may_fit = |info: &NodeInfo| {
                    admits(info, pod)
                        && (rejected_by(Filter::Node)
                            || self.fits(snapshot, |name| info.allocatable.get(name)))
                };
                // A pod preempts nothing while it waits for a suspected node.
                let node = snapshot.node(name).and_then(|info| info.node.as_deref());
                let may_end_wait = node.is_none_or(|n| crate::suspicion::condition(n).is_some());
                self.filters.is_empty()
                    || (may_end_wait && rejected_by(Filter::Node) && may_preempt())
                    || rejected_by(Filter::PodAffinity)
                    || rejected_by(Filter::TopologySpread)
                    || nominated_node(pod) == Some(name.as_str())
                    || snapshot.node(name).is_some_and(may_fit)
            }
            // A ReadWriteOncePod volume that is released on one node becomes available on all
            // nodes.
            ClusterEvent::Released { node, volumes } => {
                let has_capacity = |info: &NodeInfo| {
                    let may_preempt = may_preempt();
                    self.fits(snapshot, |name| {
                        if may_preempt {
                            info.allocatable.get(name)
                        } else {
                            info.free(name)
                        }
                    })
                };
                (*volumes && rejected_by(Filter::Volumes))
                    || nominated_node(pod) == Some(node.as_str())
                    || snapshot
                        .node(node)
                        .is_some_and(|info| has_capacity(info) && admits(info, pod))
            }
            ClusterEvent::Topology(other) => {
                (rejected_by(Filter::PodAffinity) && affinity_relates(pod, other))
                    || (rejected_by(Filter::TopologySpread) && spread_counts(pod, other))
            }
            ClusterEvent::ExtendedResource => {
                let mut requests = self.requests.iter();
                requests.any(|(name, _)| snapshot.devices.provides(name))
            }
            // The caller selects the pods that use the PVC.
            ClusterEvent::Pvc(_)
            | ClusterEvent::Storage
            | ClusterEvent::Devices
            | ClusterEvent::NamespaceLabels
            | ClusterEvent::Overflow => true,
        }
    }

    /// A resource that a DeviceClass provides is assumed to fit.
    fn fits(&self, snapshot: &Snapshot, available: impl Fn(&str) -> i64) -> bool {
        available("pods") >= 1
            && self.requests.iter().all(|(name, requested)| {
                requested <= 0 || requested <= available(name) || snapshot.devices.provides(name)
            })
    }
}

/// Whether the node exists, and its labels, taints and `spec.unschedulable` allow the pod.
fn admits(info: &NodeInfo, pod: &Pod) -> bool {
    info.node.as_deref().is_some_and(|node| {
        filter::check_cordon(pod, node).is_none()
            && untolerated_taint(pod, node).is_none()
            && matches_node_affinity(pod, node)
    })
}

fn selects(label_selector: Option<&LabelSelector>, pod: &Pod) -> bool {
    label_selector.is_some_and(|label_selector| {
        selector::matches(label_selector, pod.metadata.labels.as_ref())
    })
}

/// Whether a required term of one pod can select the other. Namespaces are not compared, which errs
/// towards a retry.
fn affinity_relates(pod: &Pod, other: &Pod) -> bool {
    let any_selects = |terms: &[PodAffinityTerm], target: &Pod| {
        terms
            .iter()
            .any(|term| selects(term.label_selector.as_ref(), target))
    };
    any_selects(required_affinity(pod), other)
        || any_selects(required_anti_affinity(pod), other)
        || any_selects(required_anti_affinity(other), pod)
}

fn spread_counts(pod: &Pod, other: &Pod) -> bool {
    let mut constraints = pod
        .spec
        .iter()
        .flat_map(|spec| spec.topology_spread_constraints.iter().flatten());
    pod.metadata.namespace == other.metadata.namespace
        && constraints.any(|constraint| selects(constraint.label_selector.as_ref(), other))
}
