//! Computes the next step for a PVC, PV or VolumeAttachment of a CSI driver that runs without
//! sidecars.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::call::{CsiOperation, CsiStep, DriverCall, FINALIZER};
use super::{create, route};
use crate::cluster_state::{ClusterState, ObjectId};
use crate::controllers::storage::attach_detach::is_in_use;
use crate::finalizers::contains;
use crate::kind::Kind;
use crate::plan::{Action, EventType, Plan};
use crate::pv_helpers::{
    SELECTED_NODE, STORAGE_PROVISIONER, csi_source, is_accessible_from, patch_if_unchanged,
    pv_capacity_bytes, pvc_request_bytes, volume_name,
};
use crate::{finalizers, meta, pv_helpers};

/// VolumeAttachment annotation with the node's CSI node ID. It is recorded because the node may no
/// longer exist when the volume is detached.
const NODE_ID_ANNOTATION: &str = "csi.alpha.kubernetes.io/node-id";

const PVC: Kind = Kind::PersistentVolumeClaim;
const PV: Kind = Kind::PersistentVolume;
const ATTACHMENT: Kind = Kind::VolumeAttachment;

/// Returns the objects that have a next step, each with its driver name. Objects for which
/// `is_busy` returns true are skipped.
pub fn pending_objects(
    state: &ClusterState,
    is_busy: impl Fn(&ObjectId) -> bool,
) -> Vec<(ObjectId, String)> {
    if state.csi_drivers.is_empty() {
        return Vec::new();
    }
    let ids = [ATTACHMENT, PV, PVC].into_iter().flat_map(|kind| {
        state
            .keys(kind)
            .into_iter()
            .map(move |key| ObjectId { kind, key })
    });
    let ids = ids.filter(|id| !is_busy(id) && next_step(state, id).is_some());
    ids.filter_map(|id| metadata_and_driver(state, &id).map(|(_, driver)| (id, driver.to_owned())))
        .collect()
}

/// Returns an object's metadata and the name of its driver.
fn metadata_and_driver<'a>(
    state: &'a ClusterState,
    id: &ObjectId,
) -> Option<(&'a ObjectMeta, &'a str)> {
    match id.kind {
        ATTACHMENT => state
            .volume_attachments
            .get(&id.key)
            .map(|attachment| (&attachment.metadata, attachment.spec.attacher.as_str())),
        PV => state
            .pvs
            .get(&id.key)
            .and_then(|pv| Some((&pv.metadata, csi_source(pv)?.driver.as_str()))),
        _ => {
            let pvc = state.pvcs.get(&id.key)?;
            let bound_source = bound_pv(state, pvc)
                .filter(|_| !contains(&pvc.metadata, FINALIZER))
                .and_then(|pv| csi_source(pv));
            Some((
                &pvc.metadata,
                bound_source
                    .map(|csi| csi.driver.as_str())
                    .or(meta::annotation(&pvc.metadata, STORAGE_PROVISIONER[0]))?,
            ))
        }
    }
}

fn bound_pv<'a>(
    state: &'a ClusterState,
    pvc: &PersistentVolumeClaim,
) -> Option<&'a Arc<PersistentVolume>> {
    state
        .pvs
        .get(&ObjectKey::new("", volume_name(pvc)))
        .filter(|pv| pv_helpers::is_bound(pvc) && pv_helpers::is_reserved_for(pv, pvc))
}

/// Returns the next step for an object, or `None` if it is up to date or waits for another
/// component.
pub fn next_step(state: &ClusterState, id: &ObjectId) -> Option<CsiStep> {
    let (object_meta, driver) = metadata_and_driver(state, id)?;
    if route::controller_nodes(state, driver).is_none() {
        // The driver's own sidecars take over. Without a CSIDriver object no sidecar does, so the
        // finalizer stays and the driver's resources are not leaked.
        return state
            .csi_drivers
            .get(&ObjectKey::new("", driver))
            .and_then(|_| remove_finalizer(id.kind, object_meta));
    }
    match id.kind {
        ATTACHMENT => next_attachment_step(state, state.volume_attachments.get(&id.key)?),
        PV => next_pv_step(state, state.pvs.get(&id.key)?),
        _ => next_pvc_step(state, state.pvcs.get(&id.key)?, driver),
    }
}

