//! Which nodes a pod can go to, and why not, in kube-scheduler's words. The filters stand in kube-scheduler's order; the first that
//! refuses speaks.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kontiki_base::node_features::RESTART_ALL_CONTAINERS;
use kontiki_base::object::ObjectKey;

use super::affinity::{NamespaceLabels, Required, Spread, spreads};
use super::devices;
use super::resources::{Resources, requests, show};
use super::snapshot::{HostPort, NodeInfo, Snapshot};
use super::volumes::Needs;
use crate::controllers::storage::claims;
use crate::meta;
use crate::selector;
use crate::taint::{UNSCHEDULABLE, tolerates};

/// The filter that rejected a node. It determines which cluster events make the scheduler try the pod again.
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

/// A node's refusal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    /// The filter that rejected the node.
    pub filter: Filter,
    /// kube-scheduler's words: `Insufficient cpu`. More than one only for resources.
    pub reasons: Vec<String>,
    /// The same with numbers: `cpu requested 3000m, free 1200m of 2000m`.
    pub numbers: Vec<String>,
    /// By how much resources fall short: (name, short by).
    pub short: Vec<(String, i64)>,
    /// Whether the pod cannot fit there even if the node were empty.
    pub hopeless: bool,
}

impl Refusal {
    fn plain(filter: Filter, reason: impl Into<String>, numbers: impl Into<String>) -> Self {
        Self { filter, reasons: vec![reason.into()], numbers: vec![numbers.into()], short: Vec::new(), hopeless: false }
    }
}

/// A pod, with all that its filters need and that does not depend on the node.
#[derive(Debug)]
pub struct Prepared<'a> {
    pub(super) pod: &'a Pod,
    pub(super) requests: Resources,
    ports: Vec<HostPort>,
    pub(super) required: Required,
    pub(super) spreads: Vec<Spread>,
    pub(super) volumes: Needs,
    devices: devices::Needs,
    /// Refusals for lack of resources come without numbers: most nodes of a full cluster say that, and wording it is most of the work.
    pub(super) terse: bool,
}

impl<'a> Prepared<'a> {
    /// Looks at the pod once.
    pub fn of(pod: &'a Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Self {
        let required = Required::of(pod, snapshot, namespaces);
        let (spreads, volumes) = (spreads(pod, snapshot, true), Needs::of(pod, snapshot));
        Self {
            pod,
            requests: requests(pod),
            ports: HostPort::of(pod),
            required,
            spreads,
            volumes,
            devices: devices::Needs::of(pod, &snapshot.devices),
            terse: false,
        }
    }

    /// Whether it may be because of other pods that a node takes it: then it needs those that are there.
    pub(super) fn leans_on_others(&self) -> bool {
        !self.spreads.is_empty() || self.required.wants_company()
    }

    /// What keeps it from every node, whatever the nodes have.
    pub(super) fn nowhere(&self) -> Option<&str> {
        self.volumes.nowhere.as_deref().or(self.devices.nowhere.as_deref())
    }

    /// The filter behind [`Self::nowhere`].
    pub(super) fn nowhere_filter(&self) -> Filter {
        if self.volumes.nowhere.is_some() { Filter::Volumes } else { Filter::Devices }
    }

    /// Whether other pods are in its way by their requests alone.
    pub(super) fn needs_only_room(&self) -> bool {
        self.ports.is_empty() && self.spreads.is_empty() && self.required.is_empty() && claims::of_pod(self.pod).next().is_none()
    }

    /// Whether the node refuses it whoever is there.
    pub(super) fn is_shut_out(&self, node: &Node, snapshot: &Snapshot) -> bool {
        self.nowhere().is_some()
            || unschedulable(self.pod, node).is_some()
            || self.node_name(node).is_some()
            || untolerated(self.pod, node).is_some()
            || !matches_affinity(self.pod, node)
            || missing_feature(self.pod, node).is_some()
            || self.devices.refuses(node, &snapshot.devices).is_some()
    }

    /// The resources that it asks for. What is not asked for always fits; the pod itself counts as one of `pods`.
    pub(super) fn wanted(&self) -> impl Iterator<Item = (&str, i64)> {
        [("pods", 1)].into_iter().chain(self.requests.iter().filter(|(name, wanted)| *wanted > 0 && *name != "pods"))
    }

