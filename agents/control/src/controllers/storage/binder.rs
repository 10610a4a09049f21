//! The PV binder: binds PVCs to PVs (the `syncClaim` half of Kubernetes
//! `pkg/controller/volume/persistentvolume`).
//!
//! Binding writes the PV's `claimRef` first and the PVC's `volumeName` second. After a crash
//! between the two writes, the next reconcile completes the binding, because a PV that references a
//! PVC cannot be bound to any other.

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::{Value, json};

use super::matching::{self, MatchScope};
use super::{pod_pvcs, provision};
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan, Precondition};
use crate::pv_helpers::{
    BIND_COMPLETED, BOUND_BY_CONTROLLER, SELECTED_NODE, claim_ref, claim_ref_key, class_of_pv,
    class_of_pvc, is_reserved_for, patch_if_unchanged, volume_name,
};
use crate::{meta, pv_helpers, quantity};

/// PV annotation: the size of the file system, while no node has finished an expansion.
const PRE_RESIZE_CAPACITY: &str = "volume.alpha.kubernetes.io/pre-resize-capacity";

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume-binder-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let enqueue_unbound = |predicate: &dyn Fn(&PersistentVolumeClaim) -> bool,
                           enqueue: &mut Enqueue<'_>| {
        let pvcs = state
            .pvcs
            .all()
            .filter(|pvc| !pv_helpers::is_bound(pvc) && predicate(pvc));
        pvcs.for_each(|pvc| enqueue.object(&pvc.metadata));
    };
    match delta {
        Delta::PersistentVolumeClaim(OldNew { new: Some(pvc), .. }) => {
            enqueue.object(&pvc.metadata)
        }
        Delta::PersistentVolume(pair) => {
            pair.both()
                .filter_map(|pv| claim_ref(pv))
                .for_each(|reference| enqueue.key(claim_ref_key(reference)));
            // An unbound PVC may be waiting for a PV that has become available, or was about to.
            let unclaimed = pair.new.iter().filter(|new| claim_ref(new).is_none());
            for available_pv in
                unclaimed.chain(pair.old.iter().filter(|old| is_becoming_available(old)))
            {
                let name = meta::name(&available_pv.metadata);
                enqueue_unbound(
                    &|pvc| {
                        volume_name(pvc) == name || class_of_pvc(pvc) == class_of_pv(available_pv)
                    },
                    enqueue,
                );
            }
        }
        // The scheduler has found no node for the pod, which the events of its PVCs should say.
        Delta::Pod(OldNew {
            old: Some(_),
            new: Some(pod),
        }) if meta::node_name(pod).is_empty() => {
            pod_pvcs::keys(pod).for_each(|key| enqueue.key(key));
        }
        Delta::StorageClass(pair) => {
            let name = pair
                .latest()
                .map(|class| meta::name(&class.metadata))
                .unwrap_or_default();
            enqueue_unbound(
                &|pvc| class_of_pvc(pvc) == name || class_of_pvc(pvc).is_empty(),
                enqueue,
            );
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

/// Reconciles one PVC.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pvc) = input.state.pvcs.get(input.key) else {
        return plan;
    };
    if meta::annotation(&pvc.metadata, BIND_COMPLETED).is_some() {
        sync_bound_claim(input, pvc, &mut plan);
        return plan;
    }
    if meta::is_deleting(&pvc.metadata) {
        // Binding does not start for a PVC that is being deleted.
    } else if volume_name(pvc).is_empty() {
        sync_unbound_claim(input, pvc, &mut plan);
    } else {
        sync_prebound_claim(input, pvc, &mut plan);
    }
    let phase = pvc.status.as_ref().and_then(|s| s.phase.as_deref());
    let is_waiting = plan
        .actions
        .iter()
        .all(|a| matches!(a, Action::Event { .. }));
    if is_waiting && phase.is_some_and(|phase| phase != "Pending") {
        plan.push(clear_status(pvc, "Pending", Vec::new()));
    }
    plan
}

/// Sets the phase of a PVC that has no PV, and removes what its status says about one.
fn clear_status(
    pvc: &PersistentVolumeClaim,
    phase: &str,
    preconditions: Vec<Precondition>,
) -> Action {
    let status = json!({
        "phase": phase,
        "accessModes": null,
        "capacity": null,
        "currentVolumeAttributesClassName": null,
    });
    pv_helpers::patch_status(
        Kind::PersistentVolumeClaim,
        &pvc.metadata,
        status,
        preconditions,
    )
}

