//! What the containers of a node would read from their ConfigMap, Secret and projected volumes. The agent writes these files into the run's
//! scratch directory, with the code that it uses for real pods.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use super::super::rt;
use crate::history::{At, NodeFact};

/// The file name under which workloads mount their service account token.
pub const TOKEN_FILE: &str = "token";

/// The mounted files of one node, as they were last seen.
pub struct Mounts {
    /// The agent's data directory.
    pub data_dir: PathBuf,
    contents: BTreeMap<PathBuf, String>,
}

/// The entries of a directory by name, without those that the agent uses for atomic updates. A directory that is missing has none.
fn entries(dir: &Path) -> BTreeMap<String, PathBuf> {
    let all = std::fs::read_dir(dir).into_iter().flatten().flatten();
    all.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path())).filter(|(name, _)| !name.starts_with("..")).collect()
}

/// When a JWT expires; `None` if it is none.
fn expiry(token: &str) -> Option<At> {
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    Some(rt::moment(claims["exp"].as_i64()?.checked_mul(1_000_000_000)?))
}

impl Mounts {
    /// The files under this data directory, none of which has been seen.
    pub const fn new(data_dir: PathBuf) -> Self {
        Self { data_dir, contents: BTreeMap::new() }
    }

    /// The files that have appeared or changed since the last call.
    pub fn changes(&mut self) -> Vec<NodeFact> {
        let mut facts = Vec::new();
        for (uid, pod_dir) in entries(&self.data_dir.join("pods")) {
            for (volume, volume_dir) in entries(&pod_dir.join("volumes")).values().flat_map(|plugin_dir| entries(plugin_dir)) {
                for (name, path) in entries(&volume_dir) {
                    let content = std::fs::read_to_string(&path).unwrap_or_else(|error| format!("unreadable: {}", error.kind()));
                    if self.contents.insert(path, content.clone()).as_ref() == Some(&content) {
                        continue;
                    }
                    facts.push(match name.as_str() {
                        // A token that cannot be read is as good as expired.
                        TOKEN_FILE => NodeFact::Token { uid: uid.clone(), expires: expiry(&content).unwrap_or(0) },
                        _ => NodeFact::File { uid: uid.clone(), volume: volume.clone(), name, content },
                    });
                }
            }
        }
        facts
    }
}
