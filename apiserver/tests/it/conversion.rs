//! CRD conversion webhooks.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use kontiki_tree::{Value, json};

use crate::common::Server;
use crate::mock_server::{MockServer, json_response};

const GROUP: &str = "/apis/ex.com";

/// Conversion webhook handler. `v1` has a single `address` field; `v2` splits it into `host` and
/// `port`.
pub(crate) fn convert(request: &Request<Bytes>) -> Response<Bytes> {
    let review: Value = serde_json::from_slice(request.body()).unwrap();
    let desired_version = &review["request"]["desiredAPIVersion"];
    let convert_object = |object: &Value| {
        let mut converted = object.clone();
        let spec = &object["spec"];
        converted["apiVersion"] = desired_version.clone();
        converted["spec"] = if desired_version == "ex.com/v1" {
            json!({
                "address": format!(
                    "{}:{}",
                    spec["host"].as_str().unwrap(),
                    spec["port"].as_str().unwrap()
                ),
            })
        } else {
            let (host, port) = spec["address"].as_str().unwrap().split_once(':').unwrap();
            json!({"host": host, "port": port})
        };
        converted
    };
    let objects: Vec<Value> = review["request"]["objects"]
        .as_array()
        .unwrap()
        .iter()
        .map(convert_object)
        .collect();
    let is_broken = objects
        .iter()
        .any(|object| object.to_string().contains("broken"));
    let result = if is_broken {
        json!({"status": "Failure", "message": "it is broken"})
    } else {
        json!({"status": "Success"})
    };
    let response =
        json!({"uid": review["request"]["uid"], "result": result, "convertedObjects": objects});
    json_response(&json!({
        "apiVersion": review["apiVersion"],
        "kind": "ConversionReview",
        "response": response,
    }))
}

pub(crate) fn crd(backend: &MockServer, storage_version: &str) -> Value {
    let version = |name: &str, fields: &[&str]| {
        let properties: kontiki_tree::Map = fields
            .iter()
            .map(|f| ((*f).to_owned(), json!({"type": "string"})))
            .collect();
        let spec = json!({"type": "object", "properties": properties, "required": fields});
        let selectable: Vec<Value> = fields
            .iter()
            .map(|f| json!({"jsonPath": format!(".spec.{f}")}))
            .collect();
        json!({
            "name": name,
            "served": true,
            "storage": name == storage_version,
            "selectableFields": selectable,
            "schema": { "openAPIV3Schema": { "type": "object", "properties": { "spec": spec } } },
        })
    };
    let webhook = json!({
        "clientConfig": backend.client_config("/convert"),
        "conversionReviewVersions": ["v1"],
    });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "hosts.ex.com" },
        "spec": {
            "group": "ex.com",
            "scope": "Namespaced",
            "names": {
                "plural": "hosts",
                "singular": "host",
                "kind": "Host",
                "listKind": "HostList",
            },
            "versions": [version("v1", &["address"]), version("v2", &["host", "port"])],
            "conversion": { "strategy": "Webhook", "webhook": webhook },
        },
    })
}

impl Server {
    pub(crate) async fn install_crd(&self, manifest: &Value) {
        let (code, response) = self
            .post(
                "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
                manifest,
            )
            .await;
        assert_eq!(code, 201, "{response}");
        self.wait_for_object(&format!("{GROUP}/v2"), |code, _| code == 200)
            .await;
    }
}

pub(crate) fn hosts_path(version: &str) -> String {
    format!("{GROUP}/{version}/namespaces/default/hosts")
}

