//! The scheduler's filters, which decide whether a pod fits a node.
//!
//! The filters run in kube-scheduler's order and use its messages. The first one that fails
//! determines the reported reason.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kontiki_base::node_features::RESTART_ALL_CONTAINERS;

use super::affinity::AffinityState;
use super::affinity_class::{AffinityClass, NamespaceLabels};
use super::devices;
use super::snapshot::node_match::NodeMatcher;
use super::snapshot::{AssignedPod, CPU_MEMORY, CpuMemory, NodeInfo, Snapshot, cpu_memory};
use super::spread::SpreadConstraint;
use super::volumes::PodVolumes;
use crate::controllers::storage::pod_pvcs;
use crate::host_port::HostPort;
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
    /// No filter: the pod has a node, and waits for its PVCs to be bound.
    PreBind,
}

/// Why a filter rejected a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FilterFailure {
    /// The filter that rejected the node.
    pub filter: Filter,
    /// kube-scheduler's reasons, such as `Insufficient cpu`. Only the resource filter gives more
    /// than one.
    pub reasons: Vec<String>,
    /// The reasons in detail, such as `cpu requested 3, free 1200m of 2`.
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

/// One step of the filters. The variants are in the order in which they run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    Cordon,
    NodeName,
    Taints,
    NodeAffinity,
    Ports,
    Resources,
    Volumes,
    TopologySpread,
    PodAffinity,
    Devices,
    Features,
}

/// Identifies the reasons of a [`FilterFailure`] without formatting them. Nodes that fail the same
/// [`Check`] with the same cause have the same reasons.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cause<'a> {
    /// The check has only one reason.
    Only,
    Reason(&'a str),
    /// The key and value of an untolerated taint.
    Taint(&'a str, Option<&'a str>),
    /// Whether pods, CPU and memory are insufficient, and the other insufficient resources.
    Resources([bool; 3], Vec<&'a str>),
}

/// A pod with the node-independent state that its filters need (kube-scheduler's PreFilter state).
/// It must not be used after a node of the snapshot has changed.
#[derive(Debug)]
pub struct PreparedPod<'a> {
    pub(super) pod: &'a Pod,
    pub(super) class: AffinityClass,
    pub(super) matcher: NodeMatcher<'a>,
    requests: Resources,
    pub(super) cpu_memory: CpuMemory,
    /// Whether the pod requests anything but CPU and memory.
    has_other_requests: bool,
    ports: Vec<HostPort>,
    pub(super) affinity: AffinityState,
    pub(super) spread_constraints: Vec<SpreadConstraint>,
    pub(super) volumes: PodVolumes,
    devices: devices::PodClaims,
    /// The checks that can fail for this pod, in order.
    checks: Vec<Check>,
}

impl<'a> PreparedPod<'a> {
    /// Precomputes the filter state for a pod.
    pub fn new(pod: &'a Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Self {
        Self::with_matcher(NodeMatcher::uncached(pod), snapshot, namespaces)
    }

    /// Precomputes the filter state for the matcher's pod.
    pub(super) fn with_matcher(
        matcher: NodeMatcher<'a>,
        snapshot: &Snapshot,
        namespaces: &NamespaceLabels,
    ) -> Self {
        let pod = matcher.pod;
        let class = AffinityClass::of(pod);
        let requests = requests(pod);
        let has_other_requests = requests.iter().any(|(name, _)| !CPU_MEMORY.contains(&name));
        let mut prepared = Self {
            pod,
            matcher,
            cpu_memory: cpu_memory(&requests),
            has_other_requests,
            requests,
            ports: HostPort::from_pod(pod),
            affinity: AffinityState::new(&class, snapshot, namespaces),
            spread_constraints: SpreadConstraint::all_of(matcher, &class, snapshot),
            class,
            volumes: PodVolumes::new(pod, snapshot),
            devices: devices::PodClaims::new(pod, &snapshot.devices),
            checks: Vec::new(),
        };
        prepared.checks = prepared.applicable_checks();
        prepared
    }

    fn applicable_checks(&self) -> Vec<Check> {
        let has_pvcs = pod_pvcs::of_pod(self.pod).next().is_some();
        let checks = [
            (Check::Cordon, !tolerates_cordon(self.pod)),
            (Check::NodeName, !meta::node_name(self.pod).is_empty()),
            (Check::Taints, true),
            (Check::NodeAffinity, true),
            (Check::Ports, !self.ports.is_empty()),
            (Check::Resources, true),
            (Check::Volumes, has_pvcs || self.prefilter_error().is_some()),
            (Check::TopologySpread, !self.spread_constraints.is_empty()),
            (Check::PodAffinity, !self.affinity.is_empty()),
            (Check::Devices, self.devices.restricts_nodes(self.pod)),
            (Check::Features, required_feature(self.pod).is_some()),
        ];
        checks
            .into_iter()
            .filter_map(|(check, applies)| applies.then_some(check))
            .collect()
    }

