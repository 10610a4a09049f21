//! A response shows no more of an object than the caller's permissions allow.

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use http::Method;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tonic::Code;

use crate::common::{Server, rv};
use crate::helpers::SECRETS;
use crate::typed_client::{TypedClient, bytes};

async fn client_of_bob(server: &Server) -> TypedClient {
    TypedClient::admin(server)
        .await
        .with("impersonate-user", "bob")
}

/// Sends a write as a dry run, alone and in a transaction, and returns the object of each response.
async fn responses_to(client: &TypedClient, method: &str, mut write: Value) -> [Value; 2] {
    write["options"] = json!({"dryRun": true});
    let transaction = json!({"writes": [{method.to_lowercase(): write}]});
    let within = client
        .call("api.v1.Resources/Transact", transaction)
        .await
        .unwrap();
    let alone = client
        .call(&format!("api.v1.Resources/{method}"), write)
        .await
        .unwrap();
    [alone.get("object").unwrap_or(&alone), &within["objects"][0]].map(|object| {
        serde_json::from_slice(&STANDARD.decode(object["raw"].as_str().unwrap()).unwrap()).unwrap()
    })
}

fn pod_spec() -> Value {
    json!({"serviceAccountName": "a", "containers": [{"name": "c", "image": "hush"}]})
}

#[tokio::test]
async fn write_of_a_scale_returns_the_scale() {
    let server = Server::start().await;
    let labels = json!({"app": "a"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod_spec()});
    let spec = json!({"selector": {"matchLabels": labels}, "template": template});
    let deployment = json!({"metadata": {"name": "a"}, "spec": spec});
    server
        .must_create("/apis/apps/v1/namespaces/default/deployments", deployment)
        .await;
    server
        .grant_permission("bob", "patch", "apps", "deployments/scale", &[])
        .await;
    let resource = json!({"group": "apps", "resource": "deployments"});
    let patch = json!({
        "ref": {"resource": resource, "namespace": "default", "name": "a", "subresource": "scale"},
        "type": "MERGE_PATCH",
        "patch": bytes(json!({"spec": {"replicas": 3}})),
    });

    for object in responses_to(&client_of_bob(&server).await, "Patch", patch).await {
        assert_eq!(object["spec"], json!({"replicas": 3}));
    }
}

#[tokio::test]
async fn delete_returns_a_secret_only_to_who_may_get_it() {
    let server = Server::start().await;
    let secret = json!({"metadata": {"name": "a", "labels": {"k": "hush"}}, "data": {"k": "hush"}});
    let secret = server.must_create(SECRETS, secret).await;
    let bob = client_of_bob(&server).await;
    let target = json!({"resource": {"resource": "secrets"}, "namespace": "default", "name": "a"});

    for (verb, is_shown) in [("delete", false), ("get", true)] {
        server
            .grant_permission("bob", verb, "", "secrets", &[])
            .await;
        for object in responses_to(&bob, "Delete", json!({"ref": target})).await {
            assert_eq!(object["metadata"]["uid"], secret["metadata"]["uid"]);
            assert_eq!(object.to_string().contains("hush"), is_shown, "{object}");
        }
    }
}

#[tokio::test]
async fn binding_does_not_reveal_the_pod() {
    let server = Server::start().await;
    let metadata = json!({"name": "a"});
    server
        .must_create(
            "/api/v1/namespaces/default/serviceaccounts",
            json!({"metadata": metadata}),
        )
        .await;
    let pod = json!({"metadata": metadata, "spec": pod_spec()});
    server
        .must_create("/api/v1/namespaces/default/pods", pod)
        .await;
    server
        .grant_permission("bob", "create", "", "pods/binding", &[])
        .await;
    let binding = json!({
        "resource": {"resource": "pods"},
        "namespace": "default",
        "name": "a",
        "subresource": "binding",
        "object": {"raw": bytes(json!({"metadata": metadata, "target": {"name": "n"}}))},
    });

    for object in responses_to(&client_of_bob(&server).await, "Create", binding).await {
        assert!(!object.to_string().contains("hush"), "{object}");
    }
}

