//! The agent's directories, which several components share.

use std::ops::Deref;
use std::path::{Path, PathBuf};

/// The file in a pod's directory that its containers see as `/etc/hosts`.
pub(crate) const HOSTS_FILE: &str = "etc-hosts";

/// The directories of the root directory that the manifests of plugins mount.
pub(crate) const PLUGIN_DIRS: [&str; 4] = [
    "plugins",
    "plugins_registry",
    "device-plugins",
    "pod-resources",
];

/// The directory of pods and plugin sockets, which is the kubelet's `--root-dir`. Dereferences to
/// its path.
#[derive(Clone, Debug)]
pub struct RootDir {
    /// `None` on a node that keeps these files in its data directory.
    path: Option<PathBuf>,
    data_dir: PathBuf,
}

impl RootDir {
    /// Uses `path` with the kubelet's layout. Without a path, uses the data directory with the
    /// layout of earlier versions, so that running pods keep their volumes across an upgrade and a
    /// rollback.
    pub fn new(path: Option<&Path>, data_dir: &Path) -> Self {
        Self {
            path: path.map(Path::to_owned),
            data_dir: data_dir.to_owned(),
        }
    }

    /// Returns the directory of the agent's own files and of the volumes that it provisions.
    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    pub(crate) fn has_kubelet_layout(&self) -> bool {
        self.path.is_some()
    }
}

impl Deref for RootDir {
    type Target = Path;

    fn deref(&self) -> &Path {
        self.path.as_deref().unwrap_or(&self.data_dir)
    }
}

/// Returns the directory of a pod's volumes and other files.
pub fn pod_dir(root_dir: &RootDir, uid: &str) -> PathBuf {
    root_dir.join("pods").join(uid)
}
