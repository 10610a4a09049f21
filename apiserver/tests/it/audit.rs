//! Audit logging of REST and gRPC requests, to a log file and to a webhook backend that fails at
//! first.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Method, Response};
use kontiki_apiserver::{
    AuditLogSettings, AuditSettings, AuditWebhookSettings, SecurityConfig, SecuritySettings,
};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;
use crate::helpers::{SECRETS, core_resource};
use crate::mock_server::MockServer;
use crate::typed_client::TypedClient;

const RULES: &str = "
- {level: Metadata, resources: [{resources: [secrets]}], omitStages: [RequestReceived]}
- {level: RequestResponse, resources: [{resources: [configmaps]}], omitManagedFields: true}
";
const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";

pub(crate) fn audit_settings(
    dir: &Path,
    rules: &str,
    webhook: Option<AuditWebhookSettings>,
) -> SecuritySettings {
    let policy = dir.join("policy.yaml");
    std::fs::write(
        &policy,
        format!("\u{feff}apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:{rules}")
            .replace('\n', "\r\n"),
    )
    .unwrap();
    let log = Some(AuditLogSettings {
        path: dir.join("audit.log"),
        ..AuditLogSettings::default()
    });
    SecuritySettings {
        audit: Some(AuditSettings {
            policy,
            log,
            webhook,
        }),
        ..SecuritySettings::default()
    }
}

/// Returns the complete lines of the log. Its writer thread can be in the middle of the last one.
pub(crate) fn read_events(dir: &Path) -> Vec<Value> {
    std::fs::read(dir.join("audit.log"))
        .unwrap()
        .split_inclusive(|byte| *byte == b'\n')
        .filter(|line| line.ends_with(b"\n"))
        .map(|line| serde_json::from_slice(line).unwrap())
        .collect()
}

#[tokio::test]
#[allow(clippy::too_many_lines, reason = "the steps of one test scenario")]
async fn rest_and_grpc_requests_are_audited_at_the_policy_level() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        Server::start_with_security(&LocalKv::new(), audit_settings(dir.path(), RULES, None)).await;
    let created = server
        .must_create(
            SECRETS,
            json!({"metadata": {"generateName": "s-"}, "data": {"k": "hush"}}),
        )
        .await;
    server
        .send(
            Method::POST,
            SECRETS,
            &[("content-type", "application/json")],
            "{hush",
        )
        .await;
    server
        .send_as("bob", Method::DELETE, &format!("{SECRETS}/x"), Value::Null)
        .await;
    server
        .send(
            Method::GET,
            SECRETS,
            &[("authorization", "Bearer hush")],
            "",
        )
        .await;
    let (_, headers, _) = server
        .send(
            Method::POST,
            CONFIG_MAPS,
            &[("content-type", "application/yaml")],
            "metadata: {name: m}\ndata: {k: open}",
        )
        .await;
    let writes = [("secrets", "hush"), ("configmaps", "open")].map(|(plural, text)| {
        let object = Some(api::Object {
            raw: json!({"metadata": {"name": "t"}, "data": {"k": text}})
                .to_string()
                .into(),
            ..Default::default()
        });
        let create = api::CreateRequest {
            resource: core_resource(plural),
            namespace: "default".into(),
            object,
            ..Default::default()
        };
        api::Write {
            write: Some(api::write::Write::Create(create)),
        }
    });
    ResourcesClient::new(server.grpc_channel(server.admin_identity()).await)
        .transact(api::TransactRequest {
            writes: writes.into(),
            options: None,
        })
        .await
        .unwrap();
    drop(server.watch(&format!("{SECRETS}?watch=1")).await);
    let expected = [
        json!([
            "ResponseComplete",
            "admin",
            "create",
            "secrets",
            created["metadata"]["name"],
            201
        ]),
        json!(["ResponseComplete", "admin", "create", "secrets", null, 400]),
        json!(["ResponseComplete", "admin", "delete", "secrets", "x", 403]),
        json!(["ResponseComplete", null, "list", "secrets", null, 401]),
        json!([
            "RequestReceived",
            "admin",
            "create",
            "configmaps",
            null,
            null
        ]),
        json!([
            "ResponseComplete",
            "admin",
            "create",
            "configmaps",
            "m",
            201
        ]),
        json!([
            "RequestReceived",
            "admin",
            "create",
            "configmaps",
            null,
            null
        ]),
        json!(["ResponseComplete", "admin", "create", "secrets", "t", 201]),
        json!([
            "ResponseComplete",
            "admin",
            "create",
            "configmaps",
            "t",
            201
        ]),
        json!(["ResponseStarted", "admin", "watch", "secrets", null, 200]),
        json!(["ResponseComplete", "admin", "watch", "secrets", null, 200]),
    ];
    eventually("the watch has ended", async || {
        read_events(dir.path())
            .iter()
            .filter(|event| event["verb"] == "watch")
            .count()
            == 2
    })
    .await;
    let logged = read_events(dir.path());
    let fields = [
        "/stage",
        "/user/username",
        "/verb",
        "/objectRef/resource",
        "/objectRef/name",
        "/responseStatus/code",
    ];
    assert_eq!(
        logged
            .iter()
            .map(|event| json!(fields.map(|field| event.pointer(field))))
            .collect::<Vec<_>>(),
        expected
    );
    assert!(!json!(logged).to_string().contains("hush"));
    assert_eq!(
        [
            &logged[2]["impersonatedUser"]["username"],
            &logged[2]["annotations"]["authorization.k8s.io/decision"]
        ],
        ["bob", "forbid"]
    );
    assert_eq!(
        logged[2]["authenticationMetadata"]["impersonationConstraint"],
        "impersonate:user-info"
    );
    assert_eq!(logged[5]["auditID"], headers["audit-id"].to_str().unwrap());
    for event in [&logged[5], &logged[8]] {
        let meta = &event["responseObject"]["metadata"];
        assert!(
            event["requestObject"]["data"]["k"] == "open"
                && meta["uid"].is_string()
                && meta["managedFields"].is_null(),
            "{event}"
        );
    }
}

