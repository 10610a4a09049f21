//! Tests that the watch cache's memory use depends on the current objects, not on their history.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::kv::{DeleteReq, PutReq};
use kontiki_base::{KeyRange, Revision, limits};
use kontiki_mvcc::{Command, LocalKv};
use kontiki_proto::env::SystemEnv;
use kontiki_registry::resource_table::Registry;

use super::*;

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
