//! Tests the scheduling loop with pods that wait for an external provisioner.

use std::sync::Arc;

use kontiki_control::Kind;
use prometheus_client::encoding::text::encode;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use crate::common::{FakeApiServer, eventually};
use crate::{TestServer, create_namespace, create_object, key, start_agent, start_server};

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// Two nodes with four CPUs each. All pods prefer `n1`.
struct Fixture {
    fake: Arc<FakeApiServer>,
    server: TestServer,
}

impl Fixture {
    async fn start() -> Self {
        let fake = FakeApiServer::new();
        let api = fake.serve().await;
        create_namespace(&fake);
        for (name, provisioner) in [("slow", "csi"), ("static", "kubernetes.io/no-provisioner")] {
            fake.create(json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "StorageClass",
                "metadata": { "name": name },
                "provisioner": provisioner,
                "volumeBindingMode": "WaitForFirstConsumer",
            }));
        }
        let mut server = start_server(&api, &[], Some(1)).await;
        let agents = ["n1", "n2"].map(|node| start_agent(server.url.clone(), node));
        server.tasks.extend(agents);
        let fixture = Self { fake, server };
        for node in ["n1", "n2"] {
            let spec = json!({ "nodeSelector": { "kubernetes.io/hostname": node } });
            fixture.create_pod(node, "0", spec);
            fixture.node_of(node).await;
        }
        fixture
    }

    fn create_pod(&self, name: &str, cpu: &str, mut spec: Value) {
        let n1 = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"] });
        spec["affinity"]["nodeAffinity"]["preferredDuringSchedulingIgnoredDuringExecution"] =
            json!([{ "weight": 100, "preference": { "matchExpressions": [n1] } }]);
        spec["containers"] = json!([{ "name": "c", "resources": { "requests": { "cpu": cpu } } }]);
        create_object(&self.fake, "Pod", name, &spec);
    }

    fn create_pod_with_pvc(&self, name: &str, cpu: &str, class: &str) {
        let spec = json!({ "storageClassName": class });
        create_object(&self.fake, "PersistentVolumeClaim", name, &spec);
        let volume = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
        self.create_pod(name, cpu, json!({ "volumes": [volume] }));
    }

    fn create_pv(&self, name: &str, spec: &Value) {
        self.fake.create(json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": { "name": name },
            "spec": spec,
        }));
    }

    fn provision(&self, name: &str) {
        let claim = json!({ "namespace": "d", "name": name });
        self.create_pv(
            name,
            &json!({ "storageClassName": "slow", "claimRef": claim }),
        );
    }

    async fn wait_for(&self, kind: Kind, name: &str, field: fn(&Value) -> &Value) -> Value {
        let read = || field(&self.fake.get(kind, &key(name)).unwrap()).clone();
        eventually(&format!("{kind}/{name} has the field"), || {
            !read().is_null()
        })
        .await;
        read()
    }

    async fn node_of(&self, pod: &str) -> Value {
        self.wait_for(Kind::Pod, pod, |pod| &pod["spec"]["nodeName"])
            .await
    }

    async fn selected_node(&self, pvc: &str) -> Value {
        let kind = Kind::PersistentVolumeClaim;
        self.wait_for(kind, pvc, |pvc| {
            &pvc["metadata"]["annotations"][SELECTED_NODE]
        })
        .await
    }

    fn attempts(&self) -> usize {
        let mut registry = Registry::default();
        self.server.caches.metrics.scheduler.register(&mut registry);
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        let (_, rest) = text
            .split_once("algorithm_duration_seconds_count ")
            .unwrap();
        rest.lines().next().unwrap().parse().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_keeps_its_node_while_its_volume_is_provisioned() {
    let fixture = Fixture::start().await;
    fixture.create_pod_with_pvc("db", "3", "slow");
    assert_eq!(fixture.selected_node("db").await, "n1");
    fixture.create_pod("urgent", "3", json!({ "priority": 10 }));
    assert_eq!(fixture.node_of("urgent").await, "n2");
    fixture.provision("db");
    assert_eq!(fixture.node_of("db").await, "n1");
}

#[tokio::test(flavor = "multi_thread")]
async fn preempted_pod_that_waits_for_its_volume_is_requeued_and_not_deleted() {
    let fixture = Fixture::start().await;
    fixture.create_pod_with_pvc("db", "3", "slow");
    assert_eq!(fixture.selected_node("db").await, "n1");
    let spec = json!({ "priority": 10, "nodeSelector": { "kubernetes.io/hostname": "n1" } });
    fixture.create_pod("urgent", "3", spec);
    assert_eq!(fixture.node_of("urgent").await, "n1");
    fixture.provision("db");
    assert_eq!(fixture.node_of("db").await, "n2");
}

#[tokio::test(flavor = "multi_thread")]
async fn another_node_is_selected_after_the_provisioner_refuses_one() {
    let fixture = Fixture::start().await;
    fixture.create_pod_with_pvc("db", "3", "slow");
    assert_eq!(fixture.selected_node("db").await, "n1");
    fixture
        .fake
        .update(Kind::PersistentVolumeClaim, &key("db"), |pvc| {
            pvc["metadata"]["annotations"] = json!({});
        });
    assert_eq!(fixture.selected_node("db").await, "n2");
    fixture.create_pod("other", "3", json!({}));
    assert_eq!(fixture.node_of("other").await, "n1");
}

#[tokio::test(flavor = "multi_thread")]
async fn new_pv_does_not_retry_pods_that_wait_for_other_volumes() {
    const WAITING: usize = 20;
    let fixture = Fixture::start().await;
    for index in 0..WAITING {
        fixture.create_pod_with_pvc(&format!("p{index}"), "0", "slow");
    }
    for index in 0..WAITING {
        fixture.selected_node(&format!("p{index}")).await;
    }
    // Once the first of these pods is bound, the scheduler has handled all earlier PVC events.
    let mut attempts = Vec::new();
    for name in ["first", "second"] {
        fixture.create_pv(name, &json!({ "storageClassName": "static" }));
        fixture.create_pod_with_pvc(name, "0", "static");
        fixture.node_of(name).await;
        attempts.push(fixture.attempts());
    }
    assert!(attempts[1] - attempts[0] < WAITING, "{attempts:?}");
}
