//! The Node authorizer: a node can read the objects that its pods reference, as soon as the pods
//! are bound to it, and nothing else.

use std::sync::Arc;

use http::Method;
use kontiki_apiserver::ApiConfig;
use kontiki_base::kv::{
    Kv, KvError, KvStatus, RangeReq, RangeRes, Txn, TxnRes, WatchMsg, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term, local_storage};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tokio::sync::Mutex;

use crate::common::{Pki, Server, config};
use crate::helpers::{SECRETS, core_resource};

const NAMESPACE: &str = "/api/v1/namespaces/default";
const N1: &str = "system:node:n1";

fn pod(name: &str, node: &str, mut volume: Value) -> Value {
    volume["name"] = json!("v");
    json!({
        "metadata": { "name": name },
        "spec": {
            "nodeName": node,
            "containers": [{ "name": "c", "image": "i" }],
            "volumes": [volume],
        },
    })
}

async fn create_fixtures(server: &Server) {
    server
        .must_create(
            &format!("{NAMESPACE}/serviceaccounts"),
            json!({"metadata": {"name": "default"}}),
        )
        .await;
    for name in ["mine", "theirs"] {
        server
            .must_create(SECRETS, json!({"metadata": {"name": name}}))
            .await;
    }
    server
        .must_create(
            &format!("{NAMESPACE}/pods"),
            pod("b", "n2", json!({"secret": {"secretName": "theirs"}})),
        )
        .await;
}

#[tokio::test]
async fn node_reads_only_objects_that_its_pods_reference() {
    let server = Server::start().await;
    create_fixtures(&server).await;
    let pods = format!("{NAMESPACE}/pods");
    let size = json!({"storage": "1Gi"});
    server
        .must_create(
            &pods,
            pod("a", "n1", json!({"secret": {"secretName": "mine"}})),
        )
        .await;
    // The second PVC names a PV whose `claimRef` points to another PVC.
    for (name, bound_to) in [("data", "data"), ("wish", "other")] {
        let secret = |name: &str| json!({"namespace": "kube-system", "name": name});
        let csi = json!({
            "driver": "d.example.com",
            "volumeHandle": name,
            "nodeStageSecretRef": secret(name),
            "controllerPublishSecretRef": secret("control"),
        });
        let spec = json!({
            "capacity": size,
            "accessModes": ["ReadWriteOnce"],
            "csi": csi,
            "claimRef": { "namespace": "default", "name": bound_to },
        });
        server
            .must_create(
                "/api/v1/persistentvolumes",
                json!({"metadata": {"name": name}, "spec": spec}),
            )
            .await;
        let spec = json!({
            "resources": { "requests": size },
            "accessModes": ["ReadWriteOnce"],
            "volumeName": name,
        });
        server
            .must_create(
                &format!("{NAMESPACE}/persistentvolumeclaims"),
                json!({"metadata": {"name": name}, "spec": spec}),
            )
            .await;
        server
            .must_create(
                &pods,
                pod(
                    name,
                    "n1",
                    json!({"persistentVolumeClaim": {"claimName": name}}),
                ),
            )
            .await;
    }
    let get_as_node = async |path: &str| {
        server
            .send_as(N1, Method::GET, &format!("/api/v1/{path}"), Value::Null)
            .await
            .0
    };
    let local_pvs_path = |node: &str| {
        format!(
            "persistentvolumes?labelSelector={}%3D{}",
            local_storage::NODE_LABEL,
            local_storage::node_label_value(node)
        )
    };
    for (path, code) in [
        ("namespaces/default/secrets/mine", 200),
        (
            "namespaces/default/secrets?fieldSelector=metadata.name%3Dmine",
            200,
        ),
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
        (&local_pvs_path("n1"), 200),
        (&local_pvs_path("n2"), 403),
    ] {
        assert_eq!(get_as_node(path).await, code, "{path}");
    }

    let mut mirror = pod(
        "m",
        "n1",
        json!({"persistentVolumeClaim": {"claimName": "other"}}),
    );
    mirror["metadata"]["annotations"] = json!({"kubernetes.io/config.mirror": "x"});
    assert_eq!(
        server.send_as(N1, Method::POST, &pods, mirror).await.0,
        403,
        "a node must not gain access through a mirror pod"
    );
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "b"}});
    assert_eq!(
        server
            .send_as(N1, Method::POST, &format!("{pods}/b/eviction"), eviction)
            .await
            .0,
        403
    );
    for (name, code) in [("b", 403), ("a", 200)] {
        assert_eq!(
            server
                .send_as(
                    N1,
                    Method::DELETE,
                    &format!("{pods}/{name}?gracePeriodSeconds=0"),
                    Value::Null
                )
                .await
                .0,
            code
        );
    }
    eventually(
        "the node loses access after the pod is deleted",
        async || get_as_node("namespaces/default/secrets/mine").await == 403,
    )
    .await;
}

/// A store whose watches stall while the lock is held.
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
        Box::pin(async move {
            Ok(Box::new(Lagging(self.0.watch(req).await?, self.1.clone())) as Box<dyn WatchStream>)
        })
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
async fn lagging_server_returns_unavailable_instead_of_denying_a_node() {
    let pki = Pki::new();
    let kv = LocalKv::new();
    let lock = Arc::new(Mutex::new(()));
    let config = ApiConfig {
        kv: Arc::new(Lagging(kv.clone(), lock.clone())),
        ..config(&pki, &kv)
    };
    let server = Server::start_with(pki, kv, config).await;
    create_fixtures(&server).await;
    let mut node = ResourcesClient::new(
        server
            .grpc_channel(Some(server.pki.issue(N1, &["system:nodes"])))
            .await,
    );
    let secret_ref = api::ObjectRef {
        resource: core_resource("secrets"),
        namespace: "default".into(),
        name: "mine".into(),
        ..Default::default()
    };
    let get = api::GetRequest {
        r#ref: Some(secret_ref),
        revision: 0,
    };
    assert_eq!(
        node.get(get.clone()).await.unwrap_err().code(),
        tonic::Code::PermissionDenied
    );
    let lag = lock.lock().await;
    server
        .must_create(
            &format!("{NAMESPACE}/pods"),
            pod("a", "n1", json!({"secret": {"secretName": "mine"}})),
        )
        .await;
    assert_eq!(
        node.get(get.clone()).await.unwrap_err().code(),
        tonic::Code::Unavailable
    );
    drop(lag);
    node.get(get).await.unwrap();
}
