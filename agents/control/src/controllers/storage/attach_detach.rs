//! The attach/detach controller: attaches CSI volumes to the nodes whose pods use them (Kubernetes
//! `pkg/controller/volume/attachdetach`).
//!
//! The controller creates a `VolumeAttachment`, and the driver's attacher performs the attachment.
//! The `VolumeAttachment` is deleted when no pod uses the volume and the node reports that the
//! volume is no longer in use. Both conditions are needed, because the object of a force-deleted
//! pod disappears before its containers stop.

use std::collections::BTreeMap;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    AttachedVolume, CSIPersistentVolumeSource, Node, PersistentVolume, Pod,
};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kontiki_base::env::WallMs;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::{fencing, pod_pvcs};
use crate::attachment::{
    DETACH_REQUESTED_ANNOTATION, MANAGED_ATTACH_ANNOTATION, kubelet_attachment_name,
    unique_volume_name,
};
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::failover::FailoverLease;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, EventType, PatchType, Plan};
use crate::pv_helpers::{
    claim_ref, claim_ref_key, csi_source, is_bound, is_reserved_for, patch_if_unchanged,
    volume_name,
};
use crate::suspicion::is_suspected;
use crate::taint::is_out_of_service;

/// Reconciles volumes, identified by driver and handle, because several PVs can refer to the same
/// volume.
///
/// A volume that only one node can attach has one key, `DRIVER^HANDLE` without a namespace. A key
/// is never reconciled concurrently, so two nodes cannot both find the volume unattached. Any other
/// volume has one key per node, with the node name as namespace and the PV name as name.
pub const CONTROLLER: Controller = Controller {
    name: "attachdetach-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

/// Delay before a volume that is attached to another node is reconciled again.
const MULTI_ATTACH_RETRY_DELAY: Duration = Duration::from_secs(10);

/// How long an attacher may stay silent before the pods get an event.
const ATTACH_TIMEOUT_MS: i64 = 120_000;

/// How long a new attachment stays after its driver has stopped requiring one. A node that still
/// runs the driver's earlier version needs it to mount the volume.
const UNREQUIRED_ATTACHMENT_MIN_AGE_MS: i64 = 60_000;

/// How long a node that is deleted or not ready may hold a volume that no pod needs.
const FORCE_DETACH_TIMEOUT_MS: i64 = 360_000;

/// VolumeAttachment annotation: the failover lease of every pod that uses the volume is revoked. Such
/// pods are removed only after their node has stopped them.
const FENCED_ANNOTATION: &str = "csi.kontiki.dev/fenced";

/// Returns the node's `status.volumesAttached`.
pub(super) fn listed_volumes(node: &Node) -> &[AttachedVolume] {
    let status = node.status.as_ref();
    status
        .and_then(|s| s.volumes_attached.as_deref())
        .unwrap_or_default()
}

pub(super) fn is_listed(node: &Node, source: &CSIPersistentVolumeSource) -> bool {
    let name = unique_volume_name(&source.driver, &source.volume_handle);
    listed_volumes(node)
        .iter()
        .any(|volume| volume.name == name)
}

pub(super) fn volumes_in_use(node: &Node) -> &[String] {
    node.status
        .as_ref()
        .and_then(|s| s.volumes_in_use.as_deref())
        .unwrap_or_default()
}

/// Returns whether the node reports the volume in `status.volumesInUse`.
pub fn is_in_use(node: &Node, source: &CSIPersistentVolumeSource) -> bool {
    volumes_in_use(node).contains(&unique_volume_name(&source.driver, &source.volume_handle))
}

fn is_fenced(pod: &Pod) -> bool {
    FailoverLease::from_pod(pod).is_some_and(|lease| !lease.held)
}

/// Returns whether this controller or upstream's created the attachment, judging by its name. Other
/// attachments are left to their creators.
fn is_managed_attachment(attachment: &VolumeAttachment) -> bool {
    let suffix = meta::name(&attachment.metadata).strip_prefix("csi-");
    suffix.is_some_and(|suffix| {
        [32, 64].contains(&suffix.len()) && suffix.bytes().all(|b| b.is_ascii_hexdigit())
    })
}

/// Returns the names of the CSI PVs that are bound to the pod's PVCs.
fn csi_pv_names<'a>(state: &'a ClusterState, pod: &'a Pod) -> impl Iterator<Item = &'a str> {
    let bound_pvcs = pod_pvcs::keys(pod)
        .filter_map(move |key| state.pvcs.get(&key))
        .filter(|pvc| is_bound(pvc));
    let is_csi_pv = move |name: &&'a str| {
        state
            .pvs
            .get(&ObjectKey::new("", *name))
            .is_some_and(|pv| csi_source(pv).is_some())
    };
    bound_pvcs.map(|pvc| volume_name(pvc)).filter(is_csi_pv)
}

