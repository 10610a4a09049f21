//! Revokes the keys of removed servers, nodes and logins, and applies the revocations to this
//! server's listeners.
//!
//! A key is revoked rather than a certificate, because one key has several valid certificates
//! between renewals. A machine that joins again does so with a new key.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_base::kv::KvError;
use kontiki_store::raft::Member;

use super::installed::InstalledServer;
use super::records::{
    REVOKED_KEYS_PREFIX, Records, RevokedKey, SERVERS_PREFIX, ServerRecord, Stored, server_key,
};
use crate::config::machine::MAX_LIFETIME_SECS;
use crate::pki::certificate::unix_now;

/// How often a server reads the revoked keys from its replica of the store.
const SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// How often the leader looks for removed servers and expired revocations.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(2);
/// The time after which every server that is in touch with the leader has applied a revocation.
pub(super) const PROPAGATION_DELAY: Duration = SYNC_INTERVAL.saturating_mul(2);

/// Revokes the key with this ID.
pub(super) async fn revoke(
    records: &Records,
    key_id: &str,
    revocation: &RevokedKey,
) -> Result<(), KvError> {
    records
        .put_if_changed(&format!("{REVOKED_KEYS_PREFIX}{key_id}"), revocation)
        .await
}

/// Returns whether the key with this ID is revoked, as of the latest write.
pub(super) async fn is_revoked(records: &Records, key_id: &str) -> Result<bool, KvError> {
    let key = format!("{REVOKED_KEYS_PREFIX}{key_id}");
    Ok(records.get::<RevokedKey>(&key).await?.is_some())
}

fn belongs_to(record: &Stored<ServerRecord>, members: &[Member]) -> bool {
    members
        .iter()
        .any(|member| server_key(member.id) == record.key)
}

/// Revokes the keys of servers that are no longer members, and deletes their records.
pub(super) async fn retire_removed_servers(records: &Records) -> Result<(), KvError> {
    // Read the records before the members. A record's owner was a member before it wrote the
    // record, so it is missing from the later list only if it was removed.
    let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
    records.0.reader.read_barrier().await?;
    let members = records.0.membership.members();
    for removed in servers
        .iter()
        .filter(|record| !belongs_to(record, &members))
    {
        let ServerRecord { name, keys, .. } = &removed.value;
        // A member that was restored by hand has a new ID, but still the same keys.
        if members.iter().all(|member| member.name != *name) {
            let revocation = RevokedKey {
                name: name.clone(),
                is_node: false,
                // A server that is started again signs new certificates for its keys.
                until: unix_now() + MAX_LIFETIME_SECS,
                join_token: None,
            };
            for key_id in keys {
                revoke(records, key_id, &revocation).await?;
            }
        }
        records.delete(removed.key.clone()).await?;
    }
    Ok(())
}

async fn sync(records: &Records, installed: &InstalledServer) -> Result<(), KvError> {
    let revoked = records.list::<RevokedKey>(REVOKED_KEYS_PREFIX).await?;
    let key_id = |stored: &Stored<RevokedKey>| stored.key[REVOKED_KEYS_PREFIX.len()..].to_owned();
    installed
        .revoked_keys
        .set(revoked.iter().map(key_id).collect::<BTreeSet<_>>());
    // Every node fetches this list often, and an autoscaler removes many nodes. They are left out,
    // because a node has no permissions on other nodes.
    let for_nodes = revoked.iter().filter(|stored| !stored.value.is_node);
    installed
        .revoked_keys_for_nodes
        .send_replace(for_nodes.map(key_id).collect());
    Ok(())
}

/// Applies the current revocations to this server's listeners.
pub async fn apply(records: &Records, installed: &InstalledServer) {
    if let Err(error) = sync(records, installed).await {
        tracing::warn!(%error, "cannot read the revoked keys; retrying");
    }
}

/// On the leader, retires servers that were removed in any way, such as by `kontiki member remove`,
/// and deletes the revocations of keys whose certificates have all expired.
async fn clean_up(records: &Records) -> Result<(), KvError> {
    let raft = records.0.raft_status();
    if raft.leader_term().is_none() {
        return Ok(());
    }
    let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
    if servers
        .iter()
        .any(|record| !belongs_to(record, &raft.members))
    {
        retire_removed_servers(records).await?;
    }
    for stored in records.list::<RevokedKey>(REVOKED_KEYS_PREFIX).await? {
        if stored.value.until < unix_now() {
            records.delete(stored.key).await?;
        }
    }
    Ok(())
}

/// Keeps the revocations current, forever.
pub async fn run(records: &Records, installed: &InstalledServer) {
    // Two loops, because a write can wait long for a quorum.
    let applying = async {
        loop {
            apply(records, installed).await;
            tokio::time::sleep(SYNC_INTERVAL).await;
        }
    };
    let cleaning = async {
        loop {
            tokio::time::sleep(CLEAN_UP_INTERVAL).await;
            if let Err(error) = clean_up(records).await {
                tracing::warn!(%error, "cannot update the revoked keys; retrying");
            }
        }
    };
    tokio::join!(applying, cleaning);
}