fn write_step(action: Action) -> Option<CsiStep> {
    Some(CsiStep::Write(Plan {
        actions: vec![action],
        ..Plan::empty()
    }))
}

fn remove_finalizer(kind: Kind, object_meta: &ObjectMeta) -> Option<CsiStep> {
    contains(object_meta, FINALIZER)
        .then(|| finalizers::remove(kind, object_meta, FINALIZER, Vec::new()))
        .and_then(write_step)
}

/// Returns a call about an existing volume.
fn call_step(
    state: &ClusterState,
    kind: Kind,
    object_meta: &ObjectMeta,
    pv: &Arc<PersistentVolume>,
    operation: CsiOperation,
) -> Option<CsiStep> {
    let source = csi_source(pv)?;
    let secret = match operation {
        CsiOperation::Attach(_) | CsiOperation::Detach(_) => {
            source.controller_publish_secret_ref.clone()
        }
        CsiOperation::Expand(_) => source.controller_expand_secret_ref.clone(),
        CsiOperation::Create { .. } | CsiOperation::Delete => create::provisioner_secret(pv),
    };
    let nodes = route::candidate_nodes(state, &source.driver, meta::name(&pv.metadata), |node| {
        is_accessible_from(node, pv)
    });
    Some(CsiStep::Call(Box::new(DriverCall {
        kind,
        object_meta: object_meta.clone(),
        nodes,
        volume: Arc::clone(pv),
        secret,
        operation,
    })))
}

fn next_pvc_step(
    state: &ClusterState,
    pvc: &PersistentVolumeClaim,
    driver: &str,
) -> Option<CsiStep> {
    let object_meta = &pvc.metadata;
    let has_finalizer = contains(object_meta, FINALIZER);
    let pv_exists = state
        .pvs
        .get(&ObjectKey::new("", create::pv_name_for(pvc)))
        .is_some();
    if has_finalizer && pv_exists {
        return remove_finalizer(PVC, object_meta);
    }
    if let Some(pv) = bound_pv(state, pvc).filter(|pv| {
        !meta::is_deleting(object_meta) && pv_capacity_bytes(pv) < pvc_request_bytes(pvc)
    }) {
        return call_step(
            state,
            PVC,
            object_meta,
            pv,
            CsiOperation::Expand(pvc_request_bytes(pvc)),
        );
    }
    let class = state
        .storage_classes
        .get(&ObjectKey::new("", pv_helpers::class_of_pvc(pvc)));
    let selected_node = meta::annotation(object_meta, SELECTED_NODE);
    let awaits_consumer = class.is_some_and(|class| pv_helpers::is_delay_binding_mode(class))
        && selected_node.is_none();
    let needs_provisioning = !pv_exists
        && !awaits_consumer
        && !meta::is_deleting(object_meta)
        && volume_name(pvc).is_empty();
    // Provisioning that has started is completed even if the PVC is being deleted, because only a
    // volume with a PV object is ever deleted.
    if !has_finalizer && !needs_provisioning {
        return None;
    }
    match create::build_call(state, pvc, driver) {
        Ok(call) if has_finalizer || call.nodes.is_empty() => Some(CsiStep::Call(Box::new(call))),
        Ok(_) => write_step(finalizers::add(PVC, object_meta, FINALIZER)),
        Err(_) if has_finalizer => remove_finalizer(PVC, object_meta),
        Err(_) if selected_node.is_some_and(|node| state.node(node).is_none()) => {
            write_step(patch_if_unchanged(
                PVC,
                object_meta,
                json!({ "metadata": { "annotations": { SELECTED_NODE: null } } }),
                Vec::new(),
            ))
        }
        Err(error) => write_step(Action::event(
            PVC,
            object_meta,
            EventType::Warning,
            "ProvisioningFailed",
            error.to_string(),
        )),
    }
}

