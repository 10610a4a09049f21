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

    /// Returns the filter for a client whose files are in `dir`.
    pub(crate) fn filter(&self, dir: &Path) -> EpochFilter {
        EpochFilter {
            minimum: self.number,
            file: dir.join(FILE_NAME),
        }
    }
}

/// Rejects the servers of superseded clusters. The default accepts every server.
#[derive(Clone, Debug, Default)]
pub(crate) struct EpochFilter {
    minimum: u64,
    file: PathBuf,
}

impl EpochFilter {
    pub(crate) fn accepts_all(&self) -> bool {
        self.minimum == 0
    }

    pub(crate) fn check(&self, description: &Description) -> Result<()> {
        let epoch = description.epoch.as_ref().map_or(0, |epoch| epoch.number);
        ensure!(
            epoch >= self.minimum,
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
    fn server_of_an_earlier_epoch_is_rejected() {
        let mut known = KnownEpoch::default();
        known.advance(&epoch(5, ""), Vec::new(), &[]);
        let filter = known.filter(Path::new("pki"));
        let is_accepted = [4, 5, 6].map(|number| {
            let description = Description {
                epoch: Some(epoch(number, "")),
                ..Description::default()
            };
            filter.check(&description).is_ok()
        });
        assert_eq!(is_accepted, [false, true, true]);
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
