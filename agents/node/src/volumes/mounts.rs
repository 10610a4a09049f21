//! What a container gets to see of the pod's volumes.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use k8s_openapi::api::core::v1::{Container, Pod, Volume, VolumeMount};
use kontiki_proto::cri as wire;

use super::claims;
use super::disk::blocking;
use super::place::{inside, parts_dir, volume_dir};
use super::subpath;
use crate::env::expand_with;
use crate::lifecycle::spec;

/// The mounts of a container. `known` are its variables. What is mounted for parts of volumes is taken back with [`mounted`].
///
/// # Errors
/// If a mount names a volume that the pod has not, or leaves its volume.
pub async fn mounts(pod: &Pod, c: &Container, data_dir: &Path, known: &BTreeMap<String, String>) -> Result<Vec<wire::Mount>, String> {
    let mut all = Vec::new();
    for (index, mount) in c.volume_mounts.iter().flatten().enumerate() {
        let volumes = spec(pod).volumes.as_deref().unwrap_or_default();
        let volume = volumes.iter().find(|v| v.name == mount.name).ok_or_else(|| format!("volume {:?} is not in the pod", mount.name))?;
        let behind_claim = claims::claim_of(pod, volume).is_some();
        let mut host = match &volume.host_path {
            Some(host) => PathBuf::from(&host.path),
            None if behind_claim => {
                let link = volume_dir(data_dir, pod, volume);
                tokio::fs::read_link(&link).await.map_err(|e| format!("volume {:?} is not there: {e}", volume.name))?
            }
            None => volume_dir(data_dir, pod, volume),
        };
        let sub = sub_path(mount, known)?;
        if !sub.as_os_str().is_empty() {
            let target = parts_dir(data_dir, pod, &c.name).join(index.to_string());
            let (part, make) = (sub.clone(), !is_agents(volume));
            // What a container mounts there is to appear in the volume itself. Only privileged ones may ask for this.
            let through = mount.mount_propagation.as_deref() == Some("Bidirectional");
            let mounted =
                blocking(
                    move || {
                        if through { subpath::find_part(&host, &part, make) } else { subpath::mount_part(&host, &part, &target, make) }
                    },
                );
            let mounted = mounted.await;
            host = mounted.map_err(|e: std::io::Error| format!("failed to prepare subPath {sub:?} of volume {:?}: {e}", volume.name))?;
        }
        let propagation = match mount.mount_propagation.as_deref() {
            Some("Bidirectional") => wire::MountPropagation::PropagationBidirectional,
            Some("HostToContainer") => wire::MountPropagation::PropagationHostToContainer,
            _ => wire::MountPropagation::PropagationPrivate,
        };
        all.push(wire::Mount {
            container_path: if mount.mount_path.starts_with('/') { mount.mount_path.clone() } else { format!("/{}", mount.mount_path) },
            host_path: host.to_string_lossy().into_owned(),
            readonly: mount.read_only == Some(true) || is_agents(volume) || claims::is_read_only(volume),
            propagation: propagation.into(),
            ..Default::default()
        });
    }
    Ok(all)
}

/// Whether the files in it are the agent's to write: those of config maps and secrets.
fn is_agents(volume: &Volume) -> bool {
    volume.empty_dir.is_none() && volume.host_path.is_none() && volume.persistent_volume_claim.is_none() && volume.ephemeral.is_none()
}

/// The part of the volume that is meant; empty: all of it.
fn sub_path(mount: &VolumeMount, known: &BTreeMap<String, String>) -> Result<PathBuf, String> {
    let Some(expression) = mount.sub_path_expr.as_deref().filter(|e| !e.is_empty()) else {
        return inside(mount.sub_path.as_deref().unwrap_or_default());
    };
    let mut missing = BTreeSet::new();
    let expanded = expand_with(expression, |name| {
        let value = known.get(name).filter(|value| !value.is_empty());
        if value.is_none() {
            missing.insert(name.to_owned());
        }
        value.cloned()
    });
    if missing.is_empty() {
        return inside(&expanded);
    }
    // Several pods would share the directory of an empty name.
    Err(format!("missing value for {}", missing.into_iter().collect::<Vec<_>>().join(", ")))
}

/// A container has been started, or could not be: it has its own mounts by now, and those that the agent made for it are taken back.
pub async fn mounted(pod: &Pod, container: &str, data_dir: &Path) {
    let dir = parts_dir(data_dir, pod, container);
    let work = move || {
        let Ok(entries) = std::fs::read_dir(&dir) else { return Ok(()) };
        for entry in entries {
            subpath::unmount(&entry?.path())?;
        }
        std::fs::remove_dir(&dir)
    };
    if let Err(error) = blocking::<(), std::io::Error>(work).await {
        // The next start, or the end of the pod, tries it again.
        tracing::info!(pod = pod.metadata.name, container, %error, "a part of a volume stays mounted");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_variable_without_a_value_is_no_directory() {
        let known = BTreeMap::from([("POD".to_owned(), "p1".to_owned()), ("EMPTY".to_owned(), String::new())]);
        let table = [
            (r#"{"subPathExpr":"logs/$(POD)"}"#, Ok("logs/p1")),
            (r#"{"subPathExpr":"$(POD)/$(NOPE)/$(EMPTY)"}"#, Err("missing value for EMPTY, NOPE")),
            (r#"{"subPathExpr":"$$(POD)"}"#, Ok("$(POD)")),
            (r#"{"subPath":"./data"}"#, Ok("data")),
            (r#"{"subPath":"$(NOPE)"}"#, Ok("$(NOPE)")),
            (r#"{"subPath":"../data"}"#, Err("path \"../data\" must be relative and must not contain '..'")),
            ("{}", Ok("")),
        ];
        for (mount, expected) in table {
            let mount: VolumeMount = serde_json::from_str(mount).unwrap();
            assert_eq!(sub_path(&mount, &known), expected.map(PathBuf::from).map_err(str::to_owned), "{mount:?}");
        }
    }
}
