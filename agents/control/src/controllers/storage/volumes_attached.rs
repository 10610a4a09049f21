//! Lists a node's attached CSI volumes in its `status.volumesAttached`, for which upstream's kubelet
//! waits before it mounts a volume. Kontiki's agent reads the VolumeAttachments instead.

use std::collections::BTreeSet;
use std::time::Duration;

use k8s_openapi::api::core::v1::AttachedVolume;
use k8s_openapi::api::storage::v1::VolumeAttachment;
use kontiki_base::object::ObjectKey;
use serde_json::json;

use super::attach_detach::unique_volume_name;
use super::pv_helpers::{csi_source, patch_status};
use crate::cluster_state::{ClusterState, Delta};
use crate::controllers::controller::{Controller, Enqueue};
use crate::controllers::input::Input;
use crate::kind::Kind;
use crate::meta;
use crate::plan::Plan;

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
    let name = match delta {
        Delta::VolumeAttachment(pair) => pair.latest().map(|va| va.spec.node_name.as_str()),
        Delta::Node(pair) if pair.changed(meta::runs_kubelet) => {
            pair.latest().map(|node| meta::name(&node.metadata))
        }
        _ => None,
    };
    if let Some(node) = name.and_then(|name| state.node(name))
        && meta::runs_kubelet(node)
    {
        enqueue.object(&node.metadata);
    }
}

fn enqueue_all(state: &ClusterState, enqueue: &mut Enqueue<'_>) {
    for node in state.nodes.all().filter(|node| meta::runs_kubelet(node)) {
        enqueue.object(&node.metadata);
    }
}

/// Returns the unique name of the attachment's volume, if the node may mount it.
fn attached_volume(state: &ClusterState, attachment: &VolumeAttachment) -> Option<String> {
    if !attachment.status.as_ref()?.attached || meta::is_deleting(&attachment.metadata) {
        return None;
    }
    let pv_name = attachment.spec.source.persistent_volume_name.as_ref()?;
    let source = csi_source(state.pvs.get(&ObjectKey::new("", pv_name))?)?;
    Some(unique_volume_name(&source.driver, &source.volume_handle))
}

fn reconcile(input: &Input<'_>) -> Plan {
    let mut plan = Plan::empty();
    let state = input.state;
    let Some(node) = state
        .node(&input.key.name)
        .filter(|node| meta::runs_kubelet(node))
    else {
        return plan;
    };
    let desired: BTreeSet<String> = state
        .volume_attachments
        .all()
        .filter(|attachment| attachment.spec.node_name == input.key.name)
        .filter_map(|attachment| attached_volume(state, attachment))
        .collect();
    let listed = node
        .status
        .iter()
        .flat_map(|status| status.volumes_attached.iter().flatten());
    let (csi, mut volumes): (Vec<_>, Vec<_>) = listed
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
