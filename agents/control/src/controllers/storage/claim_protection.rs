//! A claim that pods use stays until the last of them is done (Kubernetes `pkg/controller/volume/pvcprotection`).

use std::time::Duration;

use super::claims;
use crate::controllers::controller::{Controller, Wake};
use crate::controllers::finalizers;
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Guard, Plan};
use crate::world::{Pair, Seen, World};

/// The finalizer that admission gives every claim.
pub const FINALIZER: &str = "kubernetes.io/pvc-protection";

/// The controller.
pub const CONTROLLER: Controller =
    Controller { name: "persistentvolumeclaim-protection-controller", reconcile, wakes, all, pace: Duration::ZERO };

fn wakes(world: &World, seen: &Seen, wake: &mut Wake<'_>) {
    match seen {
        Seen::PersistentVolumeClaim(Pair { new: Some(claim), .. }) => wake.object(&claim.metadata),
        // A pod that has gone, has ended or was replaced lets its claims go.
        Seen::Pod(pair) => {
            let Some(old) = &pair.old else { return };
            let holds_on = |new: &k8s_openapi::api::core::v1::Pod| new.metadata.uid == old.metadata.uid && meta::active(new);
            if pair.new.as_ref().is_some_and(|new| holds_on(new)) {
                return;
            }
            let leaving = |key: &_| world.claims.get(key).is_some_and(|claim| meta::deleting(&claim.metadata));
            claims::keys(old).filter(leaving).for_each(|key| wake.key(key));
        }
        _ => {}
    }
}

fn all(world: &World, wake: &mut Wake<'_>) {
    world.claims.all().for_each(|claim| wake.object(&claim.metadata));
}

/// One look at one claim.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::nothing();
    let Some(claim) = input.world.claims.get(input.key) else { return plan };
    match (meta::deleting(&claim.metadata), finalizers::holds(&claim.metadata, FINALIZER)) {
        (false, false) => plan.push(finalizers::add(Kind::PersistentVolumeClaim, &claim.metadata, FINALIZER)),
        (true, true) => {
            let owner = meta::controller_uid(&claim.metadata);
            let mut pods = input.world.pods.such_in(&input.key.namespace, |pod| pod.claims).into_iter();
            if !pods.any(|pod| claims::in_use(pod, &input.key.name, owner.as_ref())) {
                let guards = vec![Guard::Unused { claim: input.key.clone(), owner }];
                plan.push(finalizers::remove(Kind::PersistentVolumeClaim, &claim.metadata, FINALIZER, guards));
            }
        }
        _ => {}
    }
    plan
}
