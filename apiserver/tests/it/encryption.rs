//! Encryption at rest: what the store has, what clients see, and keys that change while the server serves.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

use bytes::Bytes;
use kontiki_apiserver::GuardSettings;
use kontiki_base::KeyRange;
use kontiki_base::kv::{Kv as _, RangeReq};
use kontiki_mvcc::LocalKv;
use kontiki_proto::kms::key_management_service_server::{KeyManagementService, KeyManagementServiceServer};
use kontiki_proto::kms::{DecryptRequest, DecryptResponse, EncryptRequest, EncryptResponse, StatusRequest, StatusResponse};
use serde_json::{Value, json};
use tonic::{Request, Response, Status};

use crate::common::Server;
use crate::guarded::{SECRETS, soon};

fn key(name: &str) -> Value {
    json!({"aesgcm": {"keys": [{"name": name, "secret": format!("{name:A<43}=")}]}})
}

fn configure(dir: &Path, providers: &[Value]) -> GuardSettings {
    let resources = json!([{"resources": ["secrets"], "providers": providers}]);
    let file = json!({"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources});
    std::fs::write(dir.join("keys"), file.to_string()).unwrap();
    GuardSettings { encryption: Some(dir.join("keys")), ..GuardSettings::default() }
}

fn secret(name: &str) -> Value {
    json!({"metadata": {"name": name}, "data": {"k": "hushhush"}})
}

/// How many secrets in the store have this text in them.
async fn stored_with(kv: &LocalKv, text: &str) -> usize {
    let all = kv.range(RangeReq::new(KeyRange::prefix("/registry/secrets/"))).await.unwrap().kvs;
    all.iter().filter(|kv| String::from_utf8_lossy(&kv.value).contains(text)).count()
}

async fn readable(s: &Server) -> usize {
    s.get(SECRETS).await.1["items"].as_array().unwrap().iter().filter(|one| one["data"]["k"] == "hushhush").count()
}

#[tokio::test]
async fn keys_come_and_go_while_it_serves() {
    let (dir, kv, plain) = (tempfile::tempdir().unwrap(), LocalKv::new(), json!({"identity": {}}));
    let s = Server::guarded(&kv, configure(dir.path(), std::slice::from_ref(&plain))).await;
    s.must(SECRETS, secret("before")).await;
    let mut watch = s.watch(&format!("{SECRETS}?watch=1")).await;
    configure(dir.path(), &[key("one")]);
    soon("what was there is encrypted", async || stored_with(&kv, "k8s:enc:aesgcm:v1:one:").await == 1).await;
    s.must(SECRETS, secret("after")).await;
    assert_eq!(s.post(SECRETS, &secret("after")).await.0, 409);
    assert_eq!((stored_with(&kv, "hushhush").await, readable(&s).await), (0, 2));
    for kind in ["ADDED", "MODIFIED", "ADDED"] {
        let event = watch.next().await.unwrap();
        assert_eq!([&event["type"], &event["object"]["data"]["k"]], [kind, "hushhush"]);
    }

    configure(dir.path(), &[key("two")]);
    s.counts("kontiki_encryption_settled 0").await;
    let lost = async || s.get(&format!("{SECRETS}/after")).await.1["message"].as_str().is_some_and(|why| why.contains("aesgcm:v1:one"));
    soon("a key that was taken out too early is named", lost).await;
    configure(dir.path(), &[key("two"), key("one")]);
    s.counts("kontiki_encryption_settled 1").await;
    assert_eq!((stored_with(&kv, ":two:").await, readable(&s).await), (2, 2));
    configure(dir.path(), &[plain, key("two")]);
    soon("it can be turned off", async || stored_with(&kv, "hushhush").await == 2).await;
}

#[tokio::test]
async fn a_server_without_the_key_is_not_ready_and_tells_of_no_deletion() {
    let (dir, without) = (tempfile::tempdir().unwrap(), Server::start().await);
    without.must(SECRETS, secret("a")).await;
    let mut watch = without.watch(&format!("{SECRETS}?watch=1")).await;
    let _with = Server::guarded(&without.kv, configure(dir.path(), &[key("one")])).await;
    while let Some(event) = watch.next().await {
        assert_ne!(event["type"], "DELETED");
    }
    assert_eq!(without.get("/readyz").await.0, 500);
    assert_eq!(without.get("/api/v1/namespaces").await.0, 200);
    configure(dir.path(), &[json!({"identity": {}}), key("one")]);
    soon("it is ready once it can read all", async || without.get("/readyz").await.0 == 200).await;
}

/// A plugin whose key is one byte; with zero it is down.
struct Plugin(Arc<AtomicU8>);

impl Plugin {
    fn key(&self) -> Result<u8, Status> {
        Some(self.0.load(Ordering::SeqCst)).filter(|key| *key != 0).ok_or_else(|| Status::unavailable("down"))
    }
}

#[tonic::async_trait]
impl KeyManagementService for Plugin {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        Ok(Response::new(StatusResponse { version: "v2".into(), healthz: "ok".into(), key_id: format!("master-{}", self.key()?) }))
    }

    async fn encrypt(&self, request: Request<EncryptRequest>) -> Result<Response<EncryptResponse>, Status> {
        let key = self.key()?;
        let ciphertext = request.get_ref().plaintext.iter().map(|byte| byte ^ key).collect();
        let annotations = [("key.example.com".to_owned(), Bytes::from(vec![key]))].into();
        Ok(Response::new(EncryptResponse { ciphertext, key_id: format!("master-{key}"), annotations }))
    }

    async fn decrypt(&self, request: Request<DecryptRequest>) -> Result<Response<DecryptResponse>, Status> {
        let key = self.key().map(|_| request.get_ref().annotations["key.example.com"][0])?;
        Ok(Response::new(DecryptResponse { plaintext: request.get_ref().ciphertext.iter().map(|byte| byte ^ key).collect() }))
    }
}

#[tokio::test]
async fn a_plugin_may_be_away_and_come_back_with_another_key() {
    let (dir, kv, master) = (tempfile::tempdir().unwrap(), LocalKv::new(), Arc::new(AtomicU8::new(1)));
    let socket = dir.path().join("kms.sock");
    let calls = tokio_stream::wrappers::UnixListenerStream::new(tokio::net::UnixListener::bind(&socket).unwrap());
    tokio::spawn(tonic::transport::Server::builder().serve_with_incoming(KeyManagementServiceServer::new(Plugin(master.clone())), calls));
    let providers =
        [json!({"kms": {"apiVersion": "v2", "name": "vault", "endpoint": format!("unix://{}", socket.display()), "timeout": "30s"}})];
    let s = Server::guarded(&kv, configure(dir.path(), &providers)).await;
    s.must(SECRETS, secret("a")).await;
    master.store(0, Ordering::SeqCst);
    s.must(SECRETS, secret("b")).await;
    assert_eq!((stored_with(&kv, "k8s:enc:kms:v2:vault:").await, stored_with(&kv, "hushhush").await, readable(&s).await), (2, 0, 2));
    s.handle.shutdown().await;

    master.store(2, Ordering::SeqCst);
    let s = Server::guarded(&kv, configure(dir.path(), &providers)).await;
    soon("all is under the new key", async || stored_with(&kv, "master-2").await == 2).await;
    assert_eq!(readable(&s).await, 2);
}
