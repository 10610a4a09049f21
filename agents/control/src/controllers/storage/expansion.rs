//! The volume expansion controller: handles PVCs that request more than their capacity.
//!
//! A volume of the local provisioner is a directory without a fixed size, so only the recorded
//! capacity changes. Other volumes are expanded by their drivers.

use std::time::Duration;

use kontiki_base::local_storage;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::pv_helpers::{
    PROVISIONED_BY, patch_if_unchanged, pv_capacity_bytes, pvc_request_bytes, volume_name,
};
use crate::{meta, pv_helpers, quantity};

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume-expander-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(_: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    if let Delta::PersistentVolumeClaim(OldNew { new: Some(pvc), .. }) = delta
        && pv_helpers::is_bound(pvc)
    {
        enqueue.object(&pvc.metadata);
    }
    // The informer may deliver a PV's binding after the PVC's.
    if let Delta::PersistentVolume(pair) = delta
        && pair.changed(|pv| pv_helpers::claim_ref(pv).cloned())
        && let Some(pvc) = pair.new.as_deref().and_then(pv_helpers::claim_ref)
    {
        enqueue.key(pv_helpers::claim_ref_key(pvc));
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pvcs
        .all()
        .filter(|pvc| pv_helpers::is_bound(pvc))
        .for_each(|pvc| enqueue.object(&pvc.metadata));
}

/// Expands one PVC of the local provisioner.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pvc) = input
        .state
        .pvcs
        .get(input.key)
        .filter(|pvc| pv_helpers::is_bound(pvc))
    else {
        return plan;
    };
    let pv = input.state.pvs.get(&ObjectKey::new("", volume_name(pvc)));
    let pv = pv.filter(|pv| pv_helpers::is_reserved_for(pv, pvc));
    let current_bytes = pvc
        .status
        .as_ref()
        .and_then(|s| s.capacity.as_ref()?.get("storage"))
        .and_then(|q| quantity::parse_units(&q.0));
    let (Some(pv), Some(current_bytes)) = (pv, current_bytes) else {
        return plan;
    };
    let requested = pvc
        .spec
        .as_ref()
        .and_then(|s| s.resources.as_ref()?.requests.as_ref()?.get("storage"));
    if meta::is_deleting(&pvc.metadata) || pvc_request_bytes(pvc) <= current_bytes {
        return plan;
    }
    if meta::annotation(&pv.metadata, PROVISIONED_BY) != Some(local_storage::PROVISIONER) {
        if pv_capacity_bytes(pv) < pvc_request_bytes(pvc) {
            plan.push(Action::event(
                Kind::PersistentVolumeClaim,
                &pvc.metadata,
                EventType::Normal,
                "ExternalExpanding",
                "waiting for the volume's driver or an administrator to expand the PV",
            ));
        }
        return plan;
    }
    let capacity = json!({ "capacity": { "storage": requested } });
    if pv_capacity_bytes(pv) < pvc_request_bytes(pvc) {
        plan.push(patch_if_unchanged(
            Kind::PersistentVolume,
            &pv.metadata,
            json!({ "spec": capacity }),
            Vec::new(),
        ));
    }
    plan.push(pv_helpers::patch_status(
        Kind::PersistentVolumeClaim,
        &pvc.metadata,
        capacity,
        Vec::new(),
    ));
    plan.push(Action::event(
        Kind::PersistentVolumeClaim,
        &pvc.metadata,
        EventType::Normal,
        "VolumeResizeSuccessful",
        "Resize volume succeeded",
    ));
    plan
}
