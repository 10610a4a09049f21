//! Each old form, as the release's source code wrote it. `tests/it/released_data.rs` has real data.

use std::sync::Arc;

use kontiki_base::kv::{KeyValue, Kv, Op, PutReq, RangeReq, Txn};
use kontiki_base::{KeyRange, LeaseId};
use kontiki_mvcc::LocalKv;
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};

use super::*;
use crate::storage::cache::MAX_PAGE_OBJECTS;

/// Also checks that a second conversion changes nothing.
fn converted(key: &str, object: &Value) -> Value {
    let mut value = Bytes::from(object.to_string());
    convert(key.as_bytes(), &mut value);
    let once = value.clone();
    convert(key.as_bytes(), &mut value);
    assert_eq!(value.as_ptr(), once.as_ptr(), "{object}");
    serde_json::from_slice(&value).unwrap()
}

async fn put(storage: &Storage, key: &str) {
    let put = PutReq {
        key: key.to_owned().into(),
        value: "{}".into(),
        ..PutReq::default()
    };
    let txn = Txn {
        success: vec![Op::Put(put)],
        ..Txn::default()
    };
    storage.kv.txn(txn, None).await.unwrap();
}

async fn list(storage: &Storage, prefix: &'static str) -> Vec<KeyValue> {
    let request = RangeReq::new(KeyRange::prefix(prefix));
    storage.kv.range(request).await.unwrap().kvs
}

fn empty_storage() -> Storage {
    let kv: Arc<dyn Kv> = Arc::new(LocalKv::new());
    Storage::new(kv, Arc::new(SystemEnv::new()))
}

#[test]
fn prefixes_are_those_of_stored_resources() {
    let registry = empty_storage().registry();
    let stored = Vec::from_iter(registry.storage_types().map(|t| t.storage_prefix(None)));
    for migration in MIGRATIONS {
        let Step::Convert { prefixes, .. } = migration.step else {
            continue;
        };
        for prefix in prefixes {
            let is_custom = prefix.contains('.') && prefix.ends_with('/');
            assert!(is_custom || stored.iter().any(|p| p == prefix), "{prefix}");
        }
    }
}

#[test]
fn device_tolerations_get_their_operator() {
    let objects = |toleration: Value| {
        let parent = json!({"tolerations": [toleration, {"operator": "Exists"}]});
        let requests = json!([{"exactly": parent}, {"firstAvailable": [parent]}]);
        let spec = json!({"devices": {"requests": requests}});
        let status = json!({"allocation": {"devices": {"results": [parent]}}});
        [
            json!({"spec": spec, "status": status}),
            json!({"spec": {"spec": spec}}),
        ]
    };
    let [claim, template] = objects(json!({"key": "k"}));
    assert_eq!(
        [
            converted("/registry/resourceclaims/a/b", &claim),
            converted("/registry/resourceclaimtemplates/a/b", &template),
        ],
        objects(json!({"key": "k", "operator": "Equal"}))
    );
    assert_eq!(converted("/registry/a.io/widgets/a/b", &claim), claim);
}

#[test]
fn node_keeps_the_pod_cidrs_that_its_agent_uses() {
    let [a, b, v6] = ["10.0.1.0/24", "10.0.2.0/24", "fd00::/64"];
    let both = json!({"podCIDR": a, "podCIDRs": [a]});
    let dual_stack = json!({"podCIDR": a, "podCIDRs": [a, v6]});
    for (old, new) in [
        (json!({"podCIDR": a}), &both),
        (json!({"podCIDR": a, "podCIDRs": []}), &both),
        (json!({"podCIDRs": [a]}), &both),
        (json!({"podCIDR": b, "podCIDRs": [a, v6]}), &dual_stack),
        (json!({"podCIDR": "invalid"}), &json!({})),
    ] {
        let node = |spec| json!({"metadata": {"labels": {"podCIDR": "x"}}, "spec": spec});
        assert_eq!(converted("/registry/minions/n", &node(&old)), node(new));
        let current = node(new).to_string();
        assert!(!may_convert(b"/registry/minions/n", current.as_bytes()));
    }
}

#[test]
fn only_a_rollback_that_was_ignored_is_dropped() {
    let key = "/registry/deployments/default/web";
    let ignored = json!({
        "metadata": {"generation": 3, "annotations": {objects::ROLLBACK_TO: "1"}},
        "spec": {"paused": false},
        "status": {"observedGeneration": 3},
    });
    let mut expected = ignored.clone();
    expected["metadata"] = json!({"generation": 3});
    assert_eq!(converted(key, &ignored), expected);
    for (pointer, value) in [
        ("/metadata/generation", json!(4)),
        ("/metadata/annotations", json!({objects::ROLLBACK_TO: "x"})),
        ("/spec/paused", json!(true)),
        ("/status", json!({})),
    ] {
        let mut pending = ignored.clone();
        *pending.pointer_mut(pointer).unwrap() = value;
        assert_eq!(converted(key, &pending), pending);
    }
}

#[tokio::test]
async fn events_get_leases_and_a_large_cluster_is_scanned_once() {
    let storage = empty_storage();
    for count in [1, MAX_PAGE_OBJECTS + 1] {
        for index in 0..count {
            put(&storage, &format!("/registry/events/a/{index}")).await;
        }
        assert!(repair(&storage).await);
        let events = list(&storage, "/registry/events/").await;
        assert_eq!(events.len(), count);
        let is_repaired = |kv: &KeyValue| kv.lease != LeaseId::ZERO && kv.value == "{}";
        assert!(events.iter().all(is_repaired));
    }
    put(&storage, "/registry/events/b/unseen").await;
    assert!(repair(&storage).await);
    let unseen = list(&storage, "/registry/events/b/").await;
    assert_eq!(unseen[0].lease, LeaseId::ZERO);
}

#[tokio::test]
async fn binding_of_old_agents_is_deleted_and_its_role_stays() {
    let storage = empty_storage();
    let role = "/registry/clusterroles/kontiki:legacy-agents";
    put(&storage, role).await;
    put(
        &storage,
        "/registry/clusterrolebindings/kontiki:legacy-agents",
    )
    .await;
    assert!(repair(&storage).await);
    assert_eq!(list(&storage, "/registry/").await.len(), 1);
    assert_eq!(list(&storage, "/registry/clusterroles/").await.len(), 1);
    let revision = storage.quorum_revision().await.unwrap();
    assert!(repair(&storage).await);
    assert_eq!(storage.quorum_revision().await.unwrap(), revision);
}
