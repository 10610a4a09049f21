//! The cluster key, which encrypts the secrets in the store, as the store and the servers keep it.
//!
//! The store has it only sealed for the recovery key and for each server's own key. A backup is
//! therefore complete, but useless without one of those, and so is a witness. A rotation keeps the
//! earlier keys, which old revisions and backups need.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context as _, Result, anyhow};
use kontiki_apiserver::ClusterKeys;
use serde::{Deserialize, Serialize};

use super::recovery_key::RecoveryKey;
use super::sealing::{Secret, seal};
use crate::host::files::{create_private_dir, read_text, remove_if_exists, write_private};

/// The name of the [`KeyFile`] in a server's PKI directory.
const KEY_FILE: &str = "cluster-key.json";

/// What anybody may know about the cluster key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyState {
    /// Each change raises it.
    pub serial: u64,
    /// The public key of the recovery key.
    pub recovery: String,
    /// Whether the operator has shown that she has the recovery key.
    pub confirmed: bool,
    /// The ID of the newest key.
    pub newest: String,
    /// The ID of the key that encrypts. It becomes `newest` once all servers have that.
    pub(crate) active: Option<String>,
}

/// The cluster key and its predecessors, in plaintext.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeySet {
    pub state: KeyState,
    secrets: Vec<Secret>,
}

impl KeySet {
    /// Generates a first key, which is not active yet.
    pub fn generate(recovery: String, confirmed: bool) -> Result<Self> {
        let secret = Secret::generate()?;
        Ok(Self {
            state: KeyState {
                serial: 1,
                recovery,
                confirmed,
                newest: ClusterKeys::id(&secret.0),
                active: None,
            },
            secrets: vec![secret],
        })
    }

    /// Returns the keys after a change of their state.
    pub fn changed(mut self, change: impl FnOnce(&mut KeyState)) -> Self {
        change(&mut self.state);
        self.state.serial += 1;
        self
    }

    pub fn activated(self) -> Self {
        self.changed(|state| state.active = Some(state.newest.clone()))
    }

    /// Adds a new key, which is not active yet.
    pub(crate) fn rotated(mut self) -> Result<Self> {
        let secret = Secret::generate()?;
        let id = ClusterKeys::id(&secret.0);
        self.secrets.push(secret);
        Ok(self.changed(|state| state.newest = id))
    }

    pub fn has(&self, id: &str) -> bool {
        self.secrets.iter().any(|key| ClusterKeys::id(&key.0) == id)
    }

    pub fn has_newest(&self) -> bool {
        self.has(&self.state.newest)
    }

    pub fn for_encryption(&self) -> ClusterKeys {
        ClusterKeys {
            secrets: self.secrets.iter().map(|secret| secret.0).collect(),
            active: self.state.active.clone(),
        }
    }

    /// Returns the public keys to seal these keys for, given those of the servers.
    pub(crate) fn recipients(&self, servers: impl Iterator<Item = String>) -> BTreeSet<String> {
        servers.chain([self.state.recovery.clone()]).collect()
    }

    pub(crate) fn seal(&self, recipients: BTreeSet<String>) -> Result<KeyRecord> {
        let secrets = serde_json::to_vec(&self.secrets)?;
        let mut sealed = BTreeMap::new();
        for recipient in recipients {
            let message = seal(&recipient, secrets.clone())?;
            sealed.insert(recipient, message);
        }
        Ok(KeyRecord {
            state: self.state.clone(),
            sealed,
        })
    }
}

/// The cluster key as the store has it.
#[derive(Serialize, Deserialize)]
pub struct KeyRecord {
    pub state: KeyState,
    /// All keys, by the public key for which they are sealed.
    pub(crate) sealed: BTreeMap<String, String>,
}

impl KeyRecord {
    pub fn from_json(json: &[u8]) -> Result<Self> {
        serde_json::from_slice(json).context("the record of the cluster key is damaged")
    }

    /// Returns no keys if they are not sealed for `holder`.
    fn unseal(&self, holder: &Secret) -> Result<Vec<Secret>> {
        let Some(sealed) = self.sealed.get(&holder.public_key()) else {
            return Ok(Vec::new());
        };
        let secrets = holder.unseal(sealed);
        let secrets = secrets.context("cannot unseal the cluster key")?;
        Ok(serde_json::from_slice(&secrets)?)
    }