pub(super) fn csi_source_of_pv<'a>(
    state: &'a ClusterState,
    pv_name: &str,
) -> Option<&'a CSIPersistentVolumeSource> {
    csi_source(state.pvs.get(&ObjectKey::new("", pv_name))?)
}

fn is_multi_attach_allowed(pv: &PersistentVolume) -> bool {
    pv.spec
        .iter()
        .flat_map(|s| s.access_modes.iter().flatten())
        .any(|mode| mode.ends_with("Many"))
}

/// Returns whether two PVs refer to the same volume.
fn is_same_volume(state: &ClusterState, pv_name: &str, other_pv_name: &str) -> bool {
    let volume_id =
        |name| csi_source_of_pv(state, name).map(|source| (&source.driver, &source.volume_handle));
    pv_name == other_pv_name
        || volume_id(pv_name).is_some_and(|volume| Some(volume) == volume_id(other_pv_name))
}

/// Returns the PVs that refer to a volume.
fn pvs_of_volume<'a>(
    state: &'a ClusterState,
    driver: &'a str,
    handle: &'a str,
) -> impl Iterator<Item = &'a PersistentVolume> {
    state
        .volume_index
        .pvs(driver, handle)
        .filter_map(|key| state.pvs.get(key))
        .map(AsRef::as_ref)
}

pub(super) fn attachments_on_node<'a>(
    state: &'a ClusterState,
    node: &'a str,
) -> impl Iterator<Item = &'a VolumeAttachment> {
    state
        .volume_index
        .attachments_on(node)
        .filter_map(|key| state.volume_attachments.get(key))
        .map(AsRef::as_ref)
}

pub(super) fn attachments_of_pv<'a>(
    state: &'a ClusterState,
    pv_name: &'a str,
) -> impl Iterator<Item = &'a VolumeAttachment> {
    state
        .volume_index
        .attachments(pv_name)
        .filter_map(|key| state.volume_attachments.get(key))
        .map(AsRef::as_ref)
}

/// Returns the attachments of the volume that a PV refers to, including those made through other
/// PVs of that volume.
pub(super) fn attachments_of_volume<'a>(
    state: &'a ClusterState,
    pv: &'a str,
) -> Vec<&'a VolumeAttachment> {
    let Some(source) = csi_source_of_pv(state, pv) else {
        return attachments_of_pv(state, pv).collect();
    };
    pvs_of_volume(state, &source.driver, &source.volume_handle)
        .flat_map(|pv| attachments_of_pv(state, meta::name(&pv.metadata)))
        .collect()
}

fn pods_using_pvc<'a>(
    state: &'a ClusterState,
    pvc: &'a ObjectKey,
) -> impl Iterator<Item = &'a Pod> {
    state
        .volume_index
        .pods(pvc)
        .filter_map(|key| state.pods.get(key))
        .map(AsRef::as_ref)
}

fn enqueue_volume(state: &ClusterState, node: &str, pv: &str, enqueue: &mut Enqueue<'_>) {
    let exclusive_source = state
        .pvs
        .get(&ObjectKey::new("", pv))
        .filter(|pv| !is_multi_attach_allowed(pv))
        .and_then(|pv| csi_source(pv));
    enqueue.key(match exclusive_source {
        Some(source) => ObjectKey::new("", format!("{}^{}", source.driver, source.volume_handle)),
        None => ObjectKey::new(node, pv),
    });
}

