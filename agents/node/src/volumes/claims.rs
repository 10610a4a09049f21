//! Volumes that a pod has through a claim, or from a driver. Where one lies is noted as a link in the pod's own directory, which no container
//! can write: the containers get what it names, and whoever wants to remove a directory sees who has it.

use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod, Volume};
use kontiki_base::disk;
use kontiki_base::object::ObjectKey;
use kontiki_control::controllers::storage::{matching, words};
use kontiki_control::{Kind, meta};
use serde::de::DeserializeOwned;

use super::link::{self, LinkNote};
use super::{csi, host, local, memory, ownership};
use crate::blocking;
use crate::objects::Objects;

/// The claim of a volume, and whether it was made for the pod alone.
pub(super) fn claim_of(pod: &Pod, volume: &Volume) -> Option<(String, bool)> {
    match (&volume.persistent_volume_claim, &volume.ephemeral) {
        (Some(source), _) => Some((source.claim_name.clone(), false)),
        (None, Some(_)) => Some((format!("{}-{}", meta::name(&pod.metadata), volume.name), true)),
        (None, None) => None,
    }
}

/// Whether no container may write to the volume, whatever its mounts say.
pub(super) fn is_read_only(volume: &Volume) -> bool {
    volume.persistent_volume_claim.as_ref().is_some_and(|source| source.read_only == Some(true))
        || volume.csi.as_ref().is_some_and(|source| source.read_only == Some(true))
}

/// Finds the volume of a claim, makes it ready, and notes at `link` where it lies.
///
/// # Errors
/// Why the pod cannot have it; some of it may be different in a moment.
pub(super) async fn prepare(pod: &Pod, volume: &Volume, link: &Path, data_dir: &Path, objects: &Objects) -> Result<(), String> {
    if let Some(there) = link::target(link).await? {
        // A pod that runs keeps what it has, also while no server answers.
        if !needs_remount(&there).await? {
            return Ok(());
        }
        tokio::fs::remove_file(link).await.map_err(|e| format!("{}: {e}", link.display()))?;
    }
    let behind = behind(pod, volume, objects).await?;
    let read_only = is_read_only(volume);
    let writable_files = !read_only && !words::is_block(&behind);
    let mut details = LinkNote::default();
    let (path, has_group) = if let Some(source) = words::csi(&behind) {
        let (path, has_group) = csi::publish(csi::Order { volume: &behind, source, pod, read_only }, data_dir, objects).await?;
        let has_labels = blocking::with_path(&path, memory::supports_labels).await.map_err(|e| format!("{}: {e}", path.display()))?;
        details.relabel = writable_files && source.read_only != Some(true) && has_labels;
        (path, has_group)
    } else {
        // A `hostPath` volume belongs to the host, and keeps its owner and label.
        let is_local = behind.spec.as_ref().is_some_and(|s| s.local.is_some());
        let claim = words::reference(&behind).map(words::claim_key).filter(|_| is_local && !is_provisioned_here(&behind));
        details.relabel = writable_files && is_local;
        details.local_claim = claim.map(|key| (key.namespace, key.name));
        (place(&behind, data_dir, objects).await?, is_local)
    };
    if let Some(group) = ownership::wanted(pod).filter(|_| has_group && writable_files) {
        blocking::change_volume(&path, move |path| group.give(path)).await.map_err(|e| format!("{}: {e}", path.display()))?;
    }
    link::create(link, path, &details).await
}

/// Whether a driver must mount the volume again.
///
/// # Errors
/// If the volume is gone or does not respond.
async fn needs_remount(path: &Path) -> Result<bool, String> {
    let state = blocking::probe_volume(path, |path| if csi::is_unmounted(path)? { Ok(None) } else { path.try_exists().map(Some) });
    match state.await.map_err(|e| format!("{}: {e}", path.display()))? {
        None => Ok(true),
        Some(true) => Ok(false),
        Some(false) => Err(format!("{} is gone from this node", path.display())),
    }
}

fn is_provisioned_here(volume: &PersistentVolume) -> bool {
    meta::annotation(&volume.metadata, words::PROVISIONED_BY) == Some(disk::PROVISIONER)
}

