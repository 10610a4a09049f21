//! The paths of a pod's volumes on the node.

use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, Volume};

use crate::host::paths::{RootDir, pod_dir};

fn dir_of_pod(root_dir: &RootDir, pod: &Pod) -> PathBuf {
    pod_dir(root_dir, pod.metadata.uid.as_deref().unwrap_or_default())
}

pub(super) const LOCAL_VOLUMES_DIR: &str = "kubernetes.io~local-volume";

/// The directory of the links to raw block volumes, relative to the pod's directory.
pub(super) const DEVICES_DIR: &str = "volumeDevices";

pub(super) const IMAGE_VOLUMES_DIR: &str = "kubernetes.io~image";

/// Returns whether a volume is stored elsewhere and reached through a symlink in the pod's
/// directory.
pub(super) fn is_linked(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() || volume.csi.is_some()
}

/// Returns the directory of the symlinks to PVC and CSI volumes, relative to the pod's directory.
/// The kubelet has no such links, so in its layout they stay out of `volumes`.
pub(super) fn links_dir(root_dir: &RootDir) -> PathBuf {
    if root_dir.has_kubelet_layout() {
        "volume-links".into()
    } else {
        Path::new("volumes").join(LOCAL_VOLUMES_DIR)
    }
}

/// Returns the directory of a pod's volumes of one type.
pub(super) fn plugin_dir(root_dir: &RootDir, pod: &Pod, plugin: &str) -> PathBuf {
    dir_of_pod(root_dir, pod).join("volumes").join(plugin)
}

/// Returns the directory of a volume, or the symlink for a linked volume.
pub(crate) fn volume_dir(root_dir: &RootDir, pod: &Pod, volume: &Volume) -> PathBuf {
    let plugin = if volume.empty_dir.is_some() {
        "kubernetes.io~empty-dir"
    } else if volume.image.is_some() {
        IMAGE_VOLUMES_DIR
    } else if is_linked(volume) {
        return dir_of_pod(root_dir, pod)
            .join(links_dir(root_dir))
            .join(&volume.name);
    } else if !root_dir.has_kubelet_layout() {
        "kubernetes.io~files"
    } else if volume.config_map.is_some() {
        "kubernetes.io~configmap"
    } else if volume.secret.is_some() {
        "kubernetes.io~secret"
    } else if volume.downward_api.is_some() {
        "kubernetes.io~downward-api"
    } else {
        "kubernetes.io~projected"
    };
    plugin_dir(root_dir, pod, plugin).join(&volume.name)
}

/// Returns the directory where subPaths are bind-mounted while a container starts.
pub(super) fn sub_paths_dir(root_dir: &RootDir, pod: &Pod, container: &str) -> PathBuf {
    dir_of_pod(root_dir, pod)
        .join(SUB_PATHS_DIR)
        .join(container)
}

/// The parent of [`sub_paths_dir`] in the pod's directory.
pub(super) const SUB_PATHS_DIR: &str = "volume-subpaths";

/// A path that could lead out of the directory that it is relative to.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("path {0:?} must be relative and must not contain '..'")]
pub(crate) struct UnsafePath(String);

/// Validates that a relative path stays inside its volume, and removes `.` components: `./data/`
/// becomes `data`.
///
/// # Errors
/// Fails if the path is absolute or contains `..`.
pub(crate) fn clean_relative_path(path: &str) -> Result<PathBuf, UnsafePath> {
    let mut clean = PathBuf::new();
    for component in Path::new(path).components() {
        match component {
            Component::Normal(name) => clean.push(name),
            Component::CurDir => {}
            _ => return Err(UnsafePath(path.to_owned())),
        }
    }
    Ok(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn relative_path_is_cleaned_and_cannot_escape() {
        for bad in ["/etc", "../x", "a/../../b", "a/.."] {
            assert!(clean_relative_path(bad).is_err(), "{bad}");
        }
        for (path, clean) in [
            ("a/b", "a/b"),
            ("./data", "data"),
            ("a/./b//", "a/b"),
            (".", ""),
            ("", ""),
            ("..a", "..a"),
        ] {
            assert_eq!(
                clean_relative_path(path),
                Ok(PathBuf::from(clean)),
                "{path}"
            );
        }
    }
}
