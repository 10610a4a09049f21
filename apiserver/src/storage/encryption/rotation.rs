//! Online key rotation for encryption at rest.
//!
//! Every server reloads its configuration file and reports whether all values use the current keys.
//! Only the store's leader rewrites values, because two servers with different files would undo
//! each other's work.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::KeyRange;
use kontiki_base::env::Env;
use kontiki_base::kv::{Compare, KeyValue, Kv as _, KvError, Op, PutReq, RangeReq, Txn};

use super::cluster_keys::COVERED_PREFIXES;
use super::store::EncryptedStore;
use crate::storage::cache::{FIRST_PAGE_OBJECTS, key_after, next_page_limit};
use crate::storage::keys::{HISTORY_DATA_PREFIX, REGISTRY_PREFIX};

/// How often the configuration file is read.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// Once in this many ticks, the KMS plugins are queried for their keys and an incomplete scan is
/// retried.
const TICKS_PER_REFRESH: u32 = 5;
const MAX_CONCURRENT_REWRITES: usize = 16;

/// Runs key rotation until the server stops.
pub(crate) async fn run(store: Arc<EncryptedStore>, env: Arc<dyn Env>) {
    let keyring = &store.keyring;
    if !keyring.is_enabled() {
        return;
    }
    let mut failed = false;
    for tick in (0..TICKS_PER_REFRESH).cycle() {
        let reloaded = match &keyring.file {
            Some(file) => file.health.observe(&*env, keyring.reload()).await,
            None => Ok(()),
        };
        if tick == 0 {
            let providers = keyring.providers();
            let refreshed = keyring.kms_health.observe(&*env, providers.refresh()).await;
            keyring
                .needs_rewrite
                .fetch_or(refreshed == Ok(true), Ordering::SeqCst);
            if let Err(cause) = reloaded.and(refreshed) {
                tracing::error!(
                    %cause,
                    "cannot refresh the encryption keys; continuing with the current keys"
                );
            }
        }
        if keyring.needs_rewrite.load(Ordering::SeqCst)
            && store.status().has_leader
            && (tick == 0 || !failed)
        {
            keyring.settled.set(0);
            keyring.needs_rewrite.store(false, Ordering::SeqCst);
            let outcome = rewrite_stale_values(&store).await;
            failed = outcome != Ok(true);
            keyring.needs_rewrite.fetch_or(failed, Ordering::SeqCst);
            keyring.settled.set(i64::from(!failed));
            match outcome {
                Ok(true) => tracing::info!("all objects are encrypted with their current key"),
                Ok(false) => tracing::info!(
                    "some objects are encrypted with old keys until the leader rewrites them"
                ),
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "cannot rewrite all objects with their current key; retrying"
                    )
                }
            }
        }
        env.sleep(RELOAD_INTERVAL).await;
    }
}

/// Scans all values and, on the leader, rewrites those that use an old key. Returns whether all
/// values now use their current key. A value that cannot be decrypted does not block the others.
async fn rewrite_stale_values(store: &EncryptedStore) -> Result<bool, KvError> {
    let objects: &[&str] = match store.keyring.file {
        Some(_) => &[REGISTRY_PREFIX],
        None => &COVERED_PREFIXES,
    };
    let mut outcome = Ok(true);
    for prefix in [objects, &[HISTORY_DATA_PREFIX]].concat() {
        let rewritten = rewrite_prefix(store, prefix).await;
        outcome = outcome.and_then(|so_far| Ok(so_far & rewritten?));
    }
    outcome
}

async fn rewrite_prefix(store: &EncryptedStore, prefix: &'static str) -> Result<bool, KvError> {
    let mut request = RangeReq {
        limit: FIRST_PAGE_OBJECTS,
        ..RangeReq::new(KeyRange::prefix(prefix))
    };
    let mut outcome = Ok(true);
    loop {
        let page = store.inner.range_page(request.clone()).await?;
        let providers = store.keyring.providers();
        let stale: Vec<KeyValue> = page
            .kvs
            .iter()
            .filter(|kv| !providers.is_current(&kv.key, &kv.value))
            .cloned()
            .collect();
        for batch in stale.chunks(MAX_CONCURRENT_REWRITES) {
            if !store.status().is_leader {
                return Ok(false);
            }
            let writes: Vec<_> = batch.iter().map(|kv| rewrite(store, kv.clone())).collect();
            outcome = futures::future::join_all(writes)
                .await
                .into_iter()
                .collect::<Result<(), _>>()
                .and(outcome);
        }
        match page.kvs.last() {
            Some(last) if page.more => {
                (request.range.start, request.limit) =
                    (key_after(&last.key), next_page_limit(&page.kvs))
            }
            _ => return outcome,
        }
    }
}

/// Re-encrypts one value. A conflict is ignored, because the watch checks which key the concurrent
/// write used.
async fn rewrite(store: &EncryptedStore, mut kv: KeyValue) -> Result<(), KvError> {
    store.keyring.decrypt(&mut kv).await?;
    let compare = vec![Compare::mod_equals(kv.key.clone(), kv.mod_revision)];
    let put = PutReq {
        key: kv.key,
        value: kv.value,
        lease: kv.lease,
        ..PutReq::default()
    };
    store
        .txn(
            Txn {
                compare,
                success: vec![Op::Put(put)],
                failure: Vec::new(),
            },
            None,
        )
        .await
        .map(drop)
}
