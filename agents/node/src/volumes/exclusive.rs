//! Enforces the access mode `ReadWriteOncePod` on the node.
//!
//! The scheduler enforces it too, but it sees neither a pod that is created with a `nodeName`, nor
//! the containers of a force-deleted pod.

use std::io;
use std::path::Path;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kontiki_model::{meta, pv_helpers};

use super::paths::links_dir;
use super::{csi, link};
use crate::host::blocking::{self, KeyedLocks};
use crate::host::checkpoint;
use crate::host::paths::{RootDir, pod_dir};

static PV_LOCKS: KeyedLocks = KeyedLocks::new();

/// Reserves a `ReadWriteOncePod` volume with a file that is removed with the pod's volumes.
///
/// # Errors
/// Fails while another pod has the volume.
pub(super) async fn reserve(
    pv: &PersistentVolume,
    pod: &Pod,
    root_dir: &RootDir,
) -> anyhow::Result<()> {
    let modes = pv.spec.as_ref().and_then(|s| s.access_modes.as_deref());
    if modes.unwrap_or_default() != ["ReadWriteOncePod"] {
        return Ok(());
    }
    let guard = PV_LOCKS.lock(meta::uid(&pv.metadata).0.as_ref()).await;
    let own_dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let links_dir = links_dir(root_dir);
    let pv = pv.clone();
    blocking::with_path(&root_dir.join("pods"), move |pods_dir| {
        // This work goes on if the caller is cancelled.
        let _guard = guard;
        for dir in checkpoint::list(pods_dir)? {
            ensure!(
                dir == own_dir || !has_volume(&dir.join(&links_dir), &pv)?,
                "volume uses the ReadWriteOncePod access mode and is already in use by another pod"
            );
        }
        let own_links = own_dir.join(links_dir);
        std::fs::create_dir_all(&own_links)
            .and_then(|()| std::fs::write(own_links.join(marker_name(&pv)), ""))
            .with_context(|| own_links.display().to_string())
    })
    .await
}

fn marker_name(pv: &PersistentVolume) -> String {
    format!("{}.exclusive", meta::uid(&pv.metadata).0)
}

/// Returns whether a pod has reserved or mounted the PV. A pod has no marker if the PV had another
/// access mode then, or if a release up to 0.3.0 mounted it.
fn has_volume(links_dir: &Path, pv: &PersistentVolume) -> io::Result<bool> {
    for path in checkpoint::list(links_dir)? {
        if path.ends_with(marker_name(pv)) || is_link_to(&path, pv)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Compares only CSI and `local` PVs, because the kubelet lets pods share a `hostPath` PV.
fn is_link_to(path: &Path, pv: &PersistentVolume) -> io::Result<bool> {
    use io::ErrorKind::{InvalidInput, NotFound};
    let target = match std::fs::read_link(path) {
        Err(e) if matches!(e.kind(), InvalidInput | NotFound) => return Ok(false),
        target => target?,
    };
    if let Some(source) = pv_helpers::csi_source(pv) {
        return csi::is_target_of(&target, source);
    }
    let local = pv.spec.as_ref().and_then(|spec| spec.local.as_ref());
    if local.is_none_or(|local| target != Path::new(&local.path)) {
        return Ok(false);
    }
    // Two PVs can have the same path.
    let claim = pv_helpers::claim_ref(pv).map(pv_helpers::claim_ref_key);
    let linked_claim = link::read_info(path)?.and_then(|info| info.local_claim);
    Ok(linked_claim.is_none() || linked_claim == claim.map(|key| (key.namespace, key.name)))
}
