//! The PV reclaimer: maintains PV phases (`Available`, `Bound`, `Released`) and applies the reclaim
//! policy to released PVs (the `syncVolume` half of Kubernetes
//! `pkg/controller/volume/persistentvolume`).

use std::time::Duration;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kontiki_base::object::ObjectKey;
use kontiki_base::{Uid, local_storage};
use serde_json::{Value, json};

use super::matching;
use crate::cluster_state::{ClusterState, Delta, OldNew};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan, Precondition};
use crate::pv_helpers::{
    BOUND_BY_CONTROLLER, PROVISIONED_BY, claim_ref, claim_ref_key, deleter, patch_if_unchanged,
    set_pv_phase, volume_name,
};
use crate::{finalizers, meta, pv_helpers};

pub const CONTROLLER: Controller = Controller {
    name: "persistentvolume-reclaimer-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::PersistentVolume(OldNew { new: Some(pv), .. }) => enqueue.object(&pv.metadata),
        Delta::PersistentVolumeClaim(pair) => {
            for pvc in pair.both() {
                if !volume_name(pvc).is_empty() {
                    enqueue.key(ObjectKey::new("", volume_name(pvc)));
                }
                // Other PVs may be reserved for the same PVC.
                for pv in state.volume_index.reserved_pvs(&meta::key(&pvc.metadata)) {
                    enqueue.key(pv.clone());
                }
            }
        }
        Delta::Node(OldNew {
            old: Some(node),
            new: None,
        }) => {
            let label = local_storage::node_label_value(meta::name(&node.metadata));
            let is_affected = |pv: &PersistentVolume| {
                meta::label(&pv.metadata, local_storage::NODE_LABEL) == Some(&label)
            };
            state
                .pvs
                .all()
                .filter(|pv| is_affected(pv))
                .for_each(|pv| enqueue.object(&pv.metadata));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state.pvs.all().for_each(|pv| enqueue.object(&pv.metadata));
}

/// Reconciles one PV.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let Some(pv) = input.state.pvs.get(input.key) else {
        return plan;
    };
    remove_lost_data_finalizer(input.state, pv, &mut plan);
    let bound_ref = claim_ref(pv).filter(|r| r.uid.as_ref().is_some_and(|uid| !uid.is_empty()));
    let Some(bound_ref) = bound_ref else {
        // The PV is unclaimed, or pre-bound to a PVC that has not been bound to it yet.
        plan.actions
            .extend(set_pv_phase(pv, "Available", None, input.now, Vec::new()));
        return plan;
    };
    let key = claim_ref_key(bound_ref);
    let pvc = input
        .state
        .pvcs
        .get(&key)
        .filter(|pvc| pvc.metadata.uid == bound_ref.uid);
    match pvc.map(|pvc| volume_name(pvc)) {
        None => {
            let uid = Uid(bound_ref.uid.clone().unwrap_or_default());
            release_volume(
                input,
                pv,
                Precondition::Absent {
                    kind: Kind::PersistentVolumeClaim,
                    key,
                    uid,
                },
                &mut plan,
            );
        }
        Some(name) if name == meta::name(&pv.metadata) => {
            plan.actions
                .extend(set_pv_phase(pv, "Bound", None, input.now, Vec::new()));
        }
        // The binder is about to set the PVC's `volumeName`, if it can.
        Some("") => {
            if let Some(pvc) = pvc.filter(|pvc| !matching::has_same_volume_mode(pv, pvc)) {
                report_mode_mismatch(pv, pvc, &mut plan);
            }
        }
        Some(_) => unbind_volume(input, pv, &mut plan),
    }
    plan
}

fn report_mode_mismatch(pv: &PersistentVolume, pvc: &PersistentVolumeClaim, plan: &mut Plan) {
    let message = format!(
        "cannot bind PV {} to PVC {}: their volumeMode differs",
        meta::name(&pv.metadata),
        meta::key(&pvc.metadata)
    );
    for (kind, object) in [
        (Kind::PersistentVolume, &pv.metadata),
        (Kind::PersistentVolumeClaim, &pvc.metadata),
    ] {
        plan.push(Action::event(
            kind,
            object,
            EventType::Warning,
            "VolumeMismatch",
            &message,
        ));
    }
}

