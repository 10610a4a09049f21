//! Encryption at rest: the stored and the served form of Secrets, key rotation without a restart,
//! and KMS v2 plugins.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use kontiki_apiserver::SecuritySettings;
use kontiki_base::KeyRange;
use kontiki_base::kv::{Kv as _, RangeReq};
use kontiki_mvcc::LocalKv;
use kontiki_proto::kms::key_management_service_server::{
    KeyManagementService, KeyManagementServiceServer,
};
use kontiki_proto::kms::{
    DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse,
};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tonic::{Request, Response, Status};

use crate::common::Server;
use crate::helpers::SECRETS;

pub(crate) fn aesgcm_provider(name: &str) -> Value {
    json!({"aesgcm": {"keys": [{"name": name, "secret": format!("{name:A<43}=")}]}})
}

pub(crate) fn write_config(dir: &Path, providers: &[Value]) -> SecuritySettings {
    let resources = json!([{"resources": ["secrets"], "providers": providers}]);
    let file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": resources,
    });
    std::fs::write(dir.join("keys"), file.to_string()).unwrap();
    SecuritySettings {
        encryption: Some(dir.join("keys")),
        ..SecuritySettings::default()
    }
}

fn secret(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": "hushhush"}})
}

/// Counts the Secrets whose stored bytes contain `text`.
async fn count_stored_with(kv: &LocalKv, text: &str) -> usize {
    let entries = kv
        .range(RangeReq::new(KeyRange::prefix("/registry/secrets/")))
        .await
        .unwrap()
        .kvs;
    entries
        .iter()
        .filter(|kv| String::from_utf8_lossy(&kv.value).contains(text))
        .count()
}

async fn count_readable(server: &Server) -> usize {
    server.get(SECRETS).await.1["items"]
        .as_array()
        .unwrap()
        .iter()
        .filter(|item| item["data"]["k"] == "hushhush")
        .count()
}

#[tokio::test]
async fn encryption_keys_rotate_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let kv = LocalKv::new();
    let identity = json!({"identity": {}});
    let server = Server::start_with_security(
        &kv,
        write_config(dir.path(), std::slice::from_ref(&identity)),
    )
    .await;
    server.must_create(SECRETS, secret("before")).await;
    let mut watch = server.watch(&format!("{SECRETS}?watch=1")).await;
    write_config(dir.path(), &[aesgcm_provider("one")]);
    eventually("the existing Secret is encrypted", async || {
        count_stored_with(&kv, "k8s:enc:aesgcm:v1:one:").await == 1
    })
    .await;
    server.must_create(SECRETS, secret("after")).await;
    assert_eq!(server.post(SECRETS, &secret("after")).await.0, 409);
    assert_eq!(
        (
            count_stored_with(&kv, "hushhush").await,
            count_readable(&server).await
        ),
        (0, 2)
    );
    for kind in ["ADDED", "MODIFIED", "ADDED"] {
        let event = watch.next().await.unwrap();
        assert_eq!(
            [&event["type"], &event["object"]["data"]["k"]],
            [kind, "hushhush"]
        );
    }

    write_config(dir.path(), &[aesgcm_provider("two")]);
    server.wait_for_metric("kontiki_encryption_settled 0").await;
    let reports_missing_key = async || {
        server.get(&format!("{SECRETS}/after")).await.1["message"]
            .as_str()
            .is_some_and(|message| message.contains("aesgcm:v1:one"))
    };
    eventually(
        "the error names the key that was removed too early",
        reports_missing_key,
    )
    .await;
    write_config(
        dir.path(),
        &[aesgcm_provider("two"), aesgcm_provider("one")],
    );
    server.wait_for_metric("kontiki_encryption_settled 1").await;
    assert_eq!(
        (
            count_stored_with(&kv, ":two:").await,
            count_readable(&server).await
        ),
        (2, 2)
    );
    // An operator who waits for a rotation must not see success while the edit is being ignored.
    write_config(dir.path(), &[json!({"aesgcm": {"keys": []}})]);
    server.wait_for_metric("kontiki_encryption_settled 0").await;
    write_config(dir.path(), &[identity, aesgcm_provider("two")]);
    eventually(
        "the Secrets are decrypted after encryption is turned off",
        async || count_stored_with(&kv, "hushhush").await == 2,
    )
    .await;
}

