//! Idempotency keys: a retry returns the first result, and has no further effect.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::future::join_all;
use kontiki_tree::{Value, json};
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

#[tokio::test]
async fn retry_of_a_transaction_returns_the_first_result_although_its_check_now_fails() {
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    for name in ["patched", "deleted"] {
        server.must_create(CONFIG_MAPS, config_map(name)).await;
    }
    let resource = json!({"resource": "configmaps"});
    let object = |name: &str| json!({"resource": resource, "namespace": "default", "name": name});
    let generated = json!({"metadata": {"generateName": "once-", "labels": {"test": "1"}}});
    let append = r#"[{"op": "add", "path": "/data", "value": {"k": "v"}}]"#;
    let request = json!({"writes": [
        {"check": {"ref": object("guard"), "absent": true}},
        {"create": {"resource": resource, "namespace": "default", "object": {"raw": STANDARD.encode(generated.to_string())}}},
        {"patch": {"ref": object("patched"), "type": "JSON_PATCH", "patch": STANDARD.encode(append)}},
        {"delete": {"ref": object("deleted")}},
    ]});
    let transact = async |key| {
        let client = client.with(KEY, key);
        client
            .call("api.v1.Resources/Transact", request.clone())
            .await
    };
    let first = transact("k").await.unwrap();
    // This retry could be executed again, because the deleted object has a successor.
    server.must_create(CONFIG_MAPS, config_map("deleted")).await;
    assert_eq!(transact("k").await.unwrap(), first);
    server.must_create(CONFIG_MAPS, config_map("guard")).await;
    assert_eq!(transact("k").await.unwrap(), first);
    assert_eq!(count(&server).await, 4);
    assert_eq!(
        transact("new").await.unwrap_err().code(),
        Code::AlreadyExists
    );
}

#[tokio::test]
async fn retry_of_an_eviction_spares_the_next_pod_and_the_disruption_budget() {
    const NAMESPACE: &str = "/api/v1/namespaces/default";
    const PDBS: &str = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let server = Server::start().await;
    let client = TypedClient::admin(&server).await;
    let account = json!({"metadata": {"name": "default"}});
    server
        .must_create(&format!("{NAMESPACE}/serviceaccounts"), account)
        .await;
    let pdb = json!({"metadata": {"name": "b"}, "spec": {"selector": {}, "minAvailable": 1}});
    server.must_create(PDBS, pdb).await;
    let allow = async |count: u32| {
        let status = json!({"status": {"observedGeneration": 1, "disruptionsAllowed": count}});
        let path = format!("{PDBS}/b/status");
        assert_eq!(server.merge_patch(&path, &status).await.0, 200);
    };
    let pod_path = format!("{NAMESPACE}/pods/p");
    let start_pod = async || {
        let pod = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a", "image": "a"}]}});
        server.must_create(&format!("{NAMESPACE}/pods"), pod).await;
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let status = json!({"status": {"phase": "Running", "conditions": conditions}});
        server
            .merge_patch(&format!("{pod_path}/status"), &status)
            .await
            .1
    };
    let evict = async |key| {
        let request = json!({"object": {"metadata": {"namespace": "default", "name": "p"}}});
        let client = client.with(KEY, key);
        client.call("core.v1.Pods/CreateEviction", request).await
    };
    allow(2).await;
    start_pod().await;
    evict("k").await.unwrap();
    assert_eq!(server.get(&pod_path).await.0, 404);
    evict("k").await.unwrap();

    let successor = start_pod().await;
    evict("k").await.unwrap();
    let pdb = server.get(&format!("{PDBS}/b")).await.1;
    assert_eq!(pdb["status"]["disruptionsAllowed"], 1);
    allow(0).await;
    evict("k").await.unwrap();
    assert_eq!(
        evict("new").await.unwrap_err().code(),
        Code::ResourceExhausted
    );
    assert_eq!(server.get(&pod_path).await.1, successor);
}

#[tokio::test]
async fn delete_with_a_key_works_when_the_store_rejects_all_puts() {
    let server = Server::start().await;
    server.must_create(CONFIG_MAPS, config_map("a")).await;
    let alarm = kontiki_mvcc::Alarm {
        kind: kontiki_mvcc::AlarmKind::NoSpace,
        member: kontiki_base::MemberId::ZERO,
        automatic: false,
    };
    let raise = kontiki_mvcc::Command::Alarm { raise: true, alarm };
    server.kv.apply(&raise).unwrap();
    let client = TypedClient::admin(&server).await.with(KEY, "k");
    let request = json!({"name": "a", "namespace": "default"});
    let deleted = client.call("core.v1.ConfigMaps/Delete", request).await;
    deleted.unwrap();
    assert_eq!(count(&server).await, 0);
}
