//! An outside dependency that hangs or fails holds up no other request, and is reported as a problem
//! until it is repaired.

use std::io::BufRead as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use http::{Method, Request, Response};
use kontiki_apiserver::{
    AuditLogMode, AuditLogSettings, AuditWebhookSettings, OidcSettings, SecurityConfig,
    SecuritySettings, TokenWebhookSettings,
};
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tokio::net::{TcpSocket, TcpStream};

use crate::audit::audit_settings;
use crate::common::Server;
use crate::encryption::{aesgcm_provider, write_config};
use crate::helpers::SECRETS;
use crate::mock_server::{MockServer, add_service_endpoint, json_response};

const AUDIT_SECRETS: &str = " [{level: Metadata, resources: [{resources: [secrets]}]}]";

async fn wait_for_causes(server: &Server, expected: &[&str]) {
    eventually(&format!("the problems {expected:?}"), async || {
        let problems = server.handle.problems();
        let mut causes = Vec::from_iter(problems.iter().map(|problem| problem.cause.name()));
        causes.sort_unstable();
        causes == expected
    })
    .await;
}

fn make_fifo(path: &Path) {
    let status = std::process::Command::new("mkfifo").arg(path).status();
    assert!(status.unwrap().success());
}

fn audit_to(dir: &Path, path: &Path, mode: AuditLogMode) -> SecuritySettings {
    let mut settings = audit_settings(dir, AUDIT_SECRETS, None);
    settings.audit.as_mut().unwrap().log = Some(AuditLogSettings {
        path: path.into(),
        mode,
        ..AuditLogSettings::default()
    });
    settings
}

#[tokio::test]
async fn requests_are_served_while_the_audit_log_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("fifo");
    make_fifo(&fifo);
    let mut options = std::fs::File::options();
    let reader = options.read(true).write(true).open(&fifo).unwrap();
    let settings = audit_to(dir.path(), &fifo, AuditLogMode::Blocking);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    // Each event has the URI, so the pipe is full after three requests.
    let path = format!("{SECRETS}?padding={}", "x".repeat(12_000));
    for _ in 0..10 {
        assert_eq!(server.get(&path).await.0, 200);
    }
    wait_for_causes(&server, &["audit-log"]).await;
    let read_all = move || std::io::BufReader::new(reader).lines().take(20).count();
    assert_eq!(tokio::task::spawn_blocking(read_all).await.unwrap(), 20);
    wait_for_causes(&server, &[]).await;
}

#[tokio::test]
async fn only_strict_mode_fails_the_requests_that_cannot_be_audited() {
    let dir = tempfile::tempdir().unwrap();
    for (mode, code) in [
        (AuditLogMode::Blocking, 200),
        (AuditLogMode::BlockingStrict, 500),
    ] {
        let settings = audit_to(dir.path(), Path::new("/dev/full"), mode);
        let server = Server::start_with_security(&LocalKv::new(), settings).await;
        assert_eq!(server.get(SECRETS).await.0, code);
        assert_eq!(server.get("/api/v1/namespaces").await.0, 200);
        wait_for_causes(&server, &["audit-log"]).await;
    }
    let directory = audit_to(dir.path(), dir.path(), AuditLogMode::Batch);
    let error = SecurityConfig::open(directory).await.err().unwrap();
    assert!(
        error.to_string().contains("cannot open the audit log"),
        "{error}"
    );
}

#[tokio::test]
#[ignore = "release check: waits for a read to time out"]
async fn requests_are_served_while_the_encryption_configuration_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let providers = [aesgcm_provider("one")];
    let settings = write_config(dir.path(), &providers);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    let [file, fifo, link] = ["keys", "fifo", "link"].map(|name| dir.path().join(name));
    let repaired = tempfile::tempdir().unwrap();
    write_config(repaired.path(), &providers);
    make_fifo(&fifo);
    std::fs::hard_link(&fifo, &link).unwrap();
    std::fs::rename(link, &file).unwrap();
    wait_for_causes(&server, &["config-file"]).await;
    server
        .must_create(SECRETS, json!({"metadata": {"name": "s"}}))
        .await;
    std::fs::rename(repaired.path().join("keys"), &file).unwrap();
    std::fs::write(fifo, std::fs::read(file).unwrap()).unwrap();
    wait_for_causes(&server, &[]).await;
}

