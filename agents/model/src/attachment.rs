//! The names and annotations through which the attach/detach controller and the node agent
//! coordinate.

use kontiki_machinery::hash::fnv64;
use sha2::{Digest as _, Sha256};

/// Node annotation: the node agent lists its volumes in `status.volumesInUse`, and unmounts the
/// volumes of terminated pods.
pub const MANAGED_ATTACH_ANNOTATION: &str =
    "volumes.kubernetes.io/controller-managed-attach-detach";

/// Node annotation that makes a leader of 0.4.0 name the node's VolumeAttachments by
/// [`kubelet_attachment_name`]. Later versions always do, and do not read it.
pub const UPSTREAM_NAMES_ANNOTATION: &str = "csi.kontiki.dev/upstream-attachment-names";

/// VolumeAttachment annotation: when the detach was requested, in RFC 3339 format. The node agent
/// begins no mount while it is set, and the timeout of a forced detach counts from it.
pub const DETACH_REQUESTED_ANNOTATION: &str = "csi.kontiki.dev/detach-requested-at";

/// Returns the name of a volume in a node's `status.volumesInUse`.
pub fn unique_volume_name(driver: &str, handle: &str) -> String {
    format!("kubernetes.io/csi/{driver}^{handle}")
}

/// Returns a short name for a volume, from which the agent derives paths and the handles of inline
/// volumes. VolumeAttachments that were created before 0.4.0 have it too.
pub fn attachment_name(volume_handle: &str, driver: &str, node: &str) -> String {
    let hash = |salt: &str| fnv64([salt, volume_handle, driver, node].join("\0").as_bytes());
    format!("csi-{:016x}{:016x}", hash("a"), hash("b"))
}

/// Returns the name under which upstream's kubelet and CSI drivers look for a VolumeAttachment.
pub fn kubelet_attachment_name(volume_handle: &str, driver: &str, node: &str) -> String {
    format!(
        "csi-{:x}",
        Sha256::digest([volume_handle, driver, node].concat())
    )
}
