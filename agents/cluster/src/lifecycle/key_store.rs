//! Reads and writes the cluster key in the store.

use std::collections::BTreeSet;

use anyhow::Result;
use kontiki_base::Revision;
use kontiki_base::kv::KvError;

use super::installed::InstalledServer;
use super::records::{CLUSTER_KEY_KEY, Records, Stored};
use crate::pki::cluster_key::{KeyRecord, KeySet};

/// Reads the record from the local replica. Works without a leader.
pub(super) async fn read_local(records: &Records) -> Result<Option<Stored<KeyRecord>>, KvError> {
    Ok(records.list(CLUSTER_KEY_KEY).await?.pop())
}

/// Returns the public keys of the recovery key and of the servers that are members.
pub(super) async fn recipients(records: &Records, keys: &KeySet) -> Result<BTreeSet<String>> {
    let servers = records.servers().await?.into_iter();
    let holders = servers.filter_map(|server| server.cluster_key);
    Ok(keys.recipients(holders.map(|holder| holder.public_key)))
}

/// Writes the keys if their record still has the mod revision `expected`.
pub(super) async fn write(records: &Records, keys: &KeySet, expected: Revision) -> Result<()> {
    let record = keys.seal(recipients(records, keys).await?)?;
    Ok(records.put(CLUSTER_KEY_KEY, &record, expected).await?)
}

/// Adopts the latest record, or stores this server's keys if they are later, as in a new or restored
/// cluster. This must precede the first backup, which could otherwise not be opened.
pub(super) async fn publish(records: &Records, installed: &InstalledServer) -> Result<()> {
    let stored = records.get::<KeyRecord>(CLUSTER_KEY_KEY).await?;
    if let Some(stored) = &stored {
        installed.adopt_cluster_keys(&stored.value)?;
    }
    let (serial, revision) = stored.map_or((0, Revision::ZERO), |stored| {
        (stored.value.state.serial, stored.revision)
    });
    match installed.cluster_keys() {
        Some(keys) if keys.state.serial > serial && keys.has_newest() => {
            write(records, &keys, revision).await
        }
        _ => Ok(()),
    }
}
