//! StorageVersionMigrations, and their controller.

use std::time::Duration;

use kontiki_base::KeyRange;
use kontiki_base::kv::{Kv as _, RangeReq};
use kontiki_registry::strategy::storage_migration::has_condition;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{Server, rv};
use crate::conversion::{convert, crd, hosts_path};
use crate::helpers::{SECRETS, assert_rejected};
use crate::mock_server::MockServer;

const MIGRATIONS: &str = "/apis/storagemigration.k8s.io/v1/storageversionmigrations";
const CRD: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/hosts.ex.com";

fn migration(group: &str, resource: &str) -> Value {
    json!({"metadata": {"name": "m"}, "spec": {"resource": {"group": group, "resource": resource}}})
}

/// Waits until the migration satisfies `is_done`.
async fn wait_for(server: &Server, description: &str, is_done: impl Fn(&Value) -> bool) {
    eventually(description, async || {
        is_done(&server.get(&format!("{MIGRATIONS}/m")).await.1)
    })
    .await;
}

async fn stored_hosts(server: &Server) -> Vec<Value> {
    let range = KeyRange::prefix("/registry/ex.com/hosts/");
    let response = server.kv.range(RangeReq::new(range)).await.unwrap();
    response
        .kvs
        .iter()
        .map(|kv| serde_json::from_slice(&kv.value).unwrap())
        .collect()
}

/// Starts a migration to `v2` in which the webhook cannot convert the second of three objects.
async fn start_stuck_migration() -> (Server, MockServer) {
    let server = Server::start().await;
    let webhook = MockServer::start(convert, Duration::ZERO).await;
    server.install_crd(&crd(&webhook, "v1")).await;
    for (name, address) in [("a", "a:1"), ("b", "broken:2"), ("c", "c:3")] {
        let host = json!({"metadata": {"name": name}, "spec": {"address": address}});
        server.must_create(&hosts_path("v1"), host).await;
    }
    let spec = crd(&webhook, "v2")["spec"].take();
    assert_eq!(server.merge_patch(CRD, &json!({"spec": spec})).await.0, 200);
    server
        .must_create(MIGRATIONS, migration("ex.com", "hosts"))
        .await;

    wait_for(&server, "the migration reports the webhook's error", |m| {
        has_condition(m, "Running") && m["status"].to_string().contains("it is broken")
    })
    .await;
    (server, webhook)
}

#[tokio::test]
async fn stuck_migration_names_the_object_converts_the_others_and_can_be_deleted() {
    let (server, _webhook) = start_stuck_migration().await;
    let (_, stuck) = server.get(&format!("{MIGRATIONS}/m")).await;
    assert!(
        stuck["status"]
            .to_string()
            .contains("cannot migrate default/b"),
        "{stuck}"
    );
    assert_eq!(stored_hosts(&server).await[2]["apiVersion"], "ex.com/v2");

    assert_eq!(
        server
            .delete(&format!("{MIGRATIONS}/m"), &json!({}))
            .await
            .0,
        200
    );
    eventually("the CRD is no longer marked as migrating", async || {
        !has_condition(&server.get(CRD).await.1, "StorageMigrating")
    })
    .await;
    assert_eq!(
        server.get(CRD).await.1["status"]["storedVersions"],
        json!(["v1", "v2"])
    );
}

#[tokio::test]
async fn old_version_can_be_removed_only_after_every_object_is_converted() {
    let (server, webhook) = start_stuck_migration().await;
    let spec = crd(&webhook, "v2")["spec"].take();
    let (_, definition) = server.get(CRD).await;
    assert_eq!(definition["status"]["storedVersions"], json!(["v1", "v2"]));
    assert!(
        has_condition(&definition, "StorageMigrating"),
        "{definition}"
    );

    let repair = json!({"spec": {"address": "b:2"}});
    let (code, repaired) = server
        .merge_patch(&format!("{}/b", hosts_path("v1")), &repair)
        .await;
    assert_eq!(code, 200, "{repaired}");
    wait_for(&server, "the migration succeeds", |m| {
        has_condition(m, "Succeeded") && !has_condition(m, "Running")
    })
    .await;
    let stored = stored_hosts(&server).await;
    let summary: Vec<Value> = stored
        .iter()
        .map(|host| json!([host["apiVersion"], host["spec"]["host"]]))
        .collect();
    assert_eq!(
        summary,
        ["a", "b", "c"].map(|host| json!(["ex.com/v2", host]))
    );
    let (_, definition) = server.get(CRD).await;
    assert_eq!(definition["status"]["storedVersions"], json!(["v2"]));
    assert!(
        !has_condition(&definition, "StorageMigrating"),
        "{definition}"
    );
    let as_table = [("accept", "application/json;as=Table;v=v1;g=meta.k8s.io")];
    let (_, _, table) = server.send(http::Method::GET, CRD, &as_table, "").await;
    let table: Value = serde_json::from_slice(&table).unwrap();
    assert_eq!(table["rows"][0]["cells"][2], "v1,v2(storage)");
    let only_v2 = json!({"spec": {"versions": [spec["versions"][1]]}});
    assert_eq!(server.merge_patch(CRD, &only_v2).await.0, 200);
}

#[tokio::test]
async fn built_in_objects_are_stored_again_without_a_change() {
    let server = Server::start().await;
    // More than one page.
    for index in 0..210 {
        let name = format!("s{index}");
        let secret = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {"name": name, "namespace": "default", "uid": name},
            "data": {"k": "dg=="},
        });
        server.put_in_store(&format!("/registry/secrets/default/{name}"), &secret);
    }
    let (_, before) = server.get(SECRETS).await;
    server
        .must_create(MIGRATIONS, migration("", "secrets"))
        .await;
    wait_for(&server, "the migration succeeds", |m| {
        has_condition(m, "Succeeded")
    })
    .await;

    let (_, after) = server.get(SECRETS).await;
    let content = |list: &Value| -> Vec<Value> {
        let secrets = list["items"].as_array().unwrap().iter();
        secrets
            .map(|secret| json!([secret["metadata"]["uid"], secret["data"]]))
            .collect()
    };
    assert_eq!(content(&after), content(&before));
    for secret in after["items"].as_array().unwrap() {
        assert!(rv(secret) > rv(&before), "{secret}");
    }

    let path = format!("{MIGRATIONS}/m");
    for (suffix, patch, expected) in [
        ("", migration("", "pods"), "field is immutable"),
        (
            "/status",
            json!({"status": {"resourceVersion": "1"}}),
            "field is immutable",
        ),
        (
            "/status",
            json!({"status": {"conditions": null}}),
            "cannot be set to false",
        ),
    ] {
        assert_rejected(
            server.merge_patch(&format!("{path}{suffix}"), &patch).await,
            422,
            expected,
        );
    }
}

#[tokio::test]
async fn migration_of_an_unknown_resource_fails_after_a_minute() {
    let server = Server::start().await;
    assert_rejected(
        server.post(MIGRATIONS, &migration("", "")).await,
        422,
        "spec.resource.resource",
    );
    let mut old = server
        .must_create(MIGRATIONS, migration("ex.com", "absent"))
        .await;
    old["metadata"] = json!({"name": "m", "uid": "u", "creationTimestamp": "2020-01-01T00:00:00Z"});
    server.put_in_store("/registry/storageversionmigrations/m", &old);
    wait_for(&server, "the migration fails", |m| {
        has_condition(m, "Failed") && m["status"].to_string().contains("has no resource")
    })
    .await;
}
