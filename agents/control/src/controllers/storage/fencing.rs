//! Decides whether a silent node can be kept from writing to a volume.
//!
//! Killing a pod does not: the node's kernel still holds dirty pages and the state of the file
//! system, and its storage client may have queued writes. They reach the disk when the node returns,
//! and overwrite what the pod's replacement has written. Nothing on the node can recall them, so
//! only the storage system can fence the node.

use k8s_openapi::api::core::v1::{PersistentVolume, Pod, Volume};
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
use crate::meta;
use crate::pv_helpers::{csi_source, is_accessible_from, volume_name};

/// The CSIDriver annotation with which an administrator states that a node can no longer write to a
/// volume once `ControllerUnpublishVolume` has returned.
pub const DETACH_FENCES_ANNOTATION: &str = "csi.kontiki.dev/detach-fences";

/// Why the old node of a pod could still write to one of its volumes.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unfenced {
    #[error(
        "CSI driver {0} is not known to revoke a node's access when it detaches a volume. If it \
         does, run: kubectl annotate csidriver {0} {DETACH_FENCES_ANNOTATION}=true"
    )]
    Driver(String),
    #[error("volume {0} is mounted without being attached, so a node's access cannot be revoked")]
    NotAttached(String),
    #[error("several nodes can attach volume {0}, so a new pod would not wait for the detach")]
    Shared(String),
    #[error("volume {0} is a path of the host, whose storage other nodes may share")]
    HostPath(String),
    #[error("PVC {0} has no PV")]
    Unbound(String),
}

/// Checks that the node of a stopped pod cannot write to any volume that its replacement uses.
pub fn check_pod(pod: &Pod, state: &ClusterState) -> Result<(), Unfenced> {
    let mut volumes = pod.spec.iter().flat_map(|s| s.volumes.iter().flatten());
    volumes.try_for_each(|volume| match &volume.persistent_volume_claim {
        Some(source) if source.read_only == Some(true) => Ok(()),
        Some(source) => {
            let key = ObjectKey::new(meta::namespace(&pod.metadata), &source.claim_name);
            let pvc = state.pvcs.get(&key);
            match pvc.and_then(|pvc| state.pvs.get(&ObjectKey::new("", volume_name(pvc)))) {
                Some(pv) if is_on_host(pv) => check_pinned(pv, pod, state),
                Some(pv) => check_pv(pv, state),
                None => Err(Unfenced::Unbound(source.claim_name.clone())),
            }
        }
        // A replacement gets another one of these.
        None if volume.ephemeral.is_some() => Ok(()),
        None if volume.host_path.is_some() => check_host_path(volume, pod),
        None if is_private_or_read_only(volume) => Ok(()),
        None => Err(Unfenced::NotAttached(volume.name.clone())),
    })
}

fn is_on_host(pv: &PersistentVolume) -> bool {
    let spec = pv.spec.as_ref();
    spec.is_some_and(|spec| spec.local.is_some() || spec.host_path.is_some())
}

/// Checks that the pod's replacement can use the PV only on the same node.
fn check_pinned(pv: &PersistentVolume, pod: &Pod, state: &ClusterState) -> Result<(), Unfenced> {
    let nodes = state.nodes.all();
    let mut others = nodes.filter(|node| meta::name(&node.metadata) != meta::node_name(pod));
    if others.any(|node| is_accessible_from(node, pv)) {
        return Err(Unfenced::HostPath(meta::name(&pv.metadata).to_owned()));
    }
    Ok(())
}

/// Checks that the pod stores nothing at the path, which may be a mount of a network file system.
fn check_host_path(volume: &Volume, pod: &Pod) -> Result<(), Unfenced> {
    let type_ = volume.host_path.as_ref().and_then(|s| s.type_.as_deref());
    let containers = (pod.spec.iter()).flat_map(|spec| {
        spec.init_containers
            .iter()
            .flatten()
            .chain(&spec.containers)
    });
    let mut mounts = containers.flat_map(|c| c.volume_mounts.iter().flatten());
    if !matches!(type_, Some("Socket" | "CharDevice"))
        && mounts.any(|mount| mount.name == volume.name && mount.read_only != Some(true))
    {
        return Err(Unfenced::HostPath(volume.name.clone()));
    }
    Ok(())
}

/// Checks that no other node can mount the PV while its old node can still write to it.
pub fn check_pv(pv: &PersistentVolume, state: &ClusterState) -> Result<(), Unfenced> {
    let name = || meta::name(&pv.metadata).to_owned();
    let Some(spec) = &pv.spec else { return Ok(()) };
    let source = csi_source(pv).ok_or_else(|| Unfenced::NotAttached(name()))?;
    let driver = state.csi_drivers.get(&ObjectKey::new("", &source.driver));
    let fences = driver.and_then(|d| meta::annotation(&d.metadata, DETACH_FENCES_ANNOTATION));
    let mut modes = spec.access_modes.iter().flatten();
    if source.read_only == Some(true) {
        Ok(())
    } else if driver.is_some_and(|driver| driver.spec.attach_required == Some(false)) {
        Err(Unfenced::NotAttached(name()))
    } else if modes.any(|mode| mode.ends_with("Many")) {
        Err(Unfenced::Shared(name()))
    // Mutant M122: every driver is assumed to fence.
    } else if kontiki_base::mutant!("M122", fences == Some("true"), true) {
        Ok(())
    } else {
        Err(Unfenced::Driver(source.driver.clone()))
    }
}

/// Returns whether a volume without a PVC holds nothing that the pod writes and that outlives it.
pub fn is_private_or_read_only(volume: &Volume) -> bool {
    let read_only = [
        volume.csi.as_ref().and_then(|source| source.read_only),
        volume.nfs.as_ref().and_then(|source| source.read_only),
    ];
    read_only.contains(&Some(true))
        || volume.config_map.is_some()
        || volume.secret.is_some()
        || volume.projected.is_some()
        || volume.downward_api.is_some()
        || volume.image.is_some()
        || volume.empty_dir.is_some()
}
