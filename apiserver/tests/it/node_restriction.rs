//! The parts of the NodeRestriction admission plugin that depend on the rest of the server:
//! subresources, other objects and RBAC. Its rules have unit tests in the registry crate.

use http::Method;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;

const NAMESPACE: &str = "/api/v1/namespaces/default";
const N1: &str = "system:node:n1";

/// Starts a server with the node `n1` and a pod on it that mounts a PVC of the CSI driver `mine`.
/// Also returns the node and the pod.
async fn start() -> (Server, Value, Value) {
    let server = Server::start().await;
    let size = json!({"storage": "1Gi"});
    let node = server
        .must_create("/api/v1/nodes", json!({"metadata": {"name": "n1"}}))
        .await;
    server
        .must_create(
            &format!("{NAMESPACE}/serviceaccounts"),
            json!({"metadata": {"name": "default"}}),
        )
        .await;
    let pv_spec = json!({
        "capacity": size,
        "accessModes": ["ReadWriteOnce"],
        "csi": { "driver": "mine", "volumeHandle": "h" },
    });
    server
        .must_create(
            "/api/v1/persistentvolumes",
            json!({"metadata": {"name": "data"}, "spec": pv_spec}),
        )
        .await;
    let pvc_spec = json!({
        "resources": { "requests": size },
        "accessModes": ["ReadWriteOnce"],
        "volumeName": "data",
    });
    server
        .must_create(
            &format!("{NAMESPACE}/persistentvolumeclaims"),
            json!({"metadata": {"name": "data"}, "spec": pvc_spec}),
        )
        .await;
    let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    let spec =
        json!({"nodeName": "n1", "containers": [{"name": "c", "image": "i"}], "volumes": volumes});
    let pod = server
        .must_create(
            &format!("{NAMESPACE}/pods"),
            json!({"metadata": {"name": "p"}, "spec": spec}),
        )
        .await;
    (server, node, pod)
}

#[tokio::test]
async fn node_cannot_get_its_pvc_or_itself_deleted() {
    let (server, ..) = start().await;
    let orphaned = json!({
        "metadata": {
            "ownerReferences": [{
                "apiVersion": "v1",
                "kind": "Pod",
                "name": "gone",
                "uid": "gone",
            }],
        },
    });
    let pvc_status = format!("{NAMESPACE}/persistentvolumeclaims/data/status");
    for (method, path, body, code) in [
        (
            Method::PATCH,
            pvc_status.as_str(),
            json!({"status": {"capacity": {"storage": "2Gi"}}}),
            200,
        ),
        (Method::PATCH, &pvc_status, orphaned.clone(), 403),
        (
            Method::PATCH,
            &pvc_status,
            json!({"metadata": {"finalizers": null}}),
            403,
        ),
        (
            Method::PATCH,
            "/api/v1/nodes/n1",
            json!({"metadata": {"labels": {"example.com/rack": "1"}}}),
            200,
        ),
        (Method::PATCH, "/api/v1/nodes/n1", orphaned.clone(), 403),
        (Method::PATCH, "/api/v1/nodes/n1/status", orphaned, 403),
        (Method::DELETE, "/api/v1/nodes/n1", Value::Null, 403),
    ] {
        let (actual_code, response) = server.send_as(N1, method, path, body.clone()).await;
        assert_eq!(actual_code, code, "{path} {body}: {response}");
    }
}

#[tokio::test]
async fn mirror_pod_needs_the_uid_of_its_node() {
    let (server, node, _) = start().await;
    let create = async |uid: &Value| {
        let owner = json!({
            "apiVersion": "v1",
            "kind": "Node",
            "name": "n1",
            "uid": uid,
            "controller": true,
        });
        let metadata = json!({
            "name": "m",
            "annotations": { "kubernetes.io/config.mirror": "x" },
            "ownerReferences": [owner],
        });
        let spec = json!({
            "nodeName": "n1",
            "containers": [{ "name": "c", "image": "i" }],
            "volumes": [{ "name": "v", "emptyDir": {} }],
        });
        server
            .send_as(
                N1,
                Method::POST,
                &format!("{NAMESPACE}/pods"),
                json!({"metadata": metadata, "spec": spec}),
            )
            .await
    };
    let (code, status) = create(&json!("other")).await;
    assert!(
        code == 403 && status["message"].as_str().unwrap().contains("UID mismatch"),
        "{status}"
    );
    assert_eq!(create(&node["metadata"]["uid"]).await.0, 201);
}

