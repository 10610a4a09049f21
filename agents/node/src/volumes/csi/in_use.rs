//! Tracks the CSI volumes in use on this node, in checkpoint files and in the Node's
//! `status.volumesInUse`.
//!
//! Each volume is recorded in its pod's directory before any driver call, so that pod teardown
//! knows which driver to call, even after a restart. The servers do not detach a volume that the
//! Node object lists. A staged volume has a second record, which outlives its pods.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::CSIPersistentVolumeSource;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_model::Kind;
use kontiki_model::attachment::unique_volume_name;
use kontiki_model::plan::PatchType;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::paths::{CSI_VOLUMES_DIR, GLOBAL_MOUNT_DIR, RECORD_FILE, TARGET_DIR, volume_dir_of};
use crate::host::blocking::KeyedLocks;
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint};
use crate::volumes::paths::SUB_PATHS_DIR;

/// The directory of the [`StagedVolume`] records, relative to the data directory.
const STAGED_DIR: &str = "drivers/staged";
const SUSPEND_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// Ensures that a driver gets only one call at a time for each volume.
static VOLUME_LOCKS: KeyedLocks = KeyedLocks::new();
/// The volumes that the Node object is known to list. `None` if that is unknown.
static REPORTED_IN_USE: Mutex<Option<BTreeSet<String>>> = Mutex::const_new(None);

pub(super) async fn lock_volume(volume_handle: &str) -> OwnedMutexGuard<()> {
    VOLUME_LOCKS.lock(volume_handle.as_ref()).await
}

const BOOT_ID_FILE: &str = "/proc/sys/kernel/random/boot_id";

pub(super) async fn current_boot_id() -> Option<String> {
    let id = tokio::fs::read_to_string(BOOT_ID_FILE).await;
    Some(id.ok()?.trim().to_owned())
}

/// The checkpoint of one CSI volume of a pod.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct VolumeRecord {
    pub(super) driver: String,
    /// The volume handle.
    pub(super) volume: String,
    /// The staging path, where the volume is mounted once per node, if the driver supports staging.
    pub(super) staging: Option<PathBuf>,
    /// Whether this is an inline ephemeral volume, which has the same lifetime as the pod.
    pub(super) inline: bool,
    /// Whether the driver has certainly not published the volume for this pod.
    pub(super) waiting: bool,
    /// The namespace and name of the PVC, once the volume is mounted for writing.
    pub(super) grows: Option<(String, String)>,
    /// The boot in which `grows` was set.
    pub(super) boot_id: Option<String>,
    /// Whether the driver sets `requiresRepublish`, so that the volume is republished periodically
    /// to refresh its contents.
    pub(super) again: bool,
    /// The size in bytes up to which this node has no expansion left to do.
    pub(super) size: Option<i64>,
    /// The target path of a raw block volume, unless it is published like a file system.
    pub(super) block_target: Option<PathBuf>,
    /// The keys of the kubelet's file, for the drivers and tools that read it.
    #[serde(flatten)]
    pub(super) kubelet_keys: BTreeMap<String, Value>,
}

/// The checkpoint of a volume that may be staged on this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StagedVolume {
    pub(super) driver: String,
    /// The volume handle.
    pub(super) volume: String,
    pub(super) path: PathBuf,
    /// The UID of the VolumeAttachment under which the volume was staged. Releases up to 0.4.0
    /// did not record it, and the disk does not tell.
    #[serde(default)]
    pub(super) attachment_uid: Option<String>,
}

impl VolumeRecord {
    pub(super) fn target(&self, volume_dir: &Path) -> PathBuf {
        self.block_target
            .clone()
            .unwrap_or_else(|| volume_dir.join(TARGET_DIR))
    }

    pub(super) fn staged_volume(&self) -> Option<StagedVolume> {
        Some(StagedVolume {
            driver: self.driver.clone(),
            volume: self.volume.clone(),
            path: self.staging.clone()?,
            attachment_uid: None,
        })
    }
}

pub(super) fn staged_record_file(root_dir: &RootDir, staging_path: &Path) -> PathBuf {
    let digest = Sha256::digest(staging_path.as_os_str().as_encoded_bytes());
    root_dir
        .data_dir()
        .join(STAGED_DIR)
        .join(format!("{digest:x}.json"))
}

pub(super) fn read_staged_volume(file: &Path) -> io::Result<Option<StagedVolume>> {
    checkpoint::read(file).map_err(|error| {
        io::Error::other(format!(
            "cannot read the record of a staged CSI volume, so no volume is detached from this \
             node ({error}): unmount any staged volume that no pod uses, then remove {}",
            file.display()
        ))
    })
}

