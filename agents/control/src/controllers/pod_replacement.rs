//! Decides whether a pod on a silent node may get a spare while it might still be running.

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Volume};
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
use crate::controllers::storage::fencing::is_private_or_read_only;
use crate::intstr::scaled_value;
use crate::kind::Kind;
use crate::suspicion::Suspicion;
use crate::taint::{UNREACHABLE, tolerates, tolerations};
use crate::{failover, meta};

/// How long a pod tolerates an unreachable node unless it says otherwise.
const DEFAULT_TOLERATION_SECONDS: i64 = 300;

/// Whether the control plane can reach a node, according to the node's conditions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// The node is neither suspected nor marked unreachable.
    Reachable,
    /// The node is or was just silent, but no failover starts: either the rate limit delays it, or
    /// so many nodes are silent that the servers may be at fault.
    Silent,
    /// The node is silent. Its stateless pods get spares, and its failover leases are revoked.
    FailingOver,
}

impl Reachability {
    pub fn of_node(node: &Node) -> Self {
        match Suspicion::of(node) {
            Suspicion::FailingOver => Self::FailingOver,
            Suspicion::Cleared if meta::node_condition_status(node, "Ready") != "Unknown" => {
                Self::Reachable
            }
            _ => Self::Silent,
        }
    }

    /// Returns the reachability of the pod's node. An unscheduled pod counts as reachable, and one
    /// whose Node is deleted as failing over.
    pub fn of_pod(pod: &Pod, state: &ClusterState) -> Self {
        let name = meta::node_name(pod);
        match state.node(name) {
            Some(node) => Self::of_node(node),
            None if state.missing_since(name).is_some() => Self::FailingOver,
            None => Self::Reachable,
        }
    }
}

/// The reason why a pod on a silent node gets no spare.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReplaceable {
    /// The pod has the failover annotation or a failover lease.
    #[error("it uses fenced failover")]
    FencedFailover,
    /// Only a Deployment says whether it may have more pods than replicas.
    #[error("it belongs to a {0}")]
    OwnerKind(String),
    /// No controller would create a replacement.
    #[error("no controller owns it")]
    Unowned,
    #[error("its Deployment uses the Recreate strategy")]
    RecreateStrategy,
    #[error("its Deployment has a maxSurge of 0")]
    NoSurge,
    /// A spare would be bound to the same node.
    #[error("its pod template sets nodeName")]
    PinnedToNode,
    /// The pod is meant to keep running on an unreachable node.
    #[error("it tolerates the unreachable taint for longer than the default")]
    ToleratesUnreachable,
    /// A spare would be a second writer, would see other data, or could not mount the volume.
    #[error("its volume {0} holds state")]
    StatefulVolume(String),
}

/// Checks that a spare may run at the same time as this pod.
pub fn check_replaceable(pod: &Pod, state: &ClusterState) -> Result<(), NotReplaceable> {
    if failover::effective_duration(pod).is_some() {
        return Err(NotReplaceable::FencedFailover);
    }
    check_owner_allows_surge(pod, state)?;
    let toleration = |effect: &str| {
        let taint = Taint {
            key: UNREACHABLE.into(),
            effect: effect.into(),
            ..Taint::default()
        };
        tolerations(pod).iter().find(|t| tolerates(t, &taint))
    };
    let is_long = |seconds: Option<i64>| seconds.is_none_or(|s| s > DEFAULT_TOLERATION_SECONDS);
    if toleration("NoSchedule").is_some()
        || toleration("NoExecute").is_some_and(|t| is_long(t.toleration_seconds))
    {
        return Err(NotReplaceable::ToleratesUnreachable);
    }
    let mut volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    match volumes.find(|volume| !is_stateless(volume, pod, state)) {
        Some(volume) => Err(NotReplaceable::StatefulVolume(volume.name.clone())),
        None => Ok(()),
    }
}

fn is_stateless(volume: &Volume, pod: &Pod, state: &ClusterState) -> bool {
    let Some(source) = &volume.persistent_volume_claim else {
        return is_private_or_read_only(volume);
    };
    let key = ObjectKey::new(meta::namespace(&pod.metadata), &source.claim_name);
    let pvc = state.pvcs.get(&key);
    let modes = pvc.and_then(|pvc| pvc.spec.as_ref()?.access_modes.as_deref());
    let mut modes = modes.unwrap_or_default().iter();
    // Mutant M121: a pod that writes to a shared volume gets a spare.
    kontiki_base::mutant!("M121", source.read_only == Some(true), true)
        && modes.any(|mode| mode.ends_with("Many"))
}

/// Checks that the pod is a replica of a Deployment that may run more pods than it has replicas.
fn check_owner_allows_surge(pod: &Pod, state: &ClusterState) -> Result<(), NotReplaceable> {
    let owner_key = |metadata, kind: Kind| {
        let owner = meta::controller_of(metadata)?;
        let key = ObjectKey::new(meta::namespace(&pod.metadata), &owner.name);
        (owner.kind == kind.name()).then_some(key)
    };
    let owner = meta::controller_of(&pod.metadata).ok_or(NotReplaceable::Unowned)?;
    let other_owner = || NotReplaceable::OwnerKind(owner.kind.clone());
    let set = owner_key(&pod.metadata, Kind::ReplicaSet)
        .and_then(|key| state.replica_sets.get(&key))
        .ok_or_else(other_owner)?;
    let deployment = owner_key(&set.metadata, Kind::Deployment)
        .and_then(|key| state.deployments.get(&key))
        .ok_or_else(other_owner)?;
    let strategy = deployment.spec.strategy.as_ref();
    let max_surge = strategy.and_then(|s| s.rolling_update.as_ref()?.max_surge.as_ref());
    let template = set.spec.template.as_ref();
    let node = template.and_then(|t| t.spec.as_ref()?.node_name.as_deref());
    if strategy.and_then(|s| s.type_.as_deref()) == Some("Recreate") {
        Err(NotReplaceable::RecreateStrategy)
    } else if max_surge.is_some_and(|surge| scaled_value(surge, 1, true) == 0) {
        Err(NotReplaceable::NoSurge)
    } else if node.is_some_and(|name| !name.is_empty()) {
        Err(NotReplaceable::PinnedToNode)
    } else {
        Ok(())
    }
}