fn enqueue_pod_volumes(state: &ClusterState, pod: &Pod, enqueue: &mut Enqueue<'_>) {
    let node = meta::node_name(pod);
    if !node.is_empty() {
        csi_pv_names(state, pod).for_each(|pv_name| enqueue_volume(state, node, pv_name, enqueue));
    }
}

fn enqueue_pvc_users(state: &ClusterState, pvc: &ObjectKey, enqueue: &mut Enqueue<'_>) {
    pods_using_pvc(state, pvc).for_each(|pod| enqueue_pod_volumes(state, pod, enqueue));
}

fn enqueue_attachment(
    state: &ClusterState,
    attachment: &VolumeAttachment,
    enqueue: &mut Enqueue<'_>,
) {
    if let Some(pv_name) = &attachment.spec.source.persistent_volume_name {
        enqueue_volume(state, &attachment.spec.node_name, pv_name, enqueue);
    }
}

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    match delta {
        Delta::Pod(pair)
            if pair.changed(|pod| {
                (
                    meta::node_name(pod).to_owned(),
                    meta::is_terminal(pod),
                    is_fenced(pod),
                )
            }) =>
        {
            pair.both()
                .for_each(|pod| enqueue_pod_volumes(state, pod, enqueue))
        }
        Delta::VolumeAttachment(pair) => {
            pair.both()
                .for_each(|attachment| enqueue_attachment(state, attachment, enqueue));
            // Pods on other nodes may be waiting for this attachment to be deleted.
            let name = pair
                .old
                .as_ref()
                .filter(|_| pair.new.is_none())
                .and_then(|deleted| deleted.spec.source.persistent_volume_name.as_ref());
            let Some(source) = name.and_then(|name| csi_source_of_pv(state, name)) else {
                return;
            };
            for pvc in
                pvs_of_volume(state, &source.driver, &source.volume_handle).filter_map(claim_ref)
            {
                enqueue_pvc_users(state, &claim_ref_key(pvc), enqueue);
            }
        }
        // The informer may deliver a PV's binding after the PVC's.
        Delta::PersistentVolume(pair) if pair.changed(|pv| claim_ref(pv).cloned()) => {
            pair.new
                .iter()
                .filter_map(|pv| claim_ref(pv))
                .for_each(|pvc| enqueue_pvc_users(state, &claim_ref_key(pvc), enqueue));
        }
        Delta::Node(pair)
            if pair.changed(|node| {
                (
                    volumes_in_use(node).to_vec(),
                    listed_volumes(node).to_vec(),
                    meta::is_node_ready(node),
                    is_suspected(node),
                    is_out_of_service(node),
                    meta::annotation(&node.metadata, MANAGED_ATTACH_ANNOTATION).is_some(),
                )
            }) =>
        {
            let name = pair.latest().map(|node| meta::name(&node.metadata));
            let name = name.unwrap_or_default();
            attachments_on_node(state, name)
                .for_each(|attachment| enqueue_attachment(state, attachment, enqueue));
            if pair.old.is_none() {
                state
                    .pods_on_node(name)
                    .for_each(|pod| enqueue_pod_volumes(state, pod, enqueue));
            }
        }
        Delta::CSIDriver(pair)
            if pair.changed(|d| (d.spec.attach_required, d.metadata.annotations.clone())) =>
        {
            enqueue_all(state, enqueue)
        }
        // A pod may be assigned to a node before its PVCs are bound.
        Delta::PersistentVolumeClaim(pair) if pair.changed(is_bound) => {
            let Some(pvc) = pair.latest() else { return };
            let key = meta::key(&pvc.metadata);
            let pv_name = volume_name(pvc);
            enqueue_pvc_users(state, &key, enqueue);
            attachments_of_pv(state, pv_name)
                .for_each(|attachment| enqueue_attachment(state, attachment, enqueue));
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    state
        .pods
        .matching(|pod| pod.has_pvcs)
        .for_each(|pod| enqueue_pod_volumes(state, pod, enqueue));
    state
        .volume_attachments
        .all()
        .for_each(|attachment| enqueue_attachment(state, attachment, enqueue));
}

/// Reconciles one exclusive volume on all nodes, or one shared volume on one node.
pub fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let exclusive_volume = input
        .key
        .name
        .split_once('^')
        .filter(|_| input.key.namespace.is_empty());
    let Some((driver, handle)) = exclusive_volume else {
        reconcile_on_node(input, &input.key.namespace, &input.key.name, &mut plan);
        return plan;
    };
    for (node, pv_name) in nodes_to_reconcile(input.state, driver, handle) {
        reconcile_on_node(input, node, pv_name, &mut plan);
        if matches!(plan.actions.last(), Some(Action::Create { .. })) {
            // The other nodes are reconciled when the cache shows this attachment.
            break;
        }
    }
    plan
}

