//! Authorization webhooks, and the `AuthorizationConfiguration` file.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use kontiki_apiserver::{
    AuthorizationSettings, AuthorizationWebhookSettings, RemoteSettings, SecurityConfig,
    SecuritySettings,
};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;
use crate::helpers::{assert_rejected, core_resource};
use crate::mock_server::{MockServer, json_response};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Starts a webhook that decides by the user's name.
async fn start_webhook(delay: Duration) -> Arc<MockServer> {
    let handler = |request: &Request<Bytes>| {
        let spec = &serde_json::from_slice::<Value>(request.body()).unwrap()["spec"];
        let status = match spec["user"].as_str().unwrap() {
            "allowed" => json!({"allowed": true}),
            "creator" => json!({"allowed": spec["resourceAttributes"]["verb"] == "create"}),
            "denied" => json!({"denied": true, "reason": "not today"}),
            "broken" => return Response::builder().status(404).body(Bytes::new()).unwrap(),
            "with-token" => json!({"denied": !request.headers().contains_key("authorization")}),
            "list" => return json_response(&json!([])),
            "text" => json!("Failure"),
            "quoted" => json!({"denied": "true"}),
            "empty" => return json_response(&json!({})),
            _ => json!({"allowed": false}),
        };
        json_response(&json!({"status": status}))
    };
    Arc::new(MockServer::start(handler, delay).await)
}

/// Returns a configuration that asks the webhook first, for Secrets.
fn configuration() -> Value {
    let expression = "has(request.resourceAttributes) && request.resourceAttributes.resource == 'secrets' \
         && request.resourceAttributes.namespace != 'open' && !('ops' in request.groups)";
    let webhook = json!({
        "timeout": "30s",
        "subjectAccessReviewVersion": "v1",
        "matchConditionSubjectAccessReviewVersion": "v1",
        "failurePolicy": "Deny",
        "connectionInfo": {"type": "KubeConfigFile", "kubeConfigFile": "/webhook"},
        "matchConditions": [{"expression": expression}],
    });
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AuthorizationConfiguration",
        "authorizers": [
            {"type": "Webhook", "name": "guard", "webhook": webhook},
            {"type": "Node", "name": "node"},
            {"type": "AlwaysAllow", "name": "rest"},
        ],
    })
}

fn settings(file: &Path, configuration: &Value, webhook: &Arc<MockServer>) -> SecuritySettings {
    std::fs::write(file, configuration.to_string()).unwrap();
    let webhook = webhook.clone();
    let load = Arc::new(move |_: &Path| Ok(webhook.remote_settings()));
    SecuritySettings {
        authorization: Some(AuthorizationSettings::File(file.into(), load)),
        ..SecuritySettings::default()
    }
}

async fn get_as(server: &Server, user: &str, path: &str) -> (u16, Value) {
    server.send_as(user, Method::GET, path, Value::Null).await
}

#[tokio::test]
async fn webhook_decides_what_rbac_does_not_allow() {
    let webhook = start_webhook(Duration::ZERO).await;
    let flags = AuthorizationWebhookSettings {
        remote: webhook.remote_settings(),
        version: "v1beta1".into(),
        authorized_ttl: Duration::from_secs(3_600),
        unauthorized_ttl: Duration::ZERO,
    };
    let modes = ["Node", "RBAC", "Webhook"].map(String::from).into();
    let settings = SecuritySettings {
        authorization: Some(AuthorizationSettings::Modes(modes, Some(flags.into()))),
        ..SecuritySettings::default()
    };
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    let path = format!("{SECRETS}?labelSelector=a!=b");
    for (user, code) in [("allowed", 200), ("other", 403)].repeat(2) {
        assert_eq!(get_as(&server, user, &path).await.0, code);
    }
    assert_eq!(get_as(&server, "denied", "/api").await.0, 200);
    let reviews = webhook.take_requests();
    assert_eq!(reviews.len(), 3, "{reviews:?}");
    let attributes = json!({
        "verb": "list",
        "version": "v1",
        "resource": "secrets",
        "namespace": "default",
        "labelSelector": {"requirements": [{"key": "a", "operator": "NotIn", "values": ["b"]}]},
    });
    assert_eq!(reviews[0]["spec"]["resourceAttributes"], attributes);
    assert_eq!(reviews[0]["spec"]["group"], json!(["system:authenticated"]));

    // The further check for the verb `bind` reaches the webhook too.
    let binding = json!({"metadata": {"name": "a"}, "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    let path = format!("{RBAC}/clusterrolebindings");
    for (user, code) in [("creator", 403), ("allowed", 201)] {
        assert_eq!(
            server
                .send_as(user, Method::POST, &path, binding.clone())
                .await
                .0,
            code
        );
    }
}

#[tokio::test]
async fn denial_overrides_later_authorizers_on_both_front_ends() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let webhook = start_webhook(Duration::ZERO).await;
    let settings = settings(file.path(), &configuration(), &webhook);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    assert_rejected(get_as(&server, "denied", SECRETS).await, 403, "not today");
    assert_rejected(
        get_as(&server, "broken", SECRETS).await,
        500,
        "webhook guard",
    );
    assert_eq!(get_as(&server, "other", SECRETS).await.0, 200);
    assert_eq!(get_as(&server, "denied", "/api/v1/pods").await.0, 200);

    let channel = server
        .grpc_channel(Some(server.pki.issue("denied", &[])))
        .await;
    let request = api::DeleteRequest {
        r#ref: Some(api::ObjectRef {
            resource: core_resource("secrets"),
            namespace: "default".into(),
            name: "a".into(),
            subresource: String::new(),
        }),
        ..Default::default()
    };
    let error = ResourcesClient::new(channel)
        .delete(request)
        .await
        .unwrap_err();
    assert!(error.message().contains("not today"), "{error}");

    let spec =
        json!({"user": "denied", "resourceAttributes": {"verb": "get", "resource": "secrets"}});
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let review = server.must_create(path, json!({"spec": spec})).await;
    assert_eq!(
        review["status"],
        json!({"allowed": false, "denied": true, "reason": "not today"})
    );
}