fn next_pv_step(state: &ClusterState, pv: &Arc<PersistentVolume>) -> Option<CsiStep> {
    let object_meta = &pv.metadata;
    let source = csi_source(pv)?;
    let has_claim_uid = pv_helpers::claim_ref(pv).is_some_and(|pvc_ref| pvc_ref.uid.is_some());
    // The phase lags behind when an administrator rebinds the PV to another PVC.
    let is_rebound = || {
        pv_helpers::claim_ref(pv)
            .and_then(|r| state.pvcs.get(&pv_helpers::claim_ref_key(r)))
            .is_some_and(|c| bound_pv(state, c) == Some(pv))
    };
    let is_released = has_claim_uid
        && pv.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Released")
        && !is_rebound();
    let should_delete_data = pv_helpers::deleter(pv) == Some(&source.driver)
        && pv
            .spec
            .as_ref()?
            .persistent_volume_reclaim_policy
            .as_deref()
            == Some("Delete");
    let is_attached_or_mounted = || {
        state
            .volume_attachments
            .all()
            .any(|attachment| attachment.spec.source.persistent_volume_name == object_meta.name)
            || state
                .nodes
                .all()
                .any(|node| meta::is_node_ready(node) && is_in_use(node, source))
    };
    match (
        meta::is_deleting(object_meta),
        contains(object_meta, FINALIZER),
    ) {
        (false, false) => write_step(finalizers::add(PV, object_meta, FINALIZER)),
        (false, true) if is_released && should_delete_data => {
            let key = meta::key(object_meta);
            let uid = meta::uid(object_meta);
            let expected_revision = Some(meta::revision(object_meta));
            write_step(Action::Delete {
                kind: PV,
                key,
                uid,
                expected_revision,
                grace_period_seconds: None,
                propagation: None,
                preconditions: Vec::new(),
            })
        }
        (true, true)
            if (should_delete_data && has_claim_uid && !is_released)
                || is_rebound()
                || is_attached_or_mounted() =>
        {
            None
        }
        (true, true) if is_released && should_delete_data => {
            call_step(state, PV, object_meta, pv, CsiOperation::Delete)
        }
        (true, true) => remove_finalizer(PV, object_meta),
        _ => None,
    }
}

fn next_attachment_step(state: &ClusterState, attachment: &VolumeAttachment) -> Option<CsiStep> {
    let object_meta = &attachment.metadata;
    let spec = &attachment.spec;
    let Some(pv) = state.pvs.get(&ObjectKey::new(
        "",
        spec.source.persistent_volume_name.as_ref()?,
    )) else {
        // The PV was force-deleted, and with it the information that a driver call needs.
        return remove_finalizer(ATTACHMENT, object_meta)
            .filter(|_| meta::is_deleting(object_meta));
    };
    let recorded_node_id = meta::annotation(object_meta, NODE_ID_ANNOTATION)
        .filter(|_| contains(object_meta, FINALIZER))
        .map(str::to_owned);
    match (recorded_node_id, meta::is_deleting(object_meta)) {
        (Some(node_id), true) => call_step(
            state,
            ATTACHMENT,
            object_meta,
            pv,
            CsiOperation::Detach(node_id),
        ),
        (Some(_), false)
            if attachment
                .status
                .as_ref()
                .is_some_and(|status| status.attached) =>
        {
            None
        }
        (Some(node_id), false) => call_step(
            state,
            ATTACHMENT,
            object_meta,
            pv,
            CsiOperation::Attach(node_id),
        ),
        (None, true) => remove_finalizer(ATTACHMENT, object_meta),
        (None, false) => {
            let node_id =
                &route::node_registration(state, &spec.node_name, &spec.attacher)?.node_id;
            let finalizer_list: Vec<&str> = object_meta
                .finalizers
                .iter()
                .flatten()
                .map(String::as_str)
                .filter(|f| *f != FINALIZER)
                .chain([FINALIZER])
                .collect();
            write_step(patch_if_unchanged(
                ATTACHMENT,
                object_meta,
                json!({
                    "metadata": {
                        "finalizers": finalizer_list,
                        "annotations": { NODE_ID_ANNOTATION: node_id },
                    },
                }),
                Vec::new(),
            ))
        }
    }
}