#[tokio::test]
#[ignore = "release check: waits for several rounds of probes"]
async fn remote_servers_are_reported_until_they_recover_without_traffic() {
    let is_down = Arc::new(AtomicBool::new(true));
    let should_fail = is_down.clone();
    let handler = move |request: &Request<Bytes>| {
        if should_fail.load(Ordering::SeqCst) {
            return Response::builder().status(503).body(Bytes::new()).unwrap();
        }
        if String::from_utf8_lossy(request.body()).contains("TokenReview") {
            return Response::builder().status(401).body(Bytes::new()).unwrap();
        }
        let issuer = format!("https://{}", request.headers()["host"].to_str().unwrap());
        json_response(&json!({"issuer": issuer, "jwks_uri": issuer}))
    };
    let remote = MockServer::start(handler, Duration::ZERO).await;
    let dir = tempfile::tempdir().unwrap();
    let audit_webhook = AuditWebhookSettings {
        remote: remote.remote_settings(),
        max_size: 1,
        max_wait: Duration::from_secs(1),
    };
    let settings = SecuritySettings {
        oidc: Some(OidcSettings {
            issuer: remote.remote_settings().url,
            ca_pem: remote.remote_settings().tls.ca_pem,
            client_id: "kontiki".into(),
            username_claim: "sub".into(),
            ..OidcSettings::default()
        }),
        token_webhook: Some(TokenWebhookSettings {
            remote: remote.remote_settings(),
            version: "v1".into(),
            ttl: Duration::ZERO,
        }),
        ..audit_settings(dir.path(), AUDIT_SECRETS, Some(audit_webhook))
    };
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    server
        .send(Method::GET, SECRETS, &[("authorization", "Bearer x")], "")
        .await;
    wait_for_causes(&server, &["audit-webhook", "oidc", "token-webhook"]).await;
    is_down.store(false, Ordering::SeqCst);
    wait_for_causes(&server, &[]).await;
}

#[tokio::test]
#[ignore = "release check: waits for a round of probes"]
async fn kms_plugin_that_does_not_answer_is_reported() {
    let dir = tempfile::tempdir().unwrap();
    let socket = dir.path().join("kms.sock");
    let _never_accepts = tokio::net::UnixListener::bind(&socket).unwrap();
    let endpoint = format!("unix://{}", socket.display());
    let kms = json!({"kms": {"apiVersion": "v2", "name": "vault", "endpoint": endpoint}});
    let settings = write_config(dir.path(), &[kms]);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    wait_for_causes(&server, &["kms"]).await;
    assert_eq!(
        server
            .post(SECRETS, &json!({"metadata": {"name": "s"}}))
            .await
            .0,
        500
    );
    assert_eq!(server.get("/api/v1/namespaces").await.0, 200);
}

