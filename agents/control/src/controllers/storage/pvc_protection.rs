//! The PVC protection controller: delays the deletion of a PVC until no pod uses it (Kubernetes
//! `pkg/controller/volume/pvcprotection`).

use std::time::Duration;

use super::pod_pvcs;
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Plan, Precondition};
use crate::pv_helpers::PVC_PROTECTION_FINALIZER;
use crate::{finalizers, meta};

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolumeclaim-protection-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::PersistentVolumeClaim(OldNew { new: Some(pvc), .. }) => {
            enqueue.object(&pvc.metadata)
        }
        // A pod that was deleted or replaced no longer uses its PVCs.
        Delta::Pod(pair) => {
            let Some(old) = &pair.old else { return };
            let is_still_active = |new: &k8s_openapi::api::core::v1::Pod| {
                new.metadata.uid == old.metadata.uid && meta::is_active(new)
            };
            if pair.new.as_ref().is_some_and(|new| is_still_active(new)) {
                return;
            }
            let is_pvc_deleting = |key: &_| {
                state
                    .pvcs
                    .get(key)
                    .is_some_and(|pvc| meta::is_deleting(&pvc.metadata))
            };
            pod_pvcs::keys(old)
                .filter(is_pvc_deleting)
                .for_each(|key| enqueue.key(key));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pvcs
        .all()
        .for_each(|pvc| enqueue.object(&pvc.metadata));
}

/// Adds or removes the finalizer of one PVC.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pvc) = input.state.pvcs.get(input.key) else {
        return plan;
    };
    match (
        meta::is_deleting(&pvc.metadata),
        finalizers::contains(&pvc.metadata, PVC_PROTECTION_FINALIZER),
    ) {
        (false, false) => plan.push(finalizers::add(
            Kind::PersistentVolumeClaim,
            &pvc.metadata,
            PVC_PROTECTION_FINALIZER,
        )),
        (true, true) => {
            let owner = meta::controller_uid(&pvc.metadata);
            let mut pods = input
                .state
                .pods
                .matching_in(&input.key.namespace, |pod| pod.has_pvcs)
                .into_iter();
            if !pods.any(|pod| pod_pvcs::uses_pvc(pod, &input.key.name, owner.as_ref())) {
                let preconditions = vec![Precondition::PvcUnused {
                    pvc: input.key.clone(),
                    owner,
                }];
                plan.push(finalizers::remove(
                    Kind::PersistentVolumeClaim,
                    &pvc.metadata,
                    PVC_PROTECTION_FINALIZER,
                    preconditions,
                ));
            }
        }
        _ => {}
    }
    plan
}
