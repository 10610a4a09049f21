//! Finds the PVCs that a pod uses.

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

pub use crate::cluster_state::pvcs_of_pod as of_pod;
use crate::meta;

/// Returns the keys of the PVCs that the pod's volumes refer to.
pub fn keys(pod: &Pod) -> impl Iterator<Item = ObjectKey> {
    of_pod(pod).map(|(name, _)| ObjectKey::new(meta::namespace(&pod.metadata), name))
}

/// Returns whether the pod has, or may have had, the named PVC mounted. `owner` is the UID of the pod
/// that the PVC was created for, if it backs an ephemeral volume.
///
/// Only a scheduled pod can have a PVC mounted, and a node does not start a pod whose PVC is being
/// deleted.
pub fn uses_pvc(pod: &Pod, name: &str, owner: Option<&Uid>) -> bool {
    let is_owner = || owner == Some(&meta::uid(&pod.metadata));
    let is_match = |(pvc_name, is_ephemeral): (String, bool)| {
        pvc_name == name && (!is_ephemeral || (is_owner() && !is_shut_down(pod)))
    };
    !meta::node_name(pod).is_empty() && of_pod(pod).any(is_match)
}

/// Returns whether the node has finished with the pod, or the pod was force-deleted. The deletion
/// of such a pod may be waiting for the deletion of its ephemeral PVC.
fn is_shut_down(pod: &Pod) -> bool {
    meta::is_deleting(&pod.metadata) && pod.metadata.deletion_grace_period_seconds == Some(0)
}
