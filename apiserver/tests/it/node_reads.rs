//! The pods and Nodes that a node may read.

use http::Method;
use kontiki_apiserver::SecuritySettings;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;

const ROLE: &str = "/apis/rbac.authorization.k8s.io/v1/clusterroles/kontiki:legacy-agents";

async fn read_as(server: &Server, node: &str, path: &str) -> u16 {
    let user = format!("system:node:{node}");
    let path = format!("/api/v1/{path}");
    server
        .send_as(&user, Method::GET, &path, Value::Null)
        .await
        .0
}

async fn create_node(server: &Server, name: &str, version: &str) {
    let status = json!({"nodeInfo": {"kubeletVersion": version}});
    let node = json!({"metadata": {"name": name}, "status": status});
    server.must_create("/api/v1/nodes", node).await;
}

#[tokio::test]
async fn node_reads_only_itself_and_its_pods() {
    let server = Server::start().await;
    for name in ["a", "b"] {
        create_node(&server, name, "v1.37.0").await;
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

#[tokio::test]
async fn agents_without_the_feed_keep_their_access_when_the_servers_are_upgraded() {
    let old = Server::start().await;
    create_node(&old, "old", "v1.36.0+kontiki-0.2.0").await;
    create_node(&old, "new", "v1.37.0+kontiki-0.3.0").await;
    assert_eq!(
        read_as(&old, "old", "pods").await,
        403,
        "a node can report any version"
    );
    assert_eq!(old.delete(ROLE, &json!({})).await.0, 200);

    let upgraded = Server::start_with_security(&old.kv, SecuritySettings::default()).await;
    let may_read = async || read_as(&upgraded, "old", "pods").await == 200;
    eventually("the old agent may list pods", may_read).await;
    assert_eq!(read_as(&upgraded, "old", "nodes").await, 200);
    assert_eq!(read_as(&upgraded, "new", "pods").await, 403);
}