#[tokio::test]
async fn server_without_the_key_is_unready_and_sends_no_delete_events() {
    let dir = tempfile::tempdir().unwrap();
    let keyless_server = Server::start().await;
    keyless_server.must_create(SECRETS, secret("a")).await;
    let mut watch = keyless_server.watch(&format!("{SECRETS}?watch=1")).await;
    let _keyed_server = Server::start_with_security(
        &keyless_server.kv,
        write_config(dir.path(), &[aesgcm_provider("one")]),
    )
    .await;
    while let Some(event) = watch.next().await {
        assert_ne!(event["type"], "DELETED");
    }
    assert_eq!(keyless_server.get("/readyz").await.0, 500);
    assert_eq!(keyless_server.get("/api/v1/namespaces").await.0, 200);
    write_config(
        dir.path(),
        &[json!({"identity": {}}), aesgcm_provider("one")],
    );
    eventually(
        "the server is ready once it can read every Secret",
        async || keyless_server.get("/readyz").await.0 == 200,
    )
    .await;
}

/// A KMS plugin with a one-byte XOR key. A key of zero makes the plugin unavailable.
struct MockKmsPlugin(Arc<AtomicU8>);

impl MockKmsPlugin {
    fn current_key(&self) -> Result<u8, Status> {
        Some(self.0.load(Ordering::SeqCst))
            .filter(|key| *key != 0)
            .ok_or_else(|| Status::unavailable("down"))
    }
}

#[tonic::async_trait]
impl KeyManagementService for MockKmsPlugin {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(StatusResponse {
            version: "v2".into(),
            healthz: "ok".into(),
            key_id: format!("master-{}", self.current_key()?),
        }))
    }

    async fn encrypt(
        &self,
        request: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        let key = self.current_key()?;
        let ciphertext = request
            .get_ref()
            .plaintext
            .iter()
            .map(|byte| byte ^ key)
            .collect();
        let annotations = [("key.example.com".to_owned(), Bytes::from(vec![key]))].into();
        Ok(Response::new(EncryptResponse {
            ciphertext,
            key_id: format!("master-{key}"),
            annotations,
        }))
    }

    async fn decrypt(
        &self,
        request: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        let key = self
            .current_key()
            .map(|_| request.get_ref().annotations["key.example.com"][0])?;
        Ok(Response::new(DecryptResponse {
            plaintext: request
                .get_ref()
                .ciphertext
                .iter()
                .map(|byte| byte ^ key)
                .collect(),
        }))
    }
}

#[tokio::test]
async fn kms_plugin_outage_and_key_rotation_are_tolerated() {
    let dir = tempfile::tempdir().unwrap();
    let kv = LocalKv::new();
    let master_key = Arc::new(AtomicU8::new(1));
    let socket = dir.path().join("kms.sock");
    let incoming = tokio_stream::wrappers::UnixListenerStream::new(
        tokio::net::UnixListener::bind(&socket).unwrap(),
    );
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(
        KeyManagementServiceServer::new(MockKmsPlugin(master_key.clone())),
        incoming,
    ));
    let providers = [json!({
        "kms": {
            "apiVersion": "v2",
            "name": "vault",
            "endpoint": format!("unix://{}", socket.display()),
            "timeout": "30s",
        },
    })];
    let server = Server::start_with_security(&kv, write_config(dir.path(), &providers)).await;
    server.must_create(SECRETS, secret("a")).await;
    master_key.store(0, Ordering::SeqCst);
    server.must_create(SECRETS, secret("b")).await;
    assert_eq!(
        (
            count_stored_with(&kv, "k8s:enc:kms:v2:vault:").await,
            count_stored_with(&kv, "hushhush").await,
            count_readable(&server).await
        ),
        (2, 0, 2)
    );
    server.handle.shutdown().await;

    master_key.store(2, Ordering::SeqCst);
    let server = Server::start_with_security(&kv, write_config(dir.path(), &providers)).await;
    eventually("all Secrets are encrypted with the new key", async || {
        count_stored_with(&kv, "master-2").await == 2
    })
    .await;
    assert_eq!(count_readable(&server).await, 2);
}
