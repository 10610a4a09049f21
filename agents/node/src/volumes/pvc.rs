//! Sets up volumes that come from a PVC or from an inline CSI source.
//!
//! The location of each volume is recorded as a symlink in the pod's directory, which no container
//! can write. Containers mount the link's target, and the links show whether a directory is still
//! in use before it is deleted.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kontiki_base::local_storage;
use kontiki_base::object::ObjectKey;
use kontiki_model::{Kind, finalizers, meta, pv_helpers};
use serde::de::DeserializeOwned;

use super::link::{self, LinkInfo};
use super::local_mount::LocalMount;
use super::{csi, exclusive, fs_group, host_path, local, pv_mount, tmpfs};
use crate::api::object_cache::ObjectCache;
use crate::host::blocking;
use crate::host::paths::RootDir;
use crate::pod_spec::{containers, init_containers};

/// PV annotation: a group that has access to the volume.
const GID_ANNOTATION: &str = "pv.beta.kubernetes.io/gid";

/// Returns the name of a volume's PVC, and whether the PVC was created for this pod (a generic
/// ephemeral volume).
pub(super) fn pvc_name(pod: &Pod, volume: &Volume) -> Option<(String, bool)> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some((source.claim_name.clone(), false)),
        (None, Some(_)) => Some((
            format!("{}-{}", meta::name(&pod.metadata), volume.name),
            true,
        )),
        (None, None) => None,
    }
}

/// Returns whether the volume source is read-only, regardless of what the containers' mounts
/// specify.
pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume
        .persistent_volume_claim
        .as_ref()
        .is_some_and(|source| source.read_only == Some(true))
        || volume
            .csi
            .as_ref()
            .is_some_and(|source| source.read_only == Some(true))
}

/// Resolves the PV, sets it up on this node, and records its location at `link`.
///
/// # Errors
/// Fails if the pod cannot use the volume. Some causes are transient.
pub(super) async fn prepare(
    pod: &Pod,
    volume: &Volume,
    link: &Path,
    root_dir: &RootDir,
    objects: &ObjectCache,
) -> anyhow::Result<()> {
    if let Some(current_target) = link::target(link).await? {
        // A running pod keeps its volume, even while no API server responds.
        if !needs_remount(&current_target).await? {
            // The link survives a reboot, and the mounts do not.
            let info = link::load_info(link).await?.unwrap_or_default();
            if let Some(mount) = info.mount {
                mount.ensure().await?;
            } else if let Some(name) = info.mounted_pv {
                pv_mount::ensure(root_dir, pod, &name, &current_target).await?;
            }
            return Ok(());
        }
        tokio::fs::remove_file(link)
            .await
            .with_context(|| link.display().to_string())?;
    }
    let mut pv = resolve_pv(pod, volume, objects).await?;
    check_volume_mode(pod, &volume.name, &pv)?;
    exclusive::reserve(&pv, pod, root_dir).await?;
    if volume.csi.is_some() && root_dir.has_kubelet_layout() {
        // The PV's name becomes the directory's, and the kubelet uses the volume's name for it.
        pv.metadata.name = Some(volume.name.clone());
    }
    let read_only = is_read_only(volume);
    let writable_files = !read_only && !pv_helpers::is_block(&pv);
    let mut link_info = LinkInfo {
        gid: meta::annotation(&pv.metadata, GID_ANNOTATION).and_then(|gid| gid.parse().ok()),
        ..LinkInfo::default()
    };
    let (path, applies_fs_group) = if let Some(source) = pv_helpers::csi_source(&pv) {
        let (path, applies_fs_group) = csi::publish(
            csi::PublishParams {
                volume: &pv,
                source,
                pod,
                read_only,
            },
            root_dir,
            objects,
        )
        .await?;
        let has_labels = blocking::with_path(&path, tmpfs::supports_selinux_labels)
            .await
            .with_context(|| path.display().to_string())?;
        link_info.relabel = writable_files && source.read_only != Some(true) && has_labels;
        (path, applies_fs_group)
    } else {
        // A `hostPath` volume belongs to the host, and keeps its owner and label.
        let is_local = pv.spec.as_ref().is_some_and(|s| s.local.is_some());
        let pvc = pv_helpers::claim_ref(&pv)
            .map(pv_helpers::claim_ref_key)
            .filter(|_| is_local && !is_provisioned_here(&pv));
        link_info.relabel = writable_files && is_local;
        link_info.local_claim = pvc.map(|key| (key.namespace, key.name));
        link_info.mounted_pv =
            pv.metadata.name.clone().filter(|_| {
                is_local && root_dir.has_kubelet_layout() && !pv_helpers::is_block(&pv)
            });
        let mut path = prepare_node_path(&pv, root_dir, objects).await?;
        if is_local
            && !pv_helpers::is_block(&pv)
            && let Some(mount) = LocalMount::for_pv(&pv, &path, pod, read_only, root_dir).await?
        {
            mount.format_if_blank().await?;
            mount.ensure().await?;
            path.clone_from(&mount.target);
            link_info.mounted_pv = None;
            link_info.mount = Some(mount);
        }
        (
            path,
            is_local && !has_other_user(&link_info, root_dir).await?,
        )
    };
    if let Some(group) = fs_group::for_pod(pod).filter(|_| applies_fs_group && writable_files) {
        blocking::change_volume(&path, move |path| group.apply_to(path))
            .await
            .with_context(|| path.display().to_string())?;
    }
    if let Some(name) = &link_info.mounted_pv {
        pv_mount::ensure(root_dir, pod, name, &path).await?;
    }
    if pv_helpers::is_block(&pv) {
        pv_mount::link_device(root_dir, pod, &pv, &path).await?;
    }
    link::create(link, path, &link_info).await
}

