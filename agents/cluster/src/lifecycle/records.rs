//! The records of an installed cluster in the store: CAs, servers, node and login identities, and
//! revoked tokens and keys.
//!
//! They are outside `/registry/`, so no RBAC role can reach them through the API, and every snapshot
//! includes them. All but those of upgrades are JSON values.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_base::ids::MemberId;
use kontiki_base::kv::{Compare, Consistency, DeleteReq, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_proto::machine::Binary;
use kontiki_store::service::Service;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use crate::migrations;
use crate::pki::rotation_step::RotationStep;

/// Key of the cluster's CAs, including their private keys unless those are encrypted.
pub const CAS_KEY: &str = "/kontiki/authorities";
/// Key of the cluster key, which is sealed for the servers and for the recovery key.
pub const CLUSTER_KEY_KEY: &str = "/kontiki/cluster-key";
/// Key of the cluster's network settings. Clusters that were started with flags have it too.
pub const NETWORK_KEY: &str = "/kontiki/network";
/// Key of the number of the cluster's epoch, by which a restore knows what it must exceed.
pub const EPOCH_KEY: &str = "/kontiki/epoch";
/// Key of the description of the leader's settings for access and auditing.
pub const POLICY_KEY: &str = "/kontiki/policy";
/// Key of the step that the CA rotation should reach.
pub(super) const ROTATION_GOAL_KEY: &str = "/kontiki/rotation";
/// Followed by a member ID. Each value is a [`ServerRecord`].
pub(crate) const SERVERS_PREFIX: &str = "/kontiki/servers/";
/// Followed by `ROLE/NAME`. Each value is an [`IdentityRecord`].
pub(super) const IDENTITIES_PREFIX: &str = "/kontiki/holders/";
/// The part of [`IDENTITIES_PREFIX`] that holds nodes.
pub(crate) const NODES_PREFIX: &str = "/kontiki/holders/agent/";
/// Followed by a token ID. Each value is the time of revocation, in seconds since the epoch.
pub(super) const REVOKED_PREFIX: &str = "/kontiki/revoked/";
/// Followed by a token ID. Each value says who created that token.
pub(super) const TOKENS_PREFIX: &str = "/kontiki/tokens/";
/// Followed by `ROLE/NAME`. Each value revokes the earlier tokens of a removed login.
pub(super) const REMOVED_LOGINS_PREFIX: &str = "/kontiki/removed-logins/";
/// Followed by a key ID. Each value is a [`RevokedKey`].
pub(super) const REVOKED_KEYS_PREFIX: &str = "/kontiki/revoked-keys/";
/// Followed by an epoch's number, so that a restored cluster does not continue an old upgrade.
pub(crate) const UPGRADES_PREFIX: &str = "/kontiki/upgrades/";
/// See [`binary_key`].
pub(crate) const BINARIES_PREFIX: &str = "/kontiki/binaries/";

/// The state that a member publishes about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServerRecord {
    /// Advertised address of the API server. `None` for a witness.
    pub api: Option<SocketAddr>,
    pub(crate) version: String,
    /// The server began a graceful shutdown and has not restarted since.
    pub stopped: bool,
    /// The CA rotation step that all of its listeners have applied.
    pub(super) step: RotationStep,
    pub(crate) name: String,
    /// The IDs of the keys of its certificates.
    pub(super) keys: Vec<String>,
    /// `None` for a witness, and for a server of 0.4.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) cluster_key: Option<KeyHolder>,
}

/// Which cluster keys a server has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct KeyHolder {
    /// The public key to seal them for.
    pub(super) public_key: String,
    /// The ID of the newest key, if it has that.
    pub(super) newest: Option<String>,
    /// The ID of the key with which it encrypts.
    pub(super) active: Option<String>,
}

/// The revocation of a removed machine's or login's key.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RevokedKey {
    /// The name of the machine or login.
    pub(super) name: String,
    pub(super) is_node: bool,
    /// When its last certificate expires, in seconds since the epoch.
    pub(super) until: i64,
    /// See [`IdentityRecord::join_token`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) join_token: Option<u64>,
}

