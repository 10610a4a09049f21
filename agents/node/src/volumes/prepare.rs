//! Sets up the volumes of a pod and refreshes their contents.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::anyhow;
use futures::future::join_all;
use k8s_openapi::api::core::v1::{Container, Pod, Volume};
use nix::errno::Errno;
use nix::mount::MsFlags;

use super::empty_dir::EmptyDir;
use super::paths::{is_linked, volume_dir};
use super::pod_certificate::PodCertificates;
use super::sources::{PayloadBuilder, is_secret};
use super::stats::volume_state;
use super::{atomic_writer, csi, host_path, pvc, tmpfs};
use crate::api::object_cache::ObjectCache;
use crate::host::blocking;
use crate::host::paths::RootDir;
use crate::metrics::{METRICS, timed};
use crate::pod_spec::downward_api::DownwardApiContext;
use crate::pod_spec::{containers, init_containers, spec};

/// A republish is abandoned after this time, because the next refresh of the pod's tokens waits for
/// the current one.
const REPUBLISH_TIMEOUT: Duration = Duration::from_secs(30);

/// A failure to set up a pod's volumes. The text becomes the message of a `FailedMount` event.
#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    /// A referenced object is missing or cannot be fetched, or the volume type is not supported.
    #[error("MountVolume.SetUp failed for volume {volume:?} : {cause:#}")]
    SetUp {
        volume: String,
        cause: anyhow::Error,
    },
    /// A file system operation failed.
    #[error("volume {volume:?}: {path}: {source}")]
    Io {
        volume: String,
        path: PathBuf,
        source: io::Error,
    },
    /// More than one volume failed.
    #[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
    Several(Vec<VolumeError>),
}

impl VolumeError {
    /// Returns whether the pod should fail, because its node cannot attach one of its volumes.
    pub(crate) fn is_attach_limit_exceeded(&self) -> bool {
        match self {
            Self::SetUp { cause, .. } => cause.is::<csi::AttachLimitExceeded>(),
            Self::Io { .. } => false,
            Self::Several(errors) => errors.iter().any(Self::is_attach_limit_exceeded),
        }
    }
}

fn combine_results(results: Vec<Result<(), VolumeError>>) -> Result<(), VolumeError> {
    let mut errors: Vec<VolumeError> = results.into_iter().filter_map(Result::err).collect();
    if errors.len() > 1 {
        Err(VolumeError::Several(errors))
    } else {
        errors.pop().map_or(Ok(()), Err)
    }
}

fn pod_fs_group(pod: &Pod) -> Option<u32> {
    u32::try_from(spec(pod).security_context.as_ref()?.fs_group?).ok()
}

fn is_file_volume(volume: &Volume) -> bool {
    volume.config_map.is_some() || is_secret(volume)
}

/// Returns whether the pod has volumes whose contents may need a refresh.
pub fn has_refreshable_volumes(pod: &Pod) -> bool {
    spec(pod)
        .volumes
        .iter()
        .flatten()
        .any(|volume| is_file_volume(volume) || is_linked(volume))
}

fn is_used_by(container: &Container, volume: &Volume) -> bool {
    let mounts = container.volume_mounts.iter().flatten().map(|m| &m.name);
    let devices = container.volume_devices.iter().flatten().map(|d| &d.name);
    mounts.chain(devices).any(|name| *name == volume.name)
}

/// Returns whether a volume must be set up before the pod starts. An image volume only gets its
/// mount point then, which an ephemeral container needs before its other volumes.
pub fn is_needed(pod: &Pod, volume: &Volume) -> bool {
    let mut all = init_containers(pod).iter().chain(containers(pod));
    volume.image.is_some() || all.any(|container| is_used_by(container, volume))
}

/// Sets up the volumes that `container` uses and [`prepare`] has skipped. Idempotent.
///
/// # Errors
/// Returns the error of the first volume that could not be set up.
pub async fn prepare_for_ephemeral_container(
    pod: &Pod,
    container: &Container,
    root_dir: &RootDir,
    downward_api: &DownwardApiContext,
    objects: &ObjectCache,
    certificates: &PodCertificates,
) -> Result<(), VolumeError> {
    for volume in spec(pod).volumes.iter().flatten() {
        if is_used_by(container, volume) && !is_needed(pod, volume) {
            Box::pin(prepare_one(
                pod,
                volume,
                root_dir,
                downward_api,
                objects,
                certificates,
            ))
            .await?;
        }
    }
    Ok(())
}

/// Sets up the volumes that a pod needs, concurrently and independently of each other. Idempotent.
///
/// # Errors
/// Returns the errors of all volumes that could not be set up.
pub async fn prepare(
    pod: &Pod,
    root_dir: &RootDir,
    downward_api: &DownwardApiContext,
    objects: &ObjectCache,
    certificates: &PodCertificates,
) -> Result<(), VolumeError> {
    let tasks: Vec<_> = spec(pod)
        .volumes
        .iter()
        .flatten()
        .filter(|volume| is_needed(pod, volume))
        .map(|volume| async move {
            let set_up = prepare_one(pod, volume, root_dir, downward_api, objects, certificates);
            let (result, elapsed) = timed(objects.env(), set_up).await;
            let (plugin, _) = volume_state(root_dir, pod, volume).await;
            METRICS.record_volume_mount(plugin, elapsed, result.is_ok());
            result
        })
        .collect();
    combine_results(join_all(tasks).await)
}

