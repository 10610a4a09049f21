//! Controllers catch up with changes that no object's event shows.

use kontiki_control::Kind;
use kontiki_control::kind::KindInfo;
use serde_json::json;

use crate::common::{FakeApiServer, eventually};
use crate::{create_namespace, create_object, key, start_server};

#[tokio::test(flavor = "multi_thread")]
async fn quota_is_released_for_a_pod_that_came_and_went_before_a_relist() {
    let fake = FakeApiServer::new();
    create_namespace(&fake);
    create_object(
        &fake,
        "ResourceQuota",
        "q",
        &json!({ "hard": { "pods": "1" } }),
    );
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    let quota = || fake.get(Kind::ResourceQuota, &key("q")).unwrap();
    let is_unused = || quota()["status"]["used"]["pods"] == "0";
    eventually("the quota has a status", is_unused).await;
    // The reconcile that follows the first status may still correct the first charge.
    for _ in 0..2 {
        let mut charged = quota();
        charged["status"]["used"]["pods"] = json!("1");
        fake.compact_after(|s| drop(s.put(Kind::ResourceQuota, charged)));
        eventually("the charge is released", is_unused).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_scoped_dependent_is_collected_when_its_owners_kind_changes_scope() {
    let pools = |namespaced| KindInfo {
        group: "rescope.test".into(),
        plural: "pools".into(),
        kind: "Pool".into(),
        namespaced,
        is_aggregated: false,
    };
    Kind::register(pools(true)).unwrap();
    let fake = FakeApiServer::new();
    let owner = json!({ "apiVersion": "rescope.test/v1", "kind": "Pool", "name": "p", "uid": "u" });
    let role = json!({ "metadata": { "name": "r", "ownerReferences": [owner] } });
    fake.with_state(|s| s.create(Kind::ClusterRole, role))
        .unwrap();
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    eventually("the reference is reported", || {
        !fake.list(Kind::Event).is_empty()
    })
    .await;

    let unregistered = Kind::Other(Box::leak(Box::new(pools(false))));
    let pool = json!({ "metadata": { "name": "other" } });
    fake.with_state(|s| s.create(unregistered, pool)).unwrap();
    eventually("the dependent is deleted", || {
        fake.list(Kind::ClusterRole).is_empty()
    })
    .await;
}