    /// Disables the topology spread filter.
    pub(super) fn without_topology_spread(mut self) -> Self {
        self.checks.retain(|check| *check != Check::TopologySpread);
        self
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

    /// Returns the error of a device selector on any node that was checked so far. It rules out the
    /// other nodes too, so that the mistake in the claim is noticed.
    pub(super) fn selector_error(&self) -> Option<&str> {
        self.devices.selector_error.get().map(String::as_str)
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
    pub(super) fn is_rejected_by_node_itself(&self, info: &NodeInfo, snapshot: &Snapshot) -> bool {
        use Check::{Cordon, Devices, Features, NodeAffinity, NodeName, Taints};
        let concerns_node = |check: &Check| {
            [Cordon, NodeName, Taints, NodeAffinity, Devices, Features].contains(check)
        };
        let mut checks = self.checks.iter().copied().filter(concerns_node);
        self.prefilter_error().is_some()
            || self
                .effective_requests(info)
                .any(|(name, requested)| requested > info.allocatable.get(name))
            || info.node.as_deref().is_none_or(|node| {
                checks.any(|check| self.cause(check, info, node, snapshot).is_some())
                    || self.volumes.node_failure(node, &snapshot.storage).is_some()
            })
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

    /// Returns whether the node lacks capacity for another pod, for the CPU, and for the memory.
    fn lacks_pods_cpu_memory(&self, info: &NodeInfo) -> [bool; 3] {
        let lacks = |resource: usize| {
            let node = &info.utilization;
            let free = node.allocatable[resource].saturating_sub(node.requested[resource]);
            self.cpu_memory[resource] > free.max(0)
        };
        [info.has_max_pods(), lacks(0), lacks(1)]
    }

    fn resources_cause(&self, info: &NodeInfo) -> Option<Cause<'_>> {
        let lacks = self.lacks_pods_cpu_memory(info);
        let mut others = Vec::new();
        if self.has_other_requests {
            others.extend(
                self.effective_requests(info)
                    .filter(|(name, _)| *name != "pods" && !CPU_MEMORY.contains(name))
                    .filter_map(|(name, requested)| (requested > info.free(name)).then_some(name)),
            );
        }
        (lacks != [false; 3] || !others.is_empty()).then_some(Cause::Resources(lacks, others))
    }

    /// Returns whether the node exists and passes every filter.
    pub fn fits(&self, info: &NodeInfo, snapshot: &Snapshot) -> bool {
        // Most nodes of a full cluster fail this first test.
        self.lacks_pods_cpu_memory(info) == [false; 3]
            && info
                .node
                .as_deref()
                .is_some_and(|node| self.first_cause(info, node, snapshot).is_none())
    }

    /// Returns whether the pod would fit the node if that were not suspected. A lost node does not
    /// count.
    pub(super) fn fits_but_for_suspicion(&self, info: &NodeInfo, snapshot: &Snapshot) -> bool {
        let node = info.node.as_deref().filter(|_| info.is_cordoned);
        node.is_some_and(|node| {
            let mut others = self.checks.iter().filter(|check| **check != Check::Cordon);
            meta::is_node_ready(node)
                && node.spec.as_ref().and_then(|s| s.unschedulable) != Some(true)
                && others.all(|check| self.cause(*check, info, node, snapshot).is_none())
        })
    }

    /// Returns the first check that rejects the node, and why.
    #[inline]
    pub(super) fn first_cause<'b>(
        &'b self,
        info: &'b NodeInfo,
        node: &'b Node,
        snapshot: &'b Snapshot,
    ) -> Option<(Check, Cause<'b>)> {
        let mut checks = self.checks.iter();
        checks.find_map(|check| Some((*check, self.cause(*check, info, node, snapshot)?)))
    }

    /// Runs one of the applicable checks. Returns `None` if the node passes.
    #[inline]
    fn cause<'b>(
        &'b self,
        check: Check,
        info: &'b NodeInfo,
        node: &'b Node,
        snapshot: &'b Snapshot,
    ) -> Option<Cause<'b>> {
        let fails_if = |fails: bool| fails.then_some(Cause::Only);
        match check {
            Check::Cordon => fails_if(info.is_cordoned),
            Check::NodeName => fails_if(meta::node_name(self.pod) != &*info.name),
            Check::Taints if self.matcher.get(info).tolerates_taints => None,
            Check::Taints => untolerated_taint(self.pod, node)
                .map(|taint| Cause::Taint(&taint.key, taint.value.as_deref())),
            Check::NodeAffinity => fails_if(!self.matcher.get(info).matches_affinity),
            Check::Ports => fails_if(self.port_conflict(info, snapshot).is_some()),
            Check::Resources => self.resources_cause(info),
            Check::Volumes => self
                .check_volumes(node, snapshot)
                .map(|(reason, _)| Cause::Reason(reason)),
            Check::TopologySpread => self
                .spread_constraints
                .iter()
                .find_map(|spread| spread.violation(info))
                .map(Cause::Reason),
            Check::PodAffinity => self
                .affinity
                .violation(info)
                .map(|violation| Cause::Reason(violation.reason())),
            Check::Devices => self
                .devices
                .failure(self.pod, node, &snapshot.devices)
                .map(|(reason, _)| Cause::Reason(reason)),
            Check::Features => fails_if(missing_feature(self.pod, node).is_some()),
        }
    }

    /// Returns the failure of every filter that rejects the node.
    pub fn failures<'b>(
        &'b self,
        info: &'b NodeInfo,
        node: &'b Node,
        snapshot: &'b Snapshot,
    ) -> impl Iterator<Item = FilterFailure> + 'b {
        let checks = self.checks.iter();
        checks.filter_map(move |check| self.failure(*check, info, node, snapshot))
    }

    /// Like [`Self::cause`], but with messages.
    pub(super) fn failure(
        &self,
        check: Check,
        info: &NodeInfo,
        node: &Node,
        snapshot: &Snapshot,
    ) -> Option<FilterFailure> {
        match check {
            Check::Cordon => check_cordon(self.pod, node),
            Check::NodeName => self.check_node_name(node),
            Check::Taints => untolerated_taint(self.pod, node).map(taint_failure),
            Check::NodeAffinity => (!matches_node_affinity(self.pod, node)).then(|| {
                FilterFailure::new(
                    Filter::Node,
                    "node(s) didn't match Pod's node affinity/selector",
                    "labels do not match the pod's node affinity/selector",
                )
            }),
            Check::Ports => self.check_ports(info, snapshot),
            Check::Resources => self.check_resources(info),
            Check::Volumes => {
                let filter = self
                    .prefilter_error()
                    .map_or(Filter::Volumes, |_| self.prefilter_error_source());
                let (reason, detail) = self.check_volumes(node, snapshot)?;
                Some(FilterFailure::new(filter, reason, detail))
            }
            Check::TopologySpread => self.spread_constraints.iter().find_map(|spread| {
                let reason = spread.violation(info)?;
                let detail = spread.detail(info);
                Some(FilterFailure::new(Filter::TopologySpread, reason, detail))
            }),
            Check::PodAffinity => self.affinity.violation(info).map(|violation| {
                let detail = violation.detail(node);
                FilterFailure::new(Filter::PodAffinity, violation.reason(), detail)
            }),
            Check::Devices => self
                .devices
                .failure(self.pod, node, &snapshot.devices)
                .map(|(reason, detail)| FilterFailure::new(Filter::Devices, reason, detail)),
            Check::Features => missing_feature(self.pod, node).map(|feature| {
                let details = format!("the node does not declare {feature}: upgrade its agent");
                FilterFailure::new(
                    Filter::Node,
                    "node(s) didn't match Pod's required features",
                    details,
                )
            }),
        }
    }

    /// Returns kube-scheduler's reason and a detailed explanation.
    fn check_volumes(&self, node: &Node, snapshot: &Snapshot) -> Option<(&str, String)> {
        if let Some(error) = self.prefilter_error() {
            return Some((error, error.to_owned()));
        }
        self.volumes
            .failure(node, &snapshot.storage)
            .or_else(|| super::volume_limits::check(self.pod, node, snapshot))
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
        snapshot: &'b Snapshot,
    ) -> Option<(&'b AssignedPod, &'b HostPort)> {
        self.ports.iter().find_map(|port| {
            let uses_port = |other: &&AssignedPod| {
                let mut used = other.footprint.ports.iter();
                used.any(|used| used.conflicts_with(port))
            };
            Some((snapshot.pods_with_ports_on(info).find(uses_port)?, port))
        })
    }

    fn check_ports(&self, info: &NodeInfo, snapshot: &Snapshot) -> Option<FilterFailure> {
        let (other, port) = self.port_conflict(info, snapshot)?;
        let key = other.key();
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
        (!failure.reasons.is_empty()).then_some(failure)
    }
}

