//! Tests how the watch cache loads, and that its memory use depends on the current objects, not on
//! their history.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::kv::{DeleteReq, KvStatus, PutReq, RangeRes, Txn, TxnRes, WatchStream};
use kontiki_base::{BoxFuture, KeyRange, LeaseId, Revision, Term, limits};
use kontiki_mvcc::{Command, LocalKv};
use kontiki_proto::env::SystemEnv;
use kontiki_registry::resource_table::Registry;

use super::*;
use crate::storage::Storage;
use crate::storage::list::{ListRequest, Selection};

/// Starts a watch cache on an in-memory store.
fn start_watch_cache(kv: &LocalKv) -> Arc<WatchCache> {
    let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
    let watch_cache = WatchCache::new(Arc::new(kv.clone()), env.clone());
    env.spawn("watch-cache", Box::pin(watch_cache.clone().run()));
    watch_cache
}

fn key(resource_type: &ResourceType, n: usize) -> Bytes {
    resource_type
        .storage_key("default", &format!("o{n}"))
        .into()
}

fn put(kv: &LocalKv, resource_type: &ResourceType, n: usize, padding: usize) {
    let labels = format!("{{\"app\":\"a{n}\"}}");
    let value = format!(
        "{{\"apiVersion\":\"{}\",\"kind\":\"{}\",\
         \"metadata\":{{\"name\":\"o{n}\",\"labels\":{labels}}},\"data\":{{\"k\":\"{}\"}}}}",
        resource_type.api_version(),
        resource_type.kind,
        "x".repeat(padding)
    );
    kv.apply(&Command::Put(PutReq {
        key: key(resource_type, n),
        value: value.into(),
        ..PutReq::default()
    }))
    .unwrap()
    .reply
    .unwrap();
}

fn delete(kv: &LocalKv, resource_type: &ResourceType, n: usize) {
    let range = KeyRange::single(key(resource_type, n));
    kv.apply(&Command::Delete(DeleteReq {
        range,
        prev_kv: false,
    }))
    .unwrap()
    .reply
    .unwrap();
}

async fn wait_for_sync(watch_cache: &WatchCache, kv: &LocalKv) {
    assert!(
        watch_cache
            .wait_for_revision(kv.revisions().revision, Duration::from_secs(20))
            .await
    );
}

#[tokio::test]
async fn churn_across_resource_types_leaks_no_memory() {
    let kv = LocalKv::new();
    let watch_cache = start_watch_cache(&kv);
    let registry = Registry::builtin();
    let resource_types: Vec<Arc<ResourceType>> = registry
        .storage_types()
        .filter(|resource_type| resource_type.storage_gvk == resource_type.gvk())
        .take(40)
        .cloned()
        .collect();
    for resource_type in &resource_types {
        put(&kv, resource_type, 0, 10);
        assert!(
            watch_cache
                .get_or_load(resource_type, Duration::from_secs(20))
                .await
                .is_some()
        );
    }
    wait_for_sync(&watch_cache, &kv).await;
    let (baseline, _) = watch_cache.memory_usage();
    let mut peak = 0;
    for round in 0..4 {
        for resource_type in &resource_types {
            for n in 1..=25 {
                put(&kv, resource_type, n, 10_000);
                put(&kv, resource_type, n, 10_000 + round);
                delete(&kv, resource_type, n);
            }
        }
        wait_for_sync(&watch_cache, &kv).await;
        peak = peak.max(watch_cache.memory_usage().1);
        assert!(
            watch_cache.memory_usage().1 <= limits::MAX_CACHE_EVENT_BYTES,
            "all resource types share one limit"
        );
    }
    assert!(
        peak > limits::MAX_CACHE_EVENT_BYTES / 2,
        "the test did not fill the event windows: {peak} bytes"
    );
    // Let all changes expire.
    watch_cache.lock_retention().trim(
        watch_cache
            .env
            .now_mono()
            .plus(Duration::from_secs(limits::CACHE_EVENT_TTL_SECS + 1)),
    );
    assert_eq!(
        watch_cache.memory_usage(),
        (baseline, 0),
        "deleted objects use no memory"
    );
    // A watch from an old revision must now fall back to the store's history. A watch from the
    // current revision is still served from the cache.
    let cache = watch_cache.get_ready(&resource_types[0]).unwrap();
    assert!(
        cache.cursor_after(Revision::new(1)).is_err()
            && cache.cursor_after(kv.revisions().revision).is_ok()
    );
}

