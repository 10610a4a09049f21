//! What the store keeps of an installed cluster, as JSON beside `/registry/`: no role of the API reaches it, and every snapshot has it.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use kontiki_base::ids::MemberId;
use kontiki_base::kv::{Compare, Consistency, DeleteReq, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_store::service::Service;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::trust::step::Step;

/// The authorities.
pub(crate) const AUTHORITIES: &str = "/kontiki/authorities";
/// The step that their rotation is to reach.
pub(super) const GOAL: &str = "/kontiki/rotation";
/// A [`ServerRecord`] under each member's id.
pub(super) const SERVERS: &str = "/kontiki/servers/";
/// A [`HolderRecord`] under `ROLE/NAME`.
pub(super) const HOLDERS: &str = "/kontiki/holders/";
/// Those of them that are nodes.
pub(super) const NODES: &str = "/kontiki/holders/agent/";
/// When a token was revoked, under its id.
pub(super) const REVOKED: &str = "/kontiki/revoked/";

/// What a member says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServerRecord {
    /// A witness has none.
    pub(super) api: Option<SocketAddr>,
    pub(super) version: String,
    /// It was told to stop, and has not come back.
    pub(super) stopped: bool,
    /// Of the authorities that all its ports go by.
    pub(super) step: Step,
}

/// A node or a person whose certificate is renewed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct HolderRecord {
    /// The public key, in base64.
    pub(super) key: String,
    pub(super) address: Option<IpAddr>,
    /// When the last certificate ends.
    pub(super) expires: i64,
    /// Of the authorities that it was told with that one.
    pub(super) step: Step,
}

pub(super) fn server_key(member: MemberId) -> String {
    format!("{SERVERS}{:016x}", member.get())
}

/// A record as it was read.
pub(super) struct Found<T> {
    pub(super) key: String,
    pub(super) value: T,
    pub(super) revision: Revision,
}

/// The records in a member's store.
#[derive(Clone)]
pub(super) struct Records(pub(super) Arc<Service>);

impl Records {
    async fn read<T: DeserializeOwned>(&self, request: RangeReq) -> Result<Vec<Found<T>>, KvError> {
        let all = self.0.range(request).await?.kvs.into_iter().map(|kv| {
            let key = String::from_utf8_lossy(&kv.key).into_owned();
            let value = serde_json::from_slice(&kv.value).map_err(|error| KvError::Internal(format!("{key}: {error}")))?;
            Ok(Found { key, value, revision: kv.mod_revision })
        });
        all.collect()
    }

    pub(super) async fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<Found<T>>, KvError> {
        Ok(self.read(RangeReq::new(KeyRange::single(key.to_owned()))).await?.pop())
    }

    /// As this member has them: it needs no leader.
    pub(super) async fn list<T: DeserializeOwned>(&self, prefix: &'static str) -> Result<Vec<Found<T>>, KvError> {
        self.read(RangeReq { consistency: Consistency::Serializable, ..RangeReq::new(KeyRange::prefix(prefix)) }).await
    }

    /// Writes a record that is still at the revision `seen`; zero if there was none.
    pub(super) async fn put(&self, key: &str, value: &(impl Serialize + Sync), seen: Revision) -> Result<(), KvError> {
        let value = serde_json::to_vec(value).map_err(|error| KvError::Internal(error.to_string()))?;
        let put = PutReq { key: key.to_owned().into(), value: value.into(), ..PutReq::default() };
        let txn = Txn { compare: vec![Compare::mod_equals(key.to_owned(), seen)], success: vec![Op::Put(put)], failure: Vec::new() };
        let done = self.0.txn(txn, None, limits::TXN_OPS).await?.succeeded;
        if done { Ok(()) } else { Err(KvError::Unavailable(format!("somebody else has written {key} meanwhile"))) }
    }

    /// Writes a record unless it is like this already.
    pub(super) async fn set<T: Serialize + DeserializeOwned + PartialEq + Sync>(&self, key: &str, value: &T) -> Result<(), KvError> {
        match self.get::<T>(key).await? {
            Some(found) if found.value == *value => Ok(()),
            found => self.put(key, value, found.map_or(Revision::ZERO, |found| found.revision)).await,
        }
    }

    pub(super) async fn delete(&self, key: String) -> Result<(), KvError> {
        self.0.delete(DeleteReq { range: KeyRange::single(key), prev_kv: false }).await.map(drop)
    }

    /// The records of those who are members now.
    pub(super) async fn servers(&self) -> Result<Vec<ServerRecord>, KvError> {
        let members: Vec<String> = self.0.raft().members.iter().map(|member| server_key(member.id)).collect();
        Ok(self.list(SERVERS).await?.into_iter().filter(|found| members.contains(&found.key)).map(|found| found.value).collect())
    }
}
