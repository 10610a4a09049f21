//! Graceful deletion and eviction of pods.

use kontiki_tree::{Value, json};

use crate::common::{Server, rv};

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "c", "image": "i"}]}})
}

#[tokio::test]
async fn pod_is_bound_and_deleted_gracefully() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    let (code, created) = server.post(pods, &pod("p")).await;
    assert_eq!(code, 201, "{created}");
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": { "name": "p" },
        "target": { "kind": "Node", "name": "n1" },
    });
    let invalid = json!({"metadata": {"name": "p"}, "target": {"name": "BAD_name"}});
    assert_eq!(
        server.post(&format!("{pods}/p/binding"), &invalid).await.0,
        422
    );
    assert_eq!(
        server.post(&format!("{pods}/p/binding"), &binding).await.0,
        201
    );
    assert_eq!(
        server.post(&format!("{pods}/p/binding"), &binding).await.0,
        409
    );
    let (_, bound) = server
        .get("/api/v1/pods?fieldSelector=spec.nodeName%3Dn1")
        .await;
    assert_eq!(bound["items"].as_array().unwrap().len(), 1);
    let (code, status) = server
        .patch(
            &format!("{pods}/p/status"),
            "application/strategic-merge-patch+json",
            &json!({"status": {"phase": "Running"}}),
        )
        .await;
    assert_eq!(
        (
            code,
            &status["status"]["phase"],
            &status["spec"]["nodeName"]
        ),
        (200, &json!("Running"), &json!("n1"))
    );
    let (code, terminating) = server.delete(&format!("{pods}/p"), &Value::Null).await;
    assert_eq!(
        (code, &terminating["metadata"]["deletionGracePeriodSeconds"]),
        (200, &json!(30))
    );
    let (code, deleted) = server
        .delete(&format!("{pods}/p"), &json!({"gracePeriodSeconds": 0}))
        .await;
    assert_eq!((code, &deleted["kind"]), (200, &json!("Pod")));
    assert_eq!(server.get(&format!("{pods}/p")).await.0, 404);
}

#[tokio::test]
async fn pod_without_a_grace_period_is_seen_terminating_before_it_is_removed() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    let account = json!({"metadata": {"name": "default"}});
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.post(accounts, &account).await;
    server.post(pods, &pod("deleted")).await;
    server.post(pods, &pod("full")).await;
    let (_, last) = server.post(pods, &pod("evicted")).await;
    let path = format!("{pods}?watch=1&resourceVersion={}", rv(&last));
    let mut watch = server.watch(&path).await;

    server
        .delete(&format!("{pods}/deleted"), &Value::Null)
        .await;
    let eviction = json!({"metadata": {"name": "evicted"}});
    server
        .post(&format!("{pods}/evicted/eviction"), &eviction)
        .await;
    for name in ["deleted", "evicted"] {
        for event_type in ["MODIFIED", "DELETED"] {
            let event = watch.next().await.unwrap();
            let metadata = &event["object"]["metadata"];
            assert_eq!(event["type"], event_type, "{event}");
            assert_eq!(metadata["name"], name);
            assert_eq!(metadata["deletionGracePeriodSeconds"], 0);
        }
    }

    // A full store cannot mark the pod, and must still remove it.
    let alarm = kontiki_mvcc::Alarm {
        kind: kontiki_mvcc::AlarmKind::NoSpace,
        member: kontiki_base::MemberId::ZERO,
        automatic: false,
    };
    let raise = kontiki_mvcc::Command::Alarm { raise: true, alarm };
    server.kv.apply(&raise).unwrap();
    let (code, body) = server.delete(&format!("{pods}/full"), &Value::Null).await;
    assert_eq!(code, 200, "{body}");
    assert_eq!(watch.next().await.unwrap()["type"], "DELETED");
}

#[tokio::test]
async fn eviction_updates_the_pdb_in_the_same_revision() {
    let server = Server::start().await;
    let pods = "/api/v1/namespaces/default/pods";
    server
        .post(
            "/api/v1/namespaces/default/serviceaccounts",
            &json!({"metadata": {"name": "default"}}),
        )
        .await;
    for name in ["p", "q"] {
        let mut pod = pod(name);
        pod["metadata"]["labels"] = json!({"app": "x"});
        assert_eq!(server.post(pods, &pod).await.0, 201);
        let running = json!({
            "status": { "phase": "Running", "conditions": [{ "type": "Ready", "status": "True" }] },
        });
        assert_eq!(
            server
                .merge_patch(&format!("{pods}/{name}/status"), &running)
                .await
                .0,
            200
        );
    }
    let pdbs = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let pdb = json!({
        "metadata": { "name": "b" },
        "spec": { "minAvailable": 1, "selector": { "matchLabels": { "app": "x" } } },
    });
    assert_eq!(server.post(pdbs, &pdb).await.0, 201);
    let pdb_status = json!({
        "status": {
            "observedGeneration": 1,
            "disruptionsAllowed": 1,
            "currentHealthy": 2,
            "desiredHealthy": 1,
            "expectedPods": 2,
        },
    });
    assert_eq!(
        server
            .merge_patch(&format!("{pdbs}/b/status"), &pdb_status)
            .await
            .0,
        200
    );

    let eviction = |name: &str| {
        json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": name, "namespace": "default" },
        })
    };
    let (_, before) = server.get(pods).await;
    let path = format!("{pods}?watch=1&resourceVersion={}", rv(&before));
    let mut watch = server.watch(&path).await;
    assert_eq!(
        server
            .post(&format!("{pods}/p/eviction"), &eviction("p"))
            .await
            .0,
        201
    );
    let (_, updated_pdb) = server.get(&format!("{pdbs}/b")).await;
    let evicted = &watch.next().await.unwrap()["object"];
    assert!(evicted["metadata"]["deletionTimestamp"].is_string());
    assert_eq!(rv(evicted), rv(&updated_pdb));
    assert_eq!(updated_pdb["status"]["disruptionsAllowed"], 0);
    assert!(updated_pdb["status"]["disruptedPods"]["p"].is_string());
    let (code, status) = server
        .post(&format!("{pods}/q/eviction"), &eviction("q"))
        .await;
    assert_eq!(
        (code, &status["details"]["causes"][0]["reason"]),
        (429, &json!("DisruptionBudget"))
    );
    assert_eq!(server.get(&format!("{pods}/q")).await.0, 200);
}
