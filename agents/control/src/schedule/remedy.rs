//! What would have to change for a pod to fit one node. Each change is tried on a copy before the next is looked for, because one can bring
//! on another: without its node selector a pod is spread over other domains.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_base::object::ObjectKey;

use super::affinity::{NamespaceLabels, repellent};
use super::filter::{Prepared, matches_affinity, unschedulable, untolerated};
use super::resources::show;
use super::snapshot::{NodeInfo, Snapshot};
use crate::meta;
use crate::taint::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};

/// A node that needs more changes than this is no advice.
const MOST_CHANGES: usize = 24;

/// One change to the pod, to the node, or to who else is there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// The node takes pods again.
    Uncordon,
    /// The node is ready again.
    Recover,
    /// The pod tolerates the taints of this key and effect.
    Tolerate(String, String),
    /// The pod's node selector loses this key.
    DropSelector(String),
    /// The pod loses its required node affinity.
    DropNodeAffinity,
    /// The pod loses its required affinity to others.
    DropPodAffinity,
    /// The pod loses its required anti-affinity.
    DropAntiAffinity,
    /// The pod loses its spread constraint over this topology key.
    DropSpread(String),
    /// The spread constraint over this topology key allows this skew.
    MaxSkew(String, i64),
    /// Another pod goes; and what it does.
    Remove(ObjectKey, &'static str),
    /// More of a resource is free on the node.
    Room {
        /// Which.
        resource: String,
        /// How much more.
        short: i64,
        /// How much is free now.
        free: i64,
    },
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uncordon => write!(f, "uncordon the node"),
            Self::Recover => write!(f, "make the node ready again"),
            Self::Tolerate(key, effect) => write!(f, "tolerate the taint {key}:{effect}"),
            Self::DropSelector(key) => write!(f, "take {key} out of the pod's nodeSelector"),
            Self::DropNodeAffinity => write!(f, "drop the pod's required node affinity"),
            Self::DropPodAffinity => write!(f, "drop the pod's required pod affinity"),
            Self::DropAntiAffinity => write!(f, "drop the pod's required anti-affinity"),
            Self::DropSpread(key) => write!(f, "drop the spread constraint over {key}"),
            Self::MaxSkew(key, skew) => write!(f, "raise maxSkew over {key} to {skew}"),
            Self::Remove(pod, what) => write!(f, "remove pod {pod}, which {what}"),
            Self::Room { resource, short, .. } if resource == "pods" => write!(f, "make room for {short} more pod(s)"),
            Self::Room { resource, short, free } if *free <= 0 => write!(f, "free or add {} {resource}", show(resource, *short)),
            Self::Room { resource, short, free } => {
                write!(f, "request at most {} {resource}, or free or add {}", show(resource, *free), show(resource, *short))
            }
        }
    }
}

/// Changes after which the pod fits a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    /// The node.
    pub node: String,
    /// All of them are needed.
    pub changes: Vec<Change>,
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "on {}: {}", self.node, self.changes.iter().map(Change::to_string).collect::<Vec<_>>().join("; "))
    }
}

