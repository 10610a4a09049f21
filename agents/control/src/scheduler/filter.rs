//! The scheduler's filters, which decide whether a pod fits a node.
//!
//! The filters run in kube-scheduler's order and use its messages. The first one that fails
//! determines the reported reason.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kontiki_base::node_features::RESTART_ALL_CONTAINERS;
use kontiki_base::object::ObjectKey;

use super::affinity::{AffinityState, NamespaceLabels, SpreadConstraint, spread_constraints};
use super::devices;
use super::snapshot::{HostPort, NodeInfo, Snapshot};
use super::volumes::PodVolumes;
use crate::controllers::storage::pod_pvcs;
use crate::meta;
pub use crate::node_affinity::matches_node_affinity;
use crate::resources::{Resources, format_amount, requests};
pub use crate::taint::untolerated_taint;
use crate::taint::{UNSCHEDULABLE, tolerates, tolerations};

/// The filter that rejected a node. It determines which cluster events make the scheduler try the
/// pod again.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Filter {
    /// The node's name, labels, taints, declared features or `spec.unschedulable`.
    Node,
    /// Host ports.
    Ports,
    /// Resource requests, and the number of pods.
    Resources,
    /// Volume binding, zones, restrictions and limits.
    Volumes,
    /// Topology spread constraints.
    TopologySpread,
    /// Inter-pod affinity and anti-affinity.
    PodAffinity,
    /// ResourceClaims.
    Devices,
}

/// Why a filter rejected a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterFailure {
    /// The filter that rejected the node.
    pub filter: Filter,
    /// kube-scheduler's reasons, such as `Insufficient cpu`. Only the resource filter gives more
    /// than one.
    pub reasons: Vec<String>,
    /// The reasons in detail, such as `cpu requested 3000m, free 1200m of 2000m`.
    pub details: Vec<String>,
    /// The missing amount of each insufficient resource.
    pub shortfalls: Vec<(String, i64)>,
    /// Whether the pod would not fit even if the node were empty.
    pub is_unresolvable: bool,
}

impl FilterFailure {
    fn new(filter: Filter, reason: impl Into<String>, detail: impl Into<String>) -> Self {
        Self {
            filter,
            reasons: vec![reason.into()],
            details: vec![detail.into()],
            shortfalls: Vec::new(),
            is_unresolvable: false,
        }
    }
}

/// A pod with the node-independent state that its filters need (kube-scheduler's PreFilter state).
#[derive(Debug)]
pub struct PreparedPod<'a> {
    pub(super) pod: &'a Pod,
    pub(super) requests: Resources,
    ports: Vec<HostPort>,
    pub(super) affinity: AffinityState,
    pub(super) spread_constraints: Vec<SpreadConstraint>,
    pub(super) volumes: PodVolumes,
    devices: devices::PodClaims,
    /// Whether resource failures omit their details. Most nodes of a full cluster fail that way,
    /// and formatting the details is most of the work.
    pub(super) omit_details: bool,
}

impl<'a> PreparedPod<'a> {
    /// Precomputes the filter state for a pod.
    pub fn new(pod: &'a Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Self {
        let affinity = AffinityState::new(pod, snapshot, namespaces);
        let constraints = spread_constraints(pod, snapshot, true);
        let volumes = PodVolumes::new(pod, snapshot);
        Self {
            pod,
            requests: requests(pod),
            ports: HostPort::from_pod(pod),
            affinity,
            spread_constraints: constraints,
            volumes,
            devices: devices::PodClaims::new(pod, &snapshot.devices),
            omit_details: false,
        }
    }

    /// Returns whether the presence of other pods can make a node feasible. In that case only pods
    /// that are really on their nodes may count.
    pub(super) fn depends_on_other_pods(&self) -> bool {
        !self.spread_constraints.is_empty() || self.affinity.has_affinity_terms()
    }

    /// Returns a reason that rules out every node, regardless of the nodes' state.
    pub(super) fn prefilter_error(&self) -> Option<&str> {
        self.volumes
            .prefilter_error
            .as_deref()
            .or(self.devices.prefilter_error.as_deref())
    }

    /// Returns the filter that produced [`Self::prefilter_error`].
    pub(super) fn prefilter_error_source(&self) -> Filter {
        if self.volumes.prefilter_error.is_some() {
            Filter::Volumes
        } else {
            Filter::Devices
        }
    }