    /// Returns the keys of a backup's record. The error says what the operator must supply.
    pub fn recover(&self, key: Option<&RecoveryKey>) -> Result<KeySet> {
        let key = key.context(
            "the backup's secrets are encrypted: add --recovery-key-file FILE, with the cluster's \
             recovery key",
        )?;
        let keys = KeySet {
            state: self.state.clone(),
            secrets: self.unseal(&key.0)?,
        };
        Some(keys).filter(KeySet::has_newest).ok_or_else(|| {
            anyhow!(
                "the recovery key does not open this backup: use the one that the cluster had \
                 when the backup was saved"
            )
        })
    }
}

/// What a server keeps on its disk. A witness has no such file.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyFile {
    /// The private key for which the other servers seal new cluster keys.
    pub(crate) identity: Secret,
    /// `None` until the cluster has a key.
    pub(crate) keys: Option<KeySet>,
}

impl KeyFile {
    pub(crate) fn new(keys: Option<KeySet>) -> Result<Self> {
        Ok(Self {
            identity: Secret::generate()?,
            keys,
        })
    }

    pub fn read(dir: &Path) -> Result<Option<Self>> {
        let path = dir.join(KEY_FILE);
        if !path.exists() {
            return Ok(None);
        }
        serde_json::from_str(&read_text(&path)?).with_context(|| {
            format!(
                "{} is damaged: move it away, and the other servers send the cluster key again",
                path.display()
            )
        })
    }

    pub(crate) fn write(&self, dir: &Path) -> Result<()> {
        create_private_dir(dir)?;
        write_private(&dir.join(KEY_FILE), &serde_json::to_string(self)?)
    }

    /// Gives a new member these keys, and nothing of an earlier member on its machine.
    pub fn reset(dir: &Path, keys: Option<KeySet>) -> Result<()> {
        match keys {
            Some(keys) => Self::new(Some(keys))?.write(dir),
            None => remove_if_exists(&dir.join(KEY_FILE)),
        }
    }

    /// Returns this server's keys with those that `record` has for it, and the later of the two
    /// states. No key is ever dropped.
    pub fn merged_with(&self, record: &KeyRecord) -> Result<KeySet> {
        let mut keys = self.keys.clone().unwrap_or_else(|| KeySet {
            state: record.state.clone(),
            secrets: Vec::new(),
        });
        if record.state.serial >= keys.state.serial {
            keys.state = record.state.clone();
        }
        if !keys.has(&record.state.newest) {
            for secret in record.unseal(&self.identity)? {
                if !keys.secrets.contains(&secret) {
                    keys.secrets.push(secret);
                }
            }
        }
        Ok(keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_key_reaches_the_recovery_key_and_the_remaining_servers() {
        let recovery = RecoveryKey::generate().unwrap();
        let first = KeySet::generate(recovery.public_key(), true).unwrap();
        let first = first.activated();
        let [staying, removed] = [(); 2].map(|()| KeyFile::new(Some(first.clone())).unwrap());
        let second = first.clone().rotated().unwrap();
        let servers = [staying.identity.public_key()].into_iter();
        let record = second.seal(second.recipients(servers)).unwrap();

        assert!(staying.merged_with(&record).unwrap() == second);
        assert!(record.recover(Some(&recovery)).unwrap() == second);
        assert!(second.has(&first.state.newest));
        assert!(!removed.merged_with(&record).unwrap().has_newest());
        let other = RecoveryKey::generate().unwrap();
        assert!(record.recover(Some(&other)).is_err() && record.recover(None).is_err());
    }

    #[test]
    fn earlier_record_takes_nothing_back() {
        let recovery = RecoveryKey::generate().unwrap().public_key();
        let first = KeySet::generate(recovery, false).unwrap();
        let record = first.seal(first.recipients([].into_iter())).unwrap();
        let later = first.rotated().unwrap().activated();
        let server = KeyFile::new(Some(later.clone())).unwrap();
        assert!(server.merged_with(&record).unwrap() == later);
    }
}
