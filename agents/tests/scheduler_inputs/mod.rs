//! The scheduling loop follows Services, and the conditions that drivers report for devices.

use std::sync::Arc;

use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::{FakeApiServer, eventually};
use crate::{create_namespace, key, start_server};

fn create(fake: &FakeApiServer, kind: Kind, name: &str, mut object: Value) {
    object["metadata"]["name"] = name.into();
    if kind.namespaced() {
        object["metadata"]["namespace"] = "d".into();
    }
    fake.with_state(|s| s.create(kind, object)).unwrap();
}

/// Returns a server with a large and a small node, which have no agents.
fn fake_with_nodes() -> Arc<FakeApiServer> {
    let fake = FakeApiServer::new();
    create_namespace(&fake);
    for (name, cpu) in [("large", "100"), ("small", "1")] {
        let node = json!({
            "metadata": { "labels": { "kubernetes.io/hostname": name } },
            "status": { "allocatable": { "cpu": cpu, "pods": "10" } },
        });
        create(&fake, Kind::Node, name, node);
    }
    fake
}

fn create_pod(fake: &FakeApiServer, name: &str, mut spec: Value) {
    spec["containers"] = json!([{ "name": "c" }]);
    spec["tolerations"] = json!([{ "operator": "Exists" }]);
    let pod = json!({ "metadata": { "labels": { "app": "db" } }, "spec": spec });
    create(fake, Kind::Pod, name, pod);
}

async fn node_of(fake: &FakeApiServer, pod: &str) -> Value {
    let node = || fake.get(Kind::Pod, &key(pod)).unwrap()["spec"]["nodeName"].take();
    eventually("the pod is bound", || node().is_string()).await;
    node()
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_of_a_service_are_spread_by_default() {
    for (app, expected) in [("web", "large"), ("db", "small")] {
        let fake = fake_with_nodes();
        create(
            &fake,
            Kind::Service,
            "s",
            json!({ "spec": { "selector": { "app": app } } }),
        );
        create_pod(&fake, "first", json!({ "nodeName": "large" }));
        let server = start_server(&fake.serve().await, &[], Some(1)).await;
        let is_listed = || server.caches.synced_revision(Kind::Service).get() > 0;
        eventually("the Service is cached", is_listed).await;
        create_pod(&fake, "second", json!({}));
        assert_eq!(node_of(&fake, "second").await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_is_bound_when_the_driver_reports_the_binding_condition() {
    let fake = fake_with_nodes();
    let slice = json!({
        "driver": "x.io",
        "nodeName": "small",
        "pool": { "name": "p", "resourceSliceCount": 1 },
        "devices": [{ "name": "a", "bindingConditions": ["Attached"] }],
    });
    let devices = json!({ "requests": [{ "name": "r", "exactly": { "deviceClassName": "x" } }] });
    for (kind, spec) in [
        (Kind::DeviceClass, json!({})),
        (Kind::ResourceSlice, slice),
        (Kind::ResourceClaim, json!({ "devices": devices })),
    ] {
        create(&fake, kind, "x", json!({ "spec": spec }));
    }
    create_pod(
        &fake,
        "p",
        json!({ "resourceClaims": [{ "resourceClaimName": "x" }] }),
    );
    let _server = start_server(&fake.serve().await, &[], Some(1)).await;
    let pod = || fake.get(Kind::Pod, &key("p")).unwrap();
    eventually("the pod waits", || {
        pod()["status"]["nominatedNodeName"] == "small"
    })
    .await;
    create_pod(&fake, "later", json!({}));
    node_of(&fake, "later").await;
    assert!(pod()["spec"]["nodeName"].is_null());

    let mut claim = fake.get(Kind::ResourceClaim, &key("x")).unwrap();
    let time = &claim["status"]["allocation"]["allocationTimestamp"];
    assert!(time.as_str() > Some("2000"), "{time}");
    let condition = json!({ "type": "Attached", "status": "True", "lastTransitionTime": time });
    claim["status"]["devices"] =
        json!([{ "driver": "x.io", "pool": "p", "device": "a", "conditions": [condition] }]);
    fake.with_state(|s| s.put(Kind::ResourceClaim, claim));
    assert_eq!(node_of(&fake, "p").await, "small");
}
