//! Pods on nodes that nobody hears: which of them may be replaced while they may still run.

use k8s_openapi::api::core::v1::{Node, Pod, Taint};
use kontiki_base::object::ObjectKey;

use crate::kind::Kind;
use crate::taint::{UNREACHABLE, tolerates};
use crate::world::World;
use crate::{failover, meta};

/// How the cluster stands with a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Contact {
    /// It reports.
    Heard,
    /// It does not, and is not given up: it is not its turn yet, or so many are silent that the fault may be the servers'.
    Silent,
    /// It is given up.
    Lost,
}

impl Contact {
    /// With this node.
    pub fn with(node: &Node) -> Self {
        if meta::node_condition(node, "Ready") != "Unknown" {
            return Self::Heard;
        }
        let mut taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
        if taints.any(|t| t.key == UNREACHABLE && t.effect == "NoExecute") { Self::Lost } else { Self::Silent }
    }

    /// With the pod's node, if it has one.
    pub fn of(pod: &Pod, world: &World) -> Self {
        world.node(meta::node_of(pod)).map_or(Self::Heard, |node| Self::with(node))
    }
}

/// Why no other pod is started beside one on a lost node.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unique {
    /// It has an annotation that says so.
    #[error("it asks for fenced failover")]
    Fenced,
    /// It is no replica among equals.
    #[error("it belongs to a {0}")]
    Owner(String),
    /// Nobody would make another.
    #[error("no controller owns it")]
    Unowned,
    /// Its owner wants old pods to end before new ones begin.
    #[error("its Deployment has the strategy Recreate")]
    Recreate,
    /// Another would land on the same node.
    #[error("its template names its node")]
    Pinned,
    /// It is meant to work on a node that is cut off.
    #[error("it tolerates an unreachable node")]
    Tolerant,
    /// Another could not have its volume.
    #[error("only one node can use its claim {0}")]
    Claim(String),
}

/// Whether another pod may run beside this one.
pub fn replaceable(pod: &Pod, world: &World) -> Result<(), Unique> {
    if failover::term(pod).is_some() {
        return Err(Unique::Fenced);
    }
    is_replica(pod, world)?;
    let Some(spec) = &pod.spec else { return Ok(()) };
    let toleration = |effect: &str| {
        let taint = Taint { key: UNREACHABLE.into(), effect: effect.into(), ..Taint::default() };
        spec.tolerations.iter().flatten().find(|t| tolerates(t, &taint))
    };
    if toleration("NoSchedule").is_some() || toleration("NoExecute").is_some_and(|t| t.toleration_seconds.is_none()) {
        return Err(Unique::Tolerant);
    }
    for source in spec.volumes.iter().flatten().filter_map(|volume| volume.persistent_volume_claim.as_ref()) {
        let claim = world.claims.get(&ObjectKey::new(meta::namespace(&pod.metadata), &source.claim_name));
        let modes = claim.and_then(|claim| claim.spec.as_ref()?.access_modes.as_deref()).unwrap_or_default();
        if !modes.iter().any(|mode| mode.ends_with("Many")) {
            return Err(Unique::Claim(source.claim_name.clone()));
        }
    }
    Ok(())
}

fn is_replica(pod: &Pod, world: &World) -> Result<(), Unique> {
    let key = |name: &str| ObjectKey::new(meta::namespace(&pod.metadata), name);
    let owner = meta::controller_of(&pod.metadata).ok_or(Unique::Unowned)?;
    let template = if owner.kind == Kind::ReplicaSet.word() {
        let set = world.replica_sets.get(&key(&owner.name)).ok_or(Unique::Unowned)?;
        let above = meta::controller_of(&set.metadata).filter(|above| above.kind == Kind::Deployment.word());
        let deployment = above.and_then(|above| world.deployments.get(&key(&above.name)));
        if deployment.and_then(|d| d.spec.as_ref()?.strategy.as_ref()?.type_.as_deref()) == Some("Recreate") {
            return Err(Unique::Recreate);
        }
        set.spec.as_ref().and_then(|s| s.template.as_ref())
    } else if owner.kind == Kind::ReplicationController.word() {
        world.replication_controllers.get(&key(&owner.name)).and_then(|rc| rc.spec.as_ref()?.template.as_ref())
    } else {
        return Err(Unique::Owner(owner.kind.clone()));
    };
    let node = template.and_then(|t| t.spec.as_ref()?.node_name.as_deref());
    if node.is_none_or(str::is_empty) { Ok(()) } else { Err(Unique::Pinned) }
}