/// Returns the nodes that have an attachment of the volume or a pod that uses it, each with the
/// name of a PV through which it does so.
fn nodes_to_reconcile<'a>(
    state: &'a ClusterState,
    driver: &'a str,
    handle: &'a str,
) -> BTreeMap<&'a str, &'a str> {
    let pv_names =
        || pvs_of_volume(state, driver, handle).map(|object| meta::name(&object.metadata));
    let mut nodes = BTreeMap::new();
    for pv_name in pv_names() {
        nodes.extend(
            attachments_of_pv(state, pv_name)
                .map(|attachment| (attachment.spec.node_name.as_str(), pv_name)),
        );
    }
    // A pod's PV takes precedence over an attachment's.
    for pv_name in pv_names() {
        let pods = state
            .volume_index
            .pvcs(pv_name)
            .flat_map(|pvc| pods_using_pvc(state, pvc));
        nodes.extend(
            pods.map(meta::node_name)
                .filter(|node| !node.is_empty())
                .map(|node| (node, pv_name)),
        );
    }
    nodes
}

/// Returns the pods for which the volume of a PV must stay attached to a node.
pub(super) fn pods_needing_volume<'a>(
    state: &'a ClusterState,
    node: &'a str,
    pv_name: &str,
) -> Vec<&'a Pod> {
    let keeps_terminal_pods_mounted = state
        .node(node)
        .is_some_and(|node| meta::annotation(&node.metadata, MANAGED_ATTACH_ANNOTATION).is_none());
    state
        .pods_on_node(node)
        .filter(|pod| keeps_terminal_pods_mounted || !meta::is_terminal(pod))
        .filter(|pod| csi_pv_names(state, pod).any(|other| is_same_volume(state, pv_name, other)))
        .map(AsRef::as_ref)
        .collect()
}

/// Returns whether a PV of the volume names one of the pod's PVCs. The PVC alone proves nothing,
/// because its creator can name any PV in it.
fn may_use_volume(state: &ClusterState, pod: &Pod, source: &CSIPersistentVolumeSource) -> bool {
    let mut pvcs = pod_pvcs::keys(pod).filter_map(|key| state.pvcs.get(&key));
    pvcs.any(|pvc| {
        pvs_of_volume(state, &source.driver, &source.volume_handle)
            .any(|pv| is_reserved_for(pv, pvc))
    })
}

