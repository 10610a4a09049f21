//! Tracks the CSI volumes in use on this node, in checkpoint files and in the Node's
//! `status.volumesInUse`.
//!
//! Each volume is recorded next to its mount point before any driver call, so that pod teardown
//! knows which driver to call, even after a restart. The servers do not detach a volume that the
//! Node object lists. A staged volume has a second record, which outlives its pods.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_control::Kind;
use kontiki_control::controllers::storage::attach_detach::unique_volume_name;
use kontiki_control::plan::PatchType;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use sha2::{Digest as _, Sha256};
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::host::blocking::KeyedLocks;
use crate::host::paths::RootDir;
use crate::host::{blocking, checkpoint};

/// The directory of CSI volumes, relative to the pod's directory.
pub(super) const CSI_VOLUMES_DIR: &str = "volumes/kubernetes.io~csi";
/// The mount point in a volume's directory. The record file is next to it.
pub(super) const TARGET_DIR: &str = "mount";
pub(super) const RECORD_FILE: &str = "vol_data.json";
/// The directory of the [`StagedVolume`] records, relative to the data directory.
const STAGED_DIR: &str = "drivers/staged";

/// Ensures that a driver gets only one call at a time for each volume.
static VOLUME_LOCKS: KeyedLocks = KeyedLocks::new();
/// The volumes that the Node object is known to list. `None` if that is unknown.
static REPORTED_IN_USE: Mutex<Option<BTreeSet<String>>> = Mutex::const_new(None);

pub(super) async fn lock_volume(volume_handle: &str) -> OwnedMutexGuard<()> {
    VOLUME_LOCKS.lock(volume_handle.as_ref()).await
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
    /// The namespace and name of the PVC, once the volume is mounted, if the driver supports node
    /// expansion.
    pub(super) grows: Option<(String, String)>,
    /// Whether the driver sets `requiresRepublish`, so that the volume is republished periodically
    /// to refresh its contents.
    pub(super) again: bool,
    /// The size in bytes up to which this node has no expansion left to do.
    pub(super) size: Option<i64>,
}

/// The checkpoint of a volume that may be staged on this node.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct StagedVolume {
    pub(super) driver: String,
    /// The volume handle.
    pub(super) volume: String,
    pub(super) path: PathBuf,
}

impl VolumeRecord {
    pub(super) fn staged_volume(&self) -> Option<StagedVolume> {
        Some(StagedVolume {
            driver: self.driver.clone(),
            volume: self.volume.clone(),
            path: self.staging.clone()?,
        })
    }
}

impl StagedVolume {
    pub(super) fn record_file(&self, root_dir: &RootDir) -> PathBuf {
        let digest = Sha256::digest(self.path.as_os_str().as_encoded_bytes());
        root_dir
            .data_dir()
            .join(STAGED_DIR)
            .join(format!("{digest:x}.json"))
    }
}

pub(super) async fn staged_volumes(root_dir: &RootDir) -> io::Result<Vec<StagedVolume>> {
    blocking::with_path(&root_dir.data_dir().join(STAGED_DIR), |dir| {
        let files = checkpoint::list(dir)?.into_iter();
        files
            .filter(|file| file.extension().is_some_and(|e| e == "json"))
            .filter_map(|file| checkpoint::read(&file).transpose())
            .collect()
    })
    .await
}

/// Returns the record of the volume mounted at `target`, or `None` if it is not a CSI volume.
pub(super) async fn load_record(target: &Path) -> io::Result<Option<VolumeRecord>> {
    if !is_target_path(target) {
        return Ok(None);
    }
    checkpoint::load(&target.with_file_name(RECORD_FILE)).await
}

/// Returns whether a path has the form of a CSI target path. Only the form is checked, because the
/// parent directory of any other volume may be on a hung mount.
pub(in crate::volumes) fn is_target_path(path: &Path) -> bool {
    path.ends_with(TARGET_DIR)
        && path
            .ancestors()
            .nth(2)
            .is_some_and(|dir| dir.ends_with(CSI_VOLUMES_DIR))
}

/// Returns the CSI volumes of one pod, each with its directory.
pub(super) fn pod_records(pod_dir: &Path) -> io::Result<Vec<(PathBuf, VolumeRecord)>> {
    let mut records = Vec::new();
    for volume_dir in checkpoint::list(&pod_dir.join(CSI_VOLUMES_DIR))? {
        records.extend(
            checkpoint::read(&volume_dir.join(RECORD_FILE))?.map(|record| (volume_dir, record)),
        );
    }
    Ok(records)
}

/// Returns the CSI volumes of all pods, each with its directory.
pub(super) async fn all_records(root_dir: &RootDir) -> io::Result<Vec<(PathBuf, VolumeRecord)>> {
    let pods: io::Result<Vec<_>> = blocking::with_path(&root_dir.join("pods"), |dir| {
        checkpoint::list(dir)?
            .iter()
            .map(|pod| pod_records(pod))
            .collect()
    })
    .await;
    Ok(pods?.into_iter().flatten().collect())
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
    let names: BTreeSet<String> = records
        .iter()
        .filter(|(_, record)| !record.inline)
        .map(|(_, record)| unique_volume_name(&record.driver, &record.volume))
        .chain(
            staged
                .iter()
                .map(|s| unique_volume_name(&s.driver, &s.volume)),
        )
        .collect();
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