    /// Returns whether other pods can block this pod only through their resource requests.
    pub(super) fn competes_only_for_resources(&self) -> bool {
        self.ports.is_empty()
            && self.spread_constraints.is_empty()
            && self.affinity.is_empty()
            && pod_pvcs::of_pod(self.pod).next().is_none()
    }

    /// Returns whether the node rejects the pod regardless of which pods run on it.
    pub(super) fn is_rejected_by_node_itself(&self, node: &Node, snapshot: &Snapshot) -> bool {
        self.prefilter_error().is_some()
            || check_cordon(self.pod, node).is_some()
            || self.check_node_name(node).is_some()
            || untolerated_taint(self.pod, node).is_some()
            || !matches_node_affinity(self.pod, node)
            || missing_feature(self.pod, node).is_some()
            || self
                .devices
                .failure(self.pod, node, &snapshot.devices)
                .is_some()
    }

    /// Returns the pod's non-zero requests, including one of the `pods` resource. A resource that
    /// is not requested always fits. One that the node does not advertise and a DeviceClass
    /// provides is left to the device filter.
    pub(super) fn effective_requests(&self, info: &NodeInfo) -> impl Iterator<Item = (&str, i64)> {
        let is_delegated = |name| self.devices.can_provide(name) && info.allocatable.get(name) == 0;
        let is_counted = move |(name, requested): &(_, i64)| {
            *requested > 0 && *name != "pods" && !is_delegated(*name)
        };
        [("pods", 1)]
            .into_iter()
            .chain(self.requests.iter().filter(is_counted))
    }

    /// Returns whether the node passes every filter.
    pub fn fits(&self, info: &NodeInfo, node: &Node, snapshot: &Snapshot) -> bool {
        self.effective_requests(info)
            .all(|(name, requested)| requested <= info.free(name))
            && self.first_failure(info, node, snapshot).is_none()
    }

    /// Returns the failure of the first filter that rejects the node.
    pub fn first_failure(
        &self,
        info: &NodeInfo,
        node: &Node,
        snapshot: &Snapshot,
    ) -> Option<FilterFailure> {
        self.failures(info, node, snapshot).next()
    }

    /// Returns the failure of every filter that rejects the node.
    pub fn failures<'b>(
        &'b self,
        info: &'b NodeInfo,
        node: &'b Node,
        snapshot: &'b Snapshot,
    ) -> impl Iterator<Item = FilterFailure> + 'b {
        (0..11).filter_map(move |i| match i {
            0 => check_cordon(self.pod, node),
            1 => self.check_node_name(node),
            2 => untolerated_taint(self.pod, node).map(taint_failure),
            3 => (!matches_node_affinity(self.pod, node)).then(|| {
                FilterFailure::new(
                    Filter::Node,
                    "node(s) didn't match Pod's node affinity/selector",
                    "labels do not match the pod's node affinity/selector",
                )
            }),
            4 => self.check_ports(info, snapshot),
            5 => self.check_resources(info),
            6 => self.check_volumes(node, snapshot),
            7 => self
                .spread_constraints
                .iter()
                .find_map(|s| s.failure(node))
                .map(|(reason, detail)| FilterFailure::new(Filter::TopologySpread, reason, detail)),
            8 => self
                .affinity
                .failure(node)
                .map(|(reason, detail)| FilterFailure::new(Filter::PodAffinity, reason, detail)),
            9 => self
                .devices
                .failure(self.pod, node, &snapshot.devices)
                .map(|(reason, detail)| FilterFailure::new(Filter::Devices, reason, detail)),
            _ => missing_feature(self.pod, node).map(|feature| {
                let details = format!("the node does not declare {feature}: upgrade its agent");
                FilterFailure::new(
                    Filter::Node,
                    "node(s) didn't match Pod's required features",
                    details,
                )
            }),
        })
    }

    fn check_volumes(&self, node: &Node, snapshot: &Snapshot) -> Option<FilterFailure> {
        if let Some(error) = self.prefilter_error() {
            return Some(FilterFailure::new(
                self.prefilter_error_source(),
                error,
                error,
            ));
        }
        let error = self
            .volumes
            .failure(node, &snapshot.storage)
            .or_else(|| super::volume_limits::check(self.pod, node, snapshot));
        error.map(|(reason, detail)| FilterFailure::new(Filter::Volumes, reason, detail))
    }

    fn check_node_name(&self, node: &Node) -> Option<FilterFailure> {
        let requested_node = meta::node_name(self.pod);
        let reason = "node(s) didn't match the requested node name";
        (!requested_node.is_empty() && requested_node != meta::name(&node.metadata)).then(|| {
            FilterFailure::new(
                Filter::Node,
                reason,
                format!("the pod requests node {requested_node}"),
            )
        })
    }

    /// Returns a pod on the node that uses one of this pod's host ports, and that port.
    pub(super) fn port_conflict<'b>(
        &'b self,
        info: &'b NodeInfo,
        snapshot: &Snapshot,
    ) -> Option<(&'b ObjectKey, &'b HostPort)> {
        self.ports.iter().find_map(|port| {
            let uses_port = |key: &&ObjectKey| {
                snapshot.assigned_pod(key).is_some_and(|assigned| {
                    assigned.ports.iter().any(|used| used.conflicts_with(port))
                })
            };
            Some((info.pods.iter().find(uses_port)?, port))
        })
    }

    fn check_ports(&self, info: &NodeInfo, snapshot: &Snapshot) -> Option<FilterFailure> {
        let (key, port) = self.port_conflict(info, snapshot)?;
        let detail = format!(
            "host port {}/{} is taken by pod {key}",
            port.port, port.protocol
        );
        Some(FilterFailure::new(
            Filter::Ports,
            "node(s) didn't have free ports for the requested pod ports",
            detail,
        ))
    }

    pub(super) fn check_resources(&self, info: &NodeInfo) -> Option<FilterFailure> {
        let mut failure = FilterFailure {
            filter: Filter::Resources,
            reasons: Vec::new(),
            details: Vec::new(),
            shortfalls: Vec::new(),
            is_unresolvable: false,
        };
        for (name, requested) in self
            .effective_requests(info)
            .filter(|(name, requested)| *requested > info.free(name))
        {
            let free = info.free(name);
            let allocatable = info.allocatable.get(name);
            failure.reasons.push(if name == "pods" {
                "Too many pods".into()
            } else {
                ["Insufficient ", name].concat()
            });
            failure.is_unresolvable |= requested > allocatable;
            if !self.omit_details {
                failure
                    .shortfalls
                    .push((name.to_owned(), requested.saturating_sub(free)));
                failure.details.push(match name {
                    "pods" => format!("pods: {} of {allocatable} taken", info.used(name)),
                    _ => format!(
                        "{name} requested {}, free {} of {}",
                        format_amount(name, requested),
                        format_amount(name, free),
                        format_amount(name, allocatable)
                    ),
                });
            }
        }
        (!failure.reasons.is_empty()).then_some(failure)
    }
}