/// A node or a login whose certificate the cluster renews.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct IdentityRecord {
    /// The public key, in base64.
    pub(super) key: String,
    pub(super) address: Option<IpAddr>,
    /// Expiry of its latest certificate, in seconds since the epoch.
    pub(super) expires: i64,
    /// The CA rotation step at which that certificate was issued.
    pub(super) step: RotationStep,
    /// The groups of a login with the role `user`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(super) groups: Vec<String>,
    /// The ID of the token that created a login with the role `user`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) token: Option<u64>,
    /// The ID of the token with which it joined. Unlike `token`, a removal does not revoke it,
    /// because other machines may need it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) join_token: Option<u64>,
}

/// Returns the names of the nodes whose certificates the cluster renews, or `None` if the cluster is
/// not installed. Works without a leader.
pub async fn enrolled_nodes(store: &Arc<Service>) -> Result<Option<BTreeSet<String>>, KvError> {
    let records = Records(store.clone());
    if records.list::<IgnoredAny>(CAS_KEY).await?.is_empty() {
        return Ok(None);
    }
    let nodes = records.list::<IgnoredAny>(NODES_PREFIX).await?;
    Ok(Some(
        nodes
            .iter()
            .map(|node| node.key[NODES_PREFIX.len()..].into())
            .collect(),
    ))
}

pub(crate) fn server_key(member: MemberId) -> String {
    format!("{SERVERS_PREFIX}{:016x}", member.get())
}

/// Returns the key of what a `server` or an `agent` has reported about its binary.
pub(crate) fn binary_key(section: &str, name: &str) -> String {
    format!("{BINARIES_PREFIX}{section}/{name}")
}

/// The obstacle that a machine reports from before it asks to restart until its trial is over. Other
/// versions compare this text, so it must not change.
pub(crate) const ON_TRIAL: &str = "it is replacing its binary: wait until that is over";

/// Returns whether the machine may be about to run another version than it has reported.
pub(crate) fn is_on_trial(binary: &Binary) -> bool {
    binary.obstacle == ON_TRIAL
}

/// Parses the record with this key, whichever release has stored it.
fn parse<T: DeserializeOwned>(key: &str, json: &[u8]) -> serde_json::Result<T> {
    let migrate = if key.starts_with(SERVERS_PREFIX) {
        migrations::server_record
    } else if key.starts_with(IDENTITIES_PREFIX) {
        migrations::identity_record
    } else {
        return serde_json::from_slice(json);
    };
    let mut record = serde_json::from_slice(json)?;
    migrate(&mut record);
    serde_json::from_value(record.into())
}

/// A decoded record with its key and mod revision.
pub struct Stored<T> {
    pub key: String,
    pub value: T,
    pub(crate) revision: Revision,
}

impl Stored<Bytes> {
    pub(crate) fn decode<T, E: std::fmt::Display>(
        &self,
        decode: impl FnOnce(Bytes) -> Result<T, E>,
    ) -> Result<Stored<T>, KvError> {
        let key = self.key.clone();
        let value = decode(self.value.clone());
        Ok(Stored {
            value: value.map_err(|error| KvError::Internal(format!("{key}: {error}")))?,
            key,
            revision: self.revision,
        })
    }
}

/// Typed access to the records through the local store member.
#[derive(Clone)]
pub struct Records(pub Arc<Service>);

impl Records {
    async fn read_bytes(&self, request: RangeReq) -> Result<Vec<Stored<Bytes>>, KvError> {
        let records = self
            .0
            .range(request)
            .await?
            .kvs
            .into_iter()
            .map(|kv| Stored {
                key: String::from_utf8_lossy(&kv.key).into_owned(),
                value: kv.value,
                revision: kv.mod_revision,
            });
        Ok(records.collect())
    }

    async fn read<T: DeserializeOwned>(
        &self,
        request: RangeReq,
    ) -> Result<Vec<Stored<T>>, KvError> {
        let records = self.read_bytes(request).await?;
        let parse = |stored: &Stored<Bytes>| stored.decode(|json| parse(&stored.key, &json));
        records.iter().map(parse).collect()
    }

    pub(crate) async fn get_bytes(
        &self,
        key: &str,
        consistency: Consistency,
    ) -> Result<Option<Stored<Bytes>>, KvError> {
        let request = RangeReq {
            consistency,
            ..RangeReq::new(KeyRange::single(key.to_owned()))
        };
        Ok(self.read_bytes(request).await?.pop())
    }

