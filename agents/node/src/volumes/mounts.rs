//! Builds the CRI mounts and devices of a container from its `volumeMounts` and `volumeDevices`.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow};
use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeMount};
use kontiki_proto::cri as wire;

use super::paths::{clean_relative_path, is_linked, sub_paths_dir, volume_dir};
use super::{host_path, link, nested, pvc, subpath};
use crate::host::blocking;
use crate::host::paths::RootDir;
use crate::pod_spec::expansion::expand_with;
use crate::pod_spec::spec;

/// Returns the mounts of a container. `env_vars` is used to expand `subPathExpr`.
///
/// The caller must release the subPath bind mounts with [`release_sub_path_mounts`]. In the result,
/// `selinux_relabel` is whether the volume is relabelled on a node that uses SELinux.
///
/// # Errors
/// Fails if a mount names a volume that the pod does not have, or if its subPath leaves the volume.
pub async fn build_mounts(
    pod: &Pod,
    c: &Container,
    root_dir: &RootDir,
    env_vars: &BTreeMap<String, String>,
) -> anyhow::Result<Vec<wire::Mount>> {
    let mut cri_mounts = Vec::new();
    let mut file_volumes = Vec::new();
    for (index, mount) in c.volume_mounts.iter().flatten().enumerate() {
        let volumes = spec(pod).volumes.as_deref().unwrap_or_default();
        let volume = volumes
            .iter()
            .find(|v| v.name == mount.name)
            .with_context(|| format!("volume {:?} is not defined in the pod", mount.name))?;

        let mut host = match &volume.host_path {
            Some(host) => PathBuf::from(&host.path),
            None if is_linked(volume) => linked_path(pod, volume, root_dir, false).await?,
            None => volume_dir(root_dir, pod, volume),
        };
        if is_agent_managed(volume) && volume.image.is_none() {
            file_volumes.push(host.clone());
        }
        let selinux_relabel = needs_selinux_relabel(pod, volume, &host, root_dir).await?;
        let sub = resolve_sub_path(mount, env_vars)?;
        if !sub.as_os_str().is_empty() {
            let target = sub_paths_dir(root_dir, pod, &c.name).join(index.to_string());
            let relative_path = sub.clone();
            let create_missing = !is_agent_managed(volume);
            if let Some(source) = &volume.host_path {
                host_path::create_if_untyped(source).await?;
            }
            // Mounts that the container makes there must appear in the volume itself, so use the
            // real path. Only privileged containers may request this.
            let mounted = if mount.mount_propagation.as_deref() == Some("Bidirectional") {
                blocking::probe_volume(&host, move |host| {
                    subpath::resolve_host_path(host, &relative_path, create_missing)
                })
                .await
            } else {
                bind_sub_path(&host, relative_path, &target, create_missing).await
            };
            host = mounted.with_context(|| {
                format!(
                    "failed to prepare subPath {sub:?} of volume {:?}",
                    volume.name
                )
            })?;
        }
        let propagation = match mount.mount_propagation.as_deref() {
            Some("Bidirectional") => wire::MountPropagation::PropagationBidirectional,
            Some("HostToContainer") => wire::MountPropagation::PropagationHostToContainer,
            _ => wire::MountPropagation::PropagationPrivate,
        };
        cri_mounts.push(wire::Mount {
            container_path: if mount.mount_path.starts_with('/') {
                mount.mount_path.clone()
            } else {
                format!("/{}", mount.mount_path)
            },
            host_path: host.to_string_lossy().into_owned(),
            readonly: mount.read_only == Some(true)
                || is_agent_managed(volume)
                || pvc::is_read_only(volume),
            propagation: propagation.into(),
            selinux_relabel,
            ..Default::default()
        });
    }
    nested::create_mount_points(&cri_mounts, &file_volumes).await?;
    Ok(cri_mounts)
}

/// Bind-mounts the subPath `sub` of a volume at `target`. The lookup in the volume has a timeout,
/// so that a hung mount fails the container's start and the pod can still terminate.
async fn bind_sub_path(
    volume: &Path,
    sub: PathBuf,
    target: &Path,
    create_missing: bool,
) -> io::Result<PathBuf> {
    let opened = blocking::probe_volume(volume, move |volume| {
        subpath::open_for_mount(volume, &sub, create_missing)
    })
    .await?;
    blocking::change_volume(target, move |target| subpath::bind_mount(opened, target)).await
}

/// Returns whether the files of a volume get the pod's SELinux label. Relabelling a volume that the
/// pod does not own or cannot write would lock out its other users, or fail on a read-only file
/// system.
async fn needs_selinux_relabel(
    pod: &Pod,
    volume: &Volume,
    path: &Path,
    root_dir: &RootDir,
) -> anyhow::Result<bool> {
    if !is_linked(volume) {
        return Ok(volume.host_path.is_none() && volume.image.is_none());
    }
    let info = link::load_info(&volume_dir(root_dir, pod, volume)).await?;
    Ok(info.map_or_else(
        || path.starts_with(root_dir.data_dir()) && !pvc::is_read_only(volume),
        |info| info.relabel,
    ))
}

