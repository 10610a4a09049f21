//! Tests of the field manager names of the built-in controllers.

use http::Method;
use kontiki_tree::{Value, json};

use crate::common::Server;

#[tokio::test]
async fn built_in_controllers_own_fields_under_upstream_names() {
    let server = Server::start().await;
    for (user, manager, expected) in [
        (
            "kontiki:s1",
            "horizontal-pod-autoscaler",
            "kube-controller-manager",
        ),
        (
            "kontiki:s1",
            "deployment-controller",
            "kube-controller-manager",
        ),
        ("kontiki:s1", "default-scheduler", "kube-scheduler"),
        ("kontiki:s1", "cluster-autoscaler", "cluster-autoscaler"),
        ("flux", "helm-controller", "helm-controller"),
    ] {
        let path = format!("/api/v1/namespaces/default/configmaps?fieldManager={manager}");
        let headers = [
            ("content-type", "application/json"),
            ("impersonate-user", user),
            ("impersonate-group", "system:masters"),
        ];
        let object = json!({ "metadata": { "name": manager }, "data": { "a": "b" } });
        let (_, _, body) = server
            .send(Method::POST, &path, &headers, object.to_string())
            .await;
        let created: Value = serde_json::from_slice(&body).unwrap();
        assert_eq!(
            created["metadata"]["managedFields"][0]["manager"], expected,
            "{created}"
        );
    }
}