/// The remedy on one node. `None`: nothing of the kind helps, as when the pod's volume is elsewhere.
pub(super) fn on(name: &str, pod: &Pod, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Option<Remedy> {
    let (mut pod, mut snapshot, mut changes) = (pod.clone(), Cow::Borrowed(snapshot), Vec::new());
    while changes.len() <= MOST_CHANGES {
        let info = snapshot.node(name)?;
        let node = info.node.clone()?;
        let prepared = Prepared::of(&pod, &snapshot, namespaces);
        if prepared.refusal(info, &node, &snapshot).is_none() {
            return Some(Remedy { node: name.to_owned(), changes });
        }
        // Who must go anyway goes first: that makes room, too.
        let change = in_the_way(&prepared, info, &snapshot, namespaces)
            .or_else(|| admission(&pod, &node))
            .or_else(|| room(&prepared, info))
            .or_else(|| company(&prepared, &node))?;
        change_pod(&change, &mut pod);
        change_cluster(&change, &node, &mut snapshot);
        changes.push(change);
    }
    None
}

fn in_the_way(prepared: &Prepared<'_>, info: &NodeInfo, snapshot: &Snapshot, namespaces: &NamespaceLabels) -> Option<Change> {
    if let Some((other, _)) = prepared.port_clash(info, snapshot) {
        return Some(Change::Remove(other.clone(), "has the same host port"));
    }
    let other = repellent(prepared.pod, info.node.as_ref()?, snapshot, namespaces)?;
    Some(Change::Remove(meta::key(&other.metadata), "keeps this pod away by anti-affinity"))
}

fn is_outage(taint: &Taint) -> bool {
    taint.key == NOT_READY || taint.key == UNREACHABLE
}

fn admission(pod: &Pod, node: &Node) -> Option<Change> {
    if unschedulable(pod, node).is_some() {
        return Some(Change::Uncordon);
    }
    if let Some(taint) = untolerated(pod, node) {
        return Some(if is_outage(taint) { Change::Recover } else { Change::Tolerate(taint.key.clone(), taint.effect.clone()) });
    }
    let mut wanted = pod.spec.iter().flat_map(|s| s.node_selector.iter().flatten());
    match wanted.find(|(key, value)| meta::label(&node.metadata, key) != Some(value)) {
        Some((key, _)) => Some(Change::DropSelector(key.clone())),
        None => (!matches_affinity(pod, node)).then_some(Change::DropNodeAffinity),
    }
}

fn room(prepared: &Prepared<'_>, info: &NodeInfo) -> Option<Change> {
    let (resource, short) = prepared.fit(info)?.short.into_iter().next()?;
    Some(Change::Room { free: info.free(&resource), resource, short })
}

fn company(prepared: &Prepared<'_>, node: &Node) -> Option<Change> {
    if prepared.required.lonely(node).is_some() {
        return Some(Change::DropPodAffinity);
    }
    if prepared.required.avoided(node).is_some() {
        return Some(Change::DropAntiAffinity);
    }
    // Constraints that must go, first: without them more nodes count for the others.
    if let Some(spread) = prepared.spreads.iter().find(|spread| spread.skew(node).is_none()) {
        return Some(Change::DropSpread(spread.key.clone()));
    }
    let spread = prepared.spreads.iter().find(|spread| spread.refuses(node).is_some())?;
    Some(Change::MaxSkew(spread.key.clone(), spread.skew(node)?))
}

fn change_pod(change: &Change, pod: &mut Pod) {
    let spec = pod.spec.get_or_insert_default();
    let (affinity, spreads) = (spec.affinity.get_or_insert_default(), spec.topology_spread_constraints.get_or_insert_default());
    match change {
        Change::Tolerate(key, effect) => {
            let (key, effect, operator) = (Some(key.clone()), Some(effect.clone()), Some("Exists".into()));
            spec.tolerations.get_or_insert_default().push(Toleration { key, effect, operator, ..Toleration::default() });
        }
        Change::DropSelector(key) => drop(spec.node_selector.get_or_insert_default().remove(key)),
        Change::DropNodeAffinity => affinity.node_affinity = None,
        Change::DropPodAffinity => affinity.pod_affinity = None,
        Change::DropAntiAffinity => affinity.pod_anti_affinity = None,
        Change::DropSpread(key) => spreads.retain(|c| c.topology_key != *key),
        Change::MaxSkew(key, skew) => {
            spreads.iter_mut().filter(|c| c.topology_key == *key).for_each(|c| c.max_skew = i32::try_from(*skew).unwrap_or(i32::MAX));
        }
        Change::Uncordon | Change::Recover | Change::Remove(..) | Change::Room { .. } => {}
    }
}

fn change_cluster(change: &Change, node: &Node, snapshot: &mut Cow<'_, Snapshot>) {
    let has = |resource: &str| snapshot.node(meta::name(&node.metadata)).map_or(0, |info| info.allocatable.get(resource));
    let mut changed = node.clone();
    let (spec, status) = (changed.spec.get_or_insert_default(), changed.status.get_or_insert_default());
    match change {
        Change::Uncordon => {
            spec.unschedulable = None;
            spec.taints.get_or_insert_default().retain(|taint| taint.key != UNSCHEDULABLE);
        }
        Change::Recover => spec.taints.get_or_insert_default().retain(|taint| !is_outage(taint)),
        Change::Room { resource, short, .. } => {
            let amount = Quantity(show(resource, has(resource).saturating_add(*short)));
            status.allocatable.get_or_insert_with(|| status.capacity.clone().unwrap_or_default()).insert(resource.clone(), amount);
        }
        Change::Remove(pod, _) => return snapshot.to_mut().remove_pod(pod),
        _ => return,
    }
    snapshot.to_mut().upsert_node(Arc::new(changed));
}
