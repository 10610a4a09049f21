//! Walks the resource table, and compares the errors and the messages of the typed gRPC services
//! with REST. `grpc_parity_results` compares the results of valid requests.

use std::collections::BTreeSet;

use http::Method;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::{Value, json};
use kontiki_typed::codec::{Codec, Presence};
use kontiki_typed::service::{self, Services, Verb};
use tonic_types::StatusExt as _;

use crate::common::Server;
use crate::grpc_operation::collection_path;
use crate::typed_client::TypedClient;

/// Makes a dry run of a method over REST. Returns the reason and message if it fails.
async fn rest_outcome(
    server: &Server,
    resource_type: &ResourceType,
    method: &service::Method,
    metadata: &Value,
) -> Option<(String, String)> {
    let collection = collection_path(resource_type);
    let name = metadata["name"].as_str().unwrap();
    let object_path = format!("{collection}/{name}/{}", method.subresource);
    let object = json!({"apiVersion": method.kind.api_version(), "kind": method.kind.kind, "metadata": metadata});
    let (verb, path, content_type, body) = match method.verb {
        Verb::Get => (Method::GET, object_path, "", Value::Null),
        Verb::List | Verb::Watch => (Method::GET, collection, "", Value::Null),
        Verb::Create if method.subresource.is_empty() => {
            (Method::POST, collection, "application/json", object)
        }
        Verb::Create => (Method::POST, object_path, "application/json", object),
        Verb::Update => (Method::PUT, object_path, "application/json", object),
        Verb::Patch => (
            Method::PATCH,
            object_path,
            "application/merge-patch+json",
            json!({}),
        ),
        Verb::Apply => (
            Method::PATCH,
            object_path,
            "application/apply-patch+yaml",
            object,
        ),
        Verb::Delete => (Method::DELETE, object_path, "", Value::Null),
        Verb::DeleteCollection => (Method::DELETE, collection, "", Value::Null),
    };
    let path = format!(
        "{}?dryRun=All&fieldManager=test",
        path.trim_end_matches('/')
    );
    let body = if body.is_null() {
        String::new()
    } else {
        body.to_string()
    };
    let (code, _, body) = server
        .send(verb, &path, &[("content-type", content_type)], body)
        .await;
    let status: Value = serde_json::from_slice(&body).unwrap();
    let text = |key: &str| status[key].as_str().unwrap_or_default().to_owned();
    (code >= 300).then(|| (text("reason"), text("message")))
}

fn typed_request(verb: Verb, metadata: &Value) -> Value {
    let options = json!({"dryRun": true, "fieldManager": "test"});
    let mut request = match verb {
        Verb::Get => return metadata.clone(),
        Verb::List | Verb::Watch => return json!({"namespace": "default"}),
        Verb::Create | Verb::Update | Verb::Apply => json!({"object": {"metadata": metadata}}),
        Verb::Patch | Verb::Delete => metadata.clone(),
        Verb::DeleteCollection => json!({"namespace": "default"}),
    };
    if verb == Verb::Patch {
        request["type"] = json!("MERGE_PATCH");
        request["patch"] = json!("{}");
    }
    request["options"] = options;
    request
}

/// Each method is called for an object that does not exist and, if the server has one, for one that
/// does.
#[tokio::test]
async fn every_method_has_the_same_outcome_as_rest() {
    let server = Server::start().await;
    let pod =
        json!({"automountServiceAccountToken": false, "containers": [{"name": "a", "image": "a"}]});
    for (plural, mut object) in [
        ("serviceaccounts", json!({})),
        ("pods", json!({"spec": pod})),
    ] {
        object["metadata"] = json!({"name": "default"});
        server
            .must_create(&format!("/api/v1/namespaces/default/{plural}"), object)
            .await;
    }
    let client = TypedClient::admin(&server).await;
    let mut differences = Vec::new();
    let services = Services::new(&Registry::builtin());
    // This server has no nodes, and so no metrics.
    for service in services
        .iter()
        .filter(|s| s.resource_type.group != "metrics.k8s.io")
    {
        let resource_type = &service.resource_type;
        let existing = server.get(&collection_path(resource_type)).await.1;
        let names = existing["items"][0]["metadata"]["name"]
            .as_str()
            .into_iter()
            .chain(["missing"]);
        for (name, method) in names.flat_map(|name| service.methods.iter().map(move |m| (name, m)))
        {
            let mut metadata = json!({"name": name});
            if resource_type.namespaced {
                metadata["namespace"] = json!("default");
            }
            let rest = rest_outcome(&server, resource_type, method, &metadata).await;
            let full_name = format!(
                "{}/{}",
                &service.full_name()["kontiki.".len()..],
                method.name
            );
            let grpc = client
                .open(&full_name, typed_request(method.verb, &metadata))
                .await
                .err();
            let grpc = grpc.map(|error| {
                let reason = error.get_details_error_info().map(|info| info.reason);
                (reason.unwrap_or_default(), error.message().to_owned())
            });
            // gRPC truncates long messages.
            let start =
                |(reason, text): (_, String)| (reason, String::from_iter(text.chars().take(80)));
            if rest.clone().map(start) != grpc.clone().map(start) {
                differences.push(format!("{full_name} {name}: REST {rest:?}, gRPC {grpc:?}"));
            }
        }
    }
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}

#[tokio::test]
async fn every_stored_object_converts_to_its_message_without_loss() {
    let server = Server::start().await;
    let mut converted = 0;
    for resource_type in Registry::builtin().storage_types() {
        let path = collection_path(resource_type).replace("/namespaces/default", "");
        let codec = Codec::built_in(&resource_type.gvk()).unwrap();
        for object in server.get(&path).await.1["items"].as_array().unwrap() {
            let message = codec.encode(object.to_string().as_bytes()).unwrap();
            let decoded = codec.decode(message.into(), Presence::Explicit).unwrap();
            assert!(
                kontiki_registry::json::semantic_eq(&decoded, object),
                "{decoded}\n{object}"
            );
            converted += 1;
        }
    }
    assert!(converted > 50);
}

#[tokio::test]
async fn discovery_names_the_service_of_every_resource() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let response = client
        .call("api.v1.Discovery/ListResourceTypes", json!({}))
        .await
        .unwrap();
    let types = response["types"].as_array().unwrap();
    let services: BTreeSet<&str> = types
        .iter()
        .map(|t| t["service"].as_str().unwrap())
        .collect();
    assert_eq!(services.len(), Registry::builtin().resource_types().count());
    assert!(
        services
            .iter()
            .all(|name| client.pool.get_service_by_name(name).is_some())
    );
    let version = client
        .call("api.v1.Discovery/GetVersion", json!({}))
        .await
        .unwrap();
    assert_eq!(
        version["gitVersion"],
        server.get("/version").await.1["gitVersion"]
    );
}
