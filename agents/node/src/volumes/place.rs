//! Where the volumes of a pod stand on the node.

use std::path::{Component, Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, Volume};

/// The directory of a pod's volumes and other files.
pub fn pod_dir(data_dir: &Path, uid: &str) -> PathBuf {
    data_dir.join("pods").join(uid)
}

fn own_dir(data_dir: &Path, pod: &Pod) -> PathBuf {
    pod_dir(data_dir, pod.metadata.uid.as_deref().unwrap_or_default())
}

/// The directory of the links to volumes behind claims.
pub(super) const CLAIMED: &str = "kubernetes.io~local-volume";

/// The directory of volumes that are images.
pub(super) const IMAGES: &str = "kubernetes.io~image";

/// Whether a volume lies elsewhere, and a link says where.
pub(super) fn is_linked(volume: &Volume) -> bool {
    volume.persistent_volume_claim.is_some() || volume.ephemeral.is_some() || volume.csi.is_some()
}

/// Where a volume stands; of one behind a claim, the link to it.
pub(crate) fn volume_dir(data_dir: &Path, pod: &Pod, volume: &Volume) -> PathBuf {
    let plugin = if volume.empty_dir.is_some() {
        "kubernetes.io~empty-dir"
    } else if volume.image.is_some() {
        IMAGES
    } else if is_linked(volume) {
        CLAIMED
    } else {
        "kubernetes.io~files"
    };
    own_dir(data_dir, pod).join("volumes").join(plugin).join(&volume.name)
}

/// Where parts of volumes are mounted while a container of the pod starts.
pub(super) fn parts_dir(data_dir: &Path, pod: &Pod, container: &str) -> PathBuf {
    own_dir(data_dir, pod).join(PARTS).join(container)
}

/// The directory of [`parts_dir`] in that of a pod.
pub(super) const PARTS: &str = "volume-subpaths";

/// A relative path that stays inside the volume, without the dots that change nothing: `./data/` is `data`.
///
/// # Errors
/// If it is absolute, or goes up.
pub(crate) fn inside(path: &str) -> Result<PathBuf, String> {
    let mut clean = PathBuf::new();
    for part in Path::new(path).components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::CurDir => {}
            _ => return Err(format!("path {path:?} must be relative and must not contain '..'")),
        }
    }
    Ok(clean)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_stay_inside() {
        for bad in ["/etc", "../x", "a/../../b", "a/.."] {
            assert!(inside(bad).is_err(), "{bad}");
        }
        for (path, clean) in [("a/b", "a/b"), ("./data", "data"), ("a/./b//", "a/b"), (".", ""), ("", ""), ("..a", "..a")] {
            assert_eq!(inside(path), Ok(PathBuf::from(clean)), "{path}");
        }
    }
}
