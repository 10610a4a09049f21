//! The newest [epoch](crate::pki::epoch) of its cluster that a node or a login has seen.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::machine::{Description, Epoch};
use serde::{Deserialize, Serialize};

use crate::host::files::{read_text, write_private};
use crate::pki::epoch::EpochTime;

const FILE_NAME: &str = "epoch.json";
/// More servers than any cluster has had.
const MAX_LOST_SERVERS: usize = 32;

/// The contents of `epoch.json`. There is no file until the cluster is recovered or restored.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct KnownEpoch {
    pub(crate) number: u64,
    recovery_proof: String,
    /// The URLs of the servers from before the recovery that have not learned of it yet.
    pub(crate) lost_servers: Vec<String>,
}

impl KnownEpoch {
    pub(crate) fn read(dir: &Path) -> Result<Self> {
        let path = dir.join(FILE_NAME);
        if !path.exists() {
            return Ok(Self::default());
        }
        serde_json::from_str(&read_text(&path)?)
            .with_context(|| format!("{} is damaged: delete it", path.display()))
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        write_private(&dir.join(FILE_NAME), &serde_json::to_string(self)?)
    }

    /// Moves on to a later epoch, in which the servers `current` have replaced `previous`.
    pub(crate) fn advance(&mut self, epoch: &Epoch, previous: Vec<String>, current: &[String]) {
        self.number = epoch.number;
        self.recovery_proof.clone_from(&epoch.recovery_proof);
        self.lost_servers.splice(..0, previous);
        let has_proof = !epoch.recovery_proof.is_empty();
        self.lost_servers
            .retain(|url| has_proof && !current.contains(url));
        self.lost_servers.truncate(MAX_LOST_SERVERS);
    }

    pub(crate) fn to_message(&self) -> Epoch {
        Epoch {
            number: self.number,
            recovery_proof: self.recovery_proof.clone(),
        }
    }

    /// Returns the filter for a client whose files are in `dir`, and which knows these `servers`.
    pub(crate) fn filter(&self, dir: &Path, servers: Vec<String>) -> EpochFilter {
        EpochFilter {
            minimum: self.number,
            servers,
            file: dir.join(FILE_NAME),
        }
    }
}

/// Rejects the servers of superseded clusters. The default accepts every server.
#[derive(Clone, Debug, Default)]
pub(crate) struct EpochFilter {
    minimum: u64,
    /// The servers of the known epoch.
    servers: Vec<String>,
    file: PathBuf,
}

impl EpochFilter {
    pub(crate) fn accepts_all(&self) -> bool {
        self.minimum == 0
    }

    pub(crate) fn check(&self, url: &str, description: &Description) -> Result<()> {
        let is_current = match &description.epoch {
            Some(epoch) => epoch.number >= self.minimum,
            // The current servers may have been rolled back to a version without epochs.
            None => self.accepts_all() || self.servers.iter().any(|server| server == url),
        };
        ensure!(
            is_current,
            "this server's cluster was superseded by a recovery or restore at {}. To return to it \
             anyway, delete {}",
            EpochTime(self.minimum),
            self.file.display()
        );
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn epoch(number: u64, recovery_proof: &str) -> Epoch {
        Epoch {
            number,
            recovery_proof: recovery_proof.into(),
        }
    }

    #[test]
    fn server_without_epochs_is_accepted_only_as_a_known_member() {
        let mut known = KnownEpoch::default();
        known.advance(&epoch(5, ""), Vec::new(), &[]);
        let filter = known.filter(Path::new("pki"), vec!["member".into()]);
        for (url, number, expected) in [
            ("member", None, true),
            ("other", None, false),
            ("member", Some(4), false),
            ("other", Some(5), true),
            ("other", Some(6), true),
        ] {
            let description = Description {
                epoch: number.map(|number| epoch(number, "")),
                ..Description::default()
            };
            let is_accepted = filter.check(url, &description).is_ok();
            assert_eq!(is_accepted, expected, "{url} {number:?}");
        }
    }

    #[test]
    fn servers_are_lost_only_after_a_recovery() {
        for (proof, expected) in [("mac", &["a"][..]), ("", &[])] {
            let mut known = KnownEpoch::default();
            known.advance(
                &epoch(5, proof),
                vec!["a".into(), "b".into()],
                &["b".into()],
            );
            assert_eq!(known.lost_servers, expected);
        }
    }
}
