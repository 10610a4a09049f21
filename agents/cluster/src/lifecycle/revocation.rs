//! Revokes the keys of removed servers, nodes and logins, and applies the revocations to this
//! server's listeners.
//!
//! A key is revoked rather than a certificate, because one key has several valid certificates
//! between renewals. A machine that joins again does so with a new key.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::future::join_all;
use kontiki_base::kv::KvError;
use kontiki_proto::client::ClientTls;
use kontiki_store::raft::Member;
use tokio::time::{Instant, timeout_at};

use super::installed::InstalledServer;
use super::records::{
    REVOKED_KEYS_PREFIX, Records, RevokedKey, SERVERS_PREFIX, ServerRecord, Stored, server_key,
};
use crate::client::machines::FailoverClient;
use crate::config::machine::MAX_LIFETIME_SECS;
use crate::pki::ca::CaKind;
use crate::pki::certificate::unix_now;

/// How often a server reads the revoked keys from its replica of the store.
const SYNC_INTERVAL: Duration = Duration::from_millis(250);
/// How often the leader looks for removed servers and expired revocations.
const CLEAN_UP_INTERVAL: Duration = Duration::from_secs(2);
/// How long a removal waits for the servers. It must be well below the client's timeout.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(100);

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

fn key_id(stored: &Stored<RevokedKey>) -> String {
    stored.key[REVOKED_KEYS_PREFIX.len()..].to_owned()
}

async fn sync(records: &Records, installed: &InstalledServer) -> Result<(), KvError> {
    let revoked = records.list::<RevokedKey>(REVOKED_KEYS_PREFIX).await?;
    installed
        .revoked_keys
        .set(revoked.iter().map(key_id).collect::<BTreeSet<_>>());
    // Every node fetches this list often, and an autoscaler removes many nodes. They are left out,
    // because a node has no permissions on other nodes.
    let for_nodes = revoked.iter().filter(|stored| !stored.value.is_node);
    installed
        .revoked_keys_for_nodes
        .send_replace(for_nodes.map(key_id).collect());
    installed
        .revocation_revision
        .send_replace(latest_revision(&revoked));
    Ok(())
}

fn latest_revision(revoked: &[Stored<RevokedKey>]) -> i64 {
    let revisions = revoked.iter().map(|stored| stored.revision.get());
    revisions.max().unwrap_or(0)
}

/// Waits until every API server refuses the keys of the removed machine `name`. Returns a warning
/// for each server that has not confirmed this in time.
pub(super) async fn confirm(
    records: &Records,
    installed: &InstalledServer,
    name: &str,
) -> Result<Vec<String>> {
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    let revoked = timeout_at(deadline, revocations_of(records, name))
        .await
        .context("timed out reading the revoked keys")??;
    let mut labels = Vec::new();
    let mut waits = Vec::new();
    for server in records.servers().await? {
        let Some(api) = server.api else { continue };
        labels.push(server.name);
        waits.push(timeout_at(
            deadline,
            wait_until_enforced(installed, api, &revoked),
        ));
    }
    let outcomes = join_all(waits).await;
    let mut warnings = Vec::new();
    for (server, outcome) in labels.iter().zip(outcomes) {
        match outcome {
            Ok(result) => result?,
            Err(_) => warnings.push(format!(
                "server {server} has not confirmed that it refuses {name}: it may be down. See \
                 `kontiki machine list`"
            )),
        }
    }
    Ok(warnings)
}

async fn revocations_of(records: &Records, name: &str) -> Result<Vec<Stored<RevokedKey>>, KvError> {
    records.0.reader.read_barrier().await?;
    // The leader may still be revoking a server's keys. It deletes the server's record last.
    loop {
        let servers = records.list::<ServerRecord>(SERVERS_PREFIX).await?;
        if servers.iter().all(|server| server.value.name != name) {
            break;
        }
        tokio::time::sleep(CONFIRM_INTERVAL).await;
    }
    let mut revoked = records.list::<RevokedKey>(REVOKED_KEYS_PREFIX).await?;
    revoked.retain(|stored| stored.value.name == name);
    Ok(revoked)
}

async fn wait_until_enforced(
    installed: &InstalledServer,
    api: SocketAddr,
    revoked: &[Stored<RevokedKey>],
) -> Result<()> {
    let goal = latest_revision(revoked);
    // A server behind NAT may be unable to reach its own advertised address.
    if installed.api == Some(api) {
        let mut applied = installed.revocation_revision.subscribe();
        applied.wait_for(|revision| *revision >= goal).await?;
        return Ok(());
    }
    let tls = ClientTls {
        ca_pem: installed.cas().trust_bundle(CaKind::Api).into_bytes(),
        identity: None,
    };
    let mut client = FailoverClient::with_ca([format!("https://{api}")], &tls)?;
    loop {
        match client.describe().await {
            Ok((_, server)) if server.revocation_revision >= goal => return Ok(()),
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot confirm a revocation; retrying"),
        }
        tokio::time::sleep(CONFIRM_INTERVAL).await;
    }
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
    super::tokens::delete_expired(records).await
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
