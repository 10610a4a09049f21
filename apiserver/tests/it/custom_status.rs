//! A custom resource has exactly the `status` that its clients wrote, even an empty one.

use kontiki_tree::json;
use kontiki_wait::eventually;

use crate::common::Server;

const THINGS: &str = "/apis/example.com/v2/things";

async fn start_with_things() -> Server {
    let phase = json!({"type": "string", "enum": ["Up"]});
    let ip = json!({"type": "string", "anyOf": [{"format": "ipv4"}, {"format": "ipv6"}]});
    let schema = json!({
        "type": "object",
        "x-kubernetes-preserve-unknown-fields": true,
        "properties": {"status": {"type": "object", "properties": {"phase": phase, "ip": ip}}},
    });
    let schema = json!({"openAPIV3Schema": schema});
    let crd = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [
            {"name": "v1", "served": true, "storage": true, "schema": schema},
            {"name": "v2", "served": true, "schema": schema, "subresources": {"status": {}}},
        ],
    }});
    let server = Server::start().await;
    server
        .must_create(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            crd,
        )
        .await;
    eventually("things are served", async || {
        server.get(THINGS).await.0 == 200
    })
    .await;
    server
}

#[tokio::test]
async fn invalid_status_is_reported_as_by_kubernetes() {
    let server = start_with_things().await;
    server
        .must_create(THINGS, json!({"metadata": {"name": "a"}}))
        .await;
    let patch = json!({"status": {"phase": 1, "ip": "x"}});
    let (_, error) = server
        .merge_patch(&format!("{THINGS}/a/status"), &patch)
        .await;
    let message = error["message"].as_str().unwrap();
    for expected in [
        "status.phase: Invalid value: \"integer\": phase in body must be of type \
         string: \"integer\", status.phase: Unsupported value: 1: supported values: \"Up\"",
        r#"status: Invalid value: "": "ip" must validate at least one schema (anyOf)"#,
    ] {
        assert!(message.contains(expected), "{message}");
    }
}

#[tokio::test]
async fn empty_status_is_neither_added_nor_removed() {
    let server = start_with_things().await;
    let thing = |name: &str| json!({"metadata": {"name": name}, "status": {}});

    assert_eq!(
        server.must_create(THINGS, thing("a")).await.get("status"),
        None
    );
    for (path, patch, expected) in [
        ("a", json!({"spec": 1}), None),
        ("a/status", json!({"status": {}}), Some(json!({}))),
        ("a", json!({"spec": 2}), Some(json!({}))),
        ("a/status", json!({"status": null}), None),
    ] {
        let (_, patched) = server
            .merge_patch(&format!("{THINGS}/{path}"), &patch)
            .await;
        assert_eq!(patched.get("status"), expected.as_ref(), "{patch}");
    }
    let without_subresource = server
        .must_create("/apis/example.com/v1/things", thing("b"))
        .await;
    assert_eq!(without_subresource["status"], json!({}));
}
