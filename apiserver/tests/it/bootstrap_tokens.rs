//! Bootstrap tokens: authentication, the signatures in `cluster-info`, and expiry.

use http::Method;
use kontiki_tree::{Value, json};

use crate::common::Server;

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const CONFIG_MAPS: &str = "/api/v1/namespaces/kube-public/configmaps";
const SECRET: &str = "0123456789abcdef";

async fn create_token(server: &Server, id: &str, key: &str, value: &str) {
    let mut data = json!({
        "token-id": id,
        "token-secret": SECRET,
        "usage-bootstrap-authentication": "true",
    });
    data[key] = json!(value);
    let secret = json!({
        "metadata": {"name": format!("bootstrap-token-{id}")},
        "type": "bootstrap.kubernetes.io/token",
        "stringData": data,
    });
    assert_eq!(server.post(SECRETS, &secret).await.0, 201);
}

async fn whoami(server: &Server, token: &str) -> (u16, Value) {
    let authorization = format!("Bearer {token}");
    let headers = [
        ("authorization", &*authorization),
        ("content-type", "application/json"),
    ];
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let (code, _, body) = server.send(Method::POST, path, &headers, "{}").await;
    (
        code,
        serde_json::from_slice::<Value>(&body).unwrap()["status"]["userInfo"].clone(),
    )
}

async fn wait_for(server: &Server, path: &str, is_done: impl Fn(&Value) -> bool) {
    server
        .wait_for_object(path, |_, object| is_done(object))
        .await;
}

#[tokio::test]
async fn bootstrap_token_authenticates_only_as_its_secret_allows() {
    let server = Server::start().await;
    create_token(
        &server,
        "valid1",
        "auth-extra-groups",
        "system:bootstrappers:a",
    )
    .await;
    create_token(&server, "master", "auth-extra-groups", "system:masters").await;
    create_token(&server, "unused", "usage-bootstrap-authentication", "false").await;
    create_token(&server, "old123", "expiration", "2001-01-01T00:00:00Z").await;
    assert_eq!(server.get(SECRETS).await.0, 200, "the cache has caught up");
    let user = json!({
        "username": "system:bootstrap:valid1",
        "groups": ["system:bootstrappers", "system:bootstrappers:a", "system:authenticated"],
    });
    assert_eq!(
        whoami(&server, &format!("valid1.{SECRET}")).await,
        (201, user)
    );
    assert_eq!(whoami(&server, "valid1.0123456789abcdee").await.0, 401);
    for id in ["master", "unused", "old123", "absent"] {
        assert_eq!(
            whoami(&server, &format!("{id}.{SECRET}")).await.0,
            401,
            "{id}"
        );
    }
    let expired = format!("{SECRETS}/bootstrap-token-old123");
    wait_for(&server, &expired, |status| status["code"] == 404).await;
}

#[tokio::test]
async fn cluster_info_has_the_signatures_of_current_signing_tokens() {
    let server = Server::start().await;
    create_token(&server, "signer", "usage-bootstrap-signing", "true").await;
    create_token(&server, "silent", "usage-bootstrap-signing", "false").await;
    let cluster_info = json!({
        "metadata": {"name": "cluster-info"},
        "data": {"kubeconfig": "text", "jws-kubeconfig-gone12": "stale"},
    });
    assert_eq!(server.post(CONFIG_MAPS, &cluster_info).await.0, 201);
    wait_for(&server, &format!("{CONFIG_MAPS}/cluster-info"), |object| {
        let keys = object["data"].as_object().unwrap().keys();
        keys.eq(["jws-kubeconfig-signer", "kubeconfig"])
    })
    .await;
}