/// Registers an admission webhook, and a conversion webhook that has nothing to convert.
async fn register_webhooks(server: &Server, config: &Value) {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let crd = json!({
        "metadata": {"name": "things.example.com"},
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": {"plural": "things", "kind": "Thing"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            "conversion": {
                "strategy": "Webhook",
                "webhook": {"clientConfig": config, "conversionReviewVersions": ["v1"]},
            },
        },
    });
    let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    server.must_create(path, crd).await;
    server
        .wait_for_object("/apis/example.com/v1", |code, _| code == 200)
        .await;
    let webhook = json!({
        "name": "w.example.com",
        "clientConfig": config,
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let configuration = json!({"metadata": {"name": "w"}, "webhooks": [webhook]});
    server.must_create(path, configuration).await;
}

#[tokio::test]
#[ignore = "release check: waits for several rounds of probes"]
async fn server_knows_which_webhooks_it_reaches_without_traffic() {
    let server = Server::start().await;
    let backend = MockServer::start_webhook(|_| json!({"allowed": true})).await;
    let closed_port = TcpSocket::new_v4().unwrap();
    closed_port.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let address = format!("localhost:{}", closed_port.local_addr().unwrap().port());
    let closed = json!({"url": format!("https://{address}"), "caBundle": backend.ca_bundle()});
    server
        .install_crd(&crate::conversion::crd(&backend, "v1"))
        .await;
    register_webhooks(&server, &closed).await;
    let unreachable = || -> Vec<_> { server.handle.unreachable_webhooks().into_keys().collect() };
    eventually("the webhooks are probed", async || {
        !unreachable().is_empty()
    })
    .await;
    let name = format!("admission webhook w.example.com at {address}");
    assert_eq!(unreachable(), [name]);

    let listener = closed_port.listen(8).unwrap();
    let backend_address = backend.remote_settings().url.replace("https://", "");
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut backend = TcpStream::connect(&backend_address).await.unwrap();
            // A probe may reset its connection.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut backend).await;
        }
    });
    eventually("the webhook is reachable", async || {
        unreachable().is_empty()
    })
    .await;
    assert_eq!(backend.take_requests(), [] as [Value; 0]);
}

/// Starts a webhook for ConfigMaps behind a Service that also has `dead` endpoints, which accept a
/// connection and never respond.
async fn webhook_with_dead_endpoints(server: &Server, dead: usize) -> Vec<std::net::TcpListener> {
    let backend = MockServer::start_webhook(|_| json!({"allowed": false})).await;
    backend.expose_as_service(server).await;
    let listeners = Vec::from_iter((0..dead).map(|n| {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        add_service_endpoint(server, &format!("dead-{n}"), port);
        listener
    }));
    let service = json!({"namespace": "default", "name": "outside"});
    let webhook = |name: &str, mut config: Value, resource: &str| {
        config["caBundle"] = json!(backend.ca_bundle());
        json!({
            "name": name,
            "clientConfig": config,
            "rules": [{
                "operations": ["CREATE"],
                "apiGroups": [""],
                "apiVersions": ["v1"],
                "resources": [resource],
            }],
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
        })
    };
    // This one is never reachable, and so shows that a round of probes has ended.
    let missing = json!({"service": {"namespace": "default", "name": "missing"}});
    let webhooks = [
        webhook("w.example.com", json!({"service": service}), "configmaps"),
        webhook("missing.example.com", missing, "unknowns"),
    ];
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let configuration = json!({"metadata": {"name": "w"}, "webhooks": webhooks});
    server.must_create(path, configuration).await;
    listeners
}

#[tokio::test]
async fn webhook_is_reachable_while_one_of_its_endpoints_responds() {
    let server = Server::start().await;
    let _dead = webhook_with_dead_endpoints(&server, 20).await;
    let unreachable = || -> Vec<_> { server.handle.unreachable_webhooks().into_keys().collect() };
    eventually("the webhooks are probed", async || {
        !unreachable().is_empty()
    })
    .await;
    assert_eq!(unreachable().len(), 1, "{:?}", unreachable());
}

#[tokio::test]
async fn webhook_call_passes_over_dead_endpoints() {
    let server = Server::start().await;
    let _dead = webhook_with_dead_endpoints(&server, 2).await;
    let create = async || {
        let object = json!({"metadata": {"generateName": "c-"}});
        let path = "/api/v1/namespaces/default/configmaps";
        server.post(path, &object).await
    };
    eventually("the webhook applies", async || create().await.0 != 201).await;
    for (code, response) in futures::future::join_all((0..6).map(|_| create())).await {
        assert_eq!(code, 403, "{response}");
    }
}