    /// Whether no filter refuses the node.
    pub fn fits(&self, info: &NodeInfo, node: &Node, snapshot: &Snapshot) -> bool {
        self.wanted().all(|(name, wanted)| wanted <= info.free(name)) && self.refusal(info, node, snapshot).is_none()
    }

    /// The first filter that refuses the node.
    pub fn refusal(&self, info: &NodeInfo, node: &Node, snapshot: &Snapshot) -> Option<Refusal> {
        self.all(info, node, snapshot).next()
    }

    /// Every filter that refuses the node.
    pub fn all<'b>(&'b self, info: &'b NodeInfo, node: &'b Node, snapshot: &'b Snapshot) -> impl Iterator<Item = Refusal> + 'b {
        (0..11).filter_map(move |i| match i {
            0 => unschedulable(self.pod, node),
            1 => self.node_name(node),
            2 => untolerated(self.pod, node).map(taint_refusal),
            3 => (!matches_affinity(self.pod, node)).then(|| {
                Refusal::plain(
                    Filter::Node,
                    "node(s) didn't match Pod's node affinity/selector",
                    "labels do not match the pod's node affinity/selector",
                )
            }),
            4 => self.ports_refusal(info, snapshot),
            5 => self.fit(info),
            6 => self.volumes_refusal(node, snapshot),
            7 => self
                .spreads
                .iter()
                .find_map(|s| s.refuses(node))
                .map(|(reason, numbers)| Refusal::plain(Filter::TopologySpread, reason, numbers)),
            8 => self.required.refuses(node).map(|(reason, numbers)| Refusal::plain(Filter::PodAffinity, reason, numbers)),
            9 => self.devices.refuses(node, &snapshot.devices).map(|(reason, numbers)| Refusal::plain(Filter::Devices, reason, numbers)),
            _ => missing_feature(self.pod, node).map(|feature| {
                let details = format!("the node does not declare {feature}: upgrade its agent");
                Refusal::plain(Filter::Node, "node(s) didn't match Pod's required features", details)
            }),
        })
    }

    fn volumes_refusal(&self, node: &Node, snapshot: &Snapshot) -> Option<Refusal> {
        if let Some(why) = self.nowhere() {
            return Some(Refusal::plain(self.nowhere_filter(), why, why));
        }
        let why = self.volumes.refuses(node, &snapshot.storage).or_else(|| super::volume_limits::refuses(self.pod, node, snapshot));
        why.map(|(reason, numbers)| Refusal::plain(Filter::Volumes, reason, numbers))
    }

    fn node_name(&self, node: &Node) -> Option<Refusal> {
        let wanted = meta::node_of(self.pod);
        let reason = "node(s) didn't match the requested node name";
        (!wanted.is_empty() && wanted != meta::name(&node.metadata))
            .then(|| Refusal::plain(Filter::Node, reason, format!("the pod asks for node {wanted}")))
    }

    /// A pod on the node that has a port which this one wants, and the port.
    pub(super) fn port_clash<'b>(&'b self, info: &'b NodeInfo, snapshot: &Snapshot) -> Option<(&'b ObjectKey, &'b HostPort)> {
        self.ports.iter().find_map(|port| {
            let has_it = |key: &&ObjectKey| snapshot.placed(key).is_some_and(|placed| placed.ports.iter().any(|taken| taken.clashes(port)));
            Some((info.pods.iter().find(has_it)?, port))
        })
    }

    fn ports_refusal(&self, info: &NodeInfo, snapshot: &Snapshot) -> Option<Refusal> {
        let (key, port) = self.port_clash(info, snapshot)?;
        let numbers = format!("host port {}/{} is taken by pod {key}", port.port, port.protocol);
        Some(Refusal::plain(Filter::Ports, "node(s) didn't have free ports for the requested pod ports", numbers))
    }

    pub(super) fn fit(&self, info: &NodeInfo) -> Option<Refusal> {
        let mut refusal =
            Refusal { filter: Filter::Resources, reasons: Vec::new(), numbers: Vec::new(), short: Vec::new(), hopeless: false };
        for (name, wanted) in self.wanted().filter(|(name, wanted)| *wanted > info.free(name)) {
            let (free, all) = (info.free(name), info.allocatable.get(name));
            refusal.reasons.push(if name == "pods" { "Too many pods".into() } else { ["Insufficient ", name].concat() });
            refusal.hopeless |= wanted > all;
            if !self.terse {
                refusal.short.push((name.to_owned(), wanted.saturating_sub(free)));
                refusal.numbers.push(match name {
                    "pods" => format!("pods: {} of {all} taken", info.taken(name)),
                    _ => format!("{name} requested {}, free {} of {}", show(name, wanted), show(name, free), show(name, all)),
                });
            }
        }
        (!refusal.reasons.is_empty()).then_some(refusal)
    }
}