/// Returns whether the reclaimer has yet to mark an unclaimed PV as `Available`.
fn is_becoming_available(pv: &PersistentVolume) -> bool {
    let phase = pv.status.as_ref().and_then(|s| s.phase.as_deref());
    claim_ref(pv).is_none() && phase.is_some_and(|phase| phase != "Available")
}

/// Returns the reason and message of the event for a PVC whose binding is up to the scheduler.
fn describe_delay(input: &Input<'_>) -> (&'static str, String) {
    let pods = input.state.volume_index.pods(input.key);
    let unscheduled = pods
        .filter_map(|key| input.state.pods.get(key))
        .find(|pod| meta::node_name(pod).is_empty() && meta::is_active(pod));
    match unscheduled.map(|pod| meta::name(&pod.metadata)) {
        Some(name) => (
            "WaitForPodScheduled",
            format!("waiting for pod {name} to be scheduled"),
        ),
        None => (
            "WaitForFirstConsumer",
            "waiting for first consumer to be created before binding".into(),
        ),
    }
}

/// Verifies that a bound PVC still has its PV, and marks the PVC as `Lost` otherwise.
fn sync_bound_claim(input: &Input<'_>, pvc: &PersistentVolumeClaim, plan: &mut Plan) {
    let pv_key = ObjectKey::new("", volume_name(pvc));
    let pv = input.state.pvs.get(&pv_key);
    let (reason, message, preconditions) = match pv {
        Some(pv) if claim_ref(pv).is_none() || is_reserved_for(pv, pvc) => {
            return bind(pv, pvc, input.now, plan);
        }
        Some(_) => (
            "ClaimMisbound",
            "Two claims are bound to the same volume, this one is bound incorrectly",
            Vec::new(),
        ),
        None if pv_key.name.is_empty() => (
            "ClaimLost",
            "Bound claim has lost reference to PersistentVolume. Data on the volume is lost!",
            Vec::new(),
        ),
        None => {
            let pv_absent = Precondition::Absent {
                kind: Kind::PersistentVolume,
                key: pv_key,
                uid: Default::default(),
            };
            (
                "ClaimLost",
                "Bound claim has lost its PersistentVolume. Data on the volume is lost!",
                vec![pv_absent],
            )
        }
    };
    if pvc.status.as_ref().and_then(|s| s.phase.as_deref()) != Some("Lost") {
        plan.push(clear_status(pvc, "Lost", preconditions));
        plan.push(Action::event(
            Kind::PersistentVolumeClaim,
            &pvc.metadata,
            EventType::Warning,
            reason,
            message,
        ));
    }
}

/// Binds a PVC without `volumeName` to the best matching PV, or has a PV provisioned for it.
fn sync_unbound_claim(input: &Input<'_>, pvc: &PersistentVolumeClaim, plan: &mut Plan) {
    let state = input.state;
    let event = |event_type, reason, message: &str| {
        Action::event(
            Kind::PersistentVolumeClaim,
            &pvc.metadata,
            event_type,
            reason,
            message,
        )
    };
    let class = state
        .storage_classes
        .get(&ObjectKey::new("", class_of_pvc(pvc)));
    let is_delayed = class.is_some_and(|class| pv_helpers::is_delay_binding_mode(class));
    let scope = if is_delayed {
        MatchScope::PreBound
    } else {
        MatchScope::All
    };
    if let Some(pv) = matching::find_matching_volume(pvc, state.pvs.all(), scope, &[]) {
        // Wait instead of provisioning an empty volume for a PVC that was created with its PV.
        if !is_becoming_available(pv) {
            bind(pv, pvc, input.now, plan);
        }
        return;
    }
    let has_class = pvc
        .spec
        .as_ref()
        .is_some_and(|s| s.storage_class_name.is_some())
        || !class_of_pvc(pvc).is_empty();
    if let Some(default_class_name) = pv_helpers::default_class(state).filter(|_| !has_class) {
        // The PVC was created before a default StorageClass existed.
        let patch = json!({ "spec": { "storageClassName": default_class_name } });
        return plan.push(patch_if_unchanged(
            Kind::PersistentVolumeClaim,
            &pvc.metadata,
            patch,
            Vec::new(),
        ));
    }
    match class {
        Some(_) if is_delayed && meta::annotation(&pvc.metadata, SELECTED_NODE).is_none() => {
            let (reason, message) = describe_delay(input);
            plan.push(event(EventType::Normal, reason, &message));
        }
        Some(class) => provision::provision_claim(input, pvc, class, plan),
        None if class_of_pvc(pvc).is_empty() => {
            let message =
                "no persistent volumes available for this claim and no storage class is set";
            plan.push(event(EventType::Normal, "FailedBinding", message));
        }
        None => {
            let message = format!(
                "storageclass.storage.k8s.io {:?} not found",
                class_of_pvc(pvc)
            );
            plan.push(event(EventType::Warning, "ProvisioningFailed", &message));
        }
    }
}