/// Attaches or detaches the volume of the PV `pv_name` on one node.
fn reconcile_on_node(input: &Input<'_>, node: &str, pv_name: &str, plan: &mut Plan) {
    let state = input.state;
    let attachments = attachments_of_volume(state, pv_name).into_iter();
    let (on_this_node, on_other_nodes): (Vec<_>, Vec<_>) =
        attachments.partition(|attachment| attachment.spec.node_name == node);
    let pods = pods_needing_volume(state, node, pv_name);
    let is_required = requires_attachment(state, pv_name);
    let fenced = pods.iter().all(|pod| is_fenced(pod)).then_some("true");
    for attachment in on_this_node.iter().filter(|attachment| {
        is_managed_attachment(attachment) && !meta::is_deleting(&attachment.metadata)
    }) {
        if !is_required {
            match time_until_age(attachment, UNREQUIRED_ATTACHMENT_MIN_AGE_MS, input.now) {
                Some(remaining) => plan.requeue_after(remaining),
                None => plan.push(delete_attachment(attachment)),
            }
        } else if pods.is_empty() {
            detach(input, pv_name, attachment, plan);
        } else {
            let annotations = [
                (FENCED_ANNOTATION, fenced),
                (DETACH_REQUESTED_ANNOTATION, None),
            ];
            annotate(attachment, &annotations, plan);
        }
    }
    if pods.is_empty() || !is_required {
        return;
    }
    let pv = state.pvs.get(&ObjectKey::new("", pv_name));
    let Some((pv, source)) = pv.and_then(|pv| Some((pv, csi_source(pv)?))) else {
        return;
    };
    if let Some(attachment) = on_this_node.first() {
        if let Some(cause) = attach_failure(input, attachment, plan) {
            let message = format!("AttachVolume.Attach failed for volume {pv_name:?} : {cause}");
            plan.actions
                .extend(pods.iter().map(|pod| failed_attach_event(pod, &message)));
        }
        return;
    }
    if state.node(node).is_none() || !pods.iter().any(|pod| may_use_volume(state, pod, source)) {
        return;
    }
    if let Some(other) = on_other_nodes
        .first()
        .filter(|_| !is_multi_attach_allowed(pv))
    {
        report_multi_attach(state, pv_name, &other.spec.node_name, &pods, plan);
        return plan.requeue_after(MULTI_ATTACH_RETRY_DELAY);
    }
    let name = kubelet_attachment_name(&source.volume_handle, &source.driver, node);
    let object = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": { "name": name },
        "spec": {
            "attacher": source.driver,
            "nodeName": node,
            "source": { "persistentVolumeName": pv_name },
        },
    });
    plan.push(Action::Create {
        kind: Kind::VolumeAttachment,
        object,
        preconditions: Vec::new(),
    });
}

fn failed_attach_event(pod: &Pod, message: &str) -> Action {
    Action::event(
        Kind::Pod,
        &pod.metadata,
        EventType::Warning,
        "FailedAttachVolume",
        message,
    )
}

/// Tells the waiting pods what holds their volume. Pods of other namespaces are not named.
fn report_multi_attach(
    state: &ClusterState,
    pv_name: &str,
    other_node: &str,
    waiting: &[&Pod],
    plan: &mut Plan,
) {
    let users = pods_needing_volume(state, other_node, pv_name);
    for pod in waiting {
        let used_by = users
            .iter()
            .find(|user| user.metadata.namespace == pod.metadata.namespace)
            .map(|user| format!("; pod {} uses it", meta::name(&user.metadata)))
            .unwrap_or_default();
        let message = format!(
            "Multi-Attach error for volume {pv_name:?} Volume is already exclusively attached to \
             node {other_node} and can't be attached to another{used_by}"
        );
        plan.push(failed_attach_event(pod, &message));
    }
}

fn requires_attachment(state: &ClusterState, pv_name: &str) -> bool {
    csi_source_of_pv(state, pv_name)
        .and_then(|source| state.csi_drivers.get(&ObjectKey::new("", &source.driver)))
        .is_none_or(|driver| driver.spec.attach_required != Some(false))
}

/// Returns `None` if the attachment has reached that age.
fn time_until_age(attachment: &VolumeAttachment, age_ms: i64, now: WallMs) -> Option<Duration> {
    let created_ms = meta::millis(attachment.metadata.creation_timestamp.as_ref()?);
    let remaining_ms = u64::try_from(created_ms + age_ms - now.0).ok()?;
    (remaining_ms > 0).then(|| Duration::from_millis(remaining_ms))
}

/// Returns why an attachment has failed. While its attacher still has time, sets a timer instead.
fn attach_failure(
    input: &Input<'_>,
    attachment: &VolumeAttachment,
    plan: &mut Plan,
) -> Option<String> {
    let status = attachment.status.as_ref();
    if status.is_some_and(|s| s.attached) || meta::is_deleting(&attachment.metadata) {
        return None;
    }
    if let Some(error) = status.and_then(|s| s.attach_error.as_ref()) {
        return error.message.clone();
    }
    if let Some(remaining) = time_until_age(attachment, ATTACH_TIMEOUT_MS, input.now) {
        plan.requeue_after(remaining);
        return None;
    }
    Some(format!(
        "no attacher of driver {} has responded: start one, or set attachRequired: false in the \
         CSIDriver",
        attachment.spec.attacher
    ))
}

