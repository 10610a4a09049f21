//! Passes the cluster key to the servers, and changes it without downtime.
//!
//! A new key is first sealed for every server. It encrypts only once all of them have reported that
//! they have it. The API server of the leader then rewrites the stored values.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_apiserver::CaKeyCipher;
use kontiki_base::Revision;
use kontiki_base::format::CLUSTER_KEY_FORMAT;
use kontiki_base::kv::KvError;
use kontiki_base::problem::{Cause, Problem};
use kontiki_proto::machine::cluster_key_change::Action;
use kontiki_proto::machine::{ClusterKeyChange, ClusterKeyStatus};
use kontiki_store::config::SnapshotVeto;
use kontiki_store::service::Service;
use tokio::time::sleep;
use tonic::Status;

use super::installed::InstalledServer;
use super::membership::{self, unavailable};
use super::records::{
    CLUSTER_KEY_KEY, KeyHolder, Records, SERVERS_PREFIX, ServerRecord, server_key,
};
use super::{data_format, key_store};
use crate::pki::cluster_key::{KeyRecord, KeySet};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps clients from saving a snapshot that the operator may be unable to open.
pub const SNAPSHOT_VETO: SnapshotVeto = SnapshotVeto {
    key: CLUSTER_KEY_KEY,
    reason: |record| {
        let is_unconfirmed = KeyRecord::from_json(record).is_ok_and(|it| !it.state.confirmed);
        is_unconfirmed.then_some(
            "a snapshot could be restored only with the recovery key: save that, and run `kontiki \
             key confirm`",
        )
    },
};

/// Gives the API server the cluster keys. Call this before it starts.
pub async fn load(records: &Records, installed: &InstalledServer, cipher: CaKeyCipher) {
    installed.set_cipher(cipher);
    let adopt = async {
        match key_store::read_local(records).await? {
            Some(stored) => installed.adopt_cluster_keys(&stored.value),
            None => Ok(()),
        }
    };
    if let Err(error) = adopt.await {
        tracing::warn!("cannot load the cluster key from the store; retrying: {error:#}");
    }
}