const SHOP_SECRETS: &str = "/api/v1/namespaces/shop/secrets";

/// Creates the namespace `shop` with a Secret, deletes it, and creates it again for bob. Returns
/// the revision of that Secret, and one from after the handover.
async fn hand_over_namespace(server: &Server) -> (i64, i64) {
    const SHOP: &str = "/api/v1/namespaces/shop";
    let namespace = json!({"metadata": {"name": "shop"}});
    server
        .must_create("/api/v1/namespaces", namespace.clone())
        .await;
    let secret = server
        .must_create(SHOP_SECRETS, json!({"metadata": {"name": "a"}}))
        .await;
    server.delete(SHOP_SECRETS, &json!({})).await;
    let (_, mut terminating) = server.delete(SHOP, &json!({})).await;
    terminating["spec"] = json!({});
    server.put(&format!("{SHOP}/finalize"), &terminating).await;
    server.must_create("/api/v1/namespaces", namespace).await;
    let binding = json!({
        "metadata": {"name": "bob"},
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"},
        "subjects": [{"kind": "User", "name": "bob"}],
    });
    let bindings = "/apis/rbac.authorization.k8s.io/v1/namespaces/shop/rolebindings";
    let binding = server.must_create(bindings, binding).await;
    eventually("the binding is in effect", async || {
        server
            .send_as("bob", Method::GET, SHOP_SECRETS, Value::Null)
            .await
            .0
            == 200
    })
    .await;
    (rv(&secret), rv(&binding))
}

#[tokio::test]
async fn tenant_cannot_read_revisions_from_before_its_namespace_over_grpc() {
    let server = Server::start().await;
    let (old, own) = hand_over_namespace(&server).await;
    let admin = TypedClient::admin(&server).await;
    let bob = admin.with("impersonate-user", "bob");
    let selections = json!([{"resource": {"resource": "secrets"}, "namespace": "shop"}]);

    for (client, at, is_refused) in [(&bob, old, true), (&bob, own, false), (&admin, old, false)] {
        for (method, request) in [
            (
                "core.v1.Secrets/Get",
                json!({"namespace": "shop", "name": "a", "revision": at}),
            ),
            (
                "core.v1.Namespaces/Get",
                json!({"name": "shop", "revision": at}),
            ),
            (
                "core.v1.Secrets/List",
                json!({"namespace": "shop", "revision": at}),
            ),
            (
                "core.v1.Secrets/Watch",
                json!({"namespace": "shop", "afterRevision": at}),
            ),
            (
                "api.v1.Watches/Watch",
                json!({"selections": selections, "afterRevision": at}),
            ),
        ] {
            let code = client.open(method, request).await.err().map(|e| e.code());
            assert_eq!(
                code == Some(Code::OutOfRange),
                is_refused,
                "{method}: {code:?}"
            );
        }
    }
}

#[tokio::test]
async fn tenant_cannot_read_revisions_from_before_its_namespace_over_rest() {
    let server = Server::start().await;
    let (old, _) = hand_over_namespace(&server).await;
    let token = json!({"v": "meta.k8s.io/v1", "rv": old, "start": "shop/a"});
    let token = URL_SAFE_NO_PAD.encode(token.to_string());

    for (method, query) in [
        (
            Method::GET,
            format!("resourceVersion={old}&resourceVersionMatch=Exact"),
        ),
        (Method::GET, format!("resourceVersion={old}&limit=5")),
        (Method::GET, format!("continue={token}")),
        (
            Method::GET,
            format!("resourceVersion={old}&watch=1&timeoutSeconds=1"),
        ),
        (Method::DELETE, format!("continue={token}")),
    ] {
        let path = format!("{SHOP_SECRETS}?{query}");
        let (_, body) = server.send_as("bob", method, &path, Value::Null).await;
        assert_eq!(
            body.get("object").unwrap_or(&body)["code"],
            410,
            "{query}: {body}"
        );
    }
    let not_older = format!("{SHOP_SECRETS}?resourceVersion={old}");
    assert_eq!(
        server
            .send_as("bob", Method::GET, &not_older, Value::Null)
            .await
            .0,
        200
    );
}