/// Handles a PV whose PVC is bound to a different PV.
fn unbind_volume(input: &Input<'_>, pv: &PersistentVolume, plan: &mut Plan) {
    if meta::annotation(&pv.metadata, PROVISIONED_BY).is_some() && reclaim_policy(pv) == "Delete" {
        // The PV was provisioned for this PVC, which does not need it.
        let pv_alive = Precondition::Alive {
            kind: Kind::PersistentVolume,
            key: meta::key(&pv.metadata),
            uid: meta::uid(&pv.metadata),
        };
        return release_volume(input, pv, pv_alive, plan);
    }
    let is_bound_by_controller = meta::annotation(&pv.metadata, BOUND_BY_CONTROLLER).is_some();
    // A `claimRef` that a user has set is kept; only its UID and resource version are cleared.
    let claim_ref_patch = if is_bound_by_controller {
        Value::Null
    } else {
        json!({ "uid": null, "resourceVersion": null })
    };
    let patch = json!({
        "metadata": { "annotations": { BOUND_BY_CONTROLLER: null } },
        "spec": { "claimRef": claim_ref_patch },
    });
    plan.push(patch_if_unchanged(
        Kind::PersistentVolume,
        &pv.metadata,
        patch,
        Vec::new(),
    ));
}

fn reclaim_policy(pv: &PersistentVolume) -> &str {
    pv.spec
        .as_ref()
        .and_then(|s| s.persistent_volume_reclaim_policy.as_deref())
        .unwrap_or("Retain")
}

/// Marks the PV as `Released` and applies its reclaim policy. `precondition` must hold for the PV
/// to count as released.
fn release_volume(
    input: &Input<'_>,
    pv: &PersistentVolume,
    precondition: Precondition,
    plan: &mut Plan,
) {
    let pv_meta = &pv.metadata;
    let current_phase = pv.status.as_ref().and_then(|s| s.phase.as_deref());
    if current_phase != Some("Failed") {
        plan.actions.extend(set_pv_phase(
            pv,
            "Released",
            None,
            input.now,
            vec![precondition.clone()],
        ));
    }
    let (reason, message) = match (reclaim_policy(pv), deleter(pv)) {
        ("Delete", Some(local_storage::PROVISIONER)) if !meta::is_deleting(pv_meta) => {
            // An administrator may just have retained or rebound the PV, so only the revision that
            // shows the release is deleted.
            if !matches!(current_phase, Some("Released" | "Failed")) {
                return;
            }
            let key = meta::key(pv_meta);
            let uid = meta::uid(pv_meta);
            // The data is deleted first: a finalizer keeps the PV object until the node has removed
            // the directory.
            let delete = Action::Delete {
                kind: Kind::PersistentVolume,
                key,
                uid,
                expected_revision: Some(meta::revision(pv_meta)),
                grace_period_seconds: None,
                propagation: None,
                preconditions: vec![precondition],
            };
            return plan.push(delete);
        }
        ("Delete", None) if !meta::is_deleting(pv_meta) && current_phase != Some("Failed") => (
            "VolumeFailedDelete",
            "cannot delete a manually created volume: delete its data, then delete the \
             PersistentVolume",
        ),
        ("Recycle", _) if !meta::is_deleting(pv_meta) && current_phase != Some("Failed") => (
            "VolumeFailedRecycle",
            "the Recycle reclaim policy is not supported: delete the volume's data, then delete \
             the PersistentVolume or remove its claimRef",
        ),
        // The PV is retained for an administrator, or its driver deletes it.
        _ => return,
    };
    plan.actions.extend(set_pv_phase(
        pv,
        "Failed",
        Some(message),
        input.now,
        Vec::new(),
    ));
    plan.push(Action::event(
        Kind::PersistentVolume,
        pv_meta,
        EventType::Warning,
        reason,
        message,
    ));
}

/// Removes the data finalizer from a deleted local PV whose node no longer exists, because the data
/// was lost with the node. In a sandbox, no node has data to delete.
fn remove_lost_data_finalizer(state: &ClusterState, pv: &PersistentVolume, plan: &mut Plan) {
    let pv_meta = &pv.metadata;
    let awaits_data_deletion = finalizers::contains(pv_meta, local_storage::DATA_FINALIZER)
        && !finalizers::contains(pv_meta, pv_helpers::PV_PROTECTION_FINALIZER);
    let Some(label) = meta::label(pv_meta, local_storage::NODE_LABEL)
        .filter(|_| meta::is_deleting(pv_meta) && awaits_data_deletion)
    else {
        return;
    };
    let mut nodes = state.nodes.all().map(|node| meta::name(&node.metadata));
    let preconditions = if state.settings.is_sandbox {
        Vec::new()
    } else if nodes.any(|node| local_storage::node_label_value(node) == label) {
        return;
    } else {
        vec![Precondition::Absent {
            kind: Kind::Node,
            key: ObjectKey::new("", label),
            uid: Uid::default(),
        }]
    };
    plan.push(finalizers::remove(
        Kind::PersistentVolume,
        pv_meta,
        local_storage::DATA_FINALIZER,
        preconditions,
    ));
}
