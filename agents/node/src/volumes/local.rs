//! Volumes of the built-in local provisioner: one directory per PV, named after it, inside the
//! agent's data directory.
//!
//! The path in the PV object is ignored, so it cannot point anywhere else.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, anyhow, bail};
use k8s_openapi::api::core::v1::PersistentVolume;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, local_storage};
use kontiki_client::api::Client;
use kontiki_client::error::ApiError;
use kontiki_model::plan::PatchType;
use kontiki_model::{Kind, finalizers, meta};
use serde_json::{Value, json};

use super::paths::{clean_relative_path, links_dir};
use super::remove::unmount_below;
use super::trash;
use crate::api::object_cache::ObjectCache;
use crate::host::blocking;
use crate::host::paths::RootDir;
use crate::host::permissions::create_private_dir;

/// Maximum attempts of an update that conflicts with other writers.
const MAX_UPDATE_ATTEMPTS: usize = 5;

/// Returns the directory that holds the provisioned volumes.
pub fn local_volumes_dir(data_dir: &Path) -> PathBuf {
    std::path::absolute(data_dir)
        .unwrap_or_else(|_| data_dir.to_owned())
        .join("volumes")
}

pub(super) fn pv_dir(volume: &PersistentVolume, root_dir: &RootDir) -> anyhow::Result<PathBuf> {
    let name = meta::name(&volume.metadata);
    let clean = clean_relative_path(name)?;
    if clean.components().count() == 1 {
        Ok(local_volumes_dir(root_dir.data_dir()).join(clean))
    } else {
        Err(anyhow!("PV name {name:?} is not a valid directory name"))
    }
}

/// Returns the directory of a PV, and creates it when the first pod uses it. From then on, a
/// finalizer on the PV records that this node holds its data.
///
/// # Errors
/// Fails if the directory cannot be created, or if it existed earlier and is now missing.
pub(super) async fn provision(
    volume: &PersistentVolume,
    root_dir: &RootDir,
    objects: &ObjectCache,
) -> anyhow::Result<PathBuf> {
    let dir = pv_dir(volume, root_dir)?;
    let has_data = finalizers::contains(&volume.metadata, local_storage::DATA_FINALIZER);
    let exists = blocking::probe_volume(&dir, move |dir| {
        if has_data {
            trash::take_back(dir)
        } else {
            create_pv_dir(dir).map(|()| true)
        }
    })
    .await;
    if !exists.with_context(|| dir.display().to_string())? {
        // Do not recreate it: a database replica that starts empty could damage the replicas that
        // still have data.
        bail!(missing_data_message(&dir));
    }
    if !has_data {
        set_data_finalizer(objects.client(), meta::name(&volume.metadata), true).await?;
    }
    Ok(dir)
}

/// Creates the directory, writable by any container user. Fsyncs the parent, so that the directory
/// is durable before its existence is reported.
fn create_pv_dir(dir: &Path) -> io::Result<()> {
    let parent = dir.parent().unwrap_or(dir);
    create_private_dir(parent)?;
    if !dir.exists() {
        // No PV name can end with `~`.
        let temp_dir = parent.join(format!(
            "{}~",
            dir.file_name().unwrap_or_default().to_string_lossy()
        ));
        std::fs::create_dir_all(&temp_dir)?;
        std::fs::set_permissions(&temp_dir, std::fs::Permissions::from_mode(0o777))?;
        std::fs::rename(&temp_dir, dir)?;
    }
    std::fs::File::open(parent)?.sync_all()
}