/// Keeps this server's cluster keys and their record up to date, forever. The member must have
/// registered first.
pub async fn run(records: &Records, installed: &InstalledServer) {
    let mut published = None;
    let mut failures = 0_u32;
    loop {
        match reconcile(records, installed, &mut published).await {
            Ok(()) => failures = 0,
            Err(error) => {
                failures += 1;
                // Servers race for each write, so one failure means nothing.
                if failures % 120 == 3 {
                    tracing::warn!("cannot update the cluster key; retrying: {error:#}");
                }
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// `published` is the state that this server has last reported in its record.
async fn reconcile(
    records: &Records,
    installed: &InstalledServer,
    published: &mut Option<KeySet>,
) -> Result<()> {
    let stored = key_store::read_local(records).await?;
    if let Some(stored) = &stored {
        installed.adopt_cluster_keys(&stored.value)?;
    }
    let Some(keys) = installed.cluster_keys() else {
        return Ok(());
    };
    if published.as_ref() != Some(&keys) {
        membership::publish_record(records, installed, false).await?;
        *published = Some(keys.clone());
    }
    let Some(stored) = stored.filter(|stored| stored.value.state == keys.state) else {
        return key_store::publish(records, installed).await;
    };
    if !keys.has_newest() {
        return Ok(());
    }
    let newest = Some(&keys.state.newest);
    let has_newest = |holder: &KeyHolder| holder.newest.as_ref() == newest;
    if keys.state.active.as_ref() != newest && behind(records, has_newest).await?.is_empty() {
        return key_store::write(records, &keys.activated(), stored.revision).await;
    }
    let recipients = key_store::recipients(records, &keys).await?;
    if !stored.value.sealed.keys().eq(&recipients) {
        key_store::write(records, &keys, stored.revision).await?;
    }
    Ok(())
}

/// Returns the names of the members, other than witnesses, that have not reported to be `ready`.
async fn behind(
    records: &Records,
    ready: impl Fn(&KeyHolder) -> bool,
) -> Result<Vec<String>, KvError> {
    // Read the records before the members. A server that joins after the members were read then
    // gets its keys from one that is ready.
    let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
    let mut members = membership::linearizable_members(&records.0).await?;
    members.retain(|member| {
        let record = servers.iter().find(|it| it.key == server_key(member.id));
        !record.is_some_and(|record| {
            record.value.api.is_none() || record.value.cluster_key.as_ref().is_some_and(&ready)
        })
    });
    Ok(members.into_iter().map(|member| member.name).collect())
}

/// Returns once backups may depend on the recovery key: the operator has confirmed that she has it,
/// or the cluster has none. The member must have registered first.
pub async fn wait_until_recoverable(records: &Records) {
    for attempts in 0_u32.. {
        let reason = match key_store::read_local(records).await {
            Ok(Some(stored)) if !stored.value.state.confirmed => {
                "run `kontiki key confirm`".to_owned()
            }
            Ok(_) => return,
            Err(error) => error.to_string(),
        };
        if attempts.is_multiple_of(7_200) {
            tracing::warn!("backups are waiting until the recovery key is confirmed: {reason}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Returns what the operator still has to do about the key of an installed cluster.
pub async fn problem(store: &Arc<Service>) -> Result<Option<Problem>, KvError> {
    let stored = key_store::read_local(&Records(store.clone())).await?;
    let (description, remedy) = match stored.map(|stored| stored.value.state) {
        Some(state) if !state.confirmed => (
            "the recovery key is not confirmed, so no backup is saved to a --backup-to location",
            "save the key that `kontiki server install` has printed, and run `kontiki key \
             confirm`; if it is lost, run `kontiki key rotate --new-recovery-key`",
        ),
        Some(state) if state.active.as_ref() == Some(&state.newest) => return Ok(None),
        Some(_) => (
            "a new cluster key is not in use yet, because not every server has it",
            "start the servers that are down, or remove them with `kontiki machine remove`",
        ),
        None => (
            "the cluster has no cluster key to encrypt the secrets in its backups and witnesses",
            "once all servers are upgraded and you will not roll back, run `kontiki key enable`",
        ),
    };
    Ok(Some(Problem::new(Cause::ClusterKey, description, remedy)))
}

/// Returns the keys for a joining member, as JSON. `format` is the newest that it reads.
pub(super) fn for_joining(
    installed: &InstalledServer,
    format: u32,
    is_witness: bool,
) -> Result<String, Status> {
    match installed.cluster_keys() {
        Some(_) if format < CLUSTER_KEY_FORMAT => Err(Status::failed_precondition(
            "the cluster has a cluster key, which this machine's version does not support: \
             install the servers' version",
        )),
        Some(keys) if !is_witness => {
            serde_json::to_string(&keys).map_err(|error| Status::internal(error.to_string()))
        }
        _ => Ok(String::new()),
    }
}

pub(super) async fn status(
    records: &Records,
    installed: &InstalledServer,
) -> Result<ClusterKeyStatus, Status> {
    let stored = records.get::<KeyRecord>(CLUSTER_KEY_KEY).await;
    let Some(stored) = stored.map_err(unavailable)? else {
        return Ok(ClusterKeyStatus::default());
    };
    let state = stored.value.state;
    let newest = Some(&state.newest);
    let is_active = state.active.as_ref() == newest;
    let ready = |holder: &KeyHolder| {
        holder.newest.as_ref() == newest && (!is_active || holder.active.as_ref() == newest)
    };
    let servers_behind = behind(records, ready).await.map_err(unavailable)?;
    let cas = installed.cas();
    let cipher = installed.ca_key_cipher.get();
    Ok(ClusterKeyStatus {
        settled: is_active
            && servers_behind.is_empty()
            && cas.encrypted_from.is_some()
            && cipher.is_some_and(CaKeyCipher::is_settled),
        servers_behind,
        ca_keys_exposed: cas.encrypted_from.is_none_or(|step| cas.step < step),
        id: state.newest,
    })
}

pub(super) async fn change(
    records: &Records,
    installed: &InstalledServer,
    change: ClusterKeyChange,
) -> Result<(), Status> {
    let action = change.action();
    let changed = try_change(records, installed, action, change.recovery_public_key).await;
    changed.map_err(|error| match error.downcast::<KvError>() {
        Ok(error) => unavailable(error),
        Err(error) => Status::failed_precondition(format!("{error:#}")),
    })?;
    tracing::info!(action = action.as_str_name(), "changed the cluster key");
    Ok(())
}

async fn try_change(
    records: &Records,
    installed: &InstalledServer,
    action: Action,
    recovery: String,
) -> Result<()> {
    let Some(stored) = records.get::<KeyRecord>(CLUSTER_KEY_KEY).await? else {
        ensure!(
            action == Action::Enable,
            "the cluster has no cluster key: run `kontiki key enable`"
        );
        let keys = KeySet::generate(recovery, true)?;
        // The format cannot be lowered again, so an invalid recovery key must fail first.
        keys.seal(keys.recipients([].into_iter()))?;
        let raised = data_format::finalize(records, CLUSTER_KEY_FORMAT).await;
        raised
            .with_context(|| format!("the cluster key needs data format {CLUSTER_KEY_FORMAT}"))?;
        return key_store::write(records, &keys, Revision::ZERO).await;
    };
    installed.adopt_cluster_keys(&stored.value)?;
    let keys = installed.cluster_keys().filter(KeySet::has_newest);
    let keys = keys.ok_or_else(|| {
        KvError::Unavailable("this server has not received the cluster key yet".into())
    })?;
    let keys = match action {
        Action::Unspecified => anyhow::bail!("this server does not know that action: upgrade it"),
        // A repeated request to enable the key confirms it.
        Action::Enable | Action::Confirm => {
            ensure!(
                recovery == keys.state.recovery,
                "this is not the cluster's recovery key. If that is lost, run `kontiki key rotate \
                 --new-recovery-key`"
            );
            keys.changed(|state| state.confirmed = true)
        }
        Action::Rotate if recovery.is_empty() => keys.rotated()?,
        Action::Rotate if recovery == keys.state.recovery => anyhow::bail!(
            "that is already the cluster's recovery key: use one from `kontiki key generate`"
        ),
        Action::Rotate => keys.rotated()?.changed(|state| {
            state.recovery = recovery;
            state.confirmed = true;
        }),
    };
    key_store::write(records, &keys, stored.revision).await
}
