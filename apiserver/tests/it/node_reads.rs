//! The pods and Nodes that a node may read.

use http::Method;
use kontiki_tree::{Value, json};

use crate::common::Server;

async fn read_as(server: &Server, node: &str, path: &str) -> u16 {
    let user = format!("system:node:{node}");
    let path = format!("/api/v1/{path}");
    server
        .send_as(&user, Method::GET, &path, Value::Null)
        .await
        .0
}

#[tokio::test]
async fn node_reads_only_itself_and_its_pods() {
    let server = Server::start().await;
    for name in ["a", "b"] {
        let node = json!({"metadata": {"name": name}});
        server.must_create("/api/v1/nodes", node).await;
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "default"},
            "spec": {"nodeName": name, "containers": []},
        });
        server.put_in_store(&format!("/registry/pods/default/{name}"), &pod);
    }
    for (path, code) in [
        ("nodes/a", 200),
        ("nodes?fieldSelector=metadata.name=a", 200),
        ("nodes/b", 403),
        ("nodes", 403),
        (
            "pods?fieldSelector=spec.nodeName=a,status.phase!=Failed",
            200,
        ),
        ("pods?fieldSelector=spec.nodeName=a,metadata.name=x", 200),
        ("pods?fieldSelector=spec.nodeName=b", 403),
        ("pods?fieldSelector=spec.nodeName!=a", 403),
        ("pods", 403),
        ("namespaces/default/pods/a", 200),
        ("namespaces/default/pods/b", 403),
        (
            "namespaces/default/pods/b?fieldSelector=spec.nodeName=a",
            403,
        ),
        (
            "watch/namespaces/default/pods/b?timeoutSeconds=1&\
             fieldSelector=spec.nodeName=a,metadata.name=b",
            403,
        ),
        ("namespaces/default/pods/deleted", 404),
    ] {
        assert_eq!(read_as(&server, "a", path).await, code, "{path}");
    }

    let requirement = json!({"key": "spec.nodeName", "operator": "In", "values": ["a"]});
    for (selector, is_allowed) in [
        (json!({"requirements": [requirement]}), true),
        (json!({"rawSelector": "spec.nodeName=a"}), true),
        (json!({"rawSelector": "spec.nodeName=b"}), false),
    ] {
        let spec = json!({
            "user": "system:node:a",
            "groups": ["system:nodes"],
            "resourceAttributes": {"verb": "list", "resource": "pods", "fieldSelector": selector},
        });
        let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
        let review = server.must_create(path, json!({"spec": spec})).await;
        assert_eq!(review["status"]["allowed"], is_allowed, "{selector}");
    }
}
