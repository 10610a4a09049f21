//! Periodic cleanup, so that neither the server nor the store grows over time: trims the caches,
//! expires recent revisions, and attaches leases to objects that should expire but have none.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::kv::{Compare, KeyValue, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, LeaseId, Revision};
use kontiki_registry::resource_type::ResourceType;

use super::context::ControllerContext;
use crate::authz::Authorizer;
use crate::storage::cache::{MAX_PAGE_OBJECTS, key_after};

const CLEANUP_INTERVAL: Duration = Duration::from_secs(15);
const STARTUP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Maximum number of keys that get a lease in one transaction. etcd allows at most 128 operations.
const MAX_KEYS_PER_TXN: usize = 100;

/// Runs the cleanup until the server stops.
pub(crate) async fn run(ctx: ControllerContext, authorizer: Arc<Authorizer>) {
    let mut pending_types: Vec<Arc<ResourceType>> = ctx
        .storage
        .registry()
        .storage_types()
        .filter(|resource_type| resource_type.strategy.ttl_seconds.is_some())
        .cloned()
        .collect();
    while ctx.storage.watch_cache.applied_revision() == Revision::ZERO {
        ctx.env.sleep(STARTUP_POLL_INTERVAL).await;
    }
    loop {
        let revision = ctx.storage.watch_cache.applied_revision();
        ctx.verbs
            .recent_revisions
            .record(ctx.env.now_mono(), revision);
        ctx.env.sleep(CLEANUP_INTERVAL).await;
        let registry = ctx.storage.registry();
        let stored = registry
            .resource_types()
            .filter(|resource_type| resource_type.is_stored());
        let served_prefixes: BTreeSet<Vec<u8>> = stored
            .map(|resource_type| resource_type.storage_prefix(None).into_bytes())
            .collect();
        ctx.storage
            .watch_cache
            .prune(|prefix| served_prefixes.contains(prefix));
        authorizer.nodes.pods_by_node.drop_if_stale();
        while let Some(resource_type) = pending_types.last() {
            if let Err(error) = attach_missing_leases(&ctx, resource_type).await {
                tracing::debug!(
                    %error,
                    resource = resource_type.plural,
                    "cannot attach leases to objects without a TTL; retrying later"
                );
                break;
            }
            pending_types.pop();
        }
    }
}

/// Attaches a lease to each object of a resource type with a TTL that has none, because an older
/// version wrote it. Its TTL starts now.
async fn attach_missing_leases(
    ctx: &ControllerContext,
    resource_type: &ResourceType,
) -> Result<(), KvError> {
    let Some(ttl_seconds) = resource_type.strategy.ttl_seconds else {
        return Ok(());
    };
    let mut request = RangeReq {
        limit: MAX_PAGE_OBJECTS,
        keys_only: true,
        ..RangeReq::new(KeyRange::prefix(resource_type.storage_prefix(None)))
    };
    loop {
        let page = ctx.storage.kv.range_page(request.clone()).await?;
        let unleased: Vec<&KeyValue> = page
            .kvs
            .iter()
            .filter(|kv| kv.lease == LeaseId::ZERO)
            .collect();
        for batch in unleased.chunks(MAX_KEYS_PER_TXN) {
            let lease = ctx
                .storage
                .leases
                .get_or_grant(&*ctx.storage.kv, &*ctx.env, ttl_seconds, batch.len())
                .await?;
            let attach_lease = |kv: &&KeyValue| {
                Op::Put(PutReq {
                    key: kv.key.clone(),
                    ignore_value: true,
                    lease,
                    ..PutReq::default()
                })
            };
            let txn = Txn {
                compare: batch
                    .iter()
                    .map(|kv| Compare::mod_equals(kv.key.clone(), kv.mod_revision))
                    .collect(),
                success: batch.iter().map(attach_lease).collect(),
                failure: Vec::new(),
            };
            // If one key was written in the meantime, the transaction fails. That key has a lease
            // now, and the others get theirs at the next server start.
            ctx.storage.kv.txn(txn, None).await?;
        }
        match page.kvs.last() {
            Some(last) if page.more => request.range.start = key_after(&last.key),
            _ => return Ok(()),
        }
    }
}
