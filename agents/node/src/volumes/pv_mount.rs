//! Bind-mounts a `local` PV into its pod's directory, under the PV's name, as the kubelet does.
//!
//! Containers do not use this mount. It exists for backup tools such as Velero, which read a pod's
//! volumes from `pods/UID/volumes/*/PV`.

use std::io;
use std::path::Path;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::Pod;
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::paths::{LOCAL_VOLUMES_DIR, clean_relative_path, plugin_dir};
use super::tmpfs;
use crate::host::blocking;
use crate::host::paths::RootDir;

/// Mounts the directory `source` for the PV `pv_name`, unless it is already mounted.
pub(super) async fn ensure(
    root_dir: &RootDir,
    pod: &Pod,
    pv_name: &str,
    source: &Path,
) -> anyhow::Result<()> {
    let name = clean_relative_path(pv_name)?;
    ensure!(
        name.components().count() == 1,
        "PV name {pv_name:?} is not a valid directory name"
    );
    let target = plugin_dir(root_dir, pod, LOCAL_VOLUMES_DIR).join(name);
    let source = source.to_owned();
    blocking::change_volume(&target, move |target| bind(&source, target))
        .await
        .with_context(|| format!("cannot mount PV {pv_name} at {}", target.display()))
}

fn bind(source: &Path, target: &Path) -> io::Result<()> {
    std::fs::create_dir_all(target)?;
    if tmpfs::is_mounted(&target.canonicalize()?)? {
        return Ok(());
    }
    let none = None::<&str>;
    match mount(Some(source), target, none, MsFlags::MS_BIND, none) {
        // Backup tools must not find an empty directory and take it for the volume.
        Err(Errno::EPERM) if !nix::unistd::geteuid().is_root() => std::fs::remove_dir(target),
        result => Ok(result?),
    }
}
