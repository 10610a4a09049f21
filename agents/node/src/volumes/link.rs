//! The record of a volume that is outside its pod's directory: a symbolic link to it, and a note beside the link.

use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::place::CLAIMED;
use crate::{blocking, note};

/// Volume names contain no dots, so no link has this extension.
const NOTE_EXTENSION: &str = "json";

/// What the agent learned from the PersistentVolume and needs again later. Earlier versions of the agent wrote no note.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct LinkNote {
    /// Whether the runtime gives the files the pod's SELinux label.
    pub(super) relabel: bool,
    /// Namespace and name of the PVC, if this is a `local` volume that an administrator can enlarge.
    pub(super) local_claim: Option<(String, String)>,
}

/// Writes the note and then the link, whose existence means that the volume is ready.
pub(super) async fn create(link: &Path, target: PathBuf, details: &LinkNote) -> Result<(), String> {
    note::save(&link.with_extension(NOTE_EXTENSION), details).await?;
    let created = blocking::with_path(link, |link| std::os::unix::fs::symlink(target, link)).await;
    created.map_err(|e| format!("{}: {e}", link.display()))
}

/// The path of the volume, or `None` if it is not ready. Does not touch the volume.
pub(super) async fn target(link: &Path) -> Result<Option<PathBuf>, String> {
    match blocking::with_path(link, |link| std::fs::read_link(link)).await {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(None),
        target => target.map(Some).map_err(|e| format!("{}: {e}", link.display())),
    }
}

pub(super) async fn details(link: &Path) -> Result<Option<LinkNote>, String> {
    note::load(&link.with_extension(NOTE_EXTENSION)).await.map_err(|e| e.to_string())
}

/// The notes of all pods. Blocks.
pub(super) fn all_notes(data_dir: &Path) -> io::Result<Vec<LinkNote>> {
    let mut all = Vec::new();
    for pod in note::list(&data_dir.join("pods"))? {
        for path in note::list(&pod.join("volumes").join(CLAIMED))? {
            if path.extension().is_some_and(|extension| extension == NOTE_EXTENSION) {
                all.extend(note::read::<LinkNote>(&path)?);
            }
        }
    }
    Ok(all)
}
