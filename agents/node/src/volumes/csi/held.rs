//! Which volumes the node has. Each is noted beside its mount before anything is begun: whoever cleans up after the pod knows whom to ask,
//! also after a restart. The Node object lists them, and the servers detach none that it lists.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_control::Kind;
use kontiki_control::controllers::storage::attach::unique_name;
use kontiki_control::plan::PatchType;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::{Mutex, OwnedMutexGuard};

use crate::blocking::{self, KeyedLocks};
use crate::note;

/// The directory of such volumes in that of a pod.
pub(super) const MOUNTED: &str = "volumes/kubernetes.io~csi";
/// In the directory of one: where it is mounted, and the note.
pub(super) const TARGET: &str = "mount";
pub(super) const NOTE: &str = "vol_data.json";

/// A driver gets one call at a time for each volume.
static TURNS: KeyedLocks = KeyedLocks::new();
/// What the Node object is known to list.
static TOLD: Mutex<Option<BTreeSet<String>>> = Mutex::const_new(None);

pub(super) async fn turn(volume: &str) -> OwnedMutexGuard<()> {
    TURNS.lock(volume.as_ref()).await
}

/// What was begun for a pod.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Note {
    pub(super) driver: String,
    pub(super) volume: String,
    /// Where the volume is mounted for the whole node, if the driver does that.
    pub(super) staging: Option<PathBuf>,
    /// It lives and dies with the pod.
    pub(super) inline: bool,
    /// It is not attached yet, and the driver has not heard of the pod.
    pub(super) waiting: bool,
    /// Namespace and name of its claim, once it is mounted, if the driver grows volumes on nodes.
    pub(super) grows: Option<(String, String)>,
    /// The driver wants to publish it again and again, to bring what is in it up to date.
    pub(super) again: bool,
}

/// The note of the volume that is mounted here; `None` if it is no driver's.
pub(super) async fn at(target: &Path) -> Result<Option<Note>, String> {
    if !is_target(target) {
        return Ok(None);
    }
    note::load(&target.with_file_name(NOTE)).await.map_err(|e| e.to_string())
}

/// Whether a path has the form of a driver's mount point. The parent directory of any other volume may be on a hung mount.
pub(super) fn is_target(path: &Path) -> bool {
    path.ends_with(TARGET) && path.ancestors().nth(2).is_some_and(|dir| dir.ends_with(MOUNTED))
}

/// The volumes of one pod, each with its directory.
pub(super) fn of_pod(pod: &Path) -> io::Result<Vec<(PathBuf, Note)>> {
    let mut all = Vec::new();
    for home in note::list(&pod.join(MOUNTED))? {
        all.extend(note::read(&home.join(NOTE))?.map(|note| (home, note)));
    }
    Ok(all)
}

/// Those of all pods.
pub(super) async fn all(data_dir: &Path) -> io::Result<Vec<(PathBuf, Note)>> {
    let pods: io::Result<Vec<_>> =
        blocking::with_path(&data_dir.join("pods"), |dir| note::list(dir)?.iter().map(|pod| of_pod(pod)).collect()).await;
    Ok(pods?.into_iter().flatten().collect())
}

/// Has the Node object list what the notes say.
pub(super) async fn tell(data_dir: &Path, node: &str, client: &Client) -> Result<(), String> {
    let mut told = TOLD.lock().await;
    let notes = all(data_dir).await.map_err(|e| e.to_string())?;
    let names: BTreeSet<String> = notes.iter().filter(|(_, n)| !n.inline).map(|(_, n)| unique_name(&n.driver, &n.volume)).collect();
    // Taken: a write that fails may have been made.
    if told.take().as_ref() != Some(&names) {
        let patch = json!({"status": {"volumesInUse": Some(&names).filter(|names| !names.is_empty())}});
        client.patch(Kind::Node, &ObjectKey::new("", node), "status", PatchType::Merge, &patch).await.map_err(|e| e.to_string())?;
    }
    *told = Some(names);
    Ok(())
}
