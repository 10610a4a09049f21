//! The runtime reads the `scale` subresources that the disruption controller asks for.

use kontiki_base::object::ObjectKey;
use kontiki_control::Kind;
use kontiki_control::kind::KindInfo;
use serde_json::{Value, json};

use crate::common::{FakeApiServer, eventually};
use crate::{create_namespace, start_server};

fn object(kind: Kind, spec: Value) -> Value {
    json!({
        "apiVersion": kind.api_version(),
        "kind": kind.name(),
        "metadata": { "name": "x", "namespace": "d" },
        "spec": spec,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn pdb_reads_the_scale_of_a_custom_resource() {
    let pools = Kind::register(KindInfo {
        group: "scale.test".into(),
        plural: "pools".into(),
        kind: "Pool".into(),
        namespaced: true,
        is_aggregated: false,
    })
    .unwrap();
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    let pool = fake.create(object(pools, json!({})));
    let owner = serde_json::from_value(pool["metadata"].clone()).unwrap();
    let mut pod = object(Kind::Pod, json!({ "containers": [] }));
    pod["metadata"]["ownerReferences"] = json!([kontiki_control::meta::owner_ref(pools, &owner)]);
    fake.create(pod);
    let spec = json!({ "selector": {}, "maxUnavailable": 1 });
    fake.create(object(Kind::PodDisruptionBudget, spec));
    let _server = start_server(&api, &[], Some(7)).await;
    let key = ObjectKey::new("d", "x");
    let status = || fake.get(Kind::PodDisruptionBudget, &key).unwrap()["status"].take();
    eventually("the PDB reports the missing scale", || {
        status()["conditions"][0]["reason"] == "SyncFailed"
    })
    .await;
    for replicas in [3, 5] {
        fake.update(pools, &key, |pool| {
            pool["spec"]["replicas"] = json!(replicas)
        });
        eventually("the PDB has the scale", || {
            status()["expectedPods"] == replicas
        })
        .await;
    }
}
