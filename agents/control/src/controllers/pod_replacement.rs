//! Decides whether a pod on an unreachable node may be replaced while it might still be running.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
use crate::kind::Kind;
use crate::taint::{UNREACHABLE, tolerates};
use crate::{failover, meta};

/// Whether the control plane can reach a node, according to the node's conditions and taints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reachability {
    /// The node's `Ready` condition is not Unknown.
    Reachable,
    /// The node has stopped reporting but has no NoExecute taint yet: either the eviction rate
    /// limit delays it, or so many nodes are unreachable that the servers may be at fault.
    Unreachable,
    /// The node has stopped reporting and has the `unreachable` NoExecute taint.
    Lost,
}

impl Reachability {
    pub fn of_node(node: &Node) -> Self {
        if meta::node_condition_status(node, "Ready") != "Unknown" {
            return Self::Reachable;
        }
        let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
        if taints.any(|t| t.key == UNREACHABLE && t.effect == "NoExecute") {
            Self::Lost
        } else {
            Self::Unreachable
        }
    }

    /// Returns the reachability of the pod's node. A pod without an existing node counts as
    /// reachable.
    pub fn of_pod(pod: &Pod, state: &ClusterState) -> Self {
        state
            .node(meta::node_name(pod))
            .map_or(Self::Reachable, |node| Self::of_node(node))
    }
}

/// The reason why a pod on a lost node gets no replacement while it might still be running.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotReplaceable {
    /// The pod has the failover annotation or a failover lease.
    #[error("it uses fenced failover")]
    FencedFailover,
    /// The pod's controller is of a kind whose pods are not interchangeable replicas.
    #[error("it belongs to a {0}")]
    OwnerKind(String),
    /// No controller would create a replacement.
    #[error("no controller owns it")]
    Unowned,
    /// The Deployment requires old pods to terminate before new ones start.
    #[error("its Deployment uses the Recreate strategy")]
    RecreateStrategy,
    /// A replacement would be bound to the same node.
    #[error("its pod template sets nodeName")]
    PinnedToNode,
    /// The pod is meant to keep running on an unreachable node.
    #[error("it tolerates the unreachable taint")]
    ToleratesUnreachable,
    /// A replacement on another node could not mount this PVC.
    #[error("only one node can use its PVC {0}")]
    SingleNodePvc(String),
}

/// Checks that a replacement may run at the same time as this pod.
pub fn check_replaceable(pod: &Pod, state: &ClusterState) -> Result<(), NotReplaceable> {
    if failover::effective_duration(pod).is_some() {
        return Err(NotReplaceable::FencedFailover);
    }
    check_interchangeable(pod, state)?;
    let Some(spec) = &pod.spec else { return Ok(()) };
    let toleration = |effect: &str| {
        let taint = Taint {
            key: UNREACHABLE.into(),
            effect: effect.into(),
            ..Taint::default()
        };
        spec.tolerations
            .iter()
            .flatten()
            .find(|t| tolerates(t, &taint))
    };
    if toleration("NoSchedule").is_some()
        || toleration("NoExecute").is_some_and(|t| t.toleration_seconds.is_none())
    {
        return Err(NotReplaceable::ToleratesUnreachable);
    }
    for source in spec
        .volumes
        .iter()
        .flatten()
        .filter_map(|volume| volume.persistent_volume_claim.as_ref())
    {
        let pvc = state.pvcs.get(&ObjectKey::new(
            meta::namespace(&pod.metadata),
            &source.claim_name,
        ));
        let modes = pvc
            .and_then(|pvc| pvc.spec.as_ref()?.access_modes.as_deref())
            .unwrap_or_default();
        if !modes.iter().any(|mode| mode.ends_with("Many")) {
            return Err(NotReplaceable::SingleNodePvc(source.claim_name.clone()));
        }
    }
    Ok(())
}

/// Checks that the pod is an interchangeable replica of a ReplicaSet or ReplicationController.
fn check_interchangeable(pod: &Pod, state: &ClusterState) -> Result<(), NotReplaceable> {
    let key = |name: &str| ObjectKey::new(meta::namespace(&pod.metadata), name);
    let owner = meta::controller_of(&pod.metadata).ok_or(NotReplaceable::Unowned)?;
    let template = if owner.kind == Kind::ReplicaSet.name() {
        let set = state
            .replica_sets
            .get(&key(&owner.name))
            .ok_or(NotReplaceable::Unowned)?;
        let set_owner = meta::controller_of(&set.metadata)
            .filter(|set_owner| set_owner.kind == Kind::Deployment.name());
        let deployment =
            set_owner.and_then(|set_owner| state.deployments.get(&key(&set_owner.name)));
        if deployment.and_then(|d| d.spec.strategy.as_ref()?.type_.as_deref()) == Some("Recreate") {
            return Err(NotReplaceable::RecreateStrategy);
        }
        set.spec.template.as_ref()
    } else if owner.kind == Kind::ReplicationController.name() {
        state
            .replication_controllers
            .get(&key(&owner.name))
            .and_then(|rc| rc.spec.as_ref()?.template.as_ref())
    } else {
        return Err(NotReplaceable::OwnerKind(owner.kind.clone()));
    };
    let node = template.and_then(|t| t.spec.as_ref()?.node_name.as_deref());
    if node.is_none_or(str::is_empty) {
        Ok(())
    } else {
        Err(NotReplaceable::PinnedToNode)
    }
}
