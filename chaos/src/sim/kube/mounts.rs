//! Observes the files that a node's containers would read from their ConfigMap, Secret and
//! projected volumes.
//!
//! The agent writes these files to the run's scratch directory, with the same code that it uses for
//! real pods.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde_json::Value;

use crate::history::{Nanos, NodeActivity};
use crate::sim::runtime::rt;

/// The file name under which workloads mount their service account token.
pub const TOKEN_FILE: &str = "token";

/// The file name under which workloads mount their private key and certificate.
pub const CREDENTIAL_FILE: &str = "credential.pem";

/// The mounted files of one node, as they were last seen.
pub struct Mounts {
    /// The agent's data directory.
    pub data_dir: PathBuf,
    /// When the history's clock was 0, in nanoseconds since the Unix epoch.
    pub wall_origin: i64,
    /// By volume directory and file name.
    contents: BTreeMap<PathBuf, BTreeMap<String, String>>,
}

/// The entries of a directory by name, without those that the agent uses for atomic updates. A
/// directory that is missing has none.
fn entries(dir: &Path) -> BTreeMap<String, PathBuf> {
    let all = std::fs::read_dir(dir).into_iter().flatten().flatten();
    all.map(|entry| {
        (
            entry.file_name().to_string_lossy().into_owned(),
            entry.path(),
        )
    })
    .filter(|(name, _)| !name.starts_with(".."))
    .collect()
}

/// Returns when a JWT expires, in seconds since the Unix epoch, or `None` if the token is not a JWT.
fn expiry(token: &str) -> Option<i64> {
    let claims: Value =
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    claims["exp"].as_i64()
}

/// Returns when the certificate of a credential bundle expires, or `None` if the bundle is not a
/// private key and a certificate for that key.
fn certificate_expiry(bundle: &str) -> Option<i64> {
    let blocks = pem::parse_many(bundle).ok()?;
    let key = rcgen::KeyPair::try_from(blocks.first()?.contents()).ok()?;
    let (_, leaf) = x509_parser::parse_x509_certificate(blocks.get(1)?.contents()).ok()?;
    let seconds = leaf.validity().not_after.timestamp();
    (leaf.public_key().subject_public_key.data == key.public_key_raw()).then_some(seconds)
}

impl Mounts {
    /// Creates an observer for a data directory, with no files seen yet.
    pub fn new(data_dir: PathBuf) -> Self {
        Self {
            data_dir,
            wall_origin: rt::sim_to_wall_time(0),
            contents: BTreeMap::new(),
        }
    }

    /// The files that have appeared, changed or disappeared from their volume since the last call.
    pub fn changes(&mut self) -> Vec<NodeActivity> {
        let run_time = |seconds: Option<i64>| {
            let wall = seconds.unwrap_or(0).saturating_mul(1_000_000_000);
            Nanos::try_from(wall.saturating_sub(self.wall_origin)).unwrap_or(0)
        };
        let mut activities = Vec::new();
        for (uid, pod_dir) in entries(&self.data_dir.join("pods")) {
            for (volume, volume_dir) in entries(&pod_dir.join("volumes"))
                .values()
                .flat_map(|plugin_dir| entries(plugin_dir))
            {
                let known = self.contents.entry(volume_dir.clone()).or_default();
                let names: BTreeSet<String> = entries(&volume_dir)
                    .into_keys()
                    .chain(known.keys().cloned())
                    .collect();
                for name in names {
                    let content = std::fs::read_to_string(volume_dir.join(&name));
                    let content =
                        content.unwrap_or_else(|error| format!("unreadable: {}", error.kind()));
                    if known.insert(name.clone(), content.clone()).as_ref() == Some(&content) {
                        continue;
                    }
                    activities.push(match name.as_str() {
                        // An unreadable token or certificate counts as expired.
                        TOKEN_FILE => NodeActivity::Token {
                            uid: uid.clone(),
                            expires: run_time(expiry(&content)),
                        },
                        CREDENTIAL_FILE => NodeActivity::Certificate {
                            uid: uid.clone(),
                            expires: run_time(certificate_expiry(&content)),
                        },
                        _ => NodeActivity::File {
                            uid: uid.clone(),
                            volume: volume.clone(),
                            name,
                            content,
                        },
                    });
                }
            }
        }
        activities
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_file_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let volume = dir.path().join("pods/uid/volumes/plugin/v");
        std::fs::create_dir_all(&volume).unwrap();
        std::fs::write(volume.join("key"), "value").unwrap();
        let mut mounts = Mounts::new(dir.path().to_owned());
        assert_eq!(mounts.changes().len(), 1);
        assert!(mounts.changes().is_empty());
        std::fs::remove_file(volume.join("key")).unwrap();
        assert!(matches!(
            &mounts.changes()[..],
            [NodeActivity::File { content, .. }] if content.starts_with("unreadable")
        ));
    }
}