/// Binds a PVC that sets `volumeName` to that PV, if the PV is available and matches.
fn sync_prebound_claim(input: &Input<'_>, pvc: &PersistentVolumeClaim, plan: &mut Plan) {
    let name = volume_name(pvc);
    let pv = input.state.pvs.get(&ObjectKey::new("", name));
    let (reason, message) = match pv {
        None => (
            "FailedBinding",
            format!("persistentvolume {name:?} not found"),
        ),
        Some(pv) if is_reserved_for(pv, pvc) => return bind(pv, pvc, input.now, plan),
        Some(pv) if claim_ref(pv).is_some() => (
            "FailedBinding",
            format!("volume {name:?} already bound to a different claim."),
        ),
        Some(pv) => match matching::find_mismatch(pv, pvc) {
            None => return bind(pv, pvc, input.now, plan),
            Some(mismatch_reason) => (
                "VolumeMismatch",
                format!("Cannot bind to requested volume {name:?}: {mismatch_reason}"),
            ),
        },
    };
    plan.push(Action::event(
        Kind::PersistentVolumeClaim,
        &pvc.metadata,
        EventType::Warning,
        reason,
        message,
    ));
}

/// Plans the writes that the binding still lacks, in this order: PV spec, PV status, PVC spec, PVC
/// status.
fn bind(pv: &PersistentVolume, pvc: &PersistentVolumeClaim, now: WallMs, plan: &mut Plan) {
    let pvc_meta = &pvc.metadata;
    let pv_meta = &pv.metadata;
    plan.actions.extend(bind_volume_to_claim(pv, pvc));
    plan.actions
        .extend(pv_helpers::set_pv_phase(pv, "Bound", None, now, Vec::new()));
    if !pv_helpers::is_bound(pvc) {
        let mut annotations = json!({ BIND_COMPLETED: "yes" });
        if volume_name(pvc).is_empty() {
            annotations[BOUND_BY_CONTROLLER] = json!("yes");
        }
        let patch = json!({
            "metadata": { "annotations": annotations },
            "spec": { "volumeName": pv_meta.name },
        });
        plan.push(patch_if_unchanged(
            Kind::PersistentVolumeClaim,
            pvc_meta,
            patch,
            Vec::new(),
        ));
    }
    if let Some(status) = bound_status_patch(pv, pvc) {
        plan.push(pv_helpers::patch_status(
            Kind::PersistentVolumeClaim,
            pvc_meta,
            status,
            Vec::new(),
        ));
    }
}

/// Returns what the status of a bound PVC lacks. The capacity is set only once, because a later
/// difference from the PV's means that the volume is being expanded.
fn bound_status_patch(pv: &PersistentVolume, pvc: &PersistentVolumeClaim) -> Option<Value> {
    let spec = pv.spec.as_ref()?;
    if let Some(status) = &pvc.status
        && status.phase.as_deref() == Some("Bound")
    {
        return (status.access_modes != spec.access_modes)
            .then(|| json!({ "accessModes": spec.access_modes }));
    }
    let capacity = meta::annotation(&pv.metadata, PRE_RESIZE_CAPACITY)
        .filter(|size| quantity::parse_units(size).is_some())
        .map_or_else(|| json!(spec.capacity), |size| json!({ "storage": size }));
    Some(json!({
        "phase": "Bound",
        "accessModes": spec.access_modes,
        "capacity": capacity,
        "currentVolumeAttributesClassName": spec.volume_attributes_class_name,
    }))
}

/// Returns the patch that sets the PV's `claimRef` to the PVC, or `None` if it is already set.
pub fn bind_volume_to_claim(pv: &PersistentVolume, pvc: &PersistentVolumeClaim) -> Option<Action> {
    let current_ref = claim_ref(pv);
    if current_ref.is_some_and(|r| r.uid.is_some() && r.uid == pvc.metadata.uid) {
        return None;
    }
    let pvc_meta = &pvc.metadata;
    let mut patch = json!({
        "spec": {
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": pvc_meta.namespace,
                "name": pvc_meta.name,
                "uid": pvc_meta.uid,
                "resourceVersion": pvc_meta.resource_version,
            },
        },
    });
    if current_ref.is_none() {
        patch["metadata"]["annotations"] = json!({ BOUND_BY_CONTROLLER: "yes" });
    }
    Some(patch_if_unchanged(
        Kind::PersistentVolume,
        &pv.metadata,
        patch,
        Vec::new(),
    ))
}