/// Lets a driver that asks for it bring a mounted volume up to date.
///
/// # Errors
/// Why it could not; the pod keeps what it has.
pub(super) async fn refresh(pod: &Pod, volume: &Volume, link: &Path, data_dir: &Path, objects: &Objects) -> Result<(), String> {
    let Some(target) = link::target(link).await? else { return Ok(()) };
    if !csi::is_republished(&target).await? {
        return Ok(());
    }
    let behind = behind(pod, volume, objects).await?;
    let Some(source) = words::csi(&behind) else { return Ok(()) };
    csi::republish(csi::Order { volume: &behind, source, pod, read_only: is_read_only(volume) }, &target, data_dir, objects).await
}

async fn behind(pod: &Pod, volume: &Volume, objects: &Objects) -> Result<PersistentVolume, String> {
    match &volume.csi {
        Some(source) => Ok(csi::inline(pod, &volume.name, source)),
        None => claimed(pod, volume, objects).await,
    }
}

/// The volume behind a claim, if the pod may have it here.
async fn claimed(pod: &Pod, volume: &Volume, objects: &Objects) -> Result<PersistentVolume, String> {
    let (name, own) = claim_of(pod, volume).unwrap_or_default();
    let key = ObjectKey::new(meta::namespace(&pod.metadata), name);
    let claim: PersistentVolumeClaim = read(objects, Kind::PersistentVolumeClaim, &key).await?;
    if own && meta::controller_uid(&claim.metadata) != Some(meta::uid(&pod.metadata)) {
        return Err(format!("PVC {key} was not created for pod {} (pod is not owner)", meta::key(&pod.metadata)));
    }
    if !words::is_bound(&claim) {
        return Err(format!("claim {key} has no volume yet"));
    }
    let behind: PersistentVolume = read(objects, Kind::PersistentVolume, &ObjectKey::new("", words::volume_name(&claim))).await?;
    if !words::is_for(&behind, &claim) {
        return Err(format!("volume {} belongs to another claim than {key}", meta::name(&behind.metadata)));
    }
    let node: Node = read(objects, Kind::Node, &ObjectKey::new("", meta::node_of(pod))).await?;
    if !matching::reaches(&node, &behind) {
        return Err(format!("volume {} is on another node", meta::name(&behind.metadata)));
    }
    Ok(behind)
}

async fn read<T: DeserializeOwned>(objects: &Objects, kind: Kind, key: &ObjectKey) -> Result<T, String> {
    let found: Option<Arc<serde_json::Value>> = objects.get(kind, key).await.map_err(|e| e.to_string())?;
    let found = found.ok_or_else(|| format!("{} {key} not found", kind.word()))?;
    kontiki_control::decode::from_value(&found).map_err(|e| format!("{} {key}: {e}", kind.word()))
}

/// Where the volume lies on this node.
async fn place(volume: &PersistentVolume, data_dir: &Path, objects: &Objects) -> Result<PathBuf, String> {
    let Some(source) = &volume.spec else { return Err("the volume has no spec".into()) };
    if source.mount_options.as_ref().is_some_and(|options| !options.is_empty()) {
        return Err("a directory has no mount options".into());
    }
    if is_provisioned_here(volume) {
        return local::provide(volume, data_dir, objects).await;
    }
    if let Some(local) = &source.local {
        let is_block = words::is_block(volume);
        let what = if is_block { "block device" } else { "directory" };
        let probe = blocking::probe_volume(Path::new(&local.path), move |path| {
            path.metadata().map(|found| if is_block { found.file_type().is_block_device() } else { found.is_dir() })
        });
        let is_there = match probe.await {
            Err(e) if e.kind() == std::io::ErrorKind::NotFound => false,
            found => found.map_err(|e| format!("{}: {e}", local.path))?,
        };
        return if is_there { Ok(PathBuf::from(&local.path)) } else { Err(format!("{} does not exist or is no {what}", local.path)) };
    }
    let host = source.host_path.as_ref().ok_or("this sort of persistent volume is not supported by this node agent")?;
    host::prepare(host).await?;
    Ok(PathBuf::from(&host.path))
}