    /// Like [`Self::list`], for values that are not JSON. They are sorted by key.
    pub(crate) async fn list_bytes(
        &self,
        prefix: &'static str,
    ) -> Result<Vec<Stored<Bytes>>, KvError> {
        self.read_bytes(RangeReq {
            consistency: Consistency::Serializable,
            ..RangeReq::new(KeyRange::prefix(prefix))
        })
        .await
    }

    pub(super) async fn get<T: DeserializeOwned>(
        &self,
        key: &str,
    ) -> Result<Option<Stored<T>>, KvError> {
        Ok(self
            .read(RangeReq::new(KeyRange::single(key.to_owned())))
            .await?
            .pop())
    }

    /// Lists records with a serializable read of the local replica. Works without a leader.
    pub async fn list<T: DeserializeOwned>(
        &self,
        prefix: &'static str,
    ) -> Result<Vec<Stored<T>>, KvError> {
        self.read(RangeReq {
            consistency: Consistency::Serializable,
            ..RangeReq::new(KeyRange::prefix(prefix))
        })
        .await
    }

    /// Writes a record if its mod revision is still `expected_revision`. Zero means that it must
    /// not exist.
    pub(super) async fn put(
        &self,
        key: &str,
        value: &(impl Serialize + Sync),
        expected_revision: Revision,
    ) -> Result<(), KvError> {
        let value =
            serde_json::to_vec(value).map_err(|error| KvError::Internal(error.to_string()))?;
        self.put_bytes(key, value.into(), expected_revision, None)
            .await
    }

    /// Like [`Self::put`]. `also` is another key and value to write in the same transaction.
    pub(crate) async fn put_bytes(
        &self,
        key: &str,
        value: Bytes,
        expected_revision: Revision,
        also: Option<(&str, Bytes)>,
    ) -> Result<(), KvError> {
        let put = |(key, value): (&str, Bytes)| {
            Op::Put(PutReq {
                key: key.to_owned().into(),
                value,
                ..PutReq::default()
            })
        };
        let txn = Txn {
            compare: vec![Compare::mod_equals(key.to_owned(), expected_revision)],
            success: [(key, value)].into_iter().chain(also).map(put).collect(),
            failure: Vec::new(),
        };
        let succeeded = self.0.txn(txn, None, limits::MAX_TXN_OPS).await?.succeeded;
        if succeeded {
            Ok(())
        } else {
            Err(KvError::Unavailable(format!(
                "{key} was modified concurrently"
            )))
        }
    }

    /// Writes a record unless it already has this value.
    pub(super) async fn put_if_changed<T: Serialize + DeserializeOwned + PartialEq + Sync>(
        &self,
        key: &str,
        value: &T,
    ) -> Result<(), KvError> {
        match self.get::<T>(key).await? {
            Some(stored) if stored.value == *value => Ok(()),
            stored => {
                self.put(
                    key,
                    value,
                    stored.map_or(Revision::ZERO, |stored| stored.revision),
                )
                .await
            }
        }
    }

    pub(super) async fn delete(&self, key: String) -> Result<(), KvError> {
        self.0
            .delete(DeleteReq {
                range: KeyRange::single(key),
                prev_kv: false,
            })
            .await
            .map(drop)
    }

    /// Returns the records of the current members.
    pub async fn servers(&self) -> Result<Vec<ServerRecord>, KvError> {
        let members: Vec<String> = self
            .0
            .raft_status()
            .members
            .iter()
            .map(|member| server_key(member.id))
            .collect();
        Ok(self
            .list(SERVERS_PREFIX)
            .await?
            .into_iter()
            .filter(|stored| members.contains(&stored.key))
            .map(|stored| stored.value)
            .collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_of_earlier_releases_are_read_in_the_current_form() {
        let json = br#"{"api":"10.0.0.1:6443","version":"0.2.0","stopped":false,"step":0}"#;
        let server: ServerRecord = parse("/kontiki/servers/01", json).unwrap();
        assert_eq!((&*server.name, server.keys.len()), ("10.0.0.1:6443", 0));

        let json = br#"{"key":"","address":null,"expires":1,"step":0,"token":7}"#;
        let login: IdentityRecord = parse("/kontiki/holders/user/bob", json).unwrap();
        assert_eq!(login.join_token, Some(7));
    }
}