/// Returns the path of a linked volume, after checking that it is a block device if and only if
/// `as_device` is set.
async fn linked_path(
    pod: &Pod,
    volume: &Volume,
    root_dir: &RootDir,
    as_device: bool,
) -> anyhow::Result<PathBuf> {
    let name = &volume.name;
    let path = link::target(&volume_dir(root_dir, pod, volume))
        .await?
        .with_context(|| format!("volume {name:?} is not set up"))?;
    let is_device = blocking::probe_volume(&path, |path| {
        Ok(path.metadata()?.file_type().is_block_device())
    })
    .await;
    match (
        is_device.with_context(|| format!("volume {name:?} at {}", path.display()))?,
        as_device,
    ) {
        (true, false) => Err(anyhow!(
            "volume {name:?} is a block device: list it in volumeDevices, not in volumeMounts"
        )),
        (false, true) => Err(anyhow!(
            "volume {name:?} is not a block device: list it in volumeMounts, or use a PVC with \
             volumeMode Block"
        )),
        _ => Ok(path),
    }
}

/// Returns the raw block devices of a container.
///
/// # Errors
/// Fails if one of the volumes is not a block device.
pub async fn build_devices(
    pod: &Pod,
    c: &Container,
    root_dir: &RootDir,
) -> anyhow::Result<Vec<wire::Device>> {
    let mut cri_devices = Vec::new();
    for device in c.volume_devices.iter().flatten() {
        let volume = spec(pod)
            .volumes
            .iter()
            .flatten()
            .find(|v| v.name == device.name);
        let volume = volume
            .with_context(|| format!("volume {:?} is not defined in the pod", device.name))?;
        cri_devices.push(wire::Device {
            container_path: device.device_path.clone(),
            host_path: linked_path(pod, volume, root_dir, true)
                .await?
                .to_string_lossy()
                .into_owned(),
            permissions: if pvc::is_read_only(volume) {
                "r"
            } else {
                "mrw"
            }
            .to_owned(),
        });
    }
    Ok(cri_devices)
}

/// Adds the groups that the pod's PVs name to the supplemental groups of a container.
pub(crate) async fn add_pv_groups(
    pod: &Pod,
    root_dir: &RootDir,
    config: &mut wire::ContainerConfig,
) -> io::Result<()> {
    for volume in spec(pod).volumes.iter().flatten() {
        if is_linked(volume)
            && let Some(info) = link::load_info(&volume_dir(root_dir, pod, volume)).await?
            && let Some(gid) = info.gid.map(i64::from)
        {
            let linux = config.linux.get_or_insert_default();
            let security = linux.security_context.get_or_insert_default();
            if !security.supplemental_groups.contains(&gid) {
                security.supplemental_groups.push(gid);
            }
        }
    }
    Ok(())
}

/// Returns whether the agent provides the volume's files, so that the pod may not write them, as
/// for configMap, secret and image volumes.
fn is_agent_managed(volume: &Volume) -> bool {
    volume.empty_dir.is_none() && volume.host_path.is_none() && !is_linked(volume)
}

/// Returns the mount's `subPath` or its expanded `subPathExpr`. An empty path means the whole
/// volume.
fn resolve_sub_path(
    mount: &VolumeMount,
    env_vars: &BTreeMap<String, String>,
) -> anyhow::Result<PathBuf> {
    let Some(expression) = mount.sub_path_expr.as_deref().filter(|e| !e.is_empty()) else {
        return Ok(clean_relative_path(
            mount.sub_path.as_deref().unwrap_or_default(),
        )?);
    };
    let mut missing = BTreeSet::new();
    let expanded = expand_with(expression, |name| {
        let value = env_vars.get(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.insert(name.to_owned());
        }
        value.cloned()
    });
    if missing.is_empty() {
        return Ok(clean_relative_path(&expanded)?);
    }
    // With an empty value, several pods would share the same directory.
    Err(anyhow!(
        "missing value for {}",
        missing.into_iter().collect::<Vec<_>>().join(", ")
    ))
}

/// Unmounts the subPath bind mounts that the agent made for a container. Call this after the start
/// has succeeded or failed; a started container has its own copies of the mounts.
pub async fn release_sub_path_mounts(pod: &Pod, container: &str, root_dir: &RootDir) {
    if let Err(error) =
        blocking::change_volume(&sub_paths_dir(root_dir, pod, container), unmount_sub_paths).await
    {
        // The next start or the pod's teardown retries this.
        tracing::info!(
            pod = pod.metadata.name,
            container,
            %error,
            "cannot unmount a subPath bind mount"
        );
    }
}

fn unmount_sub_paths(dir: &Path) -> io::Result<()> {
    let entries = match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        subpath::unmount(&entry?.path())?;
    }
    std::fs::remove_dir(dir)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sub_path_is_expanded_and_rejects_variables_without_a_value() {
        let env_vars = BTreeMap::from([
            ("POD".to_owned(), "p1".to_owned()),
            ("EMPTY".to_owned(), String::new()),
        ]);
        let table = [
            (r#"{"subPathExpr":"logs/$(POD)"}"#, Ok("logs/p1")),
            (
                r#"{"subPathExpr":"$(POD)/$(NOPE)/$(EMPTY)"}"#,
                Err("missing value for EMPTY, NOPE"),
            ),
            (r#"{"subPathExpr":"$$(POD)"}"#, Ok("$(POD)")),
            (r#"{"subPath":"./data"}"#, Ok("data")),
            (r#"{"subPath":"$(NOPE)"}"#, Ok("$(NOPE)")),
            (
                r#"{"subPath":"../data"}"#,
                Err("path \"../data\" must be relative and must not contain '..'"),
            ),
            ("{}", Ok("")),
        ];
        for (mount, expected) in table {
            let mount: VolumeMount = serde_json::from_str(mount).unwrap();
            assert_eq!(
                resolve_sub_path(&mount, &env_vars).map_err(|e| format!("{e:#}")),
                expected.map(PathBuf::from).map_err(str::to_owned),
                "{mount:?}"
            );
        }
    }
}