pub(super) fn check_cordon(pod: &Pod, node: &Node) -> Option<FilterFailure> {
    if node.spec.as_ref().and_then(|s| s.unschedulable) != Some(true) {
        return None;
    }
    let taint = Taint {
        key: UNSCHEDULABLE.into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };
    let tolerated = tolerations(pod).iter().any(|t| tolerates(t, &taint));
    (!tolerated).then(|| {
        FilterFailure::new(
            Filter::Node,
            "node(s) were unschedulable",
            "the node is cordoned",
        )
    })
}

/// Returns a feature that the pod needs and the node does not declare.
pub(super) fn missing_feature(pod: &Pod, node: &Node) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let is_needed = containers
        .flat_map(|c| c.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == "RestartAllContainers");
    (is_needed
        && !declared_features(node)
            .iter()
            .any(|feature| feature == RESTART_ALL_CONTAINERS))
    .then_some(RESTART_ALL_CONTAINERS)
}

pub(super) fn declared_features(node: &Node) -> &[String] {
    node.status
        .as_ref()
        .and_then(|status| status.declared_features.as_deref())
        .unwrap_or_default()
}

/// Returns the number of `PreferNoSchedule` taints that the pod does not tolerate.
pub(super) fn count_untolerated_soft_taints(pod: &Pod, node: &Node) -> i64 {
    let taints = node
        .spec
        .as_ref()
        .and_then(|s| s.taints.as_deref())
        .unwrap_or_default();
    let soft = taints.iter().filter(|t| t.effect == "PreferNoSchedule");
    i64::try_from(
        soft.filter(|taint| !tolerations(pod).iter().any(|t| tolerates(t, taint)))
            .count(),
    )
    .unwrap_or(i64::MAX)
}

fn taint_failure(taint: &Taint) -> FilterFailure {
    let key = &taint.key;
    let value = taint.value.as_deref().unwrap_or_default();
    FilterFailure::new(
        Filter::Node,
        format!("node(s) had untolerated taint {{{key}: {value}}}"),
        format!("taint {key}={value}:{} is not tolerated", taint.effect),
    )
}
