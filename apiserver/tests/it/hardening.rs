//! The changes that hardening guides make to default bindings and to TLS.

use http::Method;
use serde_json::{Value, json};

use crate::common::Server;
use crate::helpers::eventually;

const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings";

#[tokio::test]
async fn default_bindings_can_be_emptied() {
    let server = Server::start().await;
    let code_of = async |path: &str| server.send_as("a", Method::GET, path, Value::Null).await.0;
    for (binding, path) in [
        ("system:discovery", "/apis"),
        ("system:public-info-viewer", "/version"),
    ] {
        assert_eq!(code_of(path).await, 200);
        let binding = format!("{BINDINGS}/{binding}");
        let annotations = json!({"rbac.authorization.kubernetes.io/autoupdate": "false"});
        let patch = json!({"metadata": {"annotations": annotations}, "subjects": []});
        eventually("the binding exists", async || {
            server.merge_patch(&binding, &patch).await.0 == 200
        })
        .await;
        eventually("the path is forbidden", async || code_of(path).await == 403).await;
    }
    assert_eq!(code_of("/livez").await, 200);
}