/// Checks that the containers use a file system as a mount, and a raw block volume as a device.
fn check_volume_mode(pod: &Pod, name: &str, pv: &PersistentVolume) -> anyhow::Result<()> {
    let is_block = pv_helpers::is_block(pv);
    for c in init_containers(pod).iter().chain(containers(pod)) {
        if is_block && c.volume_mounts.iter().flatten().any(|m| m.name == name) {
            bail!("volume {name} has volumeMode Block, but is specified in volumeMounts");
        }
        if !is_block && c.volume_devices.iter().flatten().any(|d| d.name == name) {
            bail!("volume {name} has volumeMode Filesystem, but is specified in volumeDevices");
        }
    }
    Ok(())
}

/// Returns whether another pod uses the same `local` PV, and could be locked out by a new
/// `fsGroup`.
async fn has_other_user(info: &LinkInfo, root_dir: &RootDir) -> std::io::Result<bool> {
    if info.local_claim.is_none() {
        return Ok(false);
    }
    let root_dir = root_dir.clone();
    let all = blocking::run(move || link::load_all_infos(&root_dir)).await?;
    Ok(all
        .iter()
        .any(|other| other.local_claim == info.local_claim))
}

/// Returns whether a CSI driver must mount the volume again.
///
/// # Errors
/// Fails if the volume no longer exists or does not respond.
async fn needs_remount(path: &Path) -> anyhow::Result<bool> {
    let probe = blocking::probe_volume(path, |path| {
        if csi::is_unmounted(path)? {
            Ok(None)
        } else {
            path.try_exists().map(Some)
        }
    });
    match probe.await.with_context(|| path.display().to_string())? {
        None => Ok(true),
        Some(true) => Ok(false),
        Some(false) => Err(anyhow!(
            "volume path {} no longer exists on this node",
            path.display()
        )),
    }
}

fn is_provisioned_here(volume: &PersistentVolume) -> bool {
    meta::annotation(&volume.metadata, pv_helpers::PROVISIONED_BY)
        == Some(local_storage::PROVISIONER)
}

/// Republishes a mounted CSI volume if its driver sets `requiresRepublish`.
///
/// # Errors
/// Fails if the volume cannot be republished. The existing mount stays in place.
pub(super) async fn refresh(
    pod: &Pod,
    volume: &Volume,
    link: &Path,
    root_dir: &RootDir,
    objects: &ObjectCache,
) -> anyhow::Result<()> {
    let Some(target) = link::target(link).await? else {
        return Ok(());
    };
    if !csi::requires_republish(&target).await? {
        return Ok(());
    }
    let pv = resolve_pv(pod, volume, objects).await?;
    let Some(source) = pv_helpers::csi_source(&pv) else {
        return Ok(());
    };
    csi::republish(
        csi::PublishParams {
            volume: &pv,
            source,
            pod,
            read_only: is_read_only(volume),
        },
        &target,
        root_dir,
        objects,
    )
    .await
}