/// Deletes an attachment that no pod needs, once nothing on its node can write to the volume.
fn detach(input: &Input<'_>, pv_name: &str, attachment: &VolumeAttachment, plan: &mut Plan) {
    let source = csi_source_of_pv(input.state, pv_name);
    let node = input.state.node(&attachment.spec.node_name);
    let Some(source) = source.filter(|_| !node.is_some_and(|node| is_out_of_service(node))) else {
        return plan.push(delete_attachment(attachment));
    };
    let pv = input.state.pvs.get(&ObjectKey::new("", pv_name));
    let is_fenced = meta::annotation(&attachment.metadata, FENCED_ANNOTATION).is_some()
        && pv.is_some_and(|pv| fencing::check_pv(pv, input.state).is_ok());
    let Some(node) = node else {
        // The machine of a deleted Node may still have the volume mounted.
        return if is_fenced {
            plan.push(delete_attachment(attachment))
        } else {
            detach_after_timeout(attachment, input.now, plan)
        };
    };
    if !is_in_use(node, source) {
        // A kubelet may begin to mount a volume for as long as it is listed.
        if !is_listed(node, source) {
            // An agent writes the Node and then reads the attachment. With the opposite order here,
            // at least one side sees the other's write.
            if meta::annotation(&attachment.metadata, DETACH_REQUESTED_ANNOTATION).is_none() {
                request_detach(attachment, input.now, plan);
            }
            plan.push(verify_unchanged(node));
            plan.push(delete_attachment(attachment));
        }
    } else if is_fenced && (is_suspected(node) || !meta::is_node_ready(node)) {
        plan.push(delete_attachment(attachment));
    } else if meta::is_node_ready(node) {
        annotate(attachment, &[(DETACH_REQUESTED_ANNOTATION, None)], plan);
    } else {
        detach_after_timeout(attachment, input.now, plan);
    }
}

/// Returns a patch that changes nothing, but stops the plan if the cached Node is stale.
fn verify_unchanged(node: &Node) -> Action {
    Action::Patch {
        kind: Kind::Node,
        key: meta::key(&node.metadata),
        patch_type: PatchType::Merge,
        patch: json!({ "metadata": { "resourceVersion": node.metadata.resource_version } }),
        subresource: "status",
        preconditions: Vec::new(),
    }
}

/// Starts the timeout of a forced detach, or deletes the attachment once it has expired. A start
/// that was taken from a clock that was ahead is replaced.
fn detach_after_timeout(attachment: &VolumeAttachment, now: WallMs, plan: &mut Plan) {
    let requested_ms = meta::annotation(&attachment.metadata, DETACH_REQUESTED_ANNOTATION)
        .and_then(|time| time.parse().ok())
        .map(Timestamp::as_millisecond)
        .filter(|time| *time <= now.0);
    let Some(requested_ms) = requested_ms else {
        return request_detach(attachment, now, plan);
    };
    match u64::try_from(requested_ms + FORCE_DETACH_TIMEOUT_MS - now.0) {
        Ok(remaining_ms @ 1..) => plan.requeue_after(Duration::from_millis(remaining_ms)),
        _ => plan.push(delete_attachment(attachment)),
    }
}

fn request_detach(attachment: &VolumeAttachment, now: WallMs, plan: &mut Plan) {
    let time = meta::rfc3339(now);
    annotate(
        attachment,
        &[(DETACH_REQUESTED_ANNOTATION, Some(&time))],
        plan,
    );
}

/// Writes the annotations that differ. `None` removes an annotation.
fn annotate(attachment: &VolumeAttachment, annotations: &[(&str, Option<&str>)], plan: &mut Plan) {
    let metadata = &attachment.metadata;
    let mut changed = BTreeMap::from_iter(annotations.iter().copied());
    changed.retain(|key, value| meta::annotation(metadata, key) != *value);
    if !changed.is_empty() {
        let patch = json!({ "metadata": { "annotations": changed } });
        plan.push(patch_if_unchanged(
            Kind::VolumeAttachment,
            metadata,
            patch,
            Vec::new(),
        ));
    }
}

fn delete_attachment(attachment: &VolumeAttachment) -> Action {
    Action::delete(Kind::VolumeAttachment, &attachment.metadata)
}
