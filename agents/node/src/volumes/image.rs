//! Image volumes. They mount the runtime's own image layers read-only, so nothing is copied.

use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, Volume};
use kontiki_model::meta;
use kontiki_proto::snapshots::Mount;
use nix::mount::MsFlags;
use tokio::sync::Mutex;

use super::paths::{IMAGE_VOLUMES_DIR, volume_dir};
use super::remove::unmount_below;
use super::tmpfs;
use crate::host::paths::{RootDir, pod_dir};
use crate::host::{blocking, checkpoint};
use crate::runtime::PodRuntime;

/// The kernel reads only one page of mount options and drops the rest, which would omit layers.
const MAX_MOUNT_OPTIONS_BYTES: usize = 4_095;

/// Serializes mounting and unmounting, because the containers of a pod start concurrently.
static MOUNT_LOCK: Mutex<()> = Mutex::const_new(());

/// Returns the key of the volume's snapshot view in the runtime.
fn snapshot_key(uid: &str, dir: &Path) -> String {
    format!(
        "kontiki-{uid}-{}",
        dir.file_name().unwrap_or_default().display()
    )
}

/// Returns whether the volume is mounted. A mounted volume keeps its content even if the image's
/// tag changes.
pub(crate) async fn is_mounted(root_dir: &RootDir, pod: &Pod, volume: &Volume) -> io::Result<bool> {
    blocking::with_path(&volume_dir(root_dir, pod, volume), |dir| {
        tmpfs::is_mounted(&dir.canonicalize()?)
    })
    .await
}

/// Mounts an image that has already been pulled.
pub(crate) async fn mount(
    runtime: &dyn PodRuntime,
    root_dir: &RootDir,
    pod: &Pod,
    volume: &Volume,
    image: &str,
) -> io::Result<()> {
    let _guard = MOUNT_LOCK.lock().await;
    // Cleanup finds the view through its directory. This call fails if the pod has terminated in
    // the meantime and the directory is gone.
    if is_mounted(root_dir, pod, volume).await? {
        return Ok(());
    }
    let dir = volume_dir(root_dir, pod, volume);
    let key = snapshot_key(&meta::uid(&pod.metadata).0, &dir);
    runtime
        .remove_image_view(&key)
        .await
        .map_err(io::Error::other)?;
    let mounts = runtime
        .create_image_view(image, &key)
        .await
        .map_err(io::Error::other)?;
    blocking::run(move || {
        mounts
            .iter()
            .try_for_each(|layers| mount_layers(layers, &dir))
    })
    .await
}

fn mount_layers(layers: &Mount, dir: &Path) -> io::Result<()> {
    let none = None::<&str>;
    let source = Some(layers.source.as_str());
    let read_only_flags = MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID;
    if layers.r#type == "bind" {
        nix::mount::mount(source, dir, none, MsFlags::MS_BIND, none)?;
        return Ok(nix::mount::mount(
            none,
            dir,
            none,
            MsFlags::MS_BIND | MsFlags::MS_REMOUNT | read_only_flags,
            none,
        )?);
    }
    let options = layers.options.join(",");
    if options.len() > MAX_MOUNT_OPTIONS_BYTES {
        return Err(io::Error::other(
            "the image has too many layers to be mounted as a volume: rebuild it with fewer layers",
        ));
    }
    Ok(nix::mount::mount(
        source,
        dir,
        Some(layers.r#type.as_str()),
        read_only_flags,
        Some(options.as_str()),
    )?)
}

/// Unmounts all image volumes of a pod and removes their snapshot views.
pub(crate) async fn unmount(
    runtime: &dyn PodRuntime,
    root_dir: &RootDir,
    uid: &str,
) -> io::Result<()> {
    let images_dir = pod_dir(root_dir, uid)
        .join("volumes")
        .join(IMAGE_VOLUMES_DIR);
    if !tokio::fs::try_exists(&images_dir).await? {
        return Ok(());
    }
    let _guard = MOUNT_LOCK.lock().await;
    for dir in blocking::with_path(&images_dir, checkpoint::list).await? {
        let key = snapshot_key(uid, &dir);
        blocking::with_path(&dir, unmount_below).await?;
        runtime
            .remove_image_view(&key)
            .await
            .map_err(io::Error::other)?;
    }
    tokio::fs::remove_dir_all(images_dir).await
}
