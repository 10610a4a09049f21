//! The parts of a ResourceClaim's status need permissions of their own.

use http::Method;
use kontiki_tree::{Value, json};

use crate::common::Server;
use crate::helpers::assert_rejected;

const CLAIMS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
const STATUS: &str = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims/c/status";
const USER: &str = "system:serviceaccount:default:a";

async fn grant(server: &Server, verb: &str, subresource: &str, names: &[&str]) {
    let resource = format!("resourceclaims/{subresource}");
    server
        .grant_permission(USER, verb, "resource.k8s.io", &resource, names)
        .await;
}

async fn start() -> Server {
    let server = Server::start().await;
    let devices = json!({"requests": [{"name": "r", "exactly": {"deviceClassName": "a"}}]});
    let claim = json!({"metadata": {"name": "c"}, "spec": {"devices": devices}});
    server.must_create(CLAIMS, claim).await;
    grant(&server, "patch", "status", &[]).await;
    server
}

/// Allocates one device of each of the drivers `a` and `b` on the node `n1`.
fn allocation() -> Value {
    let result = |driver| json!({"request": "r", "driver": driver, "pool": "p", "device": "d"});
    let node = json!({"key": "metadata.name", "operator": "In", "values": ["n1"]});
    json!({"status": {"allocation": {
        "devices": {"results": [result("a"), result("b")]},
        "nodeSelector": {"nodeSelectorTerms": [{"matchFields": [node]}]},
    }}})
}

/// Replaces `status.devices` from a pod on `node`, and returns the HTTP status code.
async fn report(server: &Server, node: &str, drivers: &[&str]) -> u16 {
    let device = |driver| json!({"driver": driver, "pool": "p", "device": "d"});
    let patch = json!({"status": {"devices": Vec::from_iter(drivers.iter().map(device))}});
    let headers = [
        ("content-type", "application/merge-patch+json"),
        ("impersonate-user", USER),
        (
            "impersonate-extra-authentication.kubernetes.io%2fnode-name",
            node,
        ),
    ];
    server
        .send(Method::PATCH, STATUS, &headers, patch.to_string())
        .await
        .0
}

#[tokio::test]
async fn allocating_needs_the_binding_permission() {
    let server = start().await;
    let patch = async |body| server.send_as(USER, Method::PATCH, STATUS, body).await;
    grant(&server, "update", "binding", &[]).await;
    assert_rejected(patch(allocation()).await, 422, "cannot patch resource");
    grant(&server, "patch", "binding", &[]).await;
    assert_eq!(patch(allocation()).await.0, 200);

    // Deallocating removes the statuses of the devices, whichever driver reported them.
    let devices = json!({"status": {"devices": [{"driver": "a", "pool": "p", "device": "d"}]}});
    assert_eq!(server.merge_patch(STATUS, &devices).await.0, 200);
    assert_eq!(patch(json!({"status": {"allocation": null}})).await.0, 200);
}

#[tokio::test]
async fn driver_reports_only_its_own_devices_on_its_own_node() {
    let server = start().await;
    assert_eq!(server.merge_patch(STATUS, &allocation()).await.0, 200);
    assert_eq!(report(&server, "n1", &["a"]).await, 422);
    grant(&server, "associated-node:patch", "driver", &["a"]).await;
    assert_eq!(report(&server, "n2", &["a"]).await, 422);
    assert_eq!(report(&server, "n1", &["a", "b"]).await, 422);
    assert_eq!(report(&server, "n1", &["a"]).await, 200);
    grant(&server, "arbitrary-node:patch", "driver", &["b"]).await;
    assert_eq!(report(&server, "n2", &["b", "a"]).await, 200);
    assert_eq!(report(&server, "n2", &["b"]).await, 422);
}
