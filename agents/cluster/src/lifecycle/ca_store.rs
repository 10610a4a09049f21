//! Reads and writes the cluster's CAs in the store.
//!
//! [`CAS_KEY`] holds them with their private keys, until the cluster has a cluster key or a server
//! with `--encrypt-ca-keys`. From then on it holds only the certificates, and [`CaKeyCipher::KEY`]
//! holds everything, encrypted like a Secret. A witness has no key for that.

use anyhow::{Context as _, Result};
use kontiki_apiserver::CaKeyCipher;
use kontiki_base::Revision;
use kontiki_base::kv::Consistency;

use super::installed::InstalledServer;
use super::records::{CAS_KEY, Records};
use crate::pki::ca::CaSet;

fn cipher(installed: &InstalledServer) -> Result<&CaKeyCipher> {
    let cipher = installed.ca_key_cipher.get();
    cipher.context("only a server can use the encrypted CA keys")
}

/// Returns `stored`, the value of [`CAS_KEY`], with the private keys that this member may have.
pub(super) async fn with_keys(
    records: &Records,
    installed: &InstalledServer,
    stored: CaSet,
) -> Result<CaSet> {
    if stored.has_keys() || installed.api.is_none() {
        return Ok(stored);
    }
    let encrypted = records
        .get_bytes(CaKeyCipher::KEY, Consistency::Serializable)
        .await?;
    let encrypted = encrypted.context("the store has no encrypted CA keys")?;
    CaSet::from_json(&cipher(installed)?.decrypt(encrypted.value).await?)
}

/// Writes the CAs if [`CAS_KEY`] still has the mod revision `expected`.
pub(super) async fn write(
    records: &Records,
    installed: &InstalledServer,
    cas: &CaSet,
    expected: Revision,
) -> Result<()> {
    let mut encrypted = None;
    if cas.encrypted_from.is_some() {
        let value = cipher(installed)?.encrypt(cas.to_json()?.into()).await?;
        encrypted = Some((CaKeyCipher::KEY, value));
    }
    let value = cas.for_store().to_json()?.into();
    Ok(records
        .put_bytes(CAS_KEY, value, expected, encrypted)
        .await?)
}

/// Stores this member's CAs if the store has none or others, and encrypts them if that is due.
///
/// A restored cluster has a different peer CA than its snapshot, so this overwrites the stored CAs.
/// It does not overwrite CAs of a later rotation step: this member adopts those.
pub(super) async fn publish(records: &Records, installed: &InstalledServer) -> Result<()> {
    let stored = records.get::<CaSet>(CAS_KEY).await?;
    let revision = stored
        .as_ref()
        .map_or(Revision::ZERO, |stored| stored.revision);
    let stored = stored.map(|stored| stored.value);
    let mut cas = CaSet::clone(&installed.cas());
    let already_from = stored.as_ref().and_then(|stored| stored.encrypted_from);
    let from_now = match &stored {
        Some(exposed) => exposed.step.end_of_next_rotation(),
        None => cas.step,
    };
    let requested = installed.encrypts_ca_keys().then_some(from_now);
    cas.encrypted_from = already_from.or(cas.encrypted_from).or(requested);
    let is_encrypted = cas.encrypted_from.is_some();
    if is_encrypted && installed.api.is_none() || stored.iter().any(|stored| stored.step > cas.step)
    {
        return Ok(());
    }
    if stored != Some(cas.for_store()) || is_encrypted && lacks_keys(records, installed).await? {
        write(records, installed, &cas, revision).await?;
    }
    if cas != *installed.cas() {
        installed.adopt_cas(cas)?;
    }
    Ok(())
}

/// Returns whether this server should store its own copy of the encrypted keys, because the store
/// has none or their encryption key is lost. Only the leader judges the latter, so that servers with
/// different encryption keys do not keep overwriting each other.
pub(super) async fn lacks_keys(records: &Records, installed: &InstalledServer) -> Result<bool> {
    let stored = records.get_bytes(CaKeyCipher::KEY, Consistency::Serializable);
    let Some(stored) = stored.await? else {
        return Ok(true);
    };
    if records.0.raft_status().leader_term().is_none() {
        return Ok(false);
    }
    let error = cipher(installed)?.decrypt(stored.value).await.err();
    if let Some(error) = &error {
        tracing::debug!(%error, "replacing the stored CA keys");
    }
    Ok(error.is_some())
}