#[tokio::test]
async fn typed_calls_and_streams_are_audited_like_their_rest_requests() {
    let rules = "
- {level: Metadata, resources: [{resources: [secrets, pods/exec]}], omitStages: [RequestReceived, ResponseStarted]}
- {level: RequestResponse, resources: [{resources: [configmaps]}], omitStages: [RequestReceived]}
";
    let dir = tempfile::tempdir().unwrap();
    let server =
        Server::start_with_security(&LocalKv::new(), audit_settings(dir.path(), rules, None)).await;
    let client = TypedClient::admin(&server).await;
    let metadata = json!({"namespace": "default", "generateName": "g-"});
    let secret = json!({"object": {"metadata": metadata, "stringData": {"k": "hush"}}});
    let with_key = client.with("idempotency-key", "k");
    let create_secret = async || {
        with_key
            .call("core.v1.Secrets/Create", secret.clone())
            .await
    };
    let created = create_secret().await.unwrap();
    create_secret().await.unwrap();
    let name = json!({"namespace": "default", "name": "m"});
    let config_map = json!({"object": {"metadata": name, "data": {"k": "open"}}});
    let exec = json!({"start": {"namespace": "default", "pod": "p", "command": ["ls"]}});
    let selections = ["secrets", "nodes"].map(|plural| json!({"resource": {"resource": plural}}));
    let bob = client.with("impersonate-user", "bob");
    for (client, method, request) in [
        (&client, "core.v1.ConfigMaps/Create", config_map),
        (
            &client,
            "core.v1.ConfigMaps/List",
            json!({"namespace": "default", "fieldSelector": "metadata.name=m"}),
        ),
        (&client, "core.v1.ConfigMaps/Delete", name.clone()),
        (&bob, "core.v1.Secrets/Get", name),
        (
            &bob,
            "api.v1.Watches/Watch",
            json!({"selections": selections}),
        ),
        (&client, "api.v1.Streams/Exec", exec),
    ] {
        // The audit log has the outcome.
        client.call(method, request).await.ok();
    }
    eventually("all calls are logged", async || {
        read_events(dir.path()).len() == 8
    })
    .await;

    let logged = read_events(dir.path());
    let fields = [
        "/verb",
        "/objectRef/resource",
        "/objectRef/name",
        "/responseStatus/code",
    ];
    let summary = logged
        .iter()
        .map(|event| fields.map(|field| event.pointer(field)));
    let generated = &created["metadata"]["name"];
    let expected = json!([
        ["create", "secrets", generated, 201],
        ["create", "secrets", generated, 201],
        ["create", "configmaps", "m", 201],
        ["list", "configmaps", "m", 200],
        ["delete", "configmaps", "m", 200],
        ["get", "secrets", "m", 403],
        ["watch", "secrets", null, 403],
        ["create", "pods", "p", 404],
    ]);
    assert_eq!(json!(summary.collect::<Vec<_>>()), expected);
    let replayed = |event: &Value| event["annotations"]["kontiki.dev/replayed-revision"].clone();
    assert_eq!(
        [replayed(&logged[0]), replayed(&logged[1])],
        [Value::Null, created["metadata"]["resourceVersion"].clone()]
    );
    assert!(logged[0]["requestObject"].is_null() && logged[0]["responseObject"].is_null());
    for object in [
        &logged[2]["requestObject"],
        &logged[2]["responseObject"],
        &logged[3]["responseObject"]["items"][0],
        &logged[4]["responseObject"],
    ] {
        assert_eq!(
            [&object["kind"], &object["data"]["k"]],
            ["ConfigMap", "open"]
        );
    }
    let uri = logged[7]["annotations"]["kontiki.dev/request-uri"].as_str();
    assert!(uri.unwrap().ends_with("command=ls"), "{uri:?}");
}

