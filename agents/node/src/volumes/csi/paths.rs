//! The staging paths and target paths of CSI volumes. Some drivers parse them, or mount only the
//! directories in which the kubelet keeps them.

use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::CSIPersistentVolumeSource;
use kontiki_model::attachment::attachment_name;
use sha2::{Digest as _, Sha256};

use crate::host::paths::RootDir;

/// The directory of CSI volumes, relative to the pod's directory.
pub(super) const CSI_VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
/// The mount point in a volume's directory. The record file is next to it.
pub(super) const TARGET_DIR: &str = "mount";
pub(super) const RECORD_FILE: &str = "vol_data.json";
/// The last component of a file system's staging path.
pub(super) const GLOBAL_MOUNT_DIR: &str = "globalmount";
const BLOCK_TARGETS_DIR: &str = "plugins/kubernetes.io/csi/volumeDevices/publish";

fn absolute(root_dir: &RootDir) -> PathBuf {
    std::path::absolute(&**root_dir).unwrap_or_else(|_| root_dir.to_path_buf())
}

/// Returns the staging path of a file system, where it is mounted once per node.
pub(super) fn staging_dir(root_dir: &RootDir, source: &CSIPersistentVolumeSource) -> PathBuf {
    let name = if root_dir.has_kubelet_layout() {
        format!("{:x}", Sha256::digest(&source.volume_handle))
    } else {
        attachment_name(&source.volume_handle, &source.driver, "")
    };
    let plugins = absolute(root_dir).join("plugins/kubernetes.io/csi");
    plugins
        .join(&source.driver)
        .join(name)
        .join(GLOBAL_MOUNT_DIR)
}

pub(super) fn block_staging_dir(root_dir: &RootDir, pv_name: &str) -> PathBuf {
    absolute(root_dir)
        .join("plugins/kubernetes.io/csi/volumeDevices/staging")
        .join(pv_name)
}

pub(super) fn block_target(root_dir: &RootDir, pv_name: &str, pod_uid: &str) -> PathBuf {
    absolute(root_dir)
        .join(BLOCK_TARGETS_DIR)
        .join(pv_name)
        .join(pod_uid)
}

/// Returns the directory with the record of the volume at `target`, if that path has the form of a
/// target path. Only the form is checked, because any other volume may be on a hung mount.
pub(super) fn volume_dir_of(target: &Path) -> Option<PathBuf> {
    let parent = target.parent()?;
    let base = parent.parent()?;
    if base.ends_with(BLOCK_TARGETS_DIR) {
        let root = base.ancestors().nth(BLOCK_TARGETS_DIR.split('/').count())?;
        let pod_dir = root.join("pods").join(target.file_name()?);
        return Some(pod_dir.join(CSI_VOLUMES_DIR).join(parent.file_name()?));
    }
    (target.ends_with(TARGET_DIR) && base.ends_with(CSI_VOLUMES_DIR)).then(|| parent.to_owned())
}

pub(in crate::volumes) fn is_target_path(path: &Path) -> bool {
    volume_dir_of(path).is_some()
}