/// Returns each staged volume, or the reason why its record cannot be read.
pub(super) async fn staged_volumes(
    root_dir: &RootDir,
) -> io::Result<Vec<io::Result<StagedVolume>>> {
    blocking::with_path(&root_dir.data_dir().join(STAGED_DIR), |dir| {
        let files = checkpoint::list(dir)?.into_iter();
        Ok(files
            .filter(|file| file.extension().is_some_and(|e| e == "json"))
            .filter_map(|file| read_staged_volume(&file).transpose())
            .collect())
    })
    .await
}

/// Reads the record in a pod's directory for a volume.
pub(super) fn read_record(volume_dir: &Path) -> io::Result<Option<VolumeRecord>> {
    let file = volume_dir.join(RECORD_FILE);
    checkpoint::read(&file).map_err(|error| {
        io::Error::other(format!(
            "cannot read the record of a CSI volume, so no volume is detached from this node \
             ({error}): delete the pod, unmount its volume, then remove {}",
            file.display()
        ))
    })
}

/// Returns the record of the volume mounted at `target`, or `None` if it is not a CSI volume.
pub(super) async fn load_record(target: &Path) -> io::Result<Option<VolumeRecord>> {
    match volume_dir_of(target) {
        Some(dir) => blocking::with_path(&dir, read_record).await,
        None => Ok(None),
    }
}

/// Returns whether `target` is a pod's target path of this CSI volume. Blocks on file I/O.
pub(in crate::volumes) fn is_target_of(
    target: &Path,
    source: &CSIPersistentVolumeSource,
) -> io::Result<bool> {
    let record = volume_dir_of(target).map_or(Ok(None), |dir| read_record(&dir))?;
    Ok(record.is_some_and(|r| r.driver == source.driver && r.volume == source.volume_handle))
}

/// A volume's directory and its record, or the reason why the record cannot be read.
pub(super) type ReadRecord = io::Result<(PathBuf, VolumeRecord)>;

/// Returns the CSI volumes of one pod.
pub(super) fn pod_records(pod_dir: &Path) -> io::Result<Vec<ReadRecord>> {
    let read = |dir: PathBuf| {
        let record = read_record(&dir).transpose()?;
        Some(record.map(|record| (dir, record)))
    };
    let dirs = checkpoint::list(&pod_dir.join(CSI_VOLUMES_DIR))?;
    Ok(dirs.into_iter().filter_map(read).collect())
}

/// Records the current boot for each volume that may be expanded and has no boot ID. Unreadable
/// records are left to their pods. Blocks on file I/O.
pub(crate) fn add_missing_boot_ids(root_dir: &RootDir) -> io::Result<()> {
    for pod_dir in checkpoint::list(&root_dir.join("pods"))? {
        for (dir, mut record) in pod_records(&pod_dir).into_iter().flatten().flatten() {
            if record.grows.is_some() && record.boot_id.is_none() {
                let boot_id = std::fs::read_to_string(BOOT_ID_FILE).ok();
                record.boot_id = boot_id.map(|id| id.trim().to_owned());
                // The agent must start on a full disk, so that it can free space.
                if let Err(error) = checkpoint::write(&dir.join(RECORD_FILE), &record) {
                    tracing::warn!(
                        %error,
                        "cannot update the record of a CSI volume; it is not expanded until the \
                         agent or the pod starts again"
                    );
                }
            }
        }
    }
    Ok(())
}

/// Returns the CSI volumes of all pods. Callers that only add to the node's volumes skip unreadable
/// records, which the refresh and the teardown of their own pods report.
pub(super) async fn all_records(root_dir: &RootDir) -> io::Result<Vec<ReadRecord>> {
    let pods: io::Result<Vec<_>> = blocking::with_path(&root_dir.join("pods"), |dir| {
        checkpoint::list(dir)?
            .iter()
            .map(|pod| pod_records(pod))
            .collect()
    })
    .await;
    Ok(pods?.into_iter().flatten().collect())
}

