//! Lists a node's attached CSI volumes in its `status.volumesAttached`. Upstream's kubelet waits
//! for that before it mounts a volume, and Cluster API before it deletes a machine.
//!
//! A volume leaves the list before it is detached, unless the detach is forced.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::{AttachedVolume, Node};
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::attach_detach::{
    attachments_of_volume, attachments_on_node, csi_source_of_pv, is_in_use, is_listed,
    listed_volumes, pods_needing_volume, volumes_in_use,
};
use super::pod_pvcs;
use crate::attachment::{MANAGED_ATTACH_ANNOTATION, unique_volume_name};
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::Plan;
use crate::pv_helpers::{is_bound, patch_status, volume_name};

/// The start of the unique name of every CSI volume.
const CSI_PREFIX: &str = "kubernetes.io/csi/";

/// Reconciles nodes, by name.
pub const CONTROLLER: Controller = Controller {
    name: "volumes-attached-controller",
    reconcile,
    on_change,
    enqueue_all,
    min_interval: Duration::ZERO,
};

fn on_change(state: &ClusterState, delta: &Delta, enqueue: &mut Enqueue<'_>) {
    let mut enqueue_node = |name: &str| enqueue.key(ObjectKey::new("", name));
    match delta {
        Delta::VolumeAttachment(pair) => {
            pair.both().for_each(|va| enqueue_node(&va.spec.node_name))
        }
        Delta::PersistentVolume(pair) if pair.changed(|pv| pv.metadata.uid.clone()) => pair
            .both()
            .flat_map(|pv| attachments_of_volume(state, meta::name(&pv.metadata)))
            .for_each(|va| enqueue_node(&va.spec.node_name)),
        Delta::PersistentVolumeClaim(pair) if pair.changed(is_bound) => pair
            .both()
            .flat_map(|pvc| attachments_of_volume(state, volume_name(pvc)))
            .for_each(|va| enqueue_node(&va.spec.node_name)),
        Delta::Pod(pair)
            if pair.changed(|pod| (meta::node_name(pod).to_owned(), meta::is_terminal(pod))) =>
        {
            pair.both()
                .filter(|pod| pod_pvcs::keys(pod).next().is_some())
                .map(|pod| meta::node_name(pod))
                .filter(|node| attachments_on_node(state, node).next().is_some())
                .for_each(enqueue_node)
        }
        Delta::Node(pair)
            if pair.changed(|node| {
                (
                    listed_volumes(node).to_vec(),
                    volumes_in_use(node).to_vec(),
                    meta::annotation(&node.metadata, MANAGED_ATTACH_ANNOTATION).is_some(),
                )
            }) =>
        {
            pair.both()
                .filter(|node| has_volumes(state, node))
                .for_each(|node| enqueue_node(meta::name(&node.metadata)))
        }
        _ => {}
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    for node in state.nodes.all().filter(|node| has_volumes(state, node)) {
        enqueue.object(&node.metadata);
    }
}

fn has_volumes(state: &ClusterState, node: &Node) -> bool {
    let mut attachments = attachments_on_node(state, meta::name(&node.metadata));
    attachments.next().is_some() || !listed_volumes(node).is_empty()
}

/// Returns the unique name of the attachment's volume, if the node may mount it. Only a pod brings
/// a volume back into the list, because its detach may have begun.
fn attached_volume(
    state: &ClusterState,
    node: &Node,
    attachment: &VolumeAttachment,
) -> Option<String> {
    if !attachment.status.as_ref()?.attached || meta::is_deleting(&attachment.metadata) {
        return None;
    }
    let pv_name = attachment.spec.source.persistent_volume_name.as_ref()?;
    let source = csi_source_of_pv(state, pv_name)?;
    let is_needed = (is_listed(node, source) && is_in_use(node, source))
        || !pods_needing_volume(state, &attachment.spec.node_name, pv_name).is_empty();
    is_needed.then(|| unique_volume_name(&source.driver, &source.volume_handle))
}

fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let Some(node) = state.node(&input.key.name) else {
        return plan;
    };
    let desired: BTreeSet<String> = attachments_on_node(state, &input.key.name)
        .filter_map(|attachment| attached_volume(state, node, attachment))
        .collect();
    let (csi, mut volumes): (Vec<_>, Vec<_>) = listed_volumes(node)
        .iter()
        .cloned()
        .partition(|volume| volume.name.starts_with(CSI_PREFIX));
    if csi
        .into_iter()
        .map(|volume| volume.name)
        .collect::<BTreeSet<_>>()
        != desired
    {
        volumes.extend(desired.into_iter().map(|name| AttachedVolume {
            name,
            device_path: String::new(),
        }));
        let status = json!({ "volumesAttached": (!volumes.is_empty()).then_some(volumes) });
        plan.push(patch_status(Kind::Node, &node.metadata, status, Vec::new()));
    }
    plan
}
