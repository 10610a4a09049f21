//! Revokes the join tokens that a removed login may still have.
//!
//! A token does not say when it was created, so servers record that. The store's revisions then
//! order tokens and removals, whatever the clocks say. A token without a record counts as older
//! than every removal.

use kontiki_base::Revision;
use kontiki_base::kv::KvError;
use serde::{Deserialize, Serialize};

use super::installed::InstalledServer;
use super::records::{REMOVED_LOGINS_PREFIX, Records, Stored, TOKENS_PREFIX};
use crate::pki::certificate::unix_now;
use crate::pki::token::{JoinToken, Role};

#[derive(Serialize, Deserialize)]
struct TokenRecord {
    creator: String,
    /// In seconds since the epoch.
    expires: i64,
}

/// The latest removal of a login. It is kept for ever, because a token can last for years.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct RemovedLogin {
    name: String,
    is_admin: bool,
    /// The number of the cluster's epoch.
    epoch: u64,
}

impl RemovedLogin {
    /// Returns whether the login could get access again with `token`. The tokens that make an
    /// administrator are valid under any name, and nobody knows who has copies of them.
    fn could_use(&self, token: &JoinToken, creator: Option<&str>) -> bool {
        token.grant().is_some_and(|grant| grant.user == self.name)
            || self.is_admin && (token.grants(Role::Admin) || creator == Some(self.name.as_str()))
    }
}

fn token_key(token: &JoinToken) -> String {
    format!("{TOKENS_PREFIX}{}", token.id)
}

pub(super) async fn record_creation(
    records: &Records,
    token: &JoinToken,
    creator: String,
) -> Result<(), KvError> {
    let expires = token.expires;
    let record = TokenRecord { creator, expires };
    match records
        .put(&token_key(token), &record, Revision::ZERO)
        .await
    {
        // The token may be for the person who will free space. Without a record it grants no more.
        Err(KvError::NoSpace) => Ok(()),
        written => written,
    }
}

pub(super) async fn record_removal(
    records: &Records,
    installed: &InstalledServer,
    role: Role,
    name: &str,
) -> Result<(), KvError> {
    let key = format!("{REMOVED_LOGINS_PREFIX}{role}/{name}");
    let removal = RemovedLogin {
        name: name.into(),
        is_admin: role == Role::Admin,
        epoch: installed.supersession.epoch.number,
    };
    let earlier = records.get::<RemovedLogin>(&key).await?;
    let revision = earlier.map_or(Revision::ZERO, |stored| stored.revision);
    records.put(&key, &removal, revision).await
}

/// Returns whether the removal of a login has revoked `token`.
pub(super) async fn is_revoked_by_removal(
    records: &Records,
    installed: &InstalledServer,
    token: &JoinToken,
) -> Result<bool, KvError> {
    // This read is linearizable, so the list below is up to date too.
    let record = records.get::<TokenRecord>(&token_key(token)).await?;
    let creator = record.as_ref().map(|stored| stored.value.creator.as_str());
    // A restore prints tokens before its store runs.
    let is_initial = token.is_initial(&installed.cluster_token);
    let is_later = |removal: &Stored<RemovedLogin>| match &record {
        Some(record) => removal.revision > record.revision,
        None => !is_initial || removal.value.epoch == installed.supersession.epoch.number,
    };
    let removals = records.list::<RemovedLogin>(REMOVED_LOGINS_PREFIX).await?;
    Ok(removals
        .iter()
        .any(|removal| is_later(removal) && removal.value.could_use(token, creator)))
}

/// Deletes the records of expired tokens.
pub(super) async fn delete_expired(records: &Records) -> Result<(), KvError> {
    for stored in records.list::<TokenRecord>(TOKENS_PREFIX).await? {
        if stored.value.expires < unix_now() {
            records.delete(stored.key).await?;
        }
    }
    Ok(())
}
