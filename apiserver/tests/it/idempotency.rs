//! Idempotency keys: a retry returns the first result, and has no further effect.

use futures::future::join_all;
use serde_json::{Value, json};
use tonic::Code;

use crate::common::{Pki, Server, config};
use crate::typed_client::TypedClient;

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const KEY: &str = "idempotency-key";

async fn count(server: &Server) -> usize {
    let list = server
        .get(&format!("{CONFIG_MAPS}?labelSelector=test"))
        .await
        .1;
    list["items"].as_array().unwrap().len()
}

fn config_map(name: &str) -> Value {
    json!({"metadata": {"name": name, "namespace": "default", "labels": {"test": "1"}}})
}

#[tokio::test]
async fn concurrent_attempts_on_two_servers_create_one_object() {
    let first = Server::start().await;
    let pki = Pki::new();
    let second_config = config(&pki, &first.kv);
    let second = Server::start_with(pki, first.kv.clone(), second_config).await;
    let clients = [
        TypedClient::admin(&first).await,
        TypedClient::admin(&second).await,
    ];
    let mut object = config_map("");
    object["metadata"]["generateName"] = json!("once-");
    let create = async |client: &TypedClient, object: &Value| {
        let request = json!({"object": object});
        client
            .with(KEY, "k")
            .call("core.v1.ConfigMaps/Create", request)
            .await
    };
    let results = join_all(clients.iter().cycle().take(8).map(|c| create(c, &object))).await;
    let created = results[0].as_ref().unwrap();
    assert!(
        results
            .iter()
            .all(|result| result.as_ref().ok() == Some(created)),
        "{results:?}"
    );
    assert_eq!(count(&first).await, 1);

    let reused = create(&clients[0], &config_map("other")).await.unwrap_err();
    assert_eq!(reused.code(), Code::InvalidArgument);
    let other_user = Some(first.pki.issue("jane", &["system:masters"]));
    let other_user = TypedClient::connect(first.grpc_channel(other_user).await).await;
    assert_ne!(create(&other_user, &object).await.unwrap(), *created);
}

#[tokio::test]
async fn late_retry_of_any_write_returns_the_first_result_and_changes_nothing() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let name = json!({"namespace": "default", "name": "a"});
    let patch = |data: &str| json!({"namespace": "default", "name": "a", "type": "MERGE_PATCH", "patch": data});
    let mut with_data = config_map("a");
    with_data["data"] = json!({"k": "applied"});
    let writes = [
        ("Create", json!({"object": config_map("a")})),
        ("Patch", patch(r#"{"data": {"p": "1"}}"#)),
        // This one changes nothing.
        ("Patch", patch(r#"{"data": {"p": "1"}}"#)),
        (
            "Apply",
            json!({"object": with_data, "options": {"fieldManager": "m"}}),
        ),
        ("Update", json!({"object": config_map("a")})),
        ("Delete", name),
        ("Create", json!({"object": config_map("a")})),
        (
            "DeleteCollection",
            json!({"namespace": "default", "labelSelector": "test"}),
        ),
    ];
    let run_all = async || {
        let mut results = Vec::new();
        for (index, (verb, request)) in writes.iter().enumerate() {
            let client = client.with(KEY, &index.to_string());
            let method = format!("core.v1.ConfigMaps/{verb}");
            results.push(client.call(&method, request.clone()).await.expect(verb));
        }
        results
    };
    let first_results = run_all().await;
    let successor = server.must_create(CONFIG_MAPS, config_map("a")).await;
    assert_eq!(run_all().await, first_results);
    assert_eq!(server.get(&format!("{CONFIG_MAPS}/a")).await.1, successor);
}
