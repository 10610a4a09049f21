//! Finds the changes that would make a pod fit one node.
//!
//! Each change is applied to a copy before the next one is chosen, because one change can require
//! another. For example, without its node selector a pod is spread over different topology domains.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kontiki_base::object::ObjectKey;

use super::affinity::{AffinityViolation, conflicting_pod};
use super::affinity_class::NamespaceLabels;
use super::filter::{PreparedPod, check_cordon};
use super::snapshot::{NodeInfo, Snapshot};
use crate::meta;
use crate::node_affinity::matches_node_affinity;
use crate::plural::counted;
use crate::resources::format_amount;
use crate::taint::untolerated_taint;
use crate::taint::{NOT_READY, UNREACHABLE, UNSCHEDULABLE};

/// A remedy with more changes than this is not useful advice.
const MAX_CHANGES: usize = 24;

/// One change to the pod, to the node, or to the other pods.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Uncordon the node.
    Uncordon,
    /// Make the node ready again.
    MakeNodeReady,
    /// Tolerate taints with this key and effect.
    Tolerate(String, String),
    /// Remove this key from the pod's node selector.
    DropSelector(String),
    /// Remove the pod's required node affinity.
    DropNodeAffinity,
    /// Remove the pod's required pod affinity.
    DropPodAffinity,
    /// Remove the pod's required anti-affinity.
    DropAntiAffinity,
    /// Remove the pod's spread constraint for this topology key.
    DropSpread(String),
    /// Raise `maxSkew` of the spread constraint for this topology key to this value.
    MaxSkew(String, i64),
    /// Remove another pod. The string says how that pod conflicts.
    RemovePod(ObjectKey, &'static str),
    /// Free or add some amount of a resource on the node.
    FreeResource {
        resource: String,
        /// The missing amount.
        shortfall: i64,
        /// The amount that is free now.
        free: i64,
    },
}

impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Uncordon => write!(f, "uncordon the node"),
            Self::MakeNodeReady => write!(f, "make the node ready again"),
            Self::Tolerate(key, effect) => write!(f, "tolerate the taint {key}:{effect}"),
            Self::DropSelector(key) => write!(f, "remove {key} from the pod's nodeSelector"),
            Self::DropNodeAffinity => write!(f, "drop the pod's required node affinity"),
            Self::DropPodAffinity => write!(f, "drop the pod's required pod affinity"),
            Self::DropAntiAffinity => write!(f, "drop the pod's required anti-affinity"),
            Self::DropSpread(key) => write!(f, "drop the spread constraint over {key}"),
            Self::MaxSkew(key, skew) => write!(f, "raise maxSkew over {key} to {skew}"),
            Self::RemovePod(pod, reason) => write!(f, "remove pod {pod}, which {reason}"),
            Self::FreeResource {
                resource,
                shortfall,
                ..
            } if resource == "pods" => {
                write!(
                    f,
                    "free or add capacity for {}",
                    counted(*shortfall, "more pod")
                )
            }
            Self::FreeResource {
                resource,
                shortfall,
                free,
            } if *free <= 0 => write!(
                f,
                "free or add {} {resource}",
                format_amount(resource, *shortfall)
            ),
            Self::FreeResource {
                resource,
                shortfall,
                free,
            } => {
                write!(
                    f,
                    "request at most {} {resource}, or free or add {}",
                    format_amount(resource, *free),
                    format_amount(resource, *shortfall)
                )
            }
        }
    }
}

/// A set of changes that makes the pod fit a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Remedy {
    pub node: String,
    /// The changes, all of which are needed.
    pub changes: Vec<Change>,
}

impl fmt::Display for Remedy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "on {}: {}",
            self.node,
            self.changes
                .iter()
                .map(Change::to_string)
                .collect::<Vec<_>>()
                .join("; ")
        )
    }
}

/// Returns the remedy for one node, or `None` if no supported change helps, for example because the
/// pod's volume is on another node.
pub(super) fn find_for_node(
    name: &str,
    pod: &Pod,
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
) -> Option<Remedy> {
    let mut pod = pod.clone();
    let mut snapshot = Cow::Borrowed(snapshot);
    let mut changes = Vec::new();
    while changes.len() <= MAX_CHANGES {
        let info = snapshot.node(name)?;
        let node = info.node.clone()?;
        let prepared = PreparedPod::new(&pod, &snapshot, namespaces);
        if prepared.fits(info, &snapshot) {
            return Some(Remedy {
                node: name.to_owned(),
                changes,
            });
        }
        // Remove conflicting pods first, because that also frees resources.
        let change = remove_conflicting_pod(&prepared, info, &snapshot, namespaces)
            .or_else(|| fix_node_constraints(&pod, &node))
            .or_else(|| fix_resources(&prepared, info))
            .or_else(|| fix_topology(&prepared, info))?;
        apply_to_pod(&change, &mut pod);
        apply_to_cluster(&change, &node, &mut snapshot);
        changes.push(change);
    }
    None
}

fn remove_conflicting_pod(
    prepared: &PreparedPod<'_>,
    info: &NodeInfo,
    snapshot: &Snapshot,
    namespaces: &NamespaceLabels,
) -> Option<Change> {
    if let Some((other, _)) = prepared.port_conflict(info, snapshot) {
        return Some(Change::RemovePod(other.key(), "has the same host port"));
    }
    let other = conflicting_pod(&prepared.class, info, snapshot, namespaces)?;
    Some(Change::RemovePod(
        other.key(),
        "excludes this pod through its anti-affinity",
    ))
}

