//! The PV protection controller: delays the deletion of a PV while it is bound to a PVC (Kubernetes
//! `pkg/controller/volume/pvprotection`).

use std::time::Duration;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::Plan;
use crate::pv_helpers::PV_PROTECTION_FINALIZER;
use crate::{finalizers, meta};

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume-protection-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(_: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    if let Delta::PersistentVolume(OldNew { new: Some(pv), .. }) = delta {
        enqueue.object(&pv.metadata);
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state.pvs.all().for_each(|pv| enqueue.object(&pv.metadata));
}

/// Adds or removes the finalizer of one PV.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pv) = input.state.pvs.get(input.key) else {
        return plan;
    };
    let is_bound = pv.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Bound");
    match (
        meta::is_deleting(&pv.metadata),
        finalizers::contains(&pv.metadata, PV_PROTECTION_FINALIZER),
    ) {
        (false, false) => plan.push(finalizers::add(
            Kind::PersistentVolume,
            &pv.metadata,
            PV_PROTECTION_FINALIZER,
        )),
        (true, true) if !is_bound => plan.push(finalizers::remove(
            Kind::PersistentVolume,
            &pv.metadata,
            PV_PROTECTION_FINALIZER,
            Vec::new(),
        )),
        _ => {}
    }
    plan
}
