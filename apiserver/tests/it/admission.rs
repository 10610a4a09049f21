//! Interaction between the built-in admission plugins and mutating webhooks.

use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;
use crate::helpers::core_resource;
use crate::mock_server::{MockServer, patch_response};

const NAMESPACE: &str = "/api/v1/namespaces/default";

fn pod(name: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"containers": [{"name": "app", "image": "i"}]}})
}

async fn start() -> Server {
    let server = Server::start().await;
    server
        .must_create(
            &format!("{NAMESPACE}/serviceaccounts"),
            json!({"metadata": {"name": "default"}}),
        )
        .await;
    server
}

/// Registers a mutating webhook for `resources`, and waits until it is called. ConfigMaps serve as
/// the probe and are always denied; `handler` decides all other requests.
async fn register_mutating_webhook(
    server: &Server,
    resources: &[&str],
    handler: impl Fn(&Value) -> Value + Send + Sync + 'static,
) -> MockServer {
    let webhook = MockServer::start_webhook(move |request| {
        if request["kind"]["kind"] == "ConfigMap" {
            json!({"allowed": false})
        } else {
            handler(request)
        }
    })
    .await;
    let resources = [resources, &["configmaps"]].concat();
    let rule = json!({
        "operations": ["CREATE", "UPDATE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": resources,
    });
    let webhook_spec = json!({
        "name": "mutate.test.io",
        "clientConfig": webhook.client_config("/"),
        "rules": [rule],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    });
    let configuration = json!({"metadata": {"name": "mutate"}, "webhooks": [webhook_spec]});
    server
        .must_create(
            "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations",
            configuration,
        )
        .await;
    let probe = json!({"metadata": {"name": "probe"}});
    eventually("the webhook is called", async || {
        server
            .post(&format!("{NAMESPACE}/configmaps?dryRun=All"), &probe)
            .await
            .0
            == 403
    })
    .await;
    webhook.take_requests();
    webhook
}

#[tokio::test]
async fn injected_container_gets_defaults_and_a_token() {
    let server = start().await;
    let limits = json!([{"type": "Container", "default": {"cpu": "250m"}}]);
    server
        .must_create(
            &format!("{NAMESPACE}/limitranges"),
            json!({"metadata": {"name": "l"}, "spec": {"limits": limits}}),
        )
        .await;
    let sidecar = json!([{
        "op": "add",
        "path": "/spec/containers/-",
        "value": { "name": "sidecar", "image": "i" },
    }]);
    let _webhook =
        register_mutating_webhook(&server, &["pods"], move |_| patch_response(&sidecar)).await;
    let created = server
        .must_create(&format!("{NAMESPACE}/pods"), pod("p"))
        .await;
    let containers = created["spec"]["containers"].as_array().unwrap();
    assert_eq!(containers.len(), 2, "the webhook is not reinvoked");
    assert_eq!(containers[1]["resources"]["limits"]["cpu"], "250m");
    assert_eq!(containers[1]["volumeMounts"], containers[0]["volumeMounts"]);
    assert_eq!(created["spec"]["volumes"].as_array().unwrap().len(), 1);
}

#[tokio::test]
async fn service_account_and_priority_class_set_by_webhook_are_resolved() {
    let server = start().await;
    let account = json!({"metadata": {"name": "other"}, "imagePullSecrets": [{"name": "pull"}]});
    server
        .must_create(&format!("{NAMESPACE}/serviceaccounts"), account)
        .await;
    let _webhook = register_mutating_webhook(&server, &["pods"], |request| {
        patch_response(&json!([
            {"op": "add", "path": "/spec/serviceAccountName", "value": request["name"]},
            {"op": "add", "path": "/spec/priorityClassName", "value": "system-cluster-critical"},
            {"op": "remove", "path": "/spec/priority"},
        ]))
    })
    .await;
    let created = server
        .must_create(&format!("{NAMESPACE}/pods"), pod("other"))
        .await;
    assert_eq!(created["spec"]["imagePullSecrets"][0]["name"], "pull");
    assert_eq!(created["spec"]["priority"], 2_000_000_000);
    let (code, status) = server
        .post(&format!("{NAMESPACE}/pods"), &pod("missing"))
        .await;
    assert_eq!(code, 403);
    assert!(
        status["message"]
            .as_str()
            .unwrap()
            .ends_with("serviceaccount \"missing\" not found"),
        "{status}"
    );
}

#[tokio::test]
async fn service_that_is_mutated_to_node_port_gets_a_port() {
    let server = start().await;
    let _webhook = register_mutating_webhook(&server, &["services"], |_| {
        patch_response(&json!([{"op": "add", "path": "/spec/type", "value": "NodePort"}]))
    })
    .await;
    let created = server
        .must_create(
            &format!("{NAMESPACE}/services"),
            json!({"metadata": {"name": "s"}, "spec": {"ports": [{"port": 80}]}}),
        )
        .await;
    assert!(
        created["spec"]["ports"][0]["nodePort"]
            .as_u64()
            .is_some_and(|port| port >= 30_000),
        "{created}"
    );
}

#[tokio::test]
async fn webhook_request_for_a_namespace_has_its_name_as_namespace() {
    let server = start().await;
    let webhook =
        register_mutating_webhook(&server, &["namespaces"], |_| json!({"allowed": true})).await;
    server
        .must_create("/api/v1/namespaces", json!({"metadata": {"name": "team"}}))
        .await;
    server
        .merge_patch(
            "/api/v1/namespaces/team",
            &json!({"metadata": {"labels": {"a": "b"}}}),
        )
        .await;
    let namespaces: Vec<Value> = webhook
        .take_requests()
        .iter()
        .map(|review| review["request"]["namespace"].clone())
        .collect();
    assert_eq!(namespaces, ["team", "team"]);
}

#[tokio::test]
async fn pod_gets_the_topology_labels_of_its_node() {
    const ZONE: &str = "topology.kubernetes.io/zone";
    let server = start().await;
    server.must_create("/api/v1/nodes", json!({
        "metadata": { "name": "n", "labels": { ZONE: "a", "topology.kubernetes.io/rack": "r" } },
    })).await;
    // A list waits for the watch cache.
    server.get("/api/v1/nodes").await;
    let mut scheduled = pod("placed");
    scheduled["spec"]["nodeName"] = json!("n");
    scheduled["metadata"]["labels"] = json!({ZONE: "wrong"});
    assert_eq!(
        server
            .must_create(&format!("{NAMESPACE}/pods"), scheduled)
            .await["metadata"]["labels"],
        json!({ZONE: "a"})
    );

    server
        .must_create(&format!("{NAMESPACE}/pods"), pod("bound"))
        .await;
    server
        .must_create(
            &format!("{NAMESPACE}/pods/bound/binding"),
            json!({"metadata": {"name": "bound"}, "target": {"kind": "Node", "name": "n"}}),
        )
        .await;
    assert_eq!(
        server.get(&format!("{NAMESPACE}/pods/bound")).await.1["metadata"]["labels"],
        json!({ZONE: "a"})
    );
}

#[tokio::test]
async fn binding_over_grpc_can_be_mutated() {
    let server = start().await;
    server
        .must_create(&format!("{NAMESPACE}/pods"), pod("p"))
        .await;
    let _webhook = register_mutating_webhook(&server, &["pods/binding"], |_| {
        patch_response(&json!([{"op": "add", "path": "/target/name", "value": "other"}]))
    })
    .await;
    let object = api::Object {
        raw: json!({"target": {"kind": "Node", "name": "n"}})
            .to_string()
            .into(),
        ..Default::default()
    };
    let request = api::CreateRequest {
        resource: core_resource("pods"),
        namespace: "default".into(),
        name: "p".into(),
        subresource: "binding".into(),
        object: Some(object),
        options: None,
    };
    ResourcesClient::new(server.grpc_channel(server.admin_identity()).await)
        .create(request)
        .await
        .unwrap();
    assert_eq!(
        server.get(&format!("{NAMESPACE}/pods/p")).await.1["spec"]["nodeName"],
        "other"
    );
}

#[tokio::test]
async fn enforce_mountable_secrets_rejects_unlisted_secrets() {
    let server = start().await;
    let annotations = json!({"kubernetes.io/enforce-mountable-secrets": "true"});
    let account = json!({
        "metadata": { "name": "strict", "annotations": annotations },
        "secrets": [{ "name": "listed" }],
    });
    server
        .must_create(&format!("{NAMESPACE}/serviceaccounts"), account)
        .await;
    for (secret, code) in [("listed", 201), ("other", 403)] {
        let mut pod = pod(secret);
        pod["spec"]["serviceAccountName"] = json!("strict");
        pod["spec"]["volumes"] = json!([{"name": "v", "secret": {"secretName": secret}}]);
        assert_eq!(
            server.post(&format!("{NAMESPACE}/pods"), &pod).await.0,
            code,
            "{secret}"
        );
    }
}

#[tokio::test]
async fn admission_runs_before_the_resource_version_check_on_create() {
    let server = start().await;
    let copy = json!({"metadata": {"name": "copy", "resourceVersion": "7"}});
    assert_eq!(
        server
            .post(&format!("{NAMESPACE}/configmaps"), &copy)
            .await
            .0,
        500
    );
    let _webhook = register_mutating_webhook(&server, &[], |_| json!({"allowed": true})).await;
    assert_eq!(
        server
            .post(&format!("{NAMESPACE}/configmaps"), &copy)
            .await
            .0,
        403
    );
}
