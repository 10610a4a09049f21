//! Records a volume that is outside its pod's directory, as a symlink to the volume and a JSON file
//! next to the symlink.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::{Deserialize, Serialize};

use super::local_mount::LocalMount;
use super::paths::links_dir;
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint};

/// Volume names contain no dots, so no link has this extension.
const INFO_EXTENSION: &str = "json";

/// The properties of the PersistentVolume that the agent needs again later. Releases up to 0.2.0
/// did not write this file, and only the pod's spec could complete it.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LinkInfo {
    /// Whether the runtime gives the files the pod's SELinux label.
    pub(super) relabel: bool,
    /// Namespace and name of the PVC, if this is a `local` volume that an administrator can
    /// enlarge.
    pub(super) local_claim: Option<(String, String)>,
    /// Name of the PV, if it is also bind-mounted in the pod's directory.
    pub(super) mounted_pv: Option<String>,
    /// The mount that the link leads to, if the agent has made it.
    pub(super) mount: Option<LocalMount>,
    /// The supplemental group that the PV gives to the pod's containers.
    pub(super) gid: Option<u32>,
}

/// Writes the info file and then the symlink, whose existence means that the volume is ready.
pub(super) async fn create(link: &Path, target: PathBuf, info: &LinkInfo) -> anyhow::Result<()> {
    checkpoint::save(&link.with_extension(INFO_EXTENSION), info).await?;
    let created = blocking::with_path(link, |link| std::os::unix::fs::symlink(target, link)).await;
    created.with_context(|| link.display().to_string())
}

/// Returns the path of the volume, or `None` if it is not ready. Does not access the volume itself.
pub(super) async fn target(link: &Path) -> anyhow::Result<Option<PathBuf>> {
    match blocking::with_path(link, |link| std::fs::read_link(link)).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        target => target.map(Some).with_context(|| link.display().to_string()),
    }
}

pub(super) async fn load_info(link: &Path) -> io::Result<Option<LinkInfo>> {
    checkpoint::load(&link.with_extension(INFO_EXTENSION)).await
}

/// Like [`load_info`], but blocks on file I/O.
pub(super) fn read_info(link: &Path) -> io::Result<Option<LinkInfo>> {
    checkpoint::read(&link.with_extension(INFO_EXTENSION))
}

/// Reads the info files of all pods. Blocks on file I/O.
pub(super) fn load_all_infos(root_dir: &RootDir) -> io::Result<Vec<LinkInfo>> {
    let mut infos = Vec::new();
    for pod in checkpoint::list(&root_dir.join("pods"))? {
        for path in checkpoint::list(&pod.join(links_dir(root_dir)))? {
            if path
                .extension()
                .is_some_and(|extension| extension == INFO_EXTENSION)
            {
                infos.extend(checkpoint::read::<LinkInfo>(&path)?);
            }
        }
    }
    Ok(infos)
}