/// Returns the directories below which this node has mounted the file systems of persistent CSI
/// volumes. None is itself a mount point, which could be broken.
pub(in crate::volumes) async fn mount_dirs(root_dir: &RootDir) -> io::Result<BTreeSet<PathBuf>> {
    let mut dirs = BTreeSet::new();
    for (dir, record) in all_records(root_dir).await?.into_iter().flatten() {
        if !record.inline {
            let pod_dir = dir.ancestors().nth(CSI_VOLUMES_DIR.split('/').count() + 1);
            dirs.extend(pod_dir.map(|pod_dir| pod_dir.join(SUB_PATHS_DIR)));
            dirs.insert(dir);
        }
    }
    for staged in staged_volumes(root_dir).await?.into_iter().flatten() {
        if staged.path.ends_with(GLOBAL_MOUNT_DIR) {
            dirs.extend(staged.path.parent().map(Path::to_owned));
        }
    }
    Ok(dirs)
}

/// Keeps the volumes from being expanded until they are published again. A driver refuses to expand
/// a volume that is not mounted, and that error is final.
pub(in crate::volumes) async fn suspend_expansion(root_dir: &RootDir) -> io::Result<()> {
    let records = all_records(root_dir).await?.into_iter().flatten();
    let suspend = |(dir, record): (PathBuf, VolumeRecord)| async move {
        // A call to the driver can hang. The caller tries again.
        let lock = tokio::time::timeout(SUSPEND_LOCK_TIMEOUT, lock_volume(&record.volume));
        let _guard = lock.await?;
        let Some(mut record) = blocking::with_path(&dir, read_record).await? else {
            return Ok(());
        };
        record.grows = None;
        checkpoint::save(&dir.join(RECORD_FILE), &record).await
    };
    let growing = records.filter(|(_, record)| record.grows.is_some());
    let tasks = Vec::from_iter(growing.map(suspend));
    futures::future::join_all(tasks).await.into_iter().collect()
}

pub(super) async fn has_reported_volumes() -> bool {
    let reported = REPORTED_IN_USE.lock().await;
    reported.as_ref().is_some_and(|names| !names.is_empty())
}

/// Invalidates the last report if `node` does not show it, as after the Node was created again.
pub(super) async fn verify_report(node: &Value) {
    let listed = node["status"]["volumesInUse"].as_array();
    let mut reported = REPORTED_IN_USE.lock().await;
    reported.take_if(|names| !names.iter().eq(listed.into_iter().flatten()));
}

/// Updates the Node's `status.volumesInUse` to match the records.
pub(super) async fn report_volumes_in_use(
    root_dir: &RootDir,
    node_name: &str,
    client: &Client,
) -> anyhow::Result<()> {
    report(
        &mut *REPORTED_IN_USE.lock().await,
        root_dir,
        node_name,
        client,
    )
    .await
}

/// Like [`report_volumes_in_use`], but writes even if the records have not changed.
pub(super) async fn confirm_volumes_in_use(
    root_dir: &RootDir,
    node_name: &str,
    client: &Client,
) -> anyhow::Result<()> {
    let mut reported = REPORTED_IN_USE.lock().await;
    *reported = None;
    report(&mut reported, root_dir, node_name, client).await
}

async fn report(
    reported: &mut Option<BTreeSet<String>>,
    root_dir: &RootDir,
    node_name: &str,
    client: &Client,
) -> anyhow::Result<()> {
    let records = all_records(root_dir).await?;
    // Read these last: a teardown writes one before it removes the record of the pod.
    let staged = staged_volumes(root_dir).await?;
    let mut names: BTreeSet<String> = records
        .iter()
        .flatten()
        .filter(|(_, record)| !record.inline)
        .map(|(_, record)| unique_volume_name(&record.driver, &record.volume))
        .chain(
            staged
                .iter()
                .flatten()
                .map(|s| unique_volume_name(&s.driver, &s.volume)),
        )
        .collect();
    if records.iter().any(Result::is_err) || staged.iter().any(Result::is_err) {
        // An unreadable record can be that of any volume, so none is released.
        let node: Value = client
            .get(Kind::Node, &ObjectKey::new("", node_name))
            .await?
            .parse()?;
        let listed = node["status"]["volumesInUse"]
            .as_array()
            .into_iter()
            .flatten();
        names.extend(listed.filter_map(Value::as_str).map(str::to_owned));
    }
    // Clear the cached value first, because a write that fails may still have been applied.
    if reported.take().as_ref() != Some(&names) {
        let patch =
            json!({"status": {"volumesInUse": Some(&names).filter(|names| !names.is_empty())}});
        client
            .patch(
                Kind::Node,
                &ObjectKey::new("", node_name),
                "status",
                PatchType::Merge,
                &patch,
            )
            .await?;
    }
    *reported = Some(names);
    Ok(())
}
