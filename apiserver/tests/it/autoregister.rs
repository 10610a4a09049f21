//! The local APIServices of built-in groups and CRDs.

use kontiki_registry::resource_table::Registry;
use kontiki_tree::{Value, json};

use crate::aggregation::API_SERVICES;
use crate::common::Server;
use crate::fault_leases::define_things;

fn is_available(_code: u16, service: &Value) -> bool {
    let condition = &service["status"]["conditions"][0];
    condition["status"] == "True" && condition["reason"] == "Local"
}

#[tokio::test]
async fn every_built_in_version_has_an_api_service() {
    let server = Server::start().await;
    for group in Registry::builtin().groups() {
        for version in &group.versions {
            let path = format!("{API_SERVICES}/{version}.{}", group.name);
            let (code, service) = server.get(&path).await;
            let is_expected = group.name != "apiregistration.k8s.io";
            assert_eq!(is_available(code, &service), is_expected, "{service}");
        }
    }
}

#[tokio::test]
async fn api_service_follows_its_crd_and_others_are_kept() {
    let server = Server::start().await;
    define_things(&server).await;
    let path = format!("{API_SERVICES}/v1.example.com");
    let mut spec = server.wait_for_object(&path, is_available).await["spec"].take();
    assert_eq!(server.delete(&path, &Value::Null).await.0, 200);
    server.wait_for_object(&path, is_available).await;
    let change = json!({"spec": {"versionPriority": 1}});
    assert_eq!(server.merge_patch(&path, &change).await.0, 200);
    server
        .wait_for_object(&path, |_, service| service["spec"] == spec)
        .await;

    spec["version"] = json!("v2");
    let own = json!({"metadata": {"name": "v2.example.com"}, "spec": spec});
    server.must_create(API_SERVICES, own).await;
    let crd = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/things.example.com";
    server.delete(crd, &Value::Null).await;
    server.wait_for_object(&path, |code, _| code == 404).await;
    for name in ["v2.example.com", "v1.apps"] {
        let path = format!("{API_SERVICES}/{name}");
        server.wait_for_object(&path, is_available).await;
    }
}
