//! A write that waits for a webhook holds up no other write.

use std::sync::atomic::Ordering;

use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::WEBHOOK_REQUEST_TIMEOUT;
use kontiki_control::Kind;
use serde_json::{Value, json};

use crate::common::{FakeApiServer, eventually};
use crate::{available_replicas, create_namespace, deployment, start_agent, start_server};

fn namespace(name: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } })
}

async fn roll_out_while_writes_are_held(fake: &FakeApiServer) {
    fake.create(deployment(2));
    let available = eventually("the Deployment is available", || {
        available_replicas(fake) == 2
    });
    // After that timeout, the held writes would no longer be in the way.
    tokio::time::timeout(WEBHOOK_REQUEST_TIMEOUT / 2, available)
        .await
        .expect("the held writes should not delay the Deployment");
}

#[tokio::test(flavor = "multi_thread")]
async fn replica_sets_that_wait_for_a_webhook_do_not_starve_a_deployment() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.held_namespaces.send_replace(Some("slow"));
    for n in 0..4 {
        fake.create(namespace(&format!("slow-{n}")));
    }
    for n in 0..40 {
        let mut set = deployment(1);
        set["kind"] = json!("ReplicaSet");
        set["metadata"] = json!({"name": format!("s{n}"), "namespace": format!("slow-{}", n % 4)});
        fake.create(set);
    }
    let server = start_server(&api, &[], Some(7)).await;
    let _agent = start_agent(server.url.clone(), "n1");
    let held = || fake.held_requests.load(Ordering::SeqCst);
    eventually("all ReplicaSets wait", || held() >= 40).await;
    roll_out_while_writes_are_held(&fake).await;
    assert_eq!(fake.list(Kind::Pod).len(), 2);
    fake.held_namespaces.send_replace(None);
    eventually("all pods exist", || fake.list(Kind::Pod).len() == 42).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn binding_that_waits_for_a_webhook_does_not_stop_the_scheduler() {
    let fake = FakeApiServer::new();
    let api = fake.serve().await;
    create_namespace(&fake);
    fake.create(namespace("slow"));
    fake.held_namespaces.send_replace(Some("slow"));
    let server = start_server(&api, &[], Some(7)).await;
    let _agent = start_agent(server.url.clone(), "n1");
    fake.create(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": "p", "namespace": "slow" },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    }));
    eventually("the binding waits", || {
        fake.held_requests.load(Ordering::SeqCst) > 0
    })
    .await;
    // A change of the pod takes it out of the scheduler's queue.
    let slow_pod = ObjectKey::new("slow", "p");
    fake.update(Kind::Pod, &slow_pod, |pod| {
        pod["metadata"]["labels"] = json!({"a": "b"})
    });
    roll_out_while_writes_are_held(&fake).await;

    fake.with_state(|state| state.injected_errors.push(("transact", Code::Internal)));
    fake.held_namespaces.send_replace(None);
    eventually("the rejected binding is reported", || {
        let is_about_binding = |event: &Value| event.to_string().contains("DefaultBinder");
        fake.list(Kind::Event).iter().any(is_about_binding)
    })
    .await;
    eventually("the binding is retried", || {
        fake.get(Kind::Pod, &slow_pod).unwrap()["spec"]["nodeName"] == "n1"
    })
    .await;
}