#[tokio::test]
async fn cache_of_unserved_resource_type_is_dropped() {
    let kv = LocalKv::new();
    let watch_cache = start_watch_cache(&kv);
    let registry = Registry::builtin();
    let [kept, removed] =
        ["configmaps", "secrets"].map(|plural| registry.resource("", "v1", plural).unwrap());
    for resource_type in [&kept, &removed] {
        put(&kv, resource_type, 1, 1_000);
        put(&kv, resource_type, 1, 2_000);
        assert!(
            watch_cache
                .get_or_load(resource_type, Duration::from_secs(20))
                .await
                .is_some()
        );
    }
    let watched = watch_cache.get_ready(&removed).unwrap();
    let prefix = kept.storage_prefix(None).into_bytes();
    watch_cache.prune(|served| served == prefix);
    assert_eq!(
        watched.phase(),
        Phase::Terminated,
        "the dropped cache terminates its watches"
    );
    assert!(watch_cache.get_ready(&removed).is_none() && watch_cache.get_ready(&kept).is_some());
    assert_eq!(watch_cache.object_counts(), [("configmaps".to_owned(), 1)]);
}

/// A store that takes two seconds for each page of objects.
struct SlowKv {
    inner: LocalKv,
    objects_read: AtomicUsize,
    /// Pages after the first one fail, as if they needed a missing encryption key.
    fails: bool,
}

impl Kv for SlowKv {
    fn range(&self, request: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        Box::pin(async move {
            let is_later_page = request.at > Revision::ZERO;
            let page = self.inner.range(request).await?;
            if !page.kvs.is_empty() {
                tokio::time::sleep(Duration::from_secs(2)).await;
            }
            if self.fails && is_later_page {
                return Err(KvError::Internal("no key".into()));
            }
            self.objects_read
                .fetch_add(page.kvs.len(), Ordering::Relaxed);
            Ok(page)
        })
    }
    fn watch(&self, request: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.inner.watch(request)
    }
    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        self.inner.txn(txn, fence)
    }
    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.inner.grant(seconds)
    }
    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.inner.compact(revision)
    }
    fn status(&self) -> KvStatus {
        self.inner.status()
    }
    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.inner.status_changed(seen)
    }
}

const SLOW_OBJECTS: usize = 3 * MAX_PAGE_OBJECTS;

/// Lists ConfigMaps from a new server with a [`SlowKv`].
async fn list_while_loading(
    limit: usize,
    fails: bool,
) -> (crate::error::Result<usize>, Arc<Storage>, Arc<SlowKv>) {
    let kv = Arc::new(SlowKv {
        inner: LocalKv::new(),
        objects_read: AtomicUsize::new(0),
        fails,
    });
    let storage = Arc::new(Storage::new(kv.clone(), Arc::new(SystemEnv::new())));
    let config_maps = storage.builtin_type("", "v1", "configmaps");
    (0..SLOW_OBJECTS).for_each(|n| put(&kv.inner, &config_maps, n, 0));
    tokio::spawn(storage.watch_cache.clone().run());
    let request = ListRequest {
        selection: Selection::all(&config_maps, ""),
        revision: None,
        version_match: None,
        limit,
        continue_token: None,
    };
    let page = storage.list_page(&request).await;
    (page.map(|page| page.items.len()), storage, kv)
}

#[tokio::test(start_paused = true)]
async fn complete_list_waits_for_a_slow_load_instead_of_repeating_it() {
    let (listed, _, kv) = list_while_loading(0, false).await;
    assert_eq!(listed.unwrap(), SLOW_OBJECTS);
    assert_eq!(kv.objects_read.load(Ordering::Relaxed), SLOW_OBJECTS);
}

#[tokio::test(start_paused = true)]
async fn page_of_a_list_does_not_wait_for_a_slow_load() {
    let (listed, storage, _) = list_while_loading(10, false).await;
    assert_eq!(listed.unwrap(), 10);
    let config_maps = storage.builtin_type("", "v1", "configmaps");
    assert!(storage.watch_cache.get_ready(&config_maps).is_none());
}

#[tokio::test(start_paused = true)]
async fn complete_list_reports_why_the_load_keeps_failing() {
    let listing = tokio::time::timeout(Duration::from_secs(60), list_while_loading(0, true));
    let error = listing.await.unwrap().0.unwrap_err();
    assert!(error.to_string().contains("no key"), "{error}");
}

#[test]
fn page_limit_shrinks_for_large_objects() {
    let kv = |bytes: usize| KeyValue {
        key: "k".into(),
        value: vec![0; bytes].into(),
        ..KeyValue::default()
    };
    assert_eq!(next_page_limit(&[kv(500), kv(700)]), MAX_PAGE_OBJECTS);
    assert_eq!(
        next_page_limit(&[kv(1 << 20), kv(1 << 20)]),
        TARGET_PAGE_BYTES / (1 << 20) - 1
    );
    assert_eq!(
        (
            next_page_limit(&[]),
            next_page_limit(&[kv(TARGET_PAGE_BYTES * 2)])
        ),
        (MAX_PAGE_OBJECTS, 1)
    );
}