#[tokio::test]
async fn audit_webhook_retries_failed_batches_and_flushes_on_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let is_down = AtomicBool::new(true);
    let status = move || {
        if is_down.swap(false, Ordering::SeqCst) {
            503
        } else {
            200
        }
    };
    let receiver = MockServer::start(
        move |_| {
            Response::builder()
                .status(status())
                .body("".into())
                .unwrap()
        },
        Duration::ZERO,
    )
    .await;
    let webhook = AuditWebhookSettings {
        remote: receiver.remote_settings(),
        max_size: 2,
        max_wait: Duration::from_secs(3_600),
    };
    let server = Server::start_with_security(
        &LocalKv::new(),
        audit_settings(dir.path(), RULES, Some(webhook)),
    )
    .await;
    server.get(CONFIG_MAPS).await;
    let mut batches = Vec::new();
    eventually("the batch is retried", async || {
        batches.extend(receiver.take_requests());
        batches.len() == 2
    })
    .await;
    server.get(SECRETS).await;
    server.handle.shutdown().await;
    let logged = read_events(dir.path());
    let sent: Vec<_> = batches
        .iter()
        .chain(&receiver.take_requests())
        .map(|list| list["items"].clone())
        .collect();
    assert_eq!(json!(sent), json!([logged[..2], logged[..2], [logged[2]]]));
}

#[tokio::test]
async fn invalid_audit_policy_is_rejected_with_the_field_path() {
    let dir = tempfile::tempdir().unwrap();
    for (rules, expected) in [
        (" [{level: None, user: [a]}]", "rules[0].user"),
        (" [{verbs: [get]}]", "rules[0].level"),
        (" []", "at least one"),
    ] {
        let message = SecurityConfig::open(audit_settings(dir.path(), rules, None))
            .await
            .err()
            .unwrap()
            .to_string();
        assert!(
            message.contains("policy.yaml") && message.contains(expected),
            "{message}"
        );
    }
}

#[tokio::test]
async fn event_that_the_webhook_rejects_does_not_hold_up_the_others() {
    let dir = tempfile::tempdir().unwrap();
    let mentions = |text: &str, name: &str| text.contains(&format!("secrets/{name}"));
    let receiver = MockServer::start(
        move |request| {
            let is_bad = mentions(&String::from_utf8_lossy(request.body()), "bad");
            let response = Response::builder().status(if is_bad { 413 } else { 200 });
            response.body("".into()).unwrap()
        },
        Duration::ZERO,
    )
    .await;
    let webhook = AuditWebhookSettings {
        remote: receiver.remote_settings(),
        max_size: 4,
        max_wait: Duration::from_secs(3_600),
    };
    let settings = audit_settings(dir.path(), RULES, Some(webhook));
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    for name in ["first", "bad", "third", "last"] {
        server.get(&format!("{SECRETS}/{name}")).await;
    }
    let mut accepted = String::new();
    eventually("the last event is accepted", async || {
        let batches = receiver.take_requests().into_iter().map(|b| b.to_string());
        accepted.extend(batches.filter(|batch| !mentions(batch, "bad")));
        mentions(&accepted, "last")
    })
    .await;
    assert!(mentions(&accepted, "first") && mentions(&accepted, "third"));
    let (_, metrics) = server.get("/metrics").await;
    let dropped = r#"apiserver_audit_error_total{plugin="webhook"} 1"#;
    assert!(metrics.as_str().unwrap().contains(dropped), "{metrics}");
}
