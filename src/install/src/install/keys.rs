//! The cluster key and the recovery key of a cluster that `kontiki server install` creates or
//! restores.

use std::path::Path;

use anyhow::{Result, ensure};

use kontiki_cluster::pki::cluster_key::{KeyFile, KeyRecord, KeySet};
use kontiki_cluster::pki::recovery_key::RecoveryKey;

/// The recovery key that the operator has given, or else a new one.
pub(super) struct OperatorKey {
    key: RecoveryKey,
    pub(super) is_given: bool,
    /// The environment variable may be set for all commands, so only the flag must have an effect.
    is_from_flag: bool,
}

impl OperatorKey {
    pub(super) fn new(file: Option<&Path>) -> Result<Self> {
        let given = RecoveryKey::given(file)?;
        Ok(Self {
            is_given: given.is_some(),
            is_from_flag: file.is_some(),
            key: given.map_or_else(RecoveryKey::generate, Ok)?,
        })
    }

    /// Generates the key of a cluster that has only this server.
    pub(super) fn new_cluster_key(&self) -> Result<KeySet> {
        Ok(KeySet::generate(self.key.public_key(), self.is_given)?.activated())
    }

    /// Returns the keys of a backup's `record`, by the recovery key or by the files that an earlier
    /// server of that cluster has left in `pki_dir`.
    pub(super) fn open(&self, record: &KeyRecord, pki_dir: &Path) -> Result<KeySet> {
        let recovered = record.recover(self.is_given.then_some(&self.key));
        // A damaged file must not keep the recovery key from working.
        let file = KeyFile::read(pki_dir).or_else(|error| match recovered {
            Ok(_) => Ok(None),
            Err(_) => Err(error),
        })?;
        let local = file.map(|file| file.merged_with(record)).transpose()?;
        // The files come first, because they may know of a later rotation.
        let local = local.filter(|keys| keys.has(&record.state.newest) && keys.has_newest());
        let keys = local.map_or(recovered, Ok)?;
        let is_shown = keys.state.recovery == self.key.public_key();
        Ok(keys
            .changed(|state| state.confirmed |= is_shown)
            .activated())
    }

    /// Returns the text that shows a recovery key that this run has created. Fails if the flag names
    /// another key than that of a server that `was_installed` before.
    pub(super) fn announce(
        &self,
        keys: Option<&KeySet>,
        was_installed: bool,
    ) -> Result<Option<String>> {
        let is_used = keys.is_some_and(|keys| keys.state.recovery == self.key.public_key());
        if self.is_from_flag && !is_used {
            let mismatch = "--recovery-key-file does not have this cluster's recovery key, and \
                            does not change it: see `kontiki key --help`";
            ensure!(!was_installed, "{mismatch}");
            eprintln!("warning: {mismatch}");
        }
        Ok((is_used && !self.is_given).then(|| {
            format!(
                "\nThe recovery key, which is shown only once:\n  {}\nSave it outside the \
                 cluster, and apart from the backups. They cannot be restored without it.\n",
                self.key
            )
        }))
    }
}

/// Asks the operator to confirm the recovery key, if that is still due.
pub(super) fn remind_to_confirm(keys: Option<&KeySet>) {
    if keys.is_some_and(|keys| !keys.state.confirmed) {
        eprintln!(
            "\nnote: once you have saved the recovery key, run `kontiki key confirm`. Until then, \
             no backup is saved to a --backup-to location"
        );
    }
}
