//! Volumes that show the files of an image. They are the runtime's own layers, mounted read-only: nothing is copied.

use std::io;
use std::path::Path;

use k8s_openapi::api::core::v1::{Pod, Volume};
use kontiki_control::meta;
use kontiki_proto::snapshots::Mount;
use nix::mount::MsFlags;
use tokio::sync::Mutex;

use super::memory;
use super::place::{IMAGES, pod_dir, volume_dir};
use super::remove::unmount_below;
use crate::runtime::PodRuntime;
use crate::{blocking, note};

/// The kernel reads one page of options, and drops the rest: layers would be missing.
const OPTION_BYTES: usize = 4_095;

/// Containers of one pod start at the same time.
static ONE_BY_ONE: Mutex<()> = Mutex::const_new(());

/// What the runtime keeps the layers under.
fn key(uid: &str, dir: &Path) -> String {
    format!("kontiki-{uid}-{}", dir.file_name().unwrap_or_default().display())
}

/// Whether the pod has the volume. It keeps what it has, whatever becomes of the tag.
pub(crate) async fn is_mounted(data_dir: &Path, pod: &Pod, volume: &Volume) -> io::Result<bool> {
    blocking::with_path(&volume_dir(data_dir, pod, volume), |dir| memory::is_mounted(&dir.canonicalize()?)).await
}

/// Mounts an image that is present.
pub(crate) async fn mount(runtime: &dyn PodRuntime, data_dir: &Path, pod: &Pod, volume: &Volume, image: &str) -> io::Result<()> {
    let _mine = ONE_BY_ONE.lock().await;
    // The view is found again by its directory: this fails if the pod has ended meanwhile and no longer has one.
    if is_mounted(data_dir, pod, volume).await? {
        return Ok(());
    }
    let dir = volume_dir(data_dir, pod, volume);
    let key = key(&meta::uid(&pod.metadata).0, &dir);
    runtime.drop_view(&key).await.map_err(io::Error::other)?;
    let mounts = runtime.view_image(image, &key).await.map_err(io::Error::other)?;
    blocking::run(move || mounts.iter().try_for_each(|layers| mount_layers(layers, &dir))).await
}

fn mount_layers(layers: &Mount, dir: &Path) -> io::Result<()> {
    let (none, source, sealed) = (None::<&str>, Some(layers.source.as_str()), MsFlags::MS_RDONLY | MsFlags::MS_NODEV | MsFlags::MS_NOSUID);
    if layers.r#type == "bind" {
        nix::mount::mount(source, dir, none, MsFlags::MS_BIND, none)?;
        return Ok(nix::mount::mount(none, dir, none, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | sealed, none)?);
    }
    let options = layers.options.join(",");
    if options.len() > OPTION_BYTES {
        return Err(io::Error::other("the image has too many layers to be a volume: build it with fewer"));
    }
    Ok(nix::mount::mount(source, dir, Some(layers.r#type.as_str()), sealed, Some(options.as_str()))?)
}

/// Lets all images of a pod go.
pub(crate) async fn unmount(runtime: &dyn PodRuntime, data_dir: &Path, uid: &str) -> io::Result<()> {
    let all = pod_dir(data_dir, uid).join("volumes").join(IMAGES);
    if !tokio::fs::try_exists(&all).await? {
        return Ok(());
    }
    let _mine = ONE_BY_ONE.lock().await;
    for dir in blocking::with_path(&all, note::list).await? {
        let key = key(uid, &dir);
        blocking::with_path(&dir, unmount_below).await?;
        runtime.drop_view(&key).await.map_err(io::Error::other)?;
    }
    tokio::fs::remove_dir_all(all).await
}
