//! What a node may read: what its pods need, from the moment that they are its own, and nothing else.

use std::sync::Arc;

use http::Method;
use kontiki_apiserver::ApiConfig;
use kontiki_base::kv::{Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchMsg, WatchReq, WatchStream};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term, disk};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use crate::common::{Pki, Server, config};
use crate::guarded::{SECRETS, resource, soon};

const HOME: &str = "/api/v1/namespaces/default";
const N1: &str = "system:node:n1";

fn pod(name: &str, node: &str, mut volume: Value) -> Value {
    volume["name"] = json!("v");
    json!({"metadata": {"name": name}, "spec": {"nodeName": node, "containers": [{"name": "c", "image": "i"}], "volumes": [volume]}})
}

async fn furnish(s: &Server) {
    s.must(&format!("{HOME}/serviceaccounts"), json!({"metadata": {"name": "default"}})).await;
    for name in ["mine", "theirs"] {
        s.must(SECRETS, json!({"metadata": {"name": name}})).await;
    }
    s.must(&format!("{HOME}/pods"), pod("b", "n2", json!({"secret": {"secretName": "theirs"}}))).await;
}

#[tokio::test]
async fn a_node_reads_what_its_pods_need_and_no_more() {
    let s = Server::start().await;
    furnish(&s).await;
    let (pods, size) = (format!("{HOME}/pods"), json!({"storage": "1Gi"}));
    s.must(&pods, pod("a", "n1", json!({"secret": {"secretName": "mine"}}))).await;
    // The second claim only wishes for its volume.
    for (name, bound_to) in [("data", "data"), ("wish", "other")] {
        let secret = |name: &str| json!({"namespace": "kube-system", "name": name});
        let csi = json!({"driver": "d.example.com", "volumeHandle": name, "nodeStageSecretRef": secret(name), "controllerPublishSecretRef": secret("control")});
        let spec =
            json!({"capacity": size, "accessModes": ["ReadWriteOnce"], "csi": csi, "claimRef": {"namespace": "default", "name": bound_to}});
        s.must("/api/v1/persistentvolumes", json!({"metadata": {"name": name}, "spec": spec})).await;
        let spec = json!({"resources": {"requests": size}, "accessModes": ["ReadWriteOnce"], "volumeName": name});
        s.must(&format!("{HOME}/persistentvolumeclaims"), json!({"metadata": {"name": name}, "spec": spec})).await;
        s.must(&pods, pod(name, "n1", json!({"persistentVolumeClaim": {"claimName": name}}))).await;
    }
    let reads = async |path: &str| s.by(N1, Method::GET, &format!("/api/v1/{path}"), Value::Null).await.0;
    let on_disk = |node: &str| format!("persistentvolumes?labelSelector={}%3D{}", disk::NODE, disk::label(node));
    for (path, code) in [
        ("namespaces/default/secrets/mine", 200),
        ("namespaces/default/secrets?fieldSelector=metadata.name%3Dmine", 200),
        ("secrets?fieldSelector=metadata.name%3Dmine", 403),
        ("namespaces/default/secrets/theirs", 403),
        ("namespaces/default/secrets", 403),
        ("namespaces/default/configmaps/mine", 403),
        ("namespaces/default/configmaps/kube-root-ca.crt", 404),
        ("namespaces/default/persistentvolumeclaims/data", 200),
        ("namespaces/kube-system/secrets/mine", 403),
        ("namespaces/kube-system/secrets/data", 404),
        ("namespaces/kube-system/secrets/wish", 403),
        ("namespaces/kube-system/secrets/control", 403),
        ("persistentvolumes/data", 200),
        ("persistentvolumes/wish", 403),
        ("persistentvolumes/gone", 404),
        (&on_disk("n1"), 200),
        (&on_disk("n2"), 403),
    ] {
        assert_eq!(reads(path).await, code, "{path}");
    }

    let mut mirror = pod("m", "n1", json!({"persistentVolumeClaim": {"claimName": "other"}}));
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    assert_eq!(s.by(N1, Method::POST, &pods, mirror).await.0, 403, "it cannot give itself a need");
    let eviction = json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "b"}});
    assert_eq!(s.by(N1, Method::POST, &format!("{pods}/b/eviction"), eviction).await.0, 403);
    for (name, code) in [("b", 403), ("a", 200)] {
        assert_eq!(s.by(N1, Method::DELETE, &format!("{pods}/{name}?gracePeriodSeconds=0"), Value::Null).await.0, code);
    }
    soon("the right ends with the pod", async || reads("namespaces/default/secrets/mine").await == 403).await;
}

/// A store whose watches stand still while the lock is held.
struct Lagging<T>(T, Arc<Mutex<()>>);

impl WatchStream for Lagging<Box<dyn WatchStream>> {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<WatchMsg, KvError>>> {
        Box::pin(async move {
            let message = self.0.next().await;
            drop(self.1.lock().await);
            message
        })
    }
}

impl Kv for Lagging<LocalKv> {
    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        Box::pin(async move { Ok(Box::new(Lagging(self.0.watch(req).await?, self.1.clone())) as Box<dyn WatchStream>) })
    }
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.0.range(req)
    }
    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        self.0.txn(txn, fence)
    }
    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.0.grant(seconds)
    }
    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.0.compact(revision)
    }
    fn status(&self) -> KvStatus {
        self.0.status()
    }
    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.0.status_changed(seen)
    }
}

#[tokio::test]
async fn a_server_that_lags_does_not_refuse_a_node() {
    let (pki, kv, lock) = (Pki::new(), LocalKv::new(), Arc::new(Mutex::new(())));
    let config = ApiConfig { kv: Arc::new(Lagging(kv.clone(), lock.clone())), ..config(&pki, &kv) };
    let s = Server::start_with(pki, kv, config).await;
    furnish(&s).await;
    let mut node = ResourcesClient::new(s.channel(Some(s.pki.issue(N1, &["system:nodes"]))).await);
    let mine = api::ObjectRef { resource: resource("secrets"), namespace: "default".into(), name: "mine".into(), ..Default::default() };
    let get = api::GetRequest { r#ref: Some(mine), revision: 0 };
    assert_eq!(node.get(get.clone()).await.unwrap_err().code(), tonic::Code::PermissionDenied);
    let lag = lock.lock().await;
    s.must(&format!("{HOME}/pods"), pod("a", "n1", json!({"secret": {"secretName": "mine"}}))).await;
    assert_eq!(node.get(get.clone()).await.unwrap_err().code(), tonic::Code::Unavailable);
    drop(lag);
    node.get(get).await.unwrap();
}
