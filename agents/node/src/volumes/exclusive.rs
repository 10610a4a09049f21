//! Enforces the access mode `ReadWriteOncePod` on the node.
//!
//! The scheduler enforces it too, but it sees neither a pod that is created with a `nodeName`, nor
//! the containers of a force-deleted pod.

use std::path::Path;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kontiki_control::meta;

use super::paths::links_dir;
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
    let pv_uid = meta::uid(&pv.metadata).0;
    let marker = links_dir(root_dir).join(format!("{pv_uid}.exclusive"));
    let own_dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let guard = PV_LOCKS.lock(pv_uid.as_ref()).await;
    blocking::with_path(&root_dir.join("pods"), move |pods_dir| {
        // This work goes on if the caller is cancelled.
        let _guard = guard;
        create_only_marker(pods_dir, &own_dir, &marker)
    })
    .await
}

fn create_only_marker(pods_dir: &Path, own_dir: &Path, marker: &Path) -> anyhow::Result<()> {
    for dir in checkpoint::list(pods_dir)? {
        ensure!(
            dir == own_dir || !dir.is_dir() || !dir.join(marker).try_exists()?,
            "volume uses the ReadWriteOncePod access mode and is already in use by another pod"
        );
    }
    let file = own_dir.join(marker);
    std::fs::create_dir_all(file.parent().unwrap_or(own_dir))
        .and_then(|()| std::fs::write(&file, ""))
        .with_context(|| file.display().to_string())
}
