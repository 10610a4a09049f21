//! Makes the volumes of a pod, and brings the files in them up to date.

use std::io;
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Pod, Volume};
use nix::errno::Errno;
use nix::mount::MsFlags;

use super::disk::blocking;
use super::empty::Empty;
use super::place::{is_linked, volume_dir};
use super::sources::{Sources, is_secret};
use super::{atomic, claims, host, memory};
use crate::env::Situation;
use crate::lifecycle::spec;
use crate::objects::Objects;

/// Why a pod's volumes cannot be made; the message of a `FailedMount` event.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// Something that is referred to is missing or cannot be fetched, or the volume is of a sort that is not supported.
    #[error("MountVolume.SetUp failed for volume {volume:?} : {why}")]
    SetUp {
        /// The volume.
        volume: String,
        /// Why.
        why: String,
    },
    /// The disk.
    #[error("volume {volume:?}: {path}: {source}")]
    Io {
        /// The volume.
        volume: String,
        /// Where.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
}

/// The group that the pod's volumes belong to.
fn group(pod: &Pod) -> Option<u32> {
    u32::try_from(spec(pod).security_context.as_ref()?.fs_group?).ok()
}

fn is_files(volume: &Volume) -> bool {
    volume.config_map.is_some() || is_secret(volume)
}

/// Whether the pod has volumes whose files may change.
pub fn has_files(pod: &Pod) -> bool {
    spec(pod).volumes.iter().flatten().any(|volume| is_files(volume) || is_linked(volume))
}

/// Makes all volumes of a pod. Idempotent.
///
/// # Errors
/// The first volume that cannot be made.
pub async fn prepare(pod: &Pod, data_dir: &Path, at: &Situation, objects: &Objects) -> Result<(), VolumeError> {
    for volume in spec(pod).volumes.iter().flatten() {
        let dir = volume_dir(data_dir, pod, volume);
        let set_up = |why| VolumeError::SetUp { volume: volume.name.clone(), why };
        let io = |source| VolumeError::Io { volume: volume.name.clone(), path: dir.clone(), source };
        if let Some(source) = &volume.empty_dir {
            let empty = Empty::of(pod, source, at.allocatable.1, group(pod)).map_err(set_up)?;
            let target = dir.clone();
            blocking(move || empty.make(&target)).await.map_err(io)?;
        } else if let Some(source) = &volume.host_path {
            let (path, kind) = (source.path.clone(), source.type_.clone().unwrap_or_default());
            let checked = blocking(move || Ok::<_, io::Error>(host::check(&path, &kind))).await.map_err(io)?;
            checked.map_err(set_up)?;
        } else if volume.image.is_some() {
            // It is mounted when the images of a container are fetched.
            std::fs::create_dir_all(&dir).map_err(io)?;
        } else if is_linked(volume) {
            Box::pin(claims::prepare(pod, volume, &dir, data_dir, objects)).await.map_err(set_up)?;
        } else {
            let (target, secret) = (dir.clone(), is_secret(volume));
            if is_files(volume) {
                blocking(move || make_place(&target, secret)).await.map_err(io)?;
            }
            write(pod, volume, &dir, at, objects).await?;
        }
    }
    Ok(())
}

/// Brings the files of a pod's volumes up to date. Volumes that are not there any more are not made again: the pod may be going.
///
/// # Errors
/// The first volume whose files cannot be fetched or written. They stay as they are.
pub async fn refresh(pod: &Pod, data_dir: &Path, at: &Situation, objects: &Objects) -> Result<(), VolumeError> {
    for volume in spec(pod).volumes.iter().flatten().filter(|v| is_files(v)) {
        let dir = volume_dir(data_dir, pod, volume);
        if atomic::present(&dir).is_some() {
            write(pod, volume, &dir, at, objects).await?;
        }
    }
    // Last: a driver that fails must not keep the pod's token from being renewed.
    for volume in spec(pod).volumes.iter().flatten().filter(|v| is_linked(v)) {
        let refreshed = Box::pin(claims::refresh(pod, volume, &volume_dir(data_dir, pod, volume), data_dir, objects)).await;
        refreshed.map_err(|why| VolumeError::SetUp { volume: volume.name.clone(), why })?;
    }
    Ok(())
}

async fn write(pod: &Pod, volume: &Volume, dir: &Path, at: &Situation, objects: &Objects) -> Result<(), VolumeError> {
    let now = objects.now().0 / 1_000;
    let sources = Sources { pod, at, objects, present: atomic::present(dir), now };
    let files = sources.files(volume).await.map_err(|why| VolumeError::SetUp { volume: volume.name.clone(), why })?;
    let (target, group) = (dir.to_owned(), group(pod));
    let written = blocking(move || atomic::write(&target, &files, group)).await;
    written.map_err(|source| VolumeError::Io { volume: volume.name.clone(), path: dir.to_owned(), source })
}

/// Makes the directory for files. Secrets lie in memory, so that they are on no disk, in no backup, and gone with the machine.
fn make_place(dir: &Path, secret: bool) -> io::Result<()> {
    if atomic::present(dir).is_some() {
        // Containers have it mounted already, wherever it lies.
        return Ok(());
    }
    if !dir.exists() {
        std::fs::create_dir_all(dir.parent().unwrap_or(dir))?;
        atomic::make_dir(dir)?;
    }
    if secret {
        match memory::mount(dir, MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=755") {
            Err(e) if e.raw_os_error() == Some(Errno::EPERM as i32) && !nix::unistd::geteuid().is_root() => {
                tracing::warn!(dir = %dir.display(), "an agent that is not root cannot keep secrets in memory: these are written to the disk");
            }
            made => made?,
        }
    }
    Ok(())
}
