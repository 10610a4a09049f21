//! Bind-mounts a `local` PV into its pod's directory, under the PV's name, as the kubelet does.
//!
//! Containers do not use this mount. It exists for backup tools such as Velero, which read a pod's
//! volumes from `pods/UID/volumes/*/PV`, and its raw block volumes from
//! `pods/UID/volumeDevices/*/PV`.

use std::io;
use std::path::Path;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::{PersistentVolume, Pod};
use kontiki_model::{meta, pv_helpers};
use nix::errno::Errno;
use nix::mount::{MsFlags, mount};

use super::paths::{DEVICES_DIR, LOCAL_VOLUMES_DIR, clean_relative_path, plugin_dir};
use super::tmpfs;
use crate::host::blocking;
use crate::host::paths::{RootDir, pod_dir};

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

/// Creates the symlink to the `device` of a raw block PV.
pub(super) async fn link_device(
    root_dir: &RootDir,
    pod: &Pod,
    pv: &PersistentVolume,
    device: &Path,
) -> anyhow::Result<()> {
    let pod_dir = pod_dir(root_dir, &meta::uid(&pod.metadata).0);
    let plugin = pv_helpers::csi_source(pv).map_or(LOCAL_VOLUMES_DIR, |_| "kubernetes.io~csi");
    let dir = pod_dir.join(DEVICES_DIR).join(plugin);
    let link = dir.join(clean_relative_path(meta::name(&pv.metadata))?);
    // A relative link also works for tools that mount the pods' directory at another path.
    let target = device
        .strip_prefix(&pod_dir)
        .map_or_else(|_| device.to_owned(), |path| Path::new("../..").join(path));
    let linked = blocking::with_path(&link, move |link| {
        std::fs::create_dir_all(dir)?;
        match std::os::unix::fs::symlink(target, link) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => Ok(()),
            result => result,
        }
    });
    linked.await.with_context(|| link.display().to_string())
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