/// Returns the PV that is bound to the volume's PVC, or a synthetic PV for an inline CSI volume.
async fn resolve_pv(
    pod: &Pod,
    volume: &Volume,
    objects: &ObjectCache,
) -> anyhow::Result<PersistentVolume> {
    match &volume.csi {
        Some(source) => Ok(csi::inline_pv(pod, &volume.name, source)),
        None => bound_pv(pod, volume, objects).await,
    }
}

/// Returns the PV that is bound to the volume's PVC, after checking that the pod may use it on this
/// node.
async fn bound_pv(
    pod: &Pod,
    volume: &Volume,
    objects: &ObjectCache,
) -> anyhow::Result<PersistentVolume> {
    let (name, is_ephemeral) = pvc_name(pod, volume).unwrap_or_default();
    let key = ObjectKey::new(meta::namespace(&pod.metadata), name);
    let pvc: PersistentVolumeClaim = get_object(objects, Kind::PersistentVolumeClaim, &key).await?;
    if is_ephemeral && meta::controller_uid(&pvc.metadata) != Some(meta::uid(&pod.metadata)) {
        bail!(
            "PVC {key} was not created for pod {} (pod is not owner)",
            meta::key(&pod.metadata)
        );
    }
    if meta::is_deleting(&pvc.metadata)
        && !finalizers::contains(&pvc.metadata, pv_helpers::PVC_PROTECTION_FINALIZER)
    {
        bail!("PVC {key} is being deleted");
    }
    if !pv_helpers::is_bound(&pvc) {
        bail!("PVC {key} is not bound to a PV yet");
    }
    let pv: PersistentVolume = get_object(
        objects,
        Kind::PersistentVolume,
        &ObjectKey::new("", pv_helpers::volume_name(&pvc)),
    )
    .await?;
    if !pv_helpers::is_reserved_for(&pv, &pvc) {
        bail!(
            "PV {} is bound to a claim other than PVC {key}",
            meta::name(&pv.metadata)
        );
    }
    let node: Node = get_object(
        objects,
        Kind::Node,
        &ObjectKey::new("", meta::node_name(pod)),
    )
    .await?;
    if !pv_helpers::is_accessible_from(&node, &pv) {
        bail!(
            "the node affinity of PV {} does not match this node",
            meta::name(&pv.metadata)
        );
    }
    Ok(pv)
}

async fn get_object<T: DeserializeOwned>(
    objects: &ObjectCache,
    kind: Kind,
    key: &ObjectKey,
) -> anyhow::Result<T> {
    let object: Option<Arc<serde_json::Value>> = objects.get(kind, key).await?;
    let object = object.with_context(|| format!("{} {key} not found", kind.name()))?;
    kontiki_model::decode::from_value(&object).with_context(|| format!("{} {key}", kind.name()))
}

/// Returns the path of a `local` or `hostPath` PV on this node, after checking or creating it.
async fn prepare_node_path(
    volume: &PersistentVolume,
    root_dir: &RootDir,
    objects: &ObjectCache,
) -> anyhow::Result<PathBuf> {
    let Some(source) = &volume.spec else {
        bail!("the PV has no spec");
    };
    if source
        .mount_options
        .as_ref()
        .is_some_and(|options| !options.is_empty())
        && (source.host_path.is_some() || is_provisioned_here(volume))
    {
        bail!("mountOptions are not supported for hostPath PVs or by the built-in provisioner");
    }
    if is_provisioned_here(volume) {
        return local::provision(volume, root_dir, objects).await;
    }
    if let Some(local) = &source.local {
        let is_block = pv_helpers::is_block(volume);
        let expected_type = if is_block {
            "block device"
        } else {
            "directory or block device"
        };
        let probe = blocking::probe_volume(Path::new(&local.path), move |path| {
            path.metadata()
                .map(|found| found.file_type().is_block_device() || (!is_block && found.is_dir()))
        });
        let exists = match probe.await {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
            found => found.with_context(|| local.path.clone())?,
        };
        return if exists {
            Ok(PathBuf::from(&local.path))
        } else {
            Err(anyhow!(
                "{} does not exist or is not a {expected_type}",
                local.path
            ))
        };
    }
    let host_source = source
        .host_path
        .as_ref()
        .context("this type of PersistentVolume is not supported by this node agent")?;
    host_path::prepare(host_source).await?;
    host_path::create_if_untyped(host_source).await?;
    Ok(PathBuf::from(&host_source.path))
}