#[tokio::test]
async fn every_version_can_be_written_and_read() {
    let server = Server::start().await;
    let webhook = MockServer::start(convert, Duration::ZERO).await;
    server.install_crd(&crd(&webhook, "v1")).await;
    let mut watch = server
        .watch(&format!(
            "{}?watch=true&resourceVersion=0&fieldSelector=spec.port%3D2",
            hosts_path("v2")
        ))
        .await;

    let (code, created) = server
        .post(
            &hosts_path("v1"),
            &json!({"metadata": {"name": "a"}, "spec": {"address": "h:1"}}),
        )
        .await;
    assert_eq!(code, 201, "{created}");
    let other = json!({
        "metadata": { "name": "b", "labels": { "l": "x" } },
        "spec": { "host": "h", "port": "2" },
    });
    let (code, created) = server.post(&hosts_path("v2"), &other).await;
    assert_eq!(
        (code, &created["apiVersion"], &created["spec"]),
        (201, &json!("ex.com/v2"), &other["spec"]),
        "{created}"
    );

    let event = watch.next().await.unwrap();
    assert_eq!(
        (
            &event["type"],
            &event["object"]["spec"],
            &event["object"]["apiVersion"]
        ),
        (&json!("ADDED"), &other["spec"], &json!("ex.com/v2"))
    );
    let (_, fetched) = server.get(&format!("{}/b", hosts_path("v1"))).await;
    assert_eq!(
        (&fetched["spec"], &fetched["metadata"]["labels"]["l"]),
        (&json!({"address": "h:2"}), &json!("x"))
    );
    let (_, list) = server.get(&hosts_path("v2")).await;
    let ports: Vec<&Value> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| &item["spec"]["port"])
        .collect();
    assert_eq!(ports, [&json!("1"), &json!("2")]);
    let (_, filtered) = server
        .get(&format!(
            "{}?fieldSelector=spec.host%3Dh,spec.port%3D1",
            hosts_path("v2")
        ))
        .await;
    assert_eq!(
        filtered["items"].as_array().map(Vec::len),
        Some(1),
        "{filtered}"
    );
    webhook.take_requests();
    assert_eq!(
        server.get(&hosts_path("v2")).await.1["items"],
        list["items"]
    );
    assert!(
        webhook.take_requests().is_empty(),
        "an object that was already converted must not be sent to the webhook again"
    );

    let (code, patched) = server
        .merge_patch(
            &format!("{}/a", hosts_path("v2")),
            &json!({"spec": {"port": "3"}}),
        )
        .await;
    assert_eq!(
        (code, &patched["spec"]),
        (200, &json!({"host": "h", "port": "3"})),
        "{patched}"
    );
    assert_eq!(
        server.get(&format!("{}/a", hosts_path("v1"))).await.1["spec"]["address"],
        "h:3"
    );
}

#[tokio::test]
async fn object_that_fails_conversion_can_still_be_deleted() {
    let server = Server::start().await;
    let webhook = MockServer::start(convert, Duration::ZERO).await;
    server.install_crd(&crd(&webhook, "v1")).await;
    let object = json!({
        "metadata": { "name": "a", "finalizers": ["ex.com/f"] },
        "spec": { "address": "broken:1" },
    });
    assert_eq!(server.post(&hosts_path("v1"), &object).await.0, 201);
    let (code, status) = server.get(&format!("{}/a", hosts_path("v2"))).await;
    assert_eq!(
        (code, &status["message"]),
        (
            500,
            &json!("conversion webhook for ex.com/v1, Kind=Host failed: it is broken")
        )
    );
    let (code, deleting) = server
        .delete(&format!("{}/a", hosts_path("v2")), &Value::Null)
        .await;
    assert!(
        code == 200 && deleting["metadata"]["deletionTimestamp"].is_string(),
        "{deleting}"
    );
    assert_eq!(
        server
            .merge_patch(
                &format!("{}/a", hosts_path("v1")),
                &json!({"metadata": {"finalizers": null}})
            )
            .await
            .0,
        200
    );
    assert_eq!(server.get(&format!("{}/a", hosts_path("v1"))).await.0, 404);
}

#[tokio::test]
async fn old_objects_are_converted_after_the_storage_version_changes() {
    let server = Server::start().await;
    let webhook = MockServer::start(convert, Duration::ZERO).await;
    server.install_crd(&crd(&webhook, "v1")).await;
    assert_eq!(
        server
            .post(
                &hosts_path("v1"),
                &json!({"metadata": {"name": "old"}, "spec": {"address": "h:1"}})
            )
            .await
            .0,
        201
    );
    let versions = crd(&webhook, "v2")["spec"]["versions"].clone();
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/hosts.ex.com";
    assert_eq!(
        server
            .merge_patch(path, &json!({"spec": {"versions": versions}}))
            .await
            .0,
        200
    );
    server.activity.wait_until_idle().await;
    assert_eq!(
        server
            .post(
                &hosts_path("v1"),
                &json!({"metadata": {"name": "new"}, "spec": {"address": "h:2"}})
            )
            .await
            .0,
        201
    );
    for (version, specs) in [
        ("v1", json!([{"address": "h:2"}, {"address": "h:1"}])),
        (
            "v2",
            json!([{"host": "h", "port": "2"}, {"host": "h", "port": "1"}]),
        ),
    ] {
        let (_, list) = server.get(&hosts_path(version)).await;
        let found: Vec<&Value> = list["items"]
            .as_array()
            .unwrap()
            .iter()
            .map(|item| &item["spec"])
            .collect();
        assert_eq!(json!(found), specs, "{list}");
    }
}
