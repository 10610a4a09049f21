//! The migrations that write to the store.

use kontiki_base::kv::{Compare, DeleteReq, KeyValue, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, LeaseId};

use crate::storage::cache::{MAX_PAGE_OBJECTS, key_after};
use crate::storage::keys::EVENT_LEASES_ATTACHED_KEY;
use crate::storage::store::Storage;
use crate::storage::writer::{SERVER_PREFIX, Writer};

const EVENT_TTL_SECONDS: u32 = 3600;
/// Maximum number of keys that get a lease in one transaction. etcd allows at most 128 operations.
const MAX_KEYS_PER_TXN: usize = 100;

async fn exists(storage: &Storage, key: &'static str) -> Result<bool, KvError> {
    let request = RangeReq {
        keys_only: true,
        ..RangeReq::new(KeyRange::single(key))
    };
    Ok(!storage.kv.range(request).await?.kvs.is_empty())
}

async fn write(storage: &Storage, success: Vec<Op>) -> Result<(), KvError> {
    let txn = Txn {
        success,
        ..Txn::default()
    };
    storage.kv.txn(txn, None).await.map(drop)
}

/// Starts the TTL of each Event that has no lease.
pub(super) async fn attach_event_leases(storage: &Storage) -> Result<(), KvError> {
    if exists(storage, EVENT_LEASES_ATTACHED_KEY).await? {
        return Ok(());
    }
    let events = KeyRange::prefix("/registry/events/");
    let mut request = RangeReq {
        limit: MAX_PAGE_OBJECTS,
        keys_only: true,
        ..RangeReq::new(events.clone())
    };
    loop {
        let mut page = storage.kv.range_page(request.clone()).await?;
        let last = page.kvs.last().filter(|_| page.more);
        let next_key = last.map(|last| key_after(&last.key));
        page.kvs.retain(|kv| kv.lease == LeaseId::ZERO);
        let mut is_page_done = true;
        for batch in page.kvs.chunks(MAX_KEYS_PER_TXN) {
            is_page_done &= attach_lease(storage, batch).await?;
        }
        match next_key {
            _ if !is_page_done => {}
            Some(key) => request.range.start = key,
            None => break,
        }
    }
    // Reading one page again at the next start costs less than a write.
    if request.range.start == events.start {
        return Ok(());
    }
    let marker = PutReq {
        key: EVENT_LEASES_ATTACHED_KEY.into(),
        ..PutReq::default()
    };
    write(storage, vec![Op::Put(marker)]).await
}

/// Returns false, and changes nothing, if one of the keys was written in the meantime.
async fn attach_lease(storage: &Storage, batch: &[KeyValue]) -> Result<bool, KvError> {
    let lease = storage
        .leases
        .get_or_grant(&*storage.kv, &*storage.env, EVENT_TTL_SECONDS, batch.len())
        .await?;
    let is_unchanged = |kv: &KeyValue| Compare::mod_equals(kv.key.clone(), kv.mod_revision);
    let attach = |kv: &KeyValue| {
        Op::Put(PutReq {
            key: kv.key.clone(),
            ignore_value: true,
            lease,
            ..PutReq::default()
        })
    };
    let txn = Txn {
        compare: batch.iter().map(is_unchanged).collect(),
        success: batch.iter().map(attach).collect(),
        failure: Vec::new(),
    };
    Ok(storage.kv.txn(txn, None).await?.succeeded)
}

/// The binding let nodes read all pods and Nodes. Its role stays, and grants nothing: without it, a
/// server of 0.4.0 would bind every node that claims an old version, for example after a rollback.
pub(super) async fn delete_legacy_agents_binding(storage: &Storage) -> Result<(), KvError> {
    let key = "/registry/clusterrolebindings/kontiki:legacy-agents";
    if !exists(storage, key).await? {
        return Ok(());
    }
    let delete = Op::Delete(DeleteReq {
        range: KeyRange::single(key),
        prev_kv: false,
    });
    let user = format!("{SERVER_PREFIX}migrations");
    let writer = Writer::new(&user, storage.env.now_wall()).to_op();
    write(storage, vec![delete, writer]).await
}