pub(super) fn unschedulable(pod: &Pod, node: &Node) -> Option<Refusal> {
    if node.spec.as_ref().and_then(|s| s.unschedulable) != Some(true) {
        return None;
    }
    let taint = Taint { key: UNSCHEDULABLE.into(), effect: "NoSchedule".into(), ..Taint::default() };
    let tolerated = tolerations(pod).iter().any(|t| tolerates(t, &taint));
    (!tolerated).then(|| Refusal::plain(Filter::Node, "node(s) were unschedulable", "the node is cordoned"))
}

/// A feature that the pod needs and the node does not declare.
pub(super) fn missing_feature(pod: &Pod, node: &Node) -> Option<&'static str> {
    let spec = pod.spec.as_ref()?;
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let is_needed = containers.flat_map(|c| c.restart_policy_rules.iter().flatten()).any(|rule| rule.action == "RestartAllContainers");
    (is_needed && !declared_features(node).iter().any(|feature| feature == RESTART_ALL_CONTAINERS)).then_some(RESTART_ALL_CONTAINERS)
}

pub(super) fn declared_features(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.declared_features.as_deref()).unwrap_or_default()
}

fn tolerations(pod: &Pod) -> &[k8s_openapi::api::core::v1::Toleration] {
    pod.spec.as_ref().and_then(|s| s.tolerations.as_deref()).unwrap_or_default()
}

/// The first taint that keeps the pod away.
pub fn untolerated<'a>(pod: &Pod, node: &'a Node) -> Option<&'a Taint> {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let keeps_away = |t: &&Taint| t.effect == "NoSchedule" || t.effect == "NoExecute";
    taints.iter().filter(keeps_away).find(|taint| !tolerations(pod).iter().any(|t| tolerates(t, taint)))
}

/// How many PreferNoSchedule taints the pod does not tolerate.
pub(super) fn unpreferred(pod: &Pod, node: &Node) -> i64 {
    let taints = node.spec.as_ref().and_then(|s| s.taints.as_deref()).unwrap_or_default();
    let soft = taints.iter().filter(|t| t.effect == "PreferNoSchedule");
    i64::try_from(soft.filter(|taint| !tolerations(pod).iter().any(|t| tolerates(t, taint))).count()).unwrap_or(i64::MAX)
}

fn taint_refusal(taint: &Taint) -> Refusal {
    let (key, value) = (&taint.key, taint.value.as_deref().unwrap_or_default());
    Refusal::plain(
        Filter::Node,
        format!("node(s) had untolerated taint {{{key}: {value}}}"),
        format!("taint {key}={value}:{} is not tolerated", taint.effect),
    )
}

/// Whether a node satisfies the pod's node selector and its required node affinity.
pub fn matches_affinity(pod: &Pod, node: &Node) -> bool {
    let Some(spec) = &pod.spec else { return true };
    let selected = spec.node_selector.as_ref().is_none_or(|wanted| selector::contains(node.metadata.labels.as_ref(), wanted));
    let affinity = spec.affinity.as_ref().and_then(|a| a.node_affinity.as_ref());
    let required = affinity.and_then(|a| a.required_during_scheduling_ignored_during_execution.as_ref());
    selected && required.is_none_or(|s| selector::node_selector(s, node))
}