fn tolerates_cordon(pod: &Pod) -> bool {
    let taint = Taint {
        key: UNSCHEDULABLE.into(),
        effect: "NoSchedule".into(),
        ..Taint::default()
    };
    tolerations(pod).iter().any(|t| tolerates(t, &taint))
}

/// A suspected node counts as cordoned.
pub(super) fn check_cordon(pod: &Pod, node: &Node) -> Option<FilterFailure> {
    let detail = if node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true) {
        "the node is cordoned"
    } else if crate::suspicion::is_suspected(node) {
        "the node sends no heartbeats"
    } else {
        return None;
    };
    (!tolerates_cordon(pod))
        .then(|| FilterFailure::new(Filter::Node, "node(s) were unschedulable", detail))
}

/// Returns a feature that the pod needs and the node does not declare.
fn missing_feature(pod: &Pod, node: &Node) -> Option<&'static str> {
    required_feature(pod).filter(|required| !declared_features(node).iter().any(|f| f == required))
}

fn required_feature(pod: &Pod) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let containers = spec
        .containers
        .iter()
        .chain(spec.init_containers.iter().flatten());
    let is_needed = containers
        .flat_map(|c| c.restart_policy_rules.iter().flatten())
        .any(|rule| rule.action == "RestartAllContainers");
    is_needed.then_some(RESTART_ALL_CONTAINERS)
}

pub(super) fn declared_features(node: &Node) -> &[String] {
    node.status
        .as_ref()
        .and_then(|status| status.declared_features.as_deref())
        .unwrap_or_default()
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
