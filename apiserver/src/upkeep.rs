//! What a server lets go by itself, so that neither it nor the store grows with its age.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::kv::{Compare, KeyValue, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, LeaseId};
use kontiki_registry::row::Row;

use crate::cache::{PAGE_OBJECTS, after};
use crate::core::Core;

/// How often it is looked for.
const EVERY: Duration = Duration::from_secs(15);
/// Keys that are given a lease in one transaction: etcd takes no more than 128.
const AT_ONCE: usize = 100;

/// Runs until the server ends.
pub(crate) async fn run(core: Arc<Core>) {
    let mut ageless: Vec<Arc<Row>> = core.registry().stored().filter(|row| row.rules.ttl_seconds.is_some()).cloned().collect();
    loop {
        core.env.sleep(EVERY).await;
        let registry = core.registry();
        let stored = registry.rows().filter(|row| row.is_stored());
        let served: BTreeSet<Vec<u8>> = stored.map(|row| row.storage_prefix(None).into_bytes()).collect();
        core.hub.tidy(|prefix| served.contains(prefix));
        core.placed.tidy();
        while let Some(row) = ageless.last() {
            if let Err(error) = give_time(&core, row).await {
                tracing::debug!(%error, resource = row.plural, "objects without a time to live are left for later");
                break;
            }
            ageless.pop();
        }
    }
}

/// Objects of a kind that lives for a time only, written by a version that did not know of that: their time begins now.
async fn give_time(core: &Core, row: &Row) -> Result<(), KvError> {
    let Some(seconds) = row.rules.ttl_seconds else { return Ok(()) };
    let mut request = RangeReq { limit: PAGE_OBJECTS, keys_only: true, ..RangeReq::new(KeyRange::prefix(row.storage_prefix(None))) };
    loop {
        let page = core.kv.range(request.clone()).await?;
        let without: Vec<&KeyValue> = page.kvs.iter().filter(|kv| kv.lease == LeaseId::ZERO).collect();
        for some in without.chunks(AT_ONCE) {
            let lease = core.leases.lease(&*core.kv, &*core.env, seconds, some.len()).await?;
            let keep = |kv: &&KeyValue| Op::Put(PutReq { key: kv.key.clone(), ignore_value: true, lease, ..PutReq::default() });
            let txn = Txn {
                compare: some.iter().map(|kv| Compare::mod_equals(kv.key.clone(), kv.mod_revision)).collect(),
                success: some.iter().map(keep).collect(),
                failure: Vec::new(),
            };
            // If one was written meanwhile, it has a lease, and the others get theirs when a server starts again.
            core.kv.txn(txn, None).await?;
        }
        match page.kvs.last() {
            Some(last) if page.more => request.range.start = after(&last.key),
            _ => return Ok(()),
        }
    }
}