fn is_outage_taint(taint: &Taint) -> bool {
    taint.key == NOT_READY || taint.key == UNREACHABLE
}

fn fix_node_constraints(pod: &Pod, node: &Node) -> Option<Change> {
    if check_cordon(pod, node).is_some() {
        let is_cordoned = node.spec.as_ref().and_then(|s| s.unschedulable) == Some(true);
        return Some(if is_cordoned {
            Change::Uncordon
        } else {
            Change::MakeNodeReady
        });
    }
    if let Some(taint) = untolerated_taint(pod, node) {
        return Some(if is_outage_taint(taint) {
            Change::MakeNodeReady
        } else {
            Change::Tolerate(taint.key.clone(), taint.effect.clone())
        });
    }
    let mut node_selector = pod
        .spec
        .iter()
        .flat_map(|s| s.node_selector.iter().flatten());
    match node_selector.find(|(key, value)| meta::label(&node.metadata, key) != Some(value)) {
        Some((key, _)) => Some(Change::DropSelector(key.clone())),
        None => (!matches_node_affinity(pod, node)).then_some(Change::DropNodeAffinity),
    }
}

fn fix_resources(prepared: &PreparedPod<'_>, info: &NodeInfo) -> Option<Change> {
    let (resource, shortfall) = prepared
        .check_resources(info)?
        .shortfalls
        .into_iter()
        .next()?;
    Some(Change::FreeResource {
        free: info.free(&resource),
        resource,
        shortfall,
    })
}

fn fix_topology(prepared: &PreparedPod<'_>, info: &NodeInfo) -> Option<Change> {
    match prepared.affinity.violation(info) {
        Some(AffinityViolation::Affinity(_)) => return Some(Change::DropPodAffinity),
        Some(AffinityViolation::AntiAffinity(..)) => return Some(Change::DropAntiAffinity),
        Some(AffinityViolation::ExistingAntiAffinity(..)) | None => {}
    }
    // Drop unsatisfiable constraints first, because that makes more nodes eligible for the other
    // constraints.
    if let Some(spread) = prepared
        .spread_constraints
        .iter()
        .find(|spread| spread.skew(info).is_none())
    {
        return Some(Change::DropSpread(spread.key().to_owned()));
    }
    let spread = prepared
        .spread_constraints
        .iter()
        .find(|spread| spread.violation(info).is_some())?;
    Some(Change::MaxSkew(spread.key().to_owned(), spread.skew(info)?))
}

fn apply_to_pod(change: &Change, pod: &mut Pod) {
    let spec = pod.spec.get_or_insert_default();
    let affinity = spec.affinity.get_or_insert_default();
    let spreads = spec.topology_spread_constraints.get_or_insert_default();
    match change {
        Change::Tolerate(key, effect) => {
            let key = Some(key.clone());
            let effect = Some(effect.clone());
            let operator = Some("Exists".into());
            spec.tolerations.get_or_insert_default().push(Toleration {
                key,
                effect,
                operator,
                ..Toleration::default()
            });
        }
        Change::DropSelector(key) => drop(spec.node_selector.get_or_insert_default().remove(key)),
        Change::DropNodeAffinity => affinity.node_affinity = None,
        Change::DropPodAffinity => affinity.pod_affinity = None,
        Change::DropAntiAffinity => affinity.pod_anti_affinity = None,
        Change::DropSpread(key) => spreads.retain(|c| c.topology_key != *key),
        Change::MaxSkew(key, skew) => {
            spreads
                .iter_mut()
                .filter(|c| c.topology_key == *key)
                .for_each(|c| c.max_skew = i32::try_from(*skew).unwrap_or(i32::MAX));
        }
        Change::Uncordon
        | Change::MakeNodeReady
        | Change::RemovePod(..)
        | Change::FreeResource { .. } => {}
    }
}

fn apply_to_cluster(change: &Change, node: &Node, snapshot: &mut Cow<'_, Snapshot>) {
    let allocatable = |resource: &str| {
        snapshot
            .node(meta::name(&node.metadata))
            .map_or(0, |info| info.allocatable.get(resource))
    };
    let mut changed = node.clone();
    let spec = changed.spec.get_or_insert_default();
    let status = changed.status.get_or_insert_default();
    match change {
        Change::Uncordon => {
            spec.unschedulable = None;
            spec.taints
                .get_or_insert_default()
                .retain(|taint| taint.key != UNSCHEDULABLE);
        }
        Change::MakeNodeReady => spec
            .taints
            .get_or_insert_default()
            .retain(|taint| !is_outage_taint(taint)),
        Change::FreeResource {
            resource,
            shortfall,
            ..
        } => {
            let amount = Quantity(format_amount(
                resource,
                allocatable(resource).saturating_add(*shortfall),
            ));
            status
                .allocatable
                .get_or_insert_with(|| status.capacity.clone().unwrap_or_default())
                .insert(resource.clone(), amount);
        }
        Change::RemovePod(pod, _) => return snapshot.to_mut().remove_pod(pod),
        _ => return,
    }
    snapshot.to_mut().upsert_node(Arc::new(changed));
}