/// Adds or removes the finalizer that records that this node holds data of the PV.
async fn set_data_finalizer(client: &Client, name: &str, is_set: bool) -> Result<(), ApiError> {
    let key = ObjectKey::new("", name);
    let mut last_error = None;
    for _ in 0..MAX_UPDATE_ATTEMPTS {
        let volume: PersistentVolume = match client.get(Kind::PersistentVolume, &key).await {
            Ok(object) => object.parse()?,
            Err(e) if e.code == Code::NotFound && !is_set => return Ok(()),
            Err(e) => return Err(e),
        };
        if finalizers::contains(&volume.metadata, local_storage::DATA_FINALIZER) == is_set {
            return Ok(());
        }
        let other_finalizers = volume
            .metadata
            .finalizers
            .iter()
            .flatten()
            .map(String::as_str)
            .filter(|f| *f != local_storage::DATA_FINALIZER);
        let finalizers: Vec<&str> = other_finalizers
            .chain(is_set.then_some(local_storage::DATA_FINALIZER))
            .collect();
        let mut metadata = meta::optimistic_lock(&volume.metadata);
        metadata["finalizers"] = if finalizers.is_empty() {
            Value::Null
        } else {
            json!(finalizers)
        };
        match client
            .patch(
                Kind::PersistentVolume,
                &key,
                "",
                PatchType::Merge,
                &json!({ "metadata": metadata }),
            )
            .await
        {
            Ok(_) => return Ok(()),
            Err(e) if e.code == Code::NotFound && !is_set => return Ok(()),
            Err(e) if matches!(e.code, Code::Conflict | Code::FailedPrecondition) => {
                last_error = Some(e)
            }
            Err(e) => return Err(e),
        }
    }
    Err(last_error.unwrap_or_else(|| {
        ApiError::new(
            format!("update finalizers of PV {name}"),
            Code::Conflict,
            "too many conflicting updates",
        )
    }))
}

pub(super) fn missing_data_message(dir: &Path) -> String {
    format!(
        "the volume's data is missing: {} does not exist; delete the PVC to start with an empty \
         volume",
        dir.display()
    )
}

/// Reclaims a PV that is being deleted: removes its directory if the reclaim policy is `Delete`,
/// and then its finalizer. With `trash_at`, the current time in seconds, the directory goes to the
/// trash. Returns false if a pod still uses the volume.
///
/// # Errors
/// Returns file system and API errors.
pub(super) async fn reclaim_pv(
    volume: &PersistentVolume,
    root_dir: &RootDir,
    client: &Client,
    trash_at: Option<i64>,
) -> anyhow::Result<bool> {
    let dir = pv_dir(volume, root_dir)?;
    let policy = volume
        .spec
        .as_ref()
        .and_then(|s| s.persistent_volume_reclaim_policy.as_deref());
    let should_delete = policy == Some("Delete");
    let root_dir = root_dir.clone();
    let is_unused = blocking::change_volume(&dir, move |dir| {
        let is_unused = !is_in_use(&root_dir, dir)?;
        if is_unused && should_delete {
            remove(dir, trash_at)?;
        }
        io::Result::Ok(is_unused)
    })
    .await?;
    if is_unused {
        set_data_finalizer(client, meta::name(&volume.metadata), false).await?;
    }
    Ok(is_unused)
}

fn remove(dir: &Path, trash_at: Option<i64>) -> io::Result<()> {
    // Anything that a container mounted in there is not part of the volume and must not be deleted.
    unmount_below(dir)?;
    if let Some(now_seconds) = trash_at {
        match trash::discard(dir, now_seconds) {
            // Deleting a volume must free space even on a full disk.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(dir = %dir.display(), %error, "cannot move a volume to the trash");
            }
            _ => return Ok(()),
        }
    }
    match std::fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        outcome => outcome,
    }
}

/// Returns whether any pod on this node, including one that is not cleaned up yet, links to `dir`
/// as a volume.
fn is_in_use(root_dir: &RootDir, dir: &Path) -> io::Result<bool> {
    let entries = |dir: PathBuf| match std::fs::read_dir(dir) {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries?
            .map(|entry| Ok(entry?.path()))
            .collect::<io::Result<Vec<_>>>(),
    };
    for pod in entries(root_dir.join("pods"))? {
        for link in entries(pod.join(links_dir(root_dir)))? {
            if std::fs::read_link(&link).is_ok_and(|target| target == dir) {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