#[tokio::test]
async fn hung_webhook_is_reported_and_can_be_bypassed_by_a_reload() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let webhook = start_webhook(Duration::from_secs(3_600)).await;
    let mut configuration = configuration();
    configuration["authorizers"][0]["webhook"]["timeout"] = json!("50ms");
    let settings = settings(file.path(), &configuration, &webhook);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    assert_rejected(
        get_as(&server, "allowed", SECRETS).await,
        500,
        "no answer within 50ms",
    );
    assert_eq!(server.get(SECRETS).await.0, 200);
    assert_eq!(
        server.handle.problems()[0].cause.name(),
        "authorization-webhook"
    );

    configuration["authorizers"][0]["webhook"]["failurePolicy"] = json!("NoOpinion");
    std::fs::write(&file, configuration.to_string()).unwrap();
    let is_allowed = async || get_as(&server, "other", SECRETS).await.0 == 200;
    eventually("the file is reloaded", is_allowed).await;
}

#[tokio::test]
async fn invalid_configuration_is_refused_with_the_reason() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let webhook = start_webhook(Duration::ZERO).await;
    for (pointer, value, message) in [
        ("/0/webhook/timeout", json!("1m"), "at most 30s"),
        ("/0/webhook/failurePolicy", json!("Ignore"), "NoOpinion"),
        (
            "/0/webhook/matchConditions/0/expression",
            json!("request.usr == 'a'"),
            "matchConditions",
        ),
        (
            "/0/webhook/connectionInfo/kubeConfigFile",
            json!("a"),
            "absolute",
        ),
        ("/0/type", json!("RBAC"), "require each other"),
        ("/1/name", json!("guard"), "a name of its own"),
        ("/1/type", json!("ABAC"), "is not one of"),
        (
            "",
            json!([{"type": "RBAC", "name": "a"}]),
            "need the authorizer Node",
        ),
    ] {
        let mut configuration = configuration();
        *configuration["authorizers"].pointer_mut(pointer).unwrap() = value;
        let opened = SecurityConfig::open(settings(file.path(), &configuration, &webhook)).await;
        let error = opened.map(drop).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[tokio::test]
async fn malformed_response_is_a_counted_failure() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let webhook = start_webhook(Duration::ZERO).await;
    let settings = settings(file.path(), &configuration(), &webhook);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    for user in ["list", "text", "quoted"] {
        assert_rejected(
            get_as(&server, user, SECRETS).await,
            500,
            "not a SubjectAccessReview",
        );
    }
    assert_eq!(get_as(&server, "empty", SECRETS).await.0, 200);

    let metrics = server.get("/metrics").await.1;
    let errors = r#"webhook_evaluations_total{name="guard",result="error"} 3"#;
    assert!(metrics.as_str().unwrap().contains(errors), "{metrics}");
}

#[tokio::test]
async fn truncated_file_removes_no_authorizer() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let webhook = start_webhook(Duration::ZERO).await;
    let mut configuration = configuration();
    let settings = settings(file.path(), &configuration, &webhook);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    configuration["authorizers"].as_array_mut().unwrap().pop();
    std::fs::write(&file, configuration.to_string()).unwrap();
    let is_reported =
        async || format!("{:?}", server.handle.problems()).contains("needs a restart");
    eventually("the reload is refused", is_reported).await;
    assert_eq!(get_as(&server, "other", SECRETS).await.0, 200);
}

#[tokio::test]
async fn webhook_gets_a_rotated_token() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let webhook = start_webhook(Duration::ZERO).await;
    let mut configuration = configuration();
    configuration["authorizers"][0]["webhook"]["cacheUnauthorizedRequests"] = json!(false);
    let mut settings = settings(file.path(), &configuration, &webhook);
    let load = Arc::new(move |_: &Path| {
        let initial = webhook.remote_settings();
        let webhook = webhook.clone();
        let reload = move || {
            Ok(RemoteSettings {
                token: Some("new".into()),
                ..webhook.remote_settings()
            })
        };
        Ok(RemoteSettings {
            reload: Some(Arc::new(reload)),
            ..initial
        })
    });
    settings.authorization = Some(AuthorizationSettings::File(file.path().into(), load));
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    let is_allowed = async || get_as(&server, "with-token", SECRETS).await.0 == 200;
    eventually("the new token is sent", is_allowed).await;
}