async fn prepare_one(
    pod: &Pod,
    volume: &Volume,
    root_dir: &RootDir,
    downward_api: &DownwardApiContext,
    objects: &ObjectCache,
    certificates: &PodCertificates,
) -> Result<(), VolumeError> {
    let dir = volume_dir(root_dir, pod, volume);
    let set_up_error = |cause| VolumeError::SetUp {
        volume: volume.name.clone(),
        cause,
    };
    let io_error = |source| VolumeError::Io {
        volume: volume.name.clone(),
        path: dir.clone(),
        source,
    };
    if let Some(source) = &volume.empty_dir {
        let empty_dir = EmptyDir::of(pod, source, downward_api.allocatable.1, pod_fs_group(pod))
            .map_err(set_up_error)?;
        blocking::with_path(&dir, move |dir| empty_dir.set_up(dir))
            .await
            .map_err(io_error)
    } else if let Some(source) = &volume.host_path {
        host_path::prepare(source).await.map_err(set_up_error)
    } else if volume.image.is_some() {
        // The image is mounted later, when a container's images are pulled.
        tokio::fs::create_dir_all(&dir).await.map_err(io_error)
    } else if is_linked(volume) {
        Box::pin(pvc::prepare(pod, volume, &dir, root_dir, objects))
            .await
            .map_err(set_up_error)
    } else {
        // A simulation must not mount anything on the host that runs it.
        let in_memory = is_secret(volume) && kontiki_proto::process::current().is_none();
        if is_file_volume(volume) {
            blocking::with_path(&dir, move |dir| create_files_dir(dir, in_memory))
                .await
                .map_err(io_error)?;
        }
        let current_dir = blocking::with_path(&dir, atomic_writer::current_data_dir).await;
        write_volume_files(
            volume,
            &dir,
            PayloadBuilder {
                pod,
                downward_api,
                objects,
                certificates,
                current_dir,
                now: objects.now().0 / 1_000,
            },
        )
        .await
    }
}

/// Refreshes the contents of a pod's volumes, concurrently and independently of each other. Volumes
/// that no longer exist are not recreated, because the pod may be terminating.
///
/// # Errors
/// Returns the errors of all volumes whose files could not be fetched or written. Those volumes
/// keep their contents.
pub async fn refresh(
    pod: &Pod,
    root_dir: &RootDir,
    downward_api: &DownwardApiContext,
    objects: &ObjectCache,
    certificates: &PodCertificates,
) -> Result<(), VolumeError> {
    let tasks: Vec<_> = spec(pod)
        .volumes
        .iter()
        .flatten()
        .map(|volume| refresh_one(pod, volume, root_dir, downward_api, objects, certificates))
        .collect();
    // Mutant M91: a volume that cannot be refreshed freezes the volumes after it.
    kontiki_base::mutant!("M91", combine_results(join_all(tasks).await), {
        for task in tasks {
            task.await?;
        }
        Ok(())
    })
}

async fn refresh_one(
    pod: &Pod,
    volume: &Volume,
    root_dir: &RootDir,
    downward_api: &DownwardApiContext,
    objects: &ObjectCache,
    certificates: &PodCertificates,
) -> Result<(), VolumeError> {
    let dir = volume_dir(root_dir, pod, volume);
    if is_linked(volume) {
        let refreshed = tokio::time::timeout(
            REPUBLISH_TIMEOUT,
            Box::pin(pvc::refresh(pod, volume, &dir, root_dir, objects)),
        )
        .await;
        let refreshed = refreshed.unwrap_or_else(|_| {
            Err(anyhow!(
                "the volume was not republished within {REPUBLISH_TIMEOUT:?}"
            ))
        });
        return refreshed.map_err(|cause| VolumeError::SetUp {
            volume: volume.name.clone(),
            cause,
        });
    }
    if is_file_volume(volume)
        && let Some(current_dir) = blocking::with_path(&dir, atomic_writer::current_data_dir).await
    {
        write_volume_files(
            volume,
            &dir,
            PayloadBuilder {
                pod,
                downward_api,
                objects,
                certificates,
                current_dir: Some(current_dir),
                now: objects.now().0 / 1_000,
            },
        )
        .await?;
    }
    Ok(())
}

async fn write_volume_files(
    volume: &Volume,
    dir: &Path,
    sources: PayloadBuilder<'_>,
) -> Result<(), VolumeError> {
    let files = sources
        .build_files(volume)
        .await
        .map_err(|cause| VolumeError::SetUp {
            volume: volume.name.clone(),
            cause,
        })?;
    let group = pod_fs_group(sources.pod);
    let written =
        blocking::with_path(dir, move |dir| atomic_writer::write(dir, &files, group)).await;
    written.map_err(|source| VolumeError::Io {
        volume: volume.name.clone(),
        path: dir.to_owned(),
        source,
    })
}

/// Creates the directory of a file volume. Secrets are kept in a tmpfs, so that they are never on
/// disk or in a backup, and are lost when the host shuts down.
fn create_files_dir(dir: &Path, in_memory: bool) -> io::Result<()> {
    if atomic_writer::current_data_dir(dir).is_some() {
        // Containers already have this directory mounted, so keep its current backing storage.
        return Ok(());
    }
    if !dir.exists() {
        std::fs::create_dir_all(dir.parent().unwrap_or(dir))?;
        atomic_writer::create_dir_with_mode(dir)?;
    }
    if in_memory {
        match tmpfs::mount(dir, MsFlags::MS_NOSUID | MsFlags::MS_NODEV, "mode=755") {
            Err(e)
                if e.raw_os_error() == Some(Errno::EPERM as i32)
                    && !nix::unistd::geteuid().is_root() =>
            {
                tracing::warn!(
                    dir = %dir.display(),
                    "cannot mount a tmpfs for secrets because the agent is not running as root; \
                     writing them to disk"
                );
            }
            result => result?,
        }
    }
    Ok(())
}