#[tokio::test]
async fn token_audience_must_belong_to_a_volume_of_the_pod_or_be_granted() {
    let (server, _, pod) = start().await;
    for driver in ["mine", "other"] {
        let spec = json!({"tokenRequests": [{"audience": driver}]});
        server
            .must_create(
                "/apis/storage.k8s.io/v1/csidrivers",
                json!({"metadata": {"name": driver}, "spec": spec}),
            )
            .await;
    }
    let request = async |audiences: &[&str]| {
        let bound =
            json!({"apiVersion": "v1", "kind": "Pod", "name": "p", "uid": pod["metadata"]["uid"]});
        let body = json!({"spec": {"audiences": audiences, "boundObjectRef": bound}});
        server
            .send_as(
                N1,
                Method::POST,
                &format!("{NAMESPACE}/serviceaccounts/default/token"),
                body,
            )
            .await
            .0
    };
    assert_eq!([request(&[]).await, request(&["mine"]).await], [201, 201]);
    assert_eq!(
        [request(&["other"]).await, request(&["mine", "mine"]).await],
        [403, 403]
    );
    server
        .grant_permission(
            N1,
            "request-serviceaccounts-token-audience",
            "",
            "other",
            &["default"],
        )
        .await;
    assert_eq!(request(&["other"]).await, 201);
}

#[tokio::test]
async fn node_manages_only_its_own_resource_slices() {
    const SLICES: &str = "/apis/resource.k8s.io/v1/resourceslices";
    let server = Server::start().await;
    let slice = |node: &str| {
        let pool = json!({"name": "p", "generation": 1, "resourceSliceCount": 1});
        json!({
            "metadata": { "name": node },
            "spec": { "driver": "d.example.com", "nodeName": node, "pool": pool },
        })
    };
    assert_eq!(
        server
            .send_as(N1, Method::POST, SLICES, slice("n2"))
            .await
            .0,
        403
    );
    assert_eq!(
        server
            .send_as(N1, Method::POST, SLICES, slice("n1"))
            .await
            .0,
        201
    );
    server.must_create(SLICES, slice("n2")).await;
    for (node, code) in [("n1", 200), ("n2", 403)] {
        assert_eq!(
            server
                .send_as(N1, Method::GET, &format!("{SLICES}/{node}"), Value::Null)
                .await
                .0,
            code
        );
        assert_eq!(
            server
                .send_as(
                    N1,
                    Method::DELETE,
                    &format!("{SLICES}?fieldSelector=spec.nodeName%3D{node}"),
                    Value::Null
                )
                .await
                .0,
            code
        );
    }
    eventually("only the other node's slice is left", async || {
        server.get(SLICES).await.1["items"]
            .as_array()
            .unwrap()
            .len()
            == 1
    })
    .await;
}

#[tokio::test]
async fn node_cannot_bind_a_pod_even_if_rbac_allows_it() {
    let (server, ..) = start().await;
    let pods = format!("{NAMESPACE}/pods");
    server
        .must_create(
            &pods,
            json!({
                "metadata": { "name": "pending" },
                "spec": { "containers": [{ "name": "c", "image": "i" }] },
            }),
        )
        .await;
    server
        .grant_permission(N1, "create", "", "pods/binding", &[])
        .await;
    let binding = json!({"metadata": {"name": "pending"}, "target": {"name": "n1"}});
    let (code, status) = server
        .send_as(
            N1,
            Method::POST,
            &format!("{pods}/pending/binding"),
            binding,
        )
        .await;
    assert!(
        code == 403
            && status["message"]
                .as_str()
                .unwrap()
                .contains("unexpected pod subresource"),
        "{status}"
    );
    let eviction =
        json!({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "p"}});
    assert_eq!(
        server
            .send_as(N1, Method::POST, &format!("{pods}/p/eviction"), eviction)
            .await
            .0,
        201,
        "a node may evict its own pod"
    );
}
